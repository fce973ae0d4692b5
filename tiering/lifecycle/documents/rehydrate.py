"""Load documents from Parquet files on S3 into temporary MongoDB collections for fast reading, and drop those again.

Each copy is a view named `rehydrated_<dataset>_<start>_g<version>`, so it accepts no writes. The view is created once
its collection is verified by checksum, so readers never see it incomplete. The cleanup job drops what a crash left
behind. `tiering query` still reads the Parquet file, so the copy never causes duplicates.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents import collections
from tiering.lifecycle.documents.ownership import read_ownership
from tiering.lifecycle.move_context import require_equal_fingerprints
from tiering.model import Dataset, Unit
from tiering.model.document_time import time_field
from tiering.stores.bson.batches import hash_batches
from tiering.stores.ledger.read_copies import (
    list_copies,
    lock_copies,
    lock_copy,
    pop_copy_record,
    require_unit_unchanged,
)
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.superseded import list_superseded
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

PREFIX = "rehydrated_"
STAGE_PREFIX = "stage_rehydrated_"


def collection_of(unit: Unit) -> str:
    """Return the name of the temporary collection into which a time range is loaded from S3."""
    return f"{PREFIX}{unit.dataset}_{unit.slug}_g{unit.generation}"


def _names_of(view: str) -> tuple[str, str]:
    """Return the names of a copy's view and of the collection behind it."""
    return view, view.replace(PREFIX, STAGE_PREFIX, 1)


class DocumentReadCopies:
    """Creates and drops temporary MongoDB collections that hold a copy of documents from S3, for fast reading."""

    def has_copy(self, stores: Stores, unit: Unit) -> bool:
        """Return whether the temporary collection for this time range exists. Someone may have dropped it manually."""
        return all(map(stores.warm_documents.exists, _names_of(collection_of(unit))))

    @contextmanager
    def create(
        self, stores: Stores, dataset: Dataset, record: UnitRecord, actor: str
    ) -> Iterator[tuple[Connection, str, int]]:
        """Load a time range from S3 into a temporary collection, under a lock. Yield the transaction, the name and the
        size.
        """
        with stores.warm.transaction("rehydrate", str(record.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            # The shared lock keeps `sweep_leftovers` from dropping the collection before it is recorded.
            lock_copies(connection, dataset.name, shared=True)
            lock_copy(connection, dataset.name, record.unit.begin)
            # The drop in `forget` cannot be rolled back, so fail first if another run has just made this copy.
            if self.has_copy(stores, record.unit):
                require_unit_unchanged(connection, record)
            # Drop the copy of an older generation, or the record of one that was dropped manually.
            self.forget(stores, connection, dataset, record.unit.begin)
            require_unit_unchanged(connection, record)
            name = _write_collection(stores, dataset, record)
            yield connection, name, stores.warm_documents.size_bytes(_names_of(name)[1], record.row_count)

    def forget(self, stores: Stores, connection: Connection, dataset: Dataset, begin: datetime) -> None:
        """Drop a time range's temporary collection, and delete its record in the caller's transaction.

        If the transaction rolls back, the missing collection is recreated on the next request.
        """
        lock_copy(connection, dataset.name, begin)
        for copy in pop_copy_record(connection, dataset.name, begin):
            for name in _names_of(copy.location):
                stores.warm_documents.drop(name)

    def sweep_leftovers(self, stores: Stores, dataset: Dataset, *, dry_run: bool = False) -> None:
        """Drop the temporary copies of S3 data that a crash left unrecorded in MongoDB.

        Do nothing while such a copy is being created. The next cleanup catches up.
        """
        if not (dataset.is_tiered and stores.ledger.has_moves(dataset.name)):
            return  # it has never moved, and MongoDB may not even be running
        with (
            suppress(errors.CommitConflict, errors.LeaseHeld),
            stores.warm.transaction("sweep copies of", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
        ):
            lock_copies(connection, dataset.name, shared=False)
            known_names = {name for copy in list_copies(connection, dataset.name) for name in _names_of(copy.location)}
            for server, name in read_ownership(stores, dataset).own:
                if name.startswith((PREFIX, STAGE_PREFIX)) and name not in known_names and not dry_run:
                    server.drop(name)


def _write_collection(stores: Stores, dataset: Dataset, record: UnitRecord) -> str:
    """Load a Parquet file's documents into a new MongoDB collection, verify them, and return the name of its view.

    Documents that have been replaced by newer versions are removed after the verification.
    """
    server = stores.warm_documents
    unit = record.unit
    name, stage = _names_of(collection_of(unit))
    for leftover in (name, stage):
        server.drop(leftover)
    server.mark_as_own(stage)
    server.prepare_collection(stage, time_field(dataset))
    for batch in collections.read_file_batches(stores, dataset, record):
        server.insert_missing(stage, batch)
    if record.fingerprint is not None:
        batches = server.read(stage, time_field(dataset), unit.begin, unit.end)
        fingerprint = collections.sum_fingerprints(hash_batches([batch]) for batch in batches)
        require_equal_fingerprints(f"{unit} (read copy)", record.fingerprint, fingerprint)

    # The fingerprint covers the whole file, so the superseded documents are removed only after the comparison.
    with stores.warm.transaction("list superseded of", str(unit), read_only=True) as connection:
        superseded = list_superseded(connection, dataset.name, unit.begin)
    for batch in server.find_batches(stage, [entry.key for entry in superseded]):
        server.remove_unchanged(stage, batch)
    server.create_view(name, stage)
    return name

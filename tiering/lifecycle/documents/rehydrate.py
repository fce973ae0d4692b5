"""Temporary read copies of cold documents: one collection per unit, `rehydrated_<dataset>_<begin>_g<generation>`.

The collection is written under a staging name, verified against the ledger's fingerprint and renamed atomically, so a
reader never sees it incomplete. The sweep drops collections that a crash left unrecorded. `tiering query` keeps reading
the cold object, so a read copy never produces duplicates.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents import collections
from tiering.lifecycle.move_context import require_equal
from tiering.model import Dataset, Form, Unit
from tiering.model.document_time import time_field
from tiering.stores.bson.batches import hash_batches
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.warm.rehydrate import CopyRecord, forget_copy, list_copies, lock_copies, lock_copy, take_record

PREFIX, STAGE_PREFIX = "rehydrated_", "stage_rehydrated_"


def collection_of(unit: Unit) -> str:
    """Return the collection name of a unit's read copy."""
    return f"{PREFIX}{unit.dataset}_{unit.slug}_g{unit.generation}"


def has_copy(stores: Stores, unit: Unit) -> bool:
    """Return whether the collection exists. It may have been dropped manually."""
    return stores.warm_documents.exists(collection_of(unit))


def make(
    stores: Stores, dataset: Dataset, record: UnitRecord, connection: Connection, now: datetime, until: datetime
) -> CopyRecord:
    """Write a unit's documents, byte for byte, to its read copy.

    No other run can create or drop this copy until the caller's transaction, which records it, ends.

    Raises:
        FingerprintMismatch, CorruptCopy: the object or the written collection does not match the ledger.
    """
    server, unit = stores.warm_documents, record.unit
    name = collection_of(unit)
    stage = name.replace(PREFIX, STAGE_PREFIX, 1)
    for leftover in (stage, name):
        server.drop(leftover)
    server.prepare(stage, time_field(dataset))
    for batch in collections.file_batches(stores, dataset, record):
        server.insert_missing(stage, batch)
    if record.fingerprint is not None:
        batches = server.read(stage, time_field(dataset), unit.begin, unit.end)
        written = collections.sum_of(hash_batches([batch]) for batch in batches)
        require_equal(f"{unit} (read copy)", record.fingerprint, written)
    if server.exists(stage):  # an empty unit has no collection
        server.rename(stage, name)
    size = server.size_bytes(name, record.row_count)
    return CopyRecord(unit, name, record.row_count, size, now, until)


def forget(stores: Stores, connection: Connection, dataset: Dataset, begin: datetime) -> None:
    """Drop the read copy of a unit that is changing, whether table or collection.

    A collection is dropped before the commit. A copy that is recorded but missing is recreated on the next request.
    """
    if dataset.form is not Form.DOCUMENTS:
        forget_copy(connection, stores.warm_tables, dataset, begin)
        return
    lock_copy(connection, dataset.name, begin)
    for copy in take_record(connection, dataset.name, begin):
        stores.warm_documents.drop(copy.location)


def sweep_leftovers(stores: Stores, dataset: Dataset, *, dry_run: bool = False) -> None:
    """Drop the collections that a crash left behind.

    Does nothing while a read copy is being made; the next sweep catches up.
    """
    with (
        suppress(errors.CommitConflict, errors.LeaseHeld),
        stores.warm.transaction("sweep copies of", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
    ):
        lock_copies(connection, dataset.name, shared=False)
        known = {copy.location for copy in list_copies(connection, dataset.name)}
        prefixes = (f"{PREFIX}{dataset.name}_", f"{STAGE_PREFIX}{dataset.name}_")
        for name in stores.warm_documents.collections():
            if name.startswith(prefixes) and name not in known and not dry_run:
                stores.warm_documents.drop(name)

"""Create and drop the read copies of cold units, for each kind of dataset. maintenance/rehydrate.py decides when."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime
from functools import partial
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.documents.rehydrate import DocumentReadCopies
from tiering.lifecycle.move_context import require_equal_fingerprints
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.tables.stored_unit import open_stored_unit
from tiering.model import Dataset, Form, Unit
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.warm.rehydrate import drop_read_copy, lock_copy, require_unit_unchanged


class ReadCopies(Protocol):
    """The read copies of one kind of dataset."""

    def has_copy(self, stores: Stores, unit: Unit) -> bool:
        """Return whether a recorded copy can be relied on to exist."""

    def create(
        self, stores: Stores, dataset: Dataset, record: UnitRecord, actor: str
    ) -> AbstractContextManager[tuple[Connection, str, int]]:
        """Make and verify a copy. Yield the transaction that must record it, its location and its size in bytes."""

    def forget(self, stores: Stores, connection: Connection, dataset: Dataset, begin: datetime) -> None:
        """Drop a unit's copy and its record, if it has one."""

    def sweep_leftovers(self, stores: Stores, dataset: Dataset, *, dry_run: bool = False) -> None:
        """Drop the copies that a crash left unrecorded."""


class TableReadCopies:
    """Read copies as partitions of the warm table, which commit together with their record."""

    def has_copy(self, stores: Stores, unit: Unit) -> bool:
        """Return True."""
        return True

    @contextmanager
    def create(
        self, stores: Stores, dataset: Dataset, record: UnitRecord, actor: str
    ) -> Iterator[tuple[Connection, str, int]]:
        """Load a table and attach it. Two concurrent runs each build one; the second then finds the first's copy."""
        unit, warm = record.unit, stores.warm_tables
        with (
            open_stored_unit(stores, dataset, record, record_layout(stores, dataset, actor).stored) as cold_copy,
            stores.warm.transaction("rehydrate", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
        ):
            table = partitions.stage_table(unit, f"copy{connection.get_backend_pid()}")
            partitions.create_like(connection, table, partitions.warm_parent(dataset.name), unit, dataset)
            cold_copy.load(connection, table, partial(require_equal_fingerprints, f"{unit} (read copy)"))
            lock_copy(connection, dataset.name, unit.begin)
            require_unit_unchanged(connection, record)
            self.forget(stores, connection, dataset, unit.begin)
            location = warm.put(connection, dataset, unit, table)
            yield connection, location, warm.size_bytes(connection, dataset, location)

    def forget(self, stores: Stores, connection: Connection, dataset: Dataset, begin: datetime) -> None:
        """Detach the partition and drop it."""
        drop_read_copy(connection, stores.warm_tables, dataset, begin)

    def sweep_leftovers(self, stores: Stores, dataset: Dataset, *, dry_run: bool = False) -> None:
        """Do nothing: a crash leaves no table behind."""


READ_COPIES: dict[Form, ReadCopies] = {Form.TABLE: TableReadCopies(), Form.DOCUMENTS: DocumentReadCopies()}


def forget_read_copy(stores: Stores, connection: Connection, dataset: Dataset, begin: datetime) -> None:
    """Drop the read copy of a unit that is changing, whether table or collection."""
    READ_COPIES[dataset.form].forget(stores, connection, dataset, begin)

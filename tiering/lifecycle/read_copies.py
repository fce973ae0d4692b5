"""Create and drop *read copies*: temporary copies of S3 data in the warm database, which make reading it faster.

maintenance/rehydrate.py decides when to do so.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime
from functools import partial
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.move_context import require_equal_fingerprints
from tiering.lifecycle.pacer import pacer_of
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.tables.stage import Fence, Stage
from tiering.lifecycle.tables.stored_unit import load_stage
from tiering.model import Dataset, Unit
from tiering.stores.ledger.read_copies import lock_copy, require_unit_unchanged
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.warm.rehydrate import drop_read_copy


class ReadCopies(Protocol):
    """The interface for creating and dropping temporary database copies of S3 data, for tables and for collections."""

    def has_copy(self, stores: Stores, unit: Unit) -> bool:
        """Return whether the recorded temporary database copy of a time range really exists."""

    def create(
        self, stores: Stores, dataset: Dataset, record: UnitRecord, actor: str
    ) -> AbstractContextManager[tuple[Connection, str, int]]:
        """Load a time range from S3 into the database and verify it. Yield the transaction to record it in, its name
        and its size.
        """

    def forget(self, stores: Stores, connection: Connection, dataset: Dataset, begin: datetime) -> None:
        """Drop the temporary database copy of the time range that starts at `begin`, and its record, if there is
        one.
        """

    def sweep_leftovers(self, stores: Stores, dataset: Dataset, *, dry_run: bool = False) -> None:
        """Drop the temporary database copies of S3 data that a crash left unrecorded."""


class TableReadCopies:
    """Creates and drops temporary copies of S3 data as partitions of the warm table, for fast reading."""

    def has_copy(self, stores: Stores, unit: Unit) -> bool:
        """Return True, because a table's temporary copy is committed together with its record, and so always exists."""
        return True

    @contextmanager
    def create(
        self, stores: Stores, dataset: Dataset, record: UnitRecord, actor: str
    ) -> Iterator[tuple[Connection, str, int]]:
        """Load a time range from S3 and attach it to the warm table. Raise LeaseHeld if another process is loading
        it.
        """
        unit = record.unit
        columns = record_layout(stores, dataset, actor).stored

        def lock_unit(connection: Connection) -> None:
            lock_copy(connection, dataset.name, unit.begin)
            require_unit_unchanged(connection, record)

        table = partitions.stage_table(unit, "copy")
        pacer = pacer_of(stores, stores.warm, dataset)
        stage = Stage(table, partitions.warm_parent(dataset.name), unit, pacer, Fence(stores.warm, lock_unit))
        with stage.hold(dataset):
            require_equal = partial(require_equal_fingerprints, f"{unit} (read copy)")
            load_stage(stores, dataset, record, columns, stage, require_equal)
            with stores.warm.transaction("rehydrate", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
                lock_unit(connection)
                self.forget(stores, connection, dataset, unit.begin)
                stage.require_intact(connection)
                location = stores.warm_tables.put(connection, dataset, unit, table)
                yield connection, location, stores.warm_tables.size_bytes(connection, dataset, location)

    def forget(self, stores: Stores, connection: Connection, dataset: Dataset, begin: datetime) -> None:
        """Detach and drop the partition that holds a temporary copy of S3 data."""
        drop_read_copy(connection, stores.warm_tables, dataset, begin)

    def sweep_leftovers(self, stores: Stores, dataset: Dataset, *, dry_run: bool = False) -> None:
        """Do nothing. A crash while loading only leaves a staging table, which the cleanup job drops anyway."""

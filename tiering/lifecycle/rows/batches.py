"""Run the short transactions (batches) that move rows out of and back into the user's tables.

This module sizes the batches, takes their locks, and detects concurrent migrations.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.install import follow_columns
from tiering.lifecycle.pacer import WritePacer, pacer_of
from tiering.lifecycle.plan.columns import plan_columns
from tiering.lifecycle.schema.columns import record_layout, wanted_columns
from tiering.lifecycle.schema.value_changes import require_converted
from tiering.model import Dataset
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.ledger.columns import are_columns_synced
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, execute_format, fetch, identifier, map_errors
from tiering.stores.postgres.hypertables.compressed_writes import lift_decompression_limit, skip_invalidation
from tiering.stores.postgres.liveness import limit_blocking
from tiering.stores.postgres.rows import catalog, links
from tiering.stores.postgres.rows.move_when import explain_condition_errors, use_condition_settings
from tiering.stores.postgres.rows.transfer import TransferTable, datasets_in_batch, read_members
from tiering.stores.postgres.time_settings import set_database_times
from tiering.stores.postgres.value_sizes import FORMATTED_BYTES_MIN, has_toast_data, row_size
from tiering.stores.progress import Progress

BATCH_SECONDS = 0.025
"""The time for which a batch should hold its row locks. The number of rows adapts to it."""

ROWS_MIN = 20
ROWS_FIRST = 200
ROWS_MAX = 20_000

BYTES_MAX = 16 << 20
"""The byte limit of a batch, in case long rows follow after the batch size has adapted to short rows.

Child rows and groups of linked rows are not counted.
"""

ROW_LOCK_MS = 10
TABLE_LOCK_MS = 250
"""The longest wait for a table lock. It is below `deadlock_timeout`, so a deadlock fails Tiering and not the
application.
"""


@dataclass(slots=True)
class BatchConnection:
    """A connection that moves rows in short transactions between the application's tables and a holding table.

    Attributes:
        signature: A signature of the application tables' definitions, taken before `members` was read.
        has_links: Whether foreign keys link rows into groups that must move together.
        may_empty_chunks: Whether rows leave a table that may be a hypertable, whose continuous aggregates must not
            change.
        is_by_position: Whether batches select rows by `ctid`, in which case PostgreSQL must not use a BRIN index
            instead.
        has_move_when: Whether the batches' conditions include the dataset's `move_when`.
        size: The number of rows for the next batch.
    """

    connection: Connection
    dataset: Dataset
    members: tuple[TransferTable, ...]
    signature: str
    has_links: bool
    pacer: WritePacer
    progress: Progress
    may_empty_chunks: bool = False
    is_by_position: bool = False
    has_move_when: bool = False
    size: int = ROWS_FIRST
    _latency: float = float("inf")

    @contextmanager
    def transaction(self) -> Iterator[Connection]:
        """Run an ordinary transaction. If it writes, its commit also makes the earlier batches durable."""
        with map_errors("move rows of", self.dataset.table), explain_condition_errors(self.dataset), self.connection:
            yield self.connection

    def run(self, move: Callable[[Connection], int]) -> int:
        """Move one batch of rows in a short transaction, and return the row count. Migrations are blocked meanwhile.

        Raises:
            CommitConflict: A lock was not granted in time, or a table was altered. Call `open_batches` again.
        """
        self.pacer.wait()
        tables = [member.table for member in self.members]
        requested_at = time.perf_counter()
        with self.transaction() as connection:
            limit_blocking(connection)  # a new child row waits for the lock on its parent
            # A batch that a server crash loses has moved nothing, so its locks need not wait for the WAL flush.
            # The owner's triggers can test `tiering.moving`, and `tiering.late` disables the checks of late writes.
            execute_format(
                connection,
                """LOCK TABLE ONLY {} IN ROW EXCLUSIVE MODE;
                   SET LOCAL lock_timeout = {}; LOCK TABLE ONLY {} IN ROW EXCLUSIVE MODE; SET LOCAL lock_timeout = {};
                   SET LOCAL synchronous_commit = off; SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = {};
                   SET LOCAL tiering.moving = 'on'; SET LOCAL tiering.late = 'replace'""",
                partitions.sealed_parent(self.dataset.name),
                sql.Literal(TABLE_LOCK_MS), sql.SQL(", ONLY ").join(map(identifier, tables)), sql.Literal(ROW_LOCK_MS),
                sql.Literal(not self.is_by_position),
            )  # fmt: skip
            # A migration can commit between two batches. With the old column list, a new column's values would be lost.
            if _schema_signature(connection, self.dataset) != self.signature:
                raise errors.CommitConflict(
                    "move rows of", self.dataset.table, "the table was altered during the move", RUN_AGAIN_HINT
                )
            if self.may_empty_chunks:
                lift_decompression_limit(connection)
                skip_invalidation(connection)
            if self.has_move_when:
                use_condition_settings(connection)
            started_at = time.perf_counter()
            count = move(connection)

        # The fastest locking so far estimates the network round trips, which a smaller batch would not shorten.
        self._latency = min(self._latency, started_at - requested_at)
        growth_max = 2.0 if count > self.size / 2 else 1.0  # a batch that found few rows says little about a full one
        factor = min(growth_max, (BATCH_SECONDS + self._latency) / (time.perf_counter() - started_at))
        self.size = max(ROWS_MIN, min(ROWS_MAX, int(self.size * factor)))
        self.progress.advance(count)
        return count

    def iter_positions(
        self, table: str, where: sql.Composable, *, has_constraints: bool = False
    ) -> Iterator[list[str]]:
        """Yield the `ctid`s of the matching rows in batches, from a server-side cursor that holds no snapshot.

        `has_constraints` says that the condition includes the application's constraints.
        """
        from tiering.stores.arrow.sizes import split_by_size  # imports Arrow

        with self.transaction() as connection:
            size = _row_size(connection, table) if has_toast_data(connection, table) else sql.SQL("0")
            execute(connection, "SET LOCAL enable_seqscan = off")  # a cursor's plan would favor a quick first row
            if has_constraints:
                set_database_times(connection)  # the cursor is filled at the commit
            declare = "CLOSE ALL; DECLARE listed NO SCROLL CURSOR WITH HOLD FOR SELECT ctid, {} FROM {} {} WHERE {}"
            if self.has_move_when:
                use_condition_settings(connection)
            execute_format(connection, declare, size, table, sql.Identifier(self.dataset.name), where)
        while True:
            with self.transaction() as connection:
                rows = fetch(connection, "FETCH %s FROM listed", (self.size,))
            if not rows:
                return
            for part in split_by_size([row_bytes for _, row_bytes in rows], BYTES_MAX):
                yield [ctid for ctid, _ in rows[part]]

    def count_fitting_rows(self, table: str, where: sql.Composable) -> int:
        """Return how many of the earliest matching rows the next batch can take."""
        # The sum has no ORDER BY of its own, so the scan stops at the first row that does not fit.
        statement = sql.SQL(
            """SELECT number - 1 FROM (
                   SELECT row_number() OVER earlier AS number, sum(size) OVER earlier AS total
                   FROM (SELECT {0} AS size FROM {1} r WHERE {2} ORDER BY r.{3} LIMIT {4}) sizes
                   WINDOW earlier AS (ROWS UNBOUNDED PRECEDING)) totals
               WHERE total > {5} AND number > 1 LIMIT 1"""
        )
        order = sql.Identifier(self.dataset.time_column)
        limits = map(sql.Literal, (self.size, BYTES_MAX))
        with self.transaction() as connection:
            size = _row_size(connection, table)
            rows = fetch(connection, statement.format(size, identifier(table), where, order, *limits))
        return int(rows[0][0]) if rows else self.size

    def pack_groups(self, groups: Iterable[list[str]]) -> Iterator[list[list[str]]]:
        """Combine groups of rows that are linked by foreign keys into batches. A group is never split, however large it
        is.
        """
        batch = []
        row_count = 0
        for group in groups:
            batch.append(group)
            row_count += len(group)
            if row_count >= self.size:
                yield batch
                batch = []
                row_count = 0
        if batch:
            yield batch


def _row_size(connection: Connection, table: str) -> sql.Composable:
    """Return SQL for a row's size, and lock the table so that its columns cannot change in this transaction."""
    execute_format(connection, "LOCK TABLE ONLY {} IN ACCESS SHARE MODE", table)
    return row_size(plan_columns(partitions.described_columns(connection, table)), FORMATTED_BYTES_MIN)


def _schema_signature(connection: Connection, dataset: Dataset) -> str:
    return catalog.schema_signature(connection, [member.table for member in datasets_in_batch(dataset)])


@contextmanager
def open_batches(stores: Stores, dataset: Dataset, sealed_table: str, row_count: int) -> Iterator[BatchConnection]:
    """Update Tiering's tables to the user's current columns, and yield a connection for moving rows in batches.

    `row_count` is the expected total, for progress reports.

    Raises:
        IncompatibleColumns: a column's type has changed in a way that is incompatible with the rows already moved.
    """
    with closing(stores.hot.connect(f"move rows of {dataset.table}")) as connection:
        with map_errors("move rows of", dataset.table), connection:
            execute(connection, "SET lock_timeout = %s", (LOCK_TIMEOUT_MS,))
            # The signature is read before the columns, so a migration in between fails the first batch.
            signature = _schema_signature(connection, dataset)
            unknown_columns = set()
            for member in datasets_in_batch(dataset):
                require_converted(stores, member)
                layout = record_layout(stores, member)
                for column in layout.require_returnable():
                    if column.unknown_until and not column.nullable:
                        unknown_columns.add((member.name, column.name))
                sealed_parent = partitions.sealed_parent(member.name)
                if not are_columns_synced(connection, sealed_parent, wanted_columns(layout.stored)):
                    follow_columns(stores, member, layout)
            members = tuple(read_members(connection, dataset, sealed_table, unknown_columns))
            has_links = bool(links.list_links(connection, dataset))
        pacer = pacer_of(stores, stores.hot, dataset)
        progress = Progress("move rows of", dataset.table, row_count)
        yield BatchConnection(connection, dataset, members, signature, has_links, pacer, progress)

"""Copy rows into a staging table in short, throttled transactions. Queries see the table only once it is attached.

Each transaction writes one batch of rows (a "piece"). Between two batches, another process may take over the move, an
erasure may rewrite the source and drop the staging table, or a migration may change the columns. So each transaction
begins with a check (the "fence"), which locks what the copy relies on and raises if it has changed. A row is therefore
never written after an erasure has removed it from the source.

A large table gets its indexes before the rows arrive, because building an index is a single statement whose WAL cannot
be throttled (see `can_index_afterwards`). An interrupted copy starts again. Until then, erasures and the cleanup job
treat it like any other staging table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import groupby

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.pacer import WritePacer
from tiering.lifecycle.retries import retry_conflicts, retry_while_moving, with_attempts
from tiering.lifecycle.stores import stage_tables
from tiering.lifecycle.stores.table_space import ROW_HEADER_BYTES
from tiering.model import Column, Dataset, Fingerprint, Unit
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.arrow.sizes import row_sizes, split_by_size
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres, column_list, execute, identifier
from tiering.stores.postgres.fingerprint import fingerprint
from tiering.stores.postgres.pieces import Piece, SplitRelation, split_relation
from tiering.stores.postgres.time_settings import database_times
from tiering.stores.progress import Progress

WRITE_BYTES = 8 << 20
"""The bytes of rows written per transaction: about a second of work for a table with a few indexes."""

INDEXED_AFTERWARDS_BYTES_MAX = 256 << 20
"""The largest table whose indexes are built after its rows. Building one index on it takes a few seconds."""

PIECES_PER_ATTEMPT = 10
LOCK_ATTEMPTS_MAX = 30

Insert = Callable[[Connection, sql.Composable], int]
"""Inserts the rows of a relation, which is a table or a subquery with an alias, and returns their number."""


@dataclass(frozen=True, slots=True)
class Fence:
    """A check that runs before each write to a staging table, to confirm that the copy being made is still valid.

    Attributes:
        database: The database in which the check runs.
        require: A function that raises if the copy is outdated. Otherwise its locks keep the copy valid until the
            transaction ends.
    """

    database: Postgres
    require: Callable[[Connection], None]


@dataclass(slots=True)
class Stage:
    """A PostgreSQL staging table that is filled in short, throttled transactions.

    Attributes:
        like: The table whose columns the staging table has.
        pacer: Throttles the writes, and determines the database.
        create_table: A function that creates the table. Without it, the table is created as a clone of `like`.
        has_owner_checks: Whether `like` may have CHECK constraints from the application's table.
    """

    table: str
    like: str
    unit: Unit
    pacer: WritePacer
    fence: Fence
    create_table: Callable[[Connection], None] | None = None
    has_owner_checks: bool = False
    _stamp: object = None
    _piece_count: int = 0
    _is_held: Callable[[], bool] | None = None

    @property
    def database(self) -> Postgres:
        """The PostgreSQL database that contains the staging table."""
        return self.pacer.database

    def create(self, time: Dataset | str) -> None:
        """Create the empty staging table, replacing one from an earlier attempt. Cleanup skips it while its move is
        unfinished.
        """
        with self._fenced_transaction(LOCK_TIMEOUT_MS) as connection:
            stage_tables.drop_stage_table(connection, self.table)
            if self.create_table:
                self.create_table(connection)
            else:
                partitions.create_like(connection, self.table, self.like, self.unit, time)
            self._stamp = stage_tables.read_stamp(connection, self.table, self.like)

    @contextmanager
    def hold(self, dataset: Dataset) -> Iterator[Stage]:
        """Create the staging table for work that is not a move, and reserve it so that the cleanup job does not drop
        it.

        The table is dropped when the `with` block ends, unless it has been renamed.

        Raises:
            LeaseHeld: Another process is filling the table.
        """
        with stage_tables.hold_stage_table(self.database, self.table, str(self.unit)) as is_held:
            self._is_held = is_held
            self.discard()
            self.create(dataset)
            try:
                yield self
            except errors.NotFound, errors.SchemaMismatch, errors.FingerprintMismatch:
                # A concurrent change of the source also causes these errors. Report that instead, because a retry
                # helps.
                self.require_current()
                raise
            finally:
                # If the reservation was lost, another process may have created a table with this name.
                if is_held():
                    self.discard()

    def discard(self) -> None:
        """Drop the table, if it exists."""
        for attempt in retry_conflicts.copy():
            with attempt, self.database.transaction("drop", self.table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
                stage_tables.drop_stage_table(connection, self.table)

    @contextmanager
    def transaction(self, *, is_paced: bool = True) -> Iterator[Connection]:
        """Open a transaction for writing one batch, after waiting for the write throttle and checking that the copy is
        valid.
        """
        if is_paced:
            self.pacer.wait()
        with self._fenced_transaction() as connection:
            self.require_intact(connection)
            yield connection
        self._piece_count += 1

    @contextmanager
    def _write_transaction(self) -> Iterator[Connection]:
        with self.transaction() as connection, database_times(connection) if self.has_owner_checks else nullcontext():
            yield connection

    @contextmanager
    def _fenced_transaction(self, lock_timeout_ms: int | None = None) -> Iterator[Connection]:
        own_transaction = self.database.transaction("stage", str(self.unit), lock_timeout_ms=lock_timeout_ms)
        # The fence's transaction is the outer one, so its locks last until the piece has committed.
        with self.fence.database.transaction("stage", str(self.unit), lock_timeout_ms=lock_timeout_ms) as fenced:
            self.fence.require(fenced)
            with nullcontext(fenced) if self.fence.database is self.database else own_transaction as connection:
                yield connection

    def require_intact(self, connection: Connection) -> None:
        """Lock the staging table against being dropped, and raise CommitConflict if its contents may be incomplete or
        outdated.
        """
        if self._is_held and not self._is_held():  # a failover may have lost the last pieces
            cause = "the database connection that reserved the staging table was lost"
        elif stage_tables.read_stamp(connection, self.table, self.like) != self._stamp:
            cause = f"the staging table {self.table} was dropped, or {self.like} was altered meanwhile"
        else:
            return
        raise errors.CommitConflict("stage", str(self.unit), cause, RUN_AGAIN_HINT)

    def require_current(self) -> None:
        """Raise a retryable error if the staging table or its source has changed, so that copying must start again."""
        with self._fenced_transaction(LOCK_TIMEOUT_MS) as connection:
            self.require_intact(connection)

    def fill(self, relation: sql.Composable, columns: Sequence[Column], insert: Insert | None = None) -> int:
        """Copy a table or subquery of the same database into the staging table, and return the row count.

        The source may be compressed. It must not change during the copy.
        """
        insert_rows = insert or partial(self._insert_rows, columns)
        split = split_relation(self.database, relation, str(self.unit), WRITE_BYTES)
        return self.write_pieces(split, lambda connection, piece: insert_rows(connection, piece.relation))

    def _insert_rows(self, columns: Sequence[Column], connection: Connection, rows: sql.Composable) -> int:
        names = column_list([column.name for column in columns])
        statement = sql.SQL("INSERT INTO {0} ({1}) SELECT {1} FROM {2}")
        return execute(connection, statement.format(identifier(self.table), names, rows))

    def write_pieces(
        self, split: SplitRelation, write: Callable[[Connection, Piece], int], operation: str = "copy"
    ) -> int:
        """Call `write` for each part of a split table in the same database, one transaction each. Return the total row
        count.
        """
        progress = Progress(operation, str(self.unit), len(split.pieces))
        total_count = 0
        for piece in split.pieces:
            with self._write_transaction() as connection, split.reading(connection):
                row_count = write(connection, piece)
            progress.advance(row_count, work=1)
            total_count += row_count
        return total_count

    def stream_pieces(self, split: SplitRelation, columns: Sequence[Column]) -> int:
        """Copy a split table from any database into the staging table with binary COPY, and return the row count."""
        progress = Progress("copy", str(self.unit), len(split.pieces))
        total_count = 0
        for piece in split.pieces:
            with self._write_transaction() as writer, split.transaction("read") as reader:
                row_count, _ = pgcopy.stream_table(reader, piece.relation, writer, identifier(self.table), columns)
            progress.advance(row_count, work=1)
            total_count += row_count
        return total_count

    def write_batches(self, batches: Iterable[pa.RecordBatch], columns: Sequence[Column], row_count: int) -> None:
        """Insert Arrow record batches into the staging table. `row_count` is the expected total, for progress
        reports.
        """
        with self.database.transaction("stage", str(self.unit)) as connection:
            piece_bytes = stage_tables.limit_piece_bytes(connection, WRITE_BYTES)
        progress = Progress("load", str(self.unit), row_count)
        for _, piece in groupby(_number_pieces(batches, piece_bytes), key=lambda entry: entry[0]):
            with self._write_transaction() as connection:
                piece_batches = progress.track(batch for _, batch in piece)
                pgcopy.write_rows(connection, identifier(self.table), columns, piece_batches)

    def fingerprint(
        self, columns: Sequence[Column], key: Sequence[str], version: int, source: SplitRelation | None = None
    ) -> Fingerprint:
        """Compute the checksum of the rows in the staging table, or in `source` if it is given.

        The scan is throttled, because the first read sets hint bits, which can write every page to the WAL.
        """
        split = source or split_relation(self.database, identifier(self.table), str(self.unit))
        read = partial(fingerprint, columns=columns, key=key, version=version)
        parts = split.map("verify", read, lambda part: part.row_count)
        total = next(parts)
        for part in parts:
            self.pacer.wait()
            total += part
        return total

    def retry_locks[Result](self, run: Callable[[], Result]) -> Result:
        """Call `run`, a transaction that needs exclusive locks, and retry it if the locks are not granted.

        The more has been written to the staging table, the more attempts are made, because giving up would waste that
        work.
        """
        attempts = min(LOCK_ATTEMPTS_MAX, 1 + self._piece_count // PIECES_PER_ATTEMPT)
        retry = with_attempts(retry_while_moving, attempts)
        # A lock timeout and an outdated copy both raise CommitConflict. The check ends the retries for the latter.
        return retry.copy(before_sleep=lambda _: self.require_current())(run)


def can_index_afterwards(pacer: WritePacer, table_bytes: int, index_count: int) -> bool:
    """Return whether a table is small enough to be indexed after it is filled, which halves the WAL and the CPU time.

    The builds cannot pause, so their WAL must fit the budget. Each index is assumed to be as large as the table.
    """
    fits_budget = not pacer.wal_bytes_max or table_bytes * index_count <= pacer.wal_bytes_max
    return fits_budget and table_bytes <= INDEXED_AFTERWARDS_BYTES_MAX


def _number_pieces(batches: Iterable[pa.RecordBatch], piece_bytes: int) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Cut record batches into groups of at most `piece_bytes`, and yield each slice with the number of its group.

    A group exceeds the limit only if it is a single row.
    """
    number = 0
    filled_bytes = 0
    for batch in batches:
        sizes = row_sizes(batch) + ROW_HEADER_BYTES
        for rows in split_by_size(sizes, piece_bytes):
            size_bytes = int(sizes[rows].sum())
            if filled_bytes + size_bytes > piece_bytes:
                number += 1
                filled_bytes = 0
            filled_bytes += size_bytes
            yield number, batch[rows]

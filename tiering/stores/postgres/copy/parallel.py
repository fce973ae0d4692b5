"""Read a table in parallel over several connections, one page range (a piece) per short transaction."""

from __future__ import annotations

import math
import queue
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.errors import StoreFull
from tiering.model import Column
from tiering.stores import scratch_space
from tiering.stores.postgres.connection import Postgres, fetch_value
from tiering.stores.postgres.copy.read import ROWS_PER_BATCH, read_batches
from tiering.stores.postgres.pieces import LANES, Piece, SplitRelation, split_relation
from tiering.stores.postgres.value_sizes import FORMATTED_BYTES_MIN, row_size
from tiering.stores.progress import Progress

WAIT_SECONDS = 20.0
_LONG_ROW_BYTES = 2 << 20
"""The row size above which a table is read by a single reader, because each reader holds several copies of a row."""

Batches = Generator[pa.RecordBatch]


def read_parallel(
    database: Postgres,
    relation: sql.Composable,
    columns: Sequence[Column],
    subject: str,
    *,
    through: sql.Composable | None = None,
    arrays: Collection[str] | None = None,
    readers: int = LANES,
    rows_per_batch: int = ROWS_PER_BATCH,
    scratch: Path | None = None,
    wait_seconds: float = WAIT_SECONDS,
) -> Batches:
    """Read a PostgreSQL table as Arrow batches, over several connections. The table must not change meanwhile.

    Batches arrive in any order. Discard them unless the iterator ends without an error.

    Args:
        database: The database that contains the table.
        relation: The table or subquery to read, as for `split_relation`.
        columns: The columns to read, in order.
        subject: The name to show in errors and progress messages.
        through: A subquery on the same table to read instead. It must include `ctid`.
        arrays: For a compressed warm table, the columns that are stored as arrays. See `read_batches`.
        readers: The maximum number of connections. Small tables use one. It takes three to keep two cores busy.
        rows_per_batch: The maximum number of rows per batch.
        scratch: The directory in which rows are buffered if the consumer is too slow.
        wait_seconds: How long a read transaction may wait for the consumer before its rows are buffered on disk.

    Raises:
        CommitConflict: The table changed during the read.
        TieringError: One of the readers failed.
    """
    split = split_relation(database, relation, subject, readers=readers)
    readers = min(readers, len(split.pieces))
    if readers > 1 and through is None and _has_long_row(split, columns):
        readers = 1
    progress = Progress("read", subject, len(split.pieces))

    def read_piece(piece: Piece) -> Batches:
        source = through or piece.relation
        where = piece.condition if through else None
        with database.snapshot("read", subject) as connection, split.reading(connection):
            batches = read_batches(
                connection, source, columns, where=where, arrays=arrays, rows_per_batch=rows_per_batch, subject=subject
            )
            yield from progress.track(batches, work=0)
        progress.advance(0, work=1)

    # A relation that cannot be split would end up in the scratch directory whole.
    patience_seconds = wait_seconds if split.table else math.inf
    yield from _Readers(split.pieces, read_piece, readers, scratch, patience_seconds).batches()


class _Readers:
    """A pool of threads that read page ranges of a table in parallel, and pass the batches to a single consumer."""

    def __init__(
        self,
        pieces: Iterable[Piece],
        read_piece: Callable[[Piece], Batches],
        count: int,
        scratch: Path | None,
        wait_seconds: float,
    ) -> None:
        self._pieces = deque([*pieces, *[None] * count])  # each thread ends at a None
        self._read_piece = read_piece
        self._scratch = scratch
        self._wait_seconds = wait_seconds
        self._results: queue.Queue[Any] = queue.Queue(maxsize=count)
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._read_pieces, name="read", daemon=True) for _ in range(count)]

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Start the reader threads, and yield their batches until all have finished. Raise the first error of any
        thread.
        """
        for thread in self._threads:
            thread.start()
        try:
            for _ in self._threads:
                while (result := self._results.get()) is not None:
                    if isinstance(result, BaseException):
                        raise result
                    yield result
        finally:
            self._stop.set()
            for thread in self._threads:
                thread.join()

    def _read_pieces(self) -> None:
        try:
            while not self._stop.is_set() and (piece := self._pieces.popleft()):
                with closing(self._read_piece(piece)) as batches:
                    self._send_piece(batches)
            self._send(None)
        except BaseException as exc:
            self._send(exc)

    def _send_piece(self, batches: Batches) -> None:
        deadline = time.monotonic() + self._wait_seconds
        for batch in batches:
            if self._send(batch, deadline):
                continue
            if not self._stop.is_set():
                self._send_through_file(chain([batch], batches))
            return

    def _send_through_file(self, batches: Iterable[pa.RecordBatch]) -> None:
        """Buffer the remaining batches of a page range in a temporary file, and then send them to the consumer.

        This lets the read transaction end without waiting for a slow consumer.
        """
        try:
            with tempfile.TemporaryFile(dir=self._scratch, prefix="tiering-piece-") as file:
                sizes = [file.write(_serialize(batch)) for batch in batches]
                file.seek(0)
                for size in sizes:
                    self._send(pa.ipc.open_stream(file.read(size)).read_next_batch())
        except OSError as exc:
            raise StoreFull("buffer rows in", "the scratch directory", str(exc), scratch_space.HINT) from exc

    def _send(self, result: object, deadline: float = math.inf) -> bool:
        """Put a result on the queue; False if the consumer has stopped or the deadline has passed."""
        while not self._stop.is_set() and time.monotonic() < deadline:
            with suppress(queue.Full):
                self._results.put(result, timeout=0.1)
                return True
        return False


def _serialize(batch: pa.RecordBatch) -> pa.Buffer:
    """Serialize a batch as a complete Arrow IPC stream, because different batches may use different dictionaries."""
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema) as writer:
        writer.write_batch(batch)
    return sink.getvalue()


def _has_long_row(split: SplitRelation, columns: Sequence[Column]) -> bool:
    def search_piece(connection: Connection, rows: sql.Composable) -> bool:
        statement = sql.SQL("SELECT EXISTS (SELECT FROM {} WHERE {} > {})")
        size = row_size(columns, FORMATTED_BYTES_MIN)
        return bool(fetch_value(connection, statement.format(rows, size, sql.Literal(_LONG_ROW_BYTES))))

    return split.has_toast_data and any(split.map("measure", search_piece))

"""The checks of `tiering fsck --deep`: count the rows in the warm tier, and verify the Parquet files in parallel."""

from __future__ import annotations

import shutil
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import copy_context
from itertools import takewhile
from typing import IO

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents import locations
from tiering.lifecycle.lake.contents import fingerprint_file
from tiering.lifecycle.lake.lake_file import open_lake_file
from tiering.lifecycle.plan.columns import plan_columns
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding, count_readers
from tiering.lifecycle.schema.columns import read_layout, recorded_fingerprint
from tiering.model import Dataset, Fingerprint, Form, State, Unit
from tiering.model.text import plural
from tiering.stores.bson.columns import RAW_COLUMN, document_columns
from tiering.stores.ledger.records import OPEN_STATES, UnitRecord
from tiering.stores.machine import count_cores, measure_memory_bytes
from tiering.stores.opening import Stores
from tiering.stores.parquet import file as parquet
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch_value
from tiering.stores.postgres.pieces import split_relation
from tiering.stores.progress import Progress

Track = Callable[[Iterable[pa.RecordBatch]], Iterable[pa.RecordBatch]]


@contextmanager
def start_cold_checks(
    stores: Stores, dataset: Dataset, records: Sequence[UnitRecord], is_wanted: Callable[[], bool]
) -> Iterator[dict[Unit, Future[list[FsckFinding]]]]:
    """Verify Parquet files in background threads, and yield a future for each time range.

    The checks stop when the `with` block ends or `is_wanted` returns False.
    """
    free_bytes = 0
    with suppress(OSError):  # each download reports it
        free_bytes = shutil.disk_usage(stores.scratch_dir or tempfile.gettempdir()).free
    sizes = [record.size_bytes for record in records]
    reader_count = count_readers(sizes, count_cores(), measure_memory_bytes(), free_bytes)
    progress = Progress("check the cold units of", dataset.name, sum(record.row_count for record in records))
    has_ended = threading.Event()

    def track(batches: Iterable[pa.RecordBatch]) -> Iterable[pa.RecordBatch]:
        return takewhile(lambda _: not has_ended.is_set(), progress.track(batches))

    def check(record: UnitRecord) -> list[FsckFinding]:
        return _check_cold_contents(stores, dataset, record, track) if is_wanted() else []

    readers = ThreadPoolExecutor(reader_count, "fsck")
    try:
        yield {record.unit: readers.submit(copy_context().run, check, record) for record in records}
    finally:
        has_ended.set()  # so that Ctrl-C does not wait for the rest of a large file
        readers.shutdown(cancel_futures=True)


def check_warm_contents(stores: Stores, dataset: Dataset, record: UnitRecord) -> list[FsckFinding]:
    """Count a time range's rows in the warm tier, and report a mismatch with the recorded count."""
    if dataset.form is Form.DOCUMENTS:
        count = locations.warm_collection(stores, dataset).count(record.unit)
        # An open merge adds documents before its commit. No open move removes any, but one may be about to commit.
        moves = stores.ledger.moves(dataset.name, OPEN_STATES, record.unit.begin)
        is_explained = any(move.state is not State.QUARANTINED or count > record.row_count for move in moves)
        return [] if is_explained else _compare_row_count(record, count)
    try:
        with stores.warm.transaction("count", str(record.unit), read_only=True) as connection:
            columns = plan_columns(partitions.described_columns(connection, partitions.warm_parent(dataset.name)))
            relation = stores.warm_tables.relation(connection, dataset, record, columns)
        count = sum(split_relation(stores.warm, relation, str(record.unit)).map("count", _count_rows, int))
    except errors.NotFound as exc:
        return [FsckFinding(FindingCode.MISSING_TABLE, str(record.unit), exc.cause)]
    return _compare_row_count(record, count)


def _count_rows(connection: Connection, relation: sql.Composable) -> int:
    return int(fetch_value(connection, sql.SQL("SELECT count(*) FROM {}").format(relation)))


def _compare_row_count(record: UnitRecord, count: int) -> list[FsckFinding]:
    if count == record.row_count:
        return []
    return [
        FsckFinding(
            FindingCode.WRONG_ROWS,
            str(record.unit),
            f"the copy has {plural(count, 'row')}, but Tiering recorded {record.row_count:,}",
        )
    ]


def _check_cold_contents(stores: Stores, dataset: Dataset, record: UnitRecord, track: Track) -> list[FsckFinding]:
    """Download a Parquet file, and report if its hash or the checksum of its rows differs from the recorded value."""
    unit = str(record.unit)
    try:
        with open_lake_file(stores, record) as file:
            if record.fingerprint is None:
                return []
            differences = _fingerprint_differences(stores, dataset, record.fingerprint, file, track)
    except errors.NotFound as exc:
        return [FsckFinding(FindingCode.MISSING_OBJECT, unit, exc.cause)]
    except errors.CorruptCopy as exc:
        return [FsckFinding(FindingCode.WRONG_HASH, unit, f"{record.location}: {exc.cause}")]
    return [FsckFinding(FindingCode.WRONG_FINGERPRINT, unit, "; ".join(differences[:3]))] if differences else []


def _fingerprint_differences(
    stores: Stores, dataset: Dataset, expected: Fingerprint, file: IO[bytes], track: Track
) -> list[str]:
    """Compute the checksum of the rows or documents in a Parquet file, and list how it differs from `expected`."""
    if dataset.form is Form.DOCUMENTS:
        columns = tuple(c for c in document_columns(dataset) if c.name == RAW_COLUMN)
    else:  # the recorded fingerprint does not cover columns that were added later
        expected, columns = recorded_fingerprint(file, expected, read_layout(stores, dataset).stored)
    batches = track(parquet.read_parquet_batches(file, columns, keeps_plain_text=True))
    return expected.differences(fingerprint_file(dataset, batches, columns, expected.version))

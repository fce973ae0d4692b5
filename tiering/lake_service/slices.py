"""Read one time range of a dataset from its Parquet files on S3, as batches of text for PostgreSQL to parse."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime

import pyarrow as pa

from tiering import errors
from tiering.lake_service.checks import ServedTable, describe_table, find_units
from tiering.lake_service.engines import Engine, EnginePool
from tiering.lake_service.filters import bind_hints, bind_lookup, filter_condition, skip_by_time
from tiering.lake_service.limits import POLL_SECONDS, Cancellation, ServiceUsage, out_of_memory
from tiering.lake_service.plan.hints import Hint
from tiering.lake_service.plan.statements import SliceScan
from tiering.lifecycle.integrity import require_reconciled_read
from tiering.lifecycle.lake import require_all_readable, require_objects_exist
from tiering.model import Column, Dataset, Kind
from tiering.model.table_time import time_axis
from tiering.query import (
    COMPACT_HINT,
    KINDS_WITH_SPECIALS,
    SESSION_SETTINGS,
    BoundFilter,
    TableScan,
    choose_files,
    exact_member,
    is_missing_file,
    list_locations_without,
    map_stream_errors,
    quote_identifier,
    read_parquet_call,
    skip_by_key,
    stream_result,
)
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores

Batches = Generator[pa.RecordBatch]


class SliceReader:
    """Reads rows from the Parquet files on S3 for one postgres_fdw session.

    It works in a thread of its own, so that the session can answer a cancellation while a request to S3 hangs.
    """

    def __init__(self, stores: Stores, usage: ServiceUsage, engines: EnginePool, cancellation: Cancellation) -> None:
        self._stores = stores
        self._usage = usage
        self._engines = engines
        self._cancellation = cancellation
        self._tables: dict[str, ServedTable] = {}
        self._last_lookup: tuple[object, set[str]] = None, set()
        self._engine: Engine | None = None
        self._worker = ThreadPoolExecutor(1, "lake-reader")

    def close(self, release_place: Callable[[], None]) -> None:
        """Shut down without waiting, and call `release_place` once the worker thread has finished.

        The reader slot is held until then, because the running work still uses memory.
        """
        self._worker.submit(self._give_engine_back).add_done_callback(lambda _: release_place())
        self._worker.shutdown(wait=False)

    def _give_engine_back(self) -> None:
        if self._engine:
            self._engines.give_back(self._engine)

    def read(self, request: SliceScan) -> Batches:
        """Yield the requested rows in batches, with each value as text that PostgreSQL can parse."""
        batches = self._read(request)
        try:
            while True:
                pending = self._worker.submit(lambda: next(batches, None))
                while wait([pending], POLL_SECONDS).not_done:
                    self._cancellation.check()
                if (batch := pending.result()) is None:
                    return
                yield batch
        finally:
            self._worker.submit(batches.close)

    def _read(self, request: SliceScan) -> Batches:
        stores = self._stores
        hints = request.hints
        self._usage.count(scans=1)
        if request.dataset not in self._tables:
            self._tables[request.dataset] = describe_table(stores, request.dataset)
        table = self._tables[request.dataset]
        require_reconciled_read(stores, table.dataset, request.begin)
        if not request.files or not all(hint.texts for hint in hints):
            return
        table.require_token(request)
        columns = table.require_columns(stores, {*filter(None, request.field_ids), *(hint.field_id for hint in hints)})
        lacking = self._list_files_without(table.dataset, hints, columns)
        request = replace(request, files=tuple(file for file in request.files if file.location not in lacking))
        time = table.dataset.time_column
        time_filters = time_axis(table.dataset).range_filters(request.begin, request.end)
        bounds = [BoundFilter(time, operator, values) for operator, values in time_filters]
        filters = bind_hints(table.dataset, hints, columns)
        scan = TableScan(table.dataset, tuple(columns.values()), (*bounds, *filters), wants_exact=True)
        if not (records := self._choose_units(request, scan)):
            return
        texts = ", ".join(_text_of(columns[field]) if field else "NULL::VARCHAR" for field in request.field_ids)
        condition = " AND ".join(_conditions(scan, request, filters)) or "true"
        engine = self._engine = self._engine or self._engines.take(stores)
        with self._diagnose_errors(engine, scan, records):
            with self._cancellation.interrupting(engine.connection.interrupt):
                files, defaults = choose_files(engine.connection, stores, scan, records)
            self._usage.count(files=len(files))
            statement = f"SELECT {texts} FROM {read_parquet_call(scan, files, defaults)} WHERE {condition}"
            yield from self._stream(engine, statement, ["VARCHAR" if field else "NULL" for field in request.field_ids])

    def _list_files_without(self, dataset: Dataset, hints: Sequence[Hint], columns: Mapping[int, Column]) -> set[str]:
        """List the files that the index of moved keys rules out. A query repeats its hints for each of its slices."""
        lookups = [(columns[hint.field_id], bind_lookup(dataset, hint, columns[hint.field_id])) for hint in hints]
        wanted = [(column, bound) for column, bound in lookups if bound]
        if not wanted:
            return set()
        if self._last_lookup[0] != (dataset.name, wanted):
            with self._stores.warm.transaction("read", dataset.name, read_only=True) as connection:
                listings = [list_locations_without(connection, dataset.name, *lookup) for lookup in wanted]
            self._last_lookup = (dataset.name, wanted), set().union(*listings)
        return self._last_lookup[1]

    def _choose_units(self, request: SliceScan, scan: TableScan) -> list[UnitRecord]:
        """Return the records of the requested Parquet files that may contain matching rows.

        Raises an error if any of those files cannot be read now.
        """
        if not (files := skip_by_time(scan, request.files)):
            return []
        records = find_units(self._stores, replace(request, files=files))
        with self._stores.warm.transaction("read", request.dataset, read_only=True) as connection:
            records = skip_by_key(connection, scan, records)
        require_all_readable(self._stores, records, datetime.now(UTC))
        return records

    def _stream(self, engine: Engine, statement: str, types: Sequence[str]) -> Batches:
        with closing(engine.connection.cursor()) as connection:
            connection.execute(f"{SESSION_SETTINGS}; SET streaming_buffer_size = '1B'")
            batches = stream_result(connection, statement, types=types)
            while True:
                with self._cancellation.interrupting(connection.interrupt):
                    batch = next(batches, None)
                if batch is None:
                    return
                if batch.num_rows:
                    yield batch

    @contextmanager
    def _diagnose_errors(self, engine: Engine, scan: TableScan, records: Sequence[UnitRecord]) -> Iterator[None]:
        """Replace a DuckDB error with one that identifies the missing S3 object, or the memory limit."""
        try:
            with map_stream_errors("read", scan.dataset.name):
                yield
        except errors.StoreFull as exc:
            raise out_of_memory(
                f"reading {scan.dataset.name} needs more memory than one session may use", COMPACT_HINT
            ) from exc
        except (errors.StoreUnavailable, errors.PermanentError) as exc:
            engine.has_failed = True  # DuckDB is unusable after an internal error
            if is_missing_file(exc):
                require_objects_exist(self._stores, records)
            raise


def _text_of(column: Column) -> str:
    """Return DuckDB's expression for a text that PostgreSQL parses as the column's value, under any DateStyle."""
    name = quote_identifier(column.name)
    by_kind = {Kind.BYTES: f"'\\x' || hex({name})", Kind.TIMESTAMPTZ: f"make_timestamp(epoch_us({name})) || '+00'"}
    text = by_kind.get(column.kind, f"{name}::VARCHAR")
    return f"coalesce({text}, {exact_member(column.name)})" if column.kind in KINDS_WITH_SPECIALS else text


def _conditions(scan: TableScan, request: SliceScan, filters: Sequence[BoundFilter]) -> Iterator[str]:
    """Yield the DuckDB conditions for a request: its time range if any file extends beyond it, and the filters."""
    dataset = scan.dataset
    time = quote_identifier(dataset.time_column)
    if any(file.begin < request.begin or file.end > request.end for file in request.files):
        yield time_axis(dataset).range_sql(time, request.begin, request.end)
    columns = {column.name: column for column in scan.columns}
    for bound in filters:
        yield filter_condition(bound, columns[bound.column])

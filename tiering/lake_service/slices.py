"""Read a slice from the lake as batches of text, one file at a time, through the loader of `tiering query`."""

from __future__ import annotations

import re
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from functools import cached_property
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.lake_service.checks import ServedTable, describe_table, find_units
from tiering.lake_service.limits import Cancellation, ServiceUsage, out_of_memory
from tiering.lake_service.plan.statements import SliceScan
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake import readable
from tiering.model import Column, Dataset, Kind
from tiering.model.table_time import time_literal
from tiering.query.damage import explain_failure
from tiering.query.engine import (
    KINDS_WITH_SPECIALS,
    BoundFilter,
    exact_member,
    open_engine,
    quote_identifier,
    quote_literal,
    read_parquet_call,
)
from tiering.query.kinds import TableScan
from tiering.query.lake import open_files
from tiering.query.stores import duck
from tiering.query.stores.streaming import stream_result
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores

Batches = Generator[pa.RecordBatch, None, None]

_GLOBAL_SETTINGS = """SET GLOBAL TimeZone = 'UTC';
    SET GLOBAL parquet_metadata_cache = true; SET GLOBAL enable_http_metadata_cache = true"""


class SliceReader:
    """One transaction's access to the lake. It has its own DuckDB, so no cached file or credential outlives it."""

    def __init__(self, stores: Stores, usage: ServiceUsage, cancellation: Cancellation) -> None:
        self._stores, self._usage, self._cancellation = stores, usage, cancellation
        self._tables: dict[str, ServedTable] = {}
        self._cleanup = ExitStack()

    def close(self) -> None:
        """Release DuckDB's memory."""
        self._cleanup.close()

    def read(self, request: SliceScan) -> Batches:
        """Yield a slice's rows as texts that PostgreSQL parses. Raises like `query.api.query`, or Refusal."""
        stores = self._stores
        self._usage.count(scans=1)
        if request.dataset not in self._tables:
            self._tables[request.dataset] = describe_table(stores, request.dataset)
        table = self._tables[request.dataset]
        marks.require_readable(stores, table.dataset, request.begin)
        if not request.files:
            return
        table.require_token(request)
        columns = table.require_columns({*filter(None, request.field_ids), *dict(request.hints)})
        records = find_units(stores, request)
        readable.require_all_readable(stores, records, datetime.now(UTC))
        time = table.dataset.time_column
        bounds = BoundFilter(time, ">=", (request.begin,)), BoundFilter(time, "<", (request.end,))
        scan = TableScan(table.dataset, tuple(columns.values()), bounds, wants_exact=True)
        texts = ", ".join(_text_of(columns[field]) if field else "NULL::VARCHAR" for field in request.field_ids)
        condition = " AND ".join(_conditions(table.dataset, request, columns)) or "true"
        with self._diagnose_errors(scan, records):
            with self._cancellation.interrupting(self._engine.interrupt):
                files, defaults = open_files(self._engine, stores, scan, records)
            for file in files:
                self._usage.count(files=1)
                statement = f"SELECT {texts} FROM {read_parquet_call(scan, [file], defaults)} WHERE {condition}"
                yield from self._stream(statement, len(request.field_ids))

    @cached_property
    def _engine(self) -> Any:
        memory_limit = f"{self._usage.limits.reader_bytes * 3 // 4}B"
        engine = self._cleanup.enter_context(open_engine(self._stores, memory_limit, threads=1))
        engine.execute(_GLOBAL_SETTINGS)
        return engine

    def _stream(self, statement: str, width: int) -> Batches:
        with closing(self._engine.cursor()) as connection:
            connection.execute(f"{duck.SESSION_SETTINGS}; SET streaming_buffer_size = '1B'")
            batches = stream_result(connection, statement, types=["VARCHAR"] * width)
            while True:
                with self._cancellation.interrupting(connection.interrupt):
                    batch = next(batches, None)
                if batch is None:
                    return
                if batch.num_rows:
                    yield batch

    @contextmanager
    def _diagnose_errors(self, scan: TableScan, records: Sequence[UnitRecord]) -> Iterator[None]:
        """Name the missing or damaged object, or the limit, behind an error of DuckDB."""
        try:
            with duck.map_stream_errors("read", scan.dataset.name):
                yield
        except errors.StoreFull as exc:
            raise out_of_memory(
                f"reading {scan.dataset.name} needs more memory than a reader has", duck.COMPACT_HINT
            ) from exc
        except (errors.StoreUnavailable, errors.PermanentError) as exc:
            if "404" in exc.cause:
                readable.require_objects_exist(self._stores, records)
            explain_failure(self._stores, [scan], exc)
            raise


def _text_of(column: Column) -> str:
    """Return DuckDB's expression for a text that PostgreSQL parses as the column's value, under any DateStyle."""
    name = quote_identifier(column.name)
    by_kind = {Kind.BYTES: f"'\\x' || hex({name})", Kind.TIMESTAMPTZ: f"make_timestamp(epoch_us({name})) || '+00'"}
    text = by_kind.get(column.kind, f"{name}::VARCHAR")
    return f"coalesce({text}, {exact_member(column.name)})" if column.kind in KINDS_WITH_SPECIALS else text


def _conditions(dataset: Dataset, request: SliceScan, columns: Mapping[int, Column]) -> Iterator[str]:
    """Yield the slice's bounds if a file crosses them, and the hints on which DuckDB and PostgreSQL agree."""
    time = quote_identifier(dataset.time_column)
    if any(file.begin < request.begin or file.end > request.end for file in request.files):
        yield f"{time} >= {time_literal(dataset, request.begin)} AND {time} < {time_literal(dataset, request.end)}"
    for field_id, value in dict(request.hints).items():
        column = columns[field_id]
        name = quote_identifier(column.name)
        if value is None:
            yield "false"
        elif column.kind in (Kind.INT2, Kind.INT4, Kind.INT8) and re.fullmatch(r"-?[0-9]{1,19}", value):
            yield f"{name} = {value}"
        elif column.pg_type.partition("(")[0] in ("uuid", "text", "character varying") and "[" not in column.pg_type:
            yield f"{name} = {quote_literal(value)}"

"""Count, filter and search for a person's rows in Parquet files."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from typing import IO, Any
from uuid import UUID

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from tiering.errors import SchemaMismatch
from tiering.model import EXACT_COLUMN, Column, Kind

_KINDS: tuple[tuple[Callable[[Any], bool], Kind], ...] = (
    (pa.types.is_boolean, Kind.BOOL),
    (pa.types.is_int32, Kind.INT4),
    (pa.types.is_int64, Kind.INT8),
    (pa.types.is_float32, Kind.FLOAT4),
    (pa.types.is_float64, Kind.FLOAT8),
    (pa.types.is_decimal, Kind.DECIMAL),
    (pa.types.is_string, Kind.TEXT),
    (pa.types.is_binary, Kind.BYTES),
    (pa.types.is_date32, Kind.DATE),
    (lambda t: t in (pa.uuid(), pa.binary(16)), Kind.UUID),  # binary(16) if the file has no Arrow schema
    (lambda t: pa.types.is_timestamp(t) and t.tz is not None, Kind.TIMESTAMPTZ),
    (pa.types.is_timestamp, Kind.TIMESTAMP),
)


def columns_of(file: IO[bytes]) -> tuple[Column, ...]:
    """Read the column names and types that a lake file was written with, and rewind it."""
    with pq.ParquetFile(file, pre_buffer=False) as parquet:
        schema = parquet.schema_arrow
    file.seek(0)
    columns = []
    for field in schema:
        if field.name == EXACT_COLUMN:
            continue
        kind = next((kind for matches, kind in _KINDS if matches(field.type)), None)
        if kind is None:
            raise SchemaMismatch("read columns of", "lake file", f"column {field.name} is {field.type}")
        precision, scale = (field.type.precision, field.type.scale) if kind is Kind.DECIMAL else (0, 0)
        number = int((field.metadata or {}).get(b"PARQUET:field_id", b"0"))
        columns.append(Column(field.name, str(field.type), kind, precision, scale, number))
    return tuple(columns)


def count_person(file: IO[bytes], subject: str, name: str) -> int:
    """Count a person's rows. Reads only the subject column of the row groups that statistics cannot rule out."""
    with pq.ParquetFile(file, pre_buffer=False) as parquet:
        names = parquet.schema_arrow.names
        if subject not in names:
            return 0
        at, count = names.index(subject), 0
        for group in range(parquet.metadata.num_row_groups):
            if _may_hold(parquet.metadata.row_group(group).column(at), name):
                table = parquet.read_row_group(group, columns=[subject, EXACT_COLUMN], use_threads=False)
                for batch in table.to_batches():
                    count += pc.sum(is_person(batch, subject, name)).as_py() or 0
        return int(count)


def _may_hold(chunk: Any, name: str) -> bool:
    statistics = chunk.statistics
    if statistics is None or not statistics.has_min_max or statistics.null_count is None or statistics.null_count:
        return True  # a null may stand for a value that only `_exact` holds
    return not isinstance(statistics.min, str) or bool(statistics.min <= name <= statistics.max)


def is_person(batch: pa.RecordBatch, subject: str, name: str) -> pa.Array:
    """Return a mask of the person's rows. The match is exact; other column types are compared as text."""
    column = batch.column(subject)
    if isinstance(column, pa.DictionaryArray):
        column = column.dictionary_decode()
    if isinstance(column, pa.ExtensionArray):
        column = column.storage
    if pa.types.is_fixed_size_binary(column.type):
        texts = pa.array([value and str(UUID(bytes=value)) for value in column.to_pylist()], pa.string())
    else:
        texts = column.cast(pa.string())
    is_match = pc.fill_null(pc.equal(texts, name), False)
    exact = batch.column(EXACT_COLUMN)
    if exact.null_count == len(exact):
        return is_match
    exact_matches = [value is not None and _exact_value(value, subject) == name for value in exact.to_pylist()]
    return pc.or_(is_match, pa.array(exact_matches))


def _exact_value(exact: str, subject: str) -> str | None:
    """Read the subject's value from `_exact`, which holds text or, for documents, canonical Extended JSON."""
    value = json.loads(exact).get(subject)
    if isinstance(value, str):
        try:
            inner = json.loads(value)
        except ValueError:
            return value
        value = next(iter(inner.values())) if isinstance(inner, dict) and len(inner) == 1 else inner
    return None if value is None else str(value)


def split(batches: Iterable[pa.RecordBatch], subject: str, name: str, *, keep: bool) -> Iterator[pa.RecordBatch]:
    """Yield the other people's rows if `keep` is true, or else the person's. Empty batches are skipped."""
    for batch in batches:
        mask = is_person(batch, subject, name)
        part = batch.filter(pc.invert(mask) if keep else mask)
        if part.num_rows:
            yield part


def mentions(file: IO[bytes], subject: str, name: str, is_in: Callable[[bytes], bool]) -> list[tuple[str, int]]:
    """Count mentions by column: exact matches in the subject column, and word matches in other text and statistics."""
    counts: dict[str, int] = {}
    with pq.ParquetFile(file, pre_buffer=False) as source:
        schema = source.schema_arrow
        searched = [f.name for f in schema if pa.types.is_string(f.type) or pa.types.is_binary(f.type)]
        if subject in schema.names and subject not in searched:
            searched.append(subject)
        for batch in source.iter_batches(65_536, columns=searched, use_threads=False):
            for column in searched:
                if column == subject and EXACT_COLUMN in searched:
                    count = pc.sum(is_person(batch, subject, name)).as_py() or 0
                else:
                    count = _mentions(batch.column(column), name.encode(), is_in)
                if count:
                    counts[column] = counts.get(column, 0) + int(count)
        for group in range(source.metadata.num_row_groups):
            for at in range(source.metadata.num_columns):
                chunk = source.metadata.row_group(group).column(at)
                statistics = chunk.statistics
                edges = (statistics.min, statistics.max) if statistics and statistics.has_min_max else ()
                if any(isinstance(e, str | bytes) and is_in(e.encode() if isinstance(e, str) else e) for e in edges):
                    counts[f"statistics of {chunk.path_in_schema}"] = 1
    return sorted(counts.items())


def _mentions(column: pa.Array, name: bytes, is_in: Callable[[bytes], bool]) -> int:
    if column.null_count == len(column):
        return 0
    candidates = column.cast(pa.binary()).filter(pc.match_substring(column.cast(pa.binary()), name))
    return sum(value is not None and is_in(value) for value in candidates.to_pylist())

"""Count, filter and search for a person's rows in Parquet files."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from typing import IO, Any
from uuid import UUID

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from tiering.erasure.plan import DataSubject
from tiering.errors import CorruptCopy, SchemaMismatch
from tiering.model import EXACT_COLUMN, Column, Dataset, Kind
from tiering.model.table_time import on_clock
from tiering.stores.arrow.pages import open_parquet
from tiering.stores.arrow.times import row_times
from tiering.stores.parquet.row_groups import read_row_group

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
_FIRST, _LAST = datetime(1, 1, 2, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
_TIME = pa.timestamp("us", "UTC")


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


def count_person_rows(file: IO[bytes], dataset: Dataset, person: DataSubject) -> int:
    """Count the rows that are to be erased."""
    batches = _read_subject_columns(file, dataset, person.name)
    return sum(pc.sum(erasure_mask(batch, dataset, person)).as_py() or 0 for batch in batches)


def times_after(file: IO[bytes], dataset: Dataset, person: DataSubject, until: datetime) -> Iterator[datetime]:
    """Yield the times of the person's rows that are dated after `until`."""
    for batch in _read_subject_columns(file, dataset, person.name):
        times = _row_times(batch, dataset).filter(person_mask(batch, dataset.subject, person.name))
        yield from (at.astimezone(UTC) for at in times.unique().to_pylist() if at and at > on_clock(dataset, until))


def iter_subjects(file: IO[bytes], dataset: Dataset) -> Iterator[tuple[str, datetime | None]]:
    """Yield each subject value with the earliest time of its rows. A value may occur more than once."""
    for batch in _read_subject_columns(file, dataset):
        times = pc.fill_null(_row_times(batch, dataset), pa.scalar(_FIRST, _TIME))
        rows = pa.table({"subject": _subject_texts(batch, dataset.subject), "at": times}).drop_null()
        earliest = rows.group_by("subject", use_threads=False).aggregate([("at", "min")])
        yield from zip(earliest["subject"].to_pylist(), earliest["at_min"].to_pylist(), strict=True)
        exact = batch.column(EXACT_COLUMN)
        for text, at in zip(exact.drop_null().to_pylist(), times.filter(exact.is_valid()).to_pylist(), strict=True):
            if (name := _exact_value(text, dataset.subject)) is not None:
                yield name, at


def _read_subject_columns(file: IO[bytes], dataset: Dataset, name: str | None = None) -> Iterator[pa.RecordBatch]:
    """Read the subject and time columns. With a name, skip the row groups whose statistics rule it out.

    Raises:
        CorruptCopy: the file cannot be decoded, or a page does not match its checksum.
    """
    try:
        with open_parquet(file) as parquet:
            names = parquet.schema_arrow.names
            columns = [column for column in (dataset.subject, dataset.time_column, EXACT_COLUMN) if column in names]
            for group in range(parquet.metadata.num_row_groups if dataset.subject in names else 0):
                chunk = parquet.metadata.row_group(group).column(names.index(dataset.subject))
                if name is None or _may_contain_name(chunk, name):
                    yield from read_row_group(file, parquet, group, columns)
    except (pa.ArrowException, OSError) as exc:
        raise CorruptCopy("search", "a lake file", str(exc)) from exc


def _row_times(batch: pa.RecordBatch, dataset: Dataset) -> pa.Array:
    """Return the rows' times in UTC; null for a row without a time within the calendar."""
    if dataset.time_column not in batch.schema.names:
        return pa.nulls(batch.num_rows, _TIME)
    times = row_times(batch, dataset)
    is_dated = pc.and_(pc.greater_equal(times, pa.scalar(_FIRST, _TIME)), pc.less(times, pa.scalar(_LAST, _TIME)))
    return pc.if_else(is_dated, times, pa.scalar(None, _TIME))


def _may_contain_name(chunk: Any, name: str) -> bool:
    statistics = chunk.statistics
    if statistics is None or not statistics.has_min_max or statistics.null_count is None or statistics.null_count:
        return True  # a null may stand for a value that only `_exact` holds
    return not isinstance(statistics.min, str) or bool(statistics.min <= name <= statistics.max)


def erasure_mask(batch: pa.RecordBatch, dataset: Dataset, person: DataSubject) -> pa.Array:
    """Return a mask of the rows that are to be erased."""
    is_match = person_mask(batch, dataset.subject, person.name)
    if person.until is None:
        return is_match
    times, later_times = _row_times(batch, dataset), pa.array(list(person.later), _TIME)
    is_covered = pc.or_(
        pc.less_equal(times, pa.scalar(on_clock(dataset, person.until), _TIME)), pc.is_in(times, later_times)
    )
    return pc.and_(is_match, pc.fill_null(is_covered, True))


def _subject_texts(batch: pa.RecordBatch, subject: str) -> pa.Array:
    column = batch.column(subject)
    if isinstance(column, pa.DictionaryArray):
        column = column.dictionary_decode()
    if isinstance(column, pa.ExtensionArray):
        column = column.storage
    if pa.types.is_fixed_size_binary(column.type):
        return pa.array([value and str(UUID(bytes=value)) for value in column.to_pylist()], pa.string())
    return column.cast(pa.string())


def person_mask(batch: pa.RecordBatch, subject: str, name: str) -> pa.Array:
    """Return a mask of the person's rows. The match is exact; other column types are compared as text."""
    is_match = pc.fill_null(pc.equal(_subject_texts(batch, subject), name), False)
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
            json_value = json.loads(value)
        except ValueError:
            return value
        value = next(iter(json_value.values())) if isinstance(json_value, dict) and len(json_value) == 1 else json_value
    return None if value is None else str(value)


def filter_batches(
    batches: Iterable[pa.RecordBatch], dataset: Dataset, person: DataSubject, *, keep: bool
) -> Iterator[pa.RecordBatch]:
    """Yield the rows that stay if `keep` is true, or else those to be erased. Empty batches are skipped."""
    for batch in batches:
        mask = erasure_mask(batch, dataset, person)
        part = batch.filter(pc.invert(mask) if keep else mask)
        if part.num_rows:
            yield part


def count_mentions(
    file: IO[bytes], subject: str, name: str, has_mention: Callable[[bytes], bool]
) -> list[tuple[str, int]]:
    """Count mentions by column: exact matches in the subject column, and word matches in other text and statistics."""
    counts: dict[str, int] = {}
    with pq.ParquetFile(file, pre_buffer=False) as source:
        schema = source.schema_arrow
        columns = [f.name for f in schema if pa.types.is_string(f.type) or pa.types.is_binary(f.type)]
        if subject in schema.names and subject not in columns:
            columns.append(subject)
        groups = range(source.num_row_groups)
        for batch in (batch for group in groups for batch in read_row_group(file, source, group, columns)):
            for column in columns:
                if column == subject and EXACT_COLUMN in columns:
                    count = pc.sum(person_mask(batch, subject, name)).as_py() or 0
                else:
                    count = _count_column_mentions(batch.column(column), name.encode(), has_mention)
                if count:
                    counts[column] = counts.get(column, 0) + int(count)
        for group in range(source.metadata.num_row_groups):
            for at in range(source.metadata.num_columns):
                chunk = source.metadata.row_group(group).column(at)
                statistics = chunk.statistics
                edges = (statistics.min, statistics.max) if statistics and statistics.has_min_max else ()
                if any(
                    isinstance(e, str | bytes) and has_mention(e.encode() if isinstance(e, str) else e) for e in edges
                ):
                    counts[f"statistics of {chunk.path_in_schema}"] = 1
    return sorted(counts.items())


def _count_column_mentions(column: pa.Array, name: bytes, has_mention: Callable[[bytes], bool]) -> int:
    if column.null_count == len(column):
        return 0
    candidates = column.cast(pa.binary()).filter(pc.match_substring(column.cast(pa.binary()), name))
    return sum(value is not None and has_mention(value) for value in candidates.to_pylist())

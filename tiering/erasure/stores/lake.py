"""Find people's rows in Parquet files, by the subject column."""

from __future__ import annotations

import json
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import IO, Any
from uuid import UUID

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from tiering.erasure.plan import DataSubject
from tiering.errors import CorruptCopy, SchemaMismatch
from tiering.model import EXACT_COLUMN, Column, Dataset, Kind
from tiering.model.table_time import on_clock, time_axis
from tiering.stores.arrow.pages import open_parquet
from tiering.stores.arrow.sizes import decode_dictionary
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
_FIRST = datetime(1, 1, 2, tzinfo=UTC)
_LAST = datetime(9999, 1, 1, tzinfo=UTC)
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


class SubjectMatcher:
    """Recognizes the rows of some people in one dataset's lake files. Thread-safe.

    A subject matches if its text is the name. Integers and UUIDs are compared in their own type, with the same result.
    """

    def __init__(self, dataset: Dataset, people: Sequence[DataSubject]) -> None:
        self.dataset = dataset
        self._people = people
        names = [person.name for person in people]
        integers = [_parse_integer(name) for name in names]
        self._texts = pa.array(names, pa.string())
        self._integers = pa.array(integers, pa.int64())
        self._uuids = pa.array([_parse_uuid(name) for name in names], pa.binary(16))
        self._sorted_values: dict[type, list[Any]] = {
            str: sorted(names),
            int: sorted(value for value in integers if value is not None),
        }

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        """Return a mask of the rows that are to be erased."""
        is_match = self._person_numbers(batch).is_valid()
        person = self._people[0]
        if person.until is None:
            return is_match
        times = _row_times(batch, self.dataset)
        is_earlier = pc.less_equal(times, pa.scalar(on_clock(self.dataset, person.until), _TIME))
        is_covered = pc.or_(is_earlier, pc.is_in(times, pa.array(list(person.later), _TIME)))
        return pc.and_(is_match, pc.fill_null(is_covered, True))

    def count_rows(self, file: IO[bytes]) -> Counter[DataSubject]:
        """Count each person's rows that are to be erased. Raises CorruptCopy."""
        counts: Counter[DataSubject] = Counter()
        has_time_limit = self._people[0].until is not None
        for batch in _read_subject_columns(file, self.dataset, self._may_match, with_time=has_time_limit):
            numbers = self._person_numbers(batch)
            if numbers.null_count < len(numbers):
                counts.update(self._people[number] for number in numbers.filter(self.mask(batch)).to_pylist())
        return counts

    def times_after(self, file: IO[bytes], until: datetime) -> Iterator[tuple[DataSubject, datetime]]:
        """Yield the times of each person's rows that are dated after `until`."""
        for batch in _read_subject_columns(file, self.dataset, self._may_match):
            rows = pa.table({"number": self._person_numbers(batch), "at": _row_times(batch, self.dataset)})
            for row in rows.drop_null().to_pylist():
                if row["at"] > on_clock(self.dataset, until):
                    yield self._people[row["number"]], row["at"].astimezone(UTC)

    def _may_match(self, chunk: pq.ColumnChunkMetaData) -> bool:
        """Return whether a chunk's statistics allow one of the names. The lake has none for UUIDs."""
        statistics = chunk.statistics
        if statistics is None or not statistics.has_min_max:
            return not has_only_nulls(chunk)
        values = self._sorted_values.get(type(statistics.min))
        if values is None:
            return True
        position = bisect_left(values, statistics.min)
        return position < len(values) and bool(values[position] <= statistics.max)

    def _person_numbers(self, batch: pa.RecordBatch) -> pa.Array:
        """Return the position of each row's person; null for anybody else's row."""
        column = _subject_values(batch, self.dataset.subject)
        if pa.types.is_integer(column.type):
            names = self._integers
        elif pa.types.is_fixed_size_binary(column.type):
            names = self._uuids
        else:
            names = self._texts
        numbers = pc.index_in(column.cast(names.type), names, skip_nulls=True)
        exact_names = _exact_subjects(batch, self.dataset.subject)
        if not exact_names:
            return numbers
        return pc.coalesce(numbers, pc.index_in(pa.array(exact_names, pa.string()), self._texts))


def _parse_integer(name: str) -> int | None:
    with suppress(ValueError):
        if str(int(name)) == name and -(1 << 63) <= int(name) < 1 << 63:
            return int(name)
    return None


def _parse_uuid(name: str) -> bytes | None:
    with suppress(ValueError):
        if str(UUID(name)) == name:
            return UUID(name).bytes
    return None


def has_only_nulls(chunk: pq.ColumnChunkMetaData) -> bool:
    """Return whether the statistics show that a column chunk has no value."""
    return chunk.statistics is not None and bool(chunk.statistics.null_count == chunk.num_values)


def iter_subjects(file: IO[bytes], dataset: Dataset) -> Iterator[tuple[str, datetime | None]]:
    """Yield each subject value with the earliest time of its rows. A value may occur more than once."""
    for batch in _read_subject_columns(file, dataset):
        times = pc.fill_null(_row_times(batch, dataset), pa.scalar(_FIRST, _TIME))
        rows = pa.table({"subject": _subject_values(batch, dataset.subject), "at": times}).drop_null()
        earliest = rows.group_by("subject", use_threads=False).aggregate([("at", "min")])
        yield from zip(_as_texts(earliest["subject"]), earliest["at_min"].to_pylist(), strict=True)
        for row, name in enumerate(_exact_subjects(batch, dataset.subject)):
            if name is not None:
                yield name, times[row].as_py()


def _read_subject_columns(
    file: IO[bytes],
    dataset: Dataset,
    may_match: Callable[[pq.ColumnChunkMetaData], bool] = lambda _: True,
    *,
    with_time: bool = True,
) -> Iterator[pa.RecordBatch]:
    """Read the subject and the time of the row groups that may match, and `_exact` where it has values.

    Raises:
        CorruptCopy: the file cannot be decoded, or a page does not match its checksum.
    """
    try:
        with open_parquet(file) as parquet:
            for number in range(parquet.metadata.num_row_groups):
                chunks = column_chunks(parquet, number)
                subject_chunk = chunks.get(dataset.subject)
                if subject_chunk is None:
                    return
                columns = [dataset.subject]
                if with_time and dataset.time_column in chunks and dataset.time_column != dataset.subject:
                    columns.append(dataset.time_column)
                if EXACT_COLUMN in chunks and (with_time or not has_only_nulls(chunks[EXACT_COLUMN])):
                    columns.append(EXACT_COLUMN)
                if may_match(subject_chunk) or _may_have_exact_subject(subject_chunk, chunks.get(EXACT_COLUMN)):
                    yield from read_row_group(file, parquet, number, columns)
    except (pa.ArrowException, OSError) as exc:
        raise CorruptCopy("search", "a lake file", str(exc)) from exc


def _row_times(batch: pa.RecordBatch, dataset: Dataset) -> pa.Array:
    """Return the rows' times in UTC; null for a row without a time within the calendar."""
    if dataset.time_column not in batch.schema.names:
        return pa.nulls(batch.num_rows, _TIME)
    times = time_axis(dataset).arrow_times(batch.column(dataset.time_column))
    is_dated = pc.and_(pc.greater_equal(times, pa.scalar(_FIRST, _TIME)), pc.less(times, pa.scalar(_LAST, _TIME)))
    return pc.if_else(is_dated, times, pa.scalar(None, _TIME))


def column_chunks(parquet: pq.ParquetFile, number: int) -> dict[str, pq.ColumnChunkMetaData]:
    """Return the column chunks of a row group by name."""
    group = parquet.metadata.row_group(number)
    return {chunk.path_in_schema: chunk for chunk in map(group.column, range(group.num_columns))}


def _may_have_exact_subject(subject: pq.ColumnChunkMetaData, exact: pq.ColumnChunkMetaData | None) -> bool:
    """Return whether a null subject may stand for a value that only `_exact` holds."""
    if exact is None or has_only_nulls(exact):
        return False
    return subject.statistics is None or bool(subject.statistics.null_count != 0)


def _subject_values(batch: pa.RecordBatch, subject: str) -> pa.Array:
    column = decode_dictionary(batch.column(subject))
    return column.storage if isinstance(column, pa.ExtensionArray) else column


def _as_texts(column: pa.ChunkedArray) -> list[str]:
    if pa.types.is_fixed_size_binary(column.type):
        return [str(UUID(bytes=value)) for value in column.to_pylist()]
    return list(column.cast(pa.string()).to_pylist())


def _exact_subjects(batch: pa.RecordBatch, subject: str) -> list[str | None]:
    """Return each row's subject from `_exact`; an empty list if that column has no value."""
    if EXACT_COLUMN not in batch.schema.names or batch.column(EXACT_COLUMN).null_count == batch.num_rows:
        return []
    return [text and _exact_value(text, subject) for text in batch.column(EXACT_COLUMN).to_pylist()]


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

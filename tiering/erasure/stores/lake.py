"""Find the rows in Parquet files that belong to given people, using the column that identifies a person.

Columns may have been renamed since a file was written, so they are looked up by field ID. If that column is missing or
null for a MongoDB document, the person's ID is read from the raw document instead.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import IO, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from tiering.erasure.plan import DataSubject, KeyedRow, number_ids
from tiering.errors import CorruptCopy, SchemaMismatch
from tiering.lifecycle.plan import subject_path
from tiering.model import EXACT_COLUMN, Column, Dataset, Form, Kind
from tiering.model.subjects import (
    IdType,
    SubjectColumn,
    TypedId,
    canonical_text,
    format_binary,
    format_uuid,
    hex_bytes,
)
from tiering.model.table_time import on_clock, time_axis
from tiering.stores.arrow.pages import open_parquet
from tiering.stores.arrow.sizes import decode_dictionary
from tiering.stores.bson.batches import RawBatch, locate_values
from tiering.stores.bson.columns import RAW_COLUMN
from tiering.stores.bson.subjects import identify_value, values_at
from tiering.stores.bson.text import decode_value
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
    """Read the column names and types of a Parquet file, and then seek back to the start of the file."""
    with pq.ParquetFile(file, pre_buffer=False) as parquet:
        schema = parquet.schema_arrow
    file.seek(0)
    columns = []
    for field in schema:
        if field.name == EXACT_COLUMN:
            continue
        kind = next((kind for matches, kind in _KINDS if matches(field.type)), None)
        if kind is None:
            raise SchemaMismatch(
                "read columns of",
                "lake file",
                f"column {field.name} has the type {field.type}, which Tiering does not write to its Parquet files",
                "Check whether another program has written this file.",
            )
        precision, scale = (field.type.precision, field.type.scale) if kind is Kind.DECIMAL else (0, 0)
        columns.append(Column(field.name, str(field.type), kind, precision, scale, _field_id(field)))
    return tuple(columns)


def _field_id(field: pa.Field) -> int:
    return int((field.metadata or {}).get(b"PARQUET:field_id", b"0"))


class SubjectMatcher:
    """Finds the rows that belong to given people in one dataset's Parquet files. It is thread-safe."""

    def __init__(self, column: SubjectColumn, people: Sequence[DataSubject]) -> None:
        self.column = column
        self._people = people
        self._numbers_by_id = {typed_id: number for number, person in enumerate(people) for typed_id in person.ids}
        numbers = number_ids(people, *_typed_spaces(column))
        integers = list(map(_parse_int64, numbers))
        uuids = [hex_bytes(text) if canonical_text(IdType.UUID, text) == text else None for text in numbers]
        self._numbers = pa.array(numbers.values(), pa.int64())
        self._texts = pa.array(list(numbers), pa.string())
        self._integers = pa.array(integers, pa.int64())
        self._uuids = pa.array(uuids, pa.binary(16))
        self._sorted_values: dict[type, list[Any]] = {int: sorted(value for value in integers if value is not None)}
        if column.id_type not in (IdType.PADDED, IdType.NUMERIC):
            self._sorted_values[str] = sorted(numbers)

    def mask(self, batch: pa.RecordBatch, present_names: Mapping[str, str] | None = None) -> pa.Array:
        """Return a boolean array that is true for each row of the batch that must be erased.

        If columns were renamed after the file was written, `present_names` must map the old names to the current names.
        """
        if present_names:
            batch = _rename_columns(batch, present_names)
        mask = np.zeros(batch.num_rows, np.bool_)
        mask[[row for row, _ in self._find_erasable(batch)]] = True
        return pa.array(mask)

    def count_rows(self, file: IO[bytes]) -> Counter[DataSubject]:
        """Count how many rows in a Parquet file must be erased for each person.

        Raises:
            CorruptCopy: The file is damaged.
        """
        counts: Counter[DataSubject] = Counter()
        times = [self.column.dataset.time_column] if self._people[0].until else []
        for batch in _read_subject_columns(file, self.column, times, self._may_match):
            counts.update(person for _, person in self._find_erasable(batch))
        return counts

    def times_after(self, file: IO[bytes], until: datetime) -> Iterator[tuple[DataSubject, datetime]]:
        """Yield (person, timestamp) for the people's rows in a Parquet file that are dated after `until`."""
        dataset = self.column.dataset
        for batch in _read_subject_columns(file, self.column, [dataset.time_column], self._may_match):
            for _, person, at in self._find_dated(batch):
                if at and at > on_clock(dataset, until):
                    yield person, at.astimezone(UTC)

    def read_keys(self, file: IO[bytes], key: SubjectColumn) -> Iterator[KeyedRow]:
        """Yield (person, value of the column `key`, time) for each of the people's rows in a file."""
        for batch in _read_subject_columns(file, self.column, [key.dataset.time_column, key.name], self._may_match):
            for row, person, at in self._find_dated(batch) if key.name in batch.schema.names else ():
                [text] = _canonical_texts(plain_values(batch.slice(row, 1), key.name), key.id_type).to_pylist()
                if text is not None:
                    yield person, text, at

    def _may_match(self, chunk: pq.ColumnChunkMetaData) -> bool:
        """Return whether a column chunk may contain one of the IDs, judging by its min/max statistics.

        Lake files have no such statistics for UUIDs.
        """
        statistics = chunk.statistics
        if statistics is None or not statistics.has_min_max:
            return not has_only_nulls(chunk)
        values = self._sorted_values.get(type(statistics.min))
        if values is None:
            return True
        position = bisect_left(values, statistics.min)
        return position < len(values) and bool(values[position] <= statistics.max)

    def _find_erasable(self, batch: pa.RecordBatch) -> list[tuple[int, DataSubject]]:
        until = self._people[0].until
        if until is None:
            return self._find_rows(batch)
        until = on_clock(self.column.dataset, until)
        rows = self._find_dated(batch)
        return [(row, person) for row, person, at in rows if at is None or at <= until or at in person.later]

    def _find_dated(self, batch: pa.RecordBatch) -> list[tuple[int, DataSubject, datetime | None]]:
        times = _row_times(batch, self.column.dataset)
        return [(row, person, times[row].as_py()) for row, person in self._find_rows(batch)]

    def _find_rows(self, batch: pa.RecordBatch) -> list[tuple[int, DataSubject]]:
        """List (row index, person) for the people's rows. A document with an array of IDs can match several people."""
        values = _typed_subjects(batch, self.column)
        if pa.types.is_integer(values.type):
            positions = pc.index_in(values.cast(pa.int64()), self._integers, skip_nulls=True)
        elif values.type == self._uuids.type:
            positions = pc.index_in(values, self._uuids, skip_nulls=True)
        else:
            positions = pc.index_in(_canonical_texts(values, self.column.id_type), self._texts)
        rows = pc.indices_nonzero(positions.is_valid()).to_pylist()
        matches = set(zip(rows, self._numbers.take(positions.drop_null()).to_pylist(), strict=True))
        for row, typed_id in _untyped_subjects(batch, self.column, values):
            if typed_id in self._numbers_by_id:
                matches.add((row, self._numbers_by_id[typed_id]))
        return [(row, self._people[number]) for row, number in matches]


def _parse_int64(text: str) -> int | None:
    is_integer = canonical_text(IdType.INTEGER, text) == text
    return int(text) if is_integer and -(1 << 63) <= int(text) < 1 << 63 else None


def has_only_nulls(chunk: pq.ColumnChunkMetaData) -> bool:
    """Return whether the statistics show that a column chunk has no value."""
    return chunk.statistics is not None and bool(chunk.statistics.null_count == chunk.num_values)


def iter_subjects(file: IO[bytes], column: SubjectColumn) -> Iterator[tuple[TypedId, datetime | None]]:
    """Yield each user ID in a Parquet file with the earliest timestamp of its rows. An ID may be yielded repeatedly."""
    for batch in _read_subject_columns(file, column, [column.dataset.time_column]):
        times = pc.fill_null(_row_times(batch, column.dataset), pa.scalar(_FIRST, _TIME))
        values = _typed_subjects(batch, column)
        rows = pa.table({"subject": values, "at": times}).drop_null()
        earliest = rows.group_by("subject", use_threads=False).aggregate([("at", "min")])
        texts = _canonical_texts(earliest["subject"].combine_chunks(), column.id_type).to_pylist()
        for space in _typed_spaces(column):
            yield from zip((TypedId(space, text) for text in texts), earliest["at_min"].to_pylist(), strict=True)
        for row, typed_id in _untyped_subjects(batch, column, values):
            yield typed_id, times[row].as_py()


def _read_subject_columns(
    file: IO[bytes],
    column: SubjectColumn,
    other_names: Sequence[str],
    may_match: Callable[[pq.ColumnChunkMetaData], bool] = lambda _: True,
) -> Iterator[pa.RecordBatch]:
    """Read the user ID column and the columns `other_names` from a Parquet file, under their current names.

    Row groups that `may_match` rules out are skipped.

    Raises:
        CorruptCopy: The file cannot be decoded, or a page does not match its checksum.
    """
    try:
        with open_parquet(file) as parquet:
            present = {f.name: column.lake_names.get(_field_id(f), f.name) for f in parquet.schema_arrow}
            for number in range(parquet.metadata.num_row_groups):
                chunks = {present.get(name, name): chunk for name, chunk in column_chunks(parquet, number).items()}
                names = [column.name, *other_names]
                if _may_have_untyped_subject(column, chunks):
                    names.append(RAW_COLUMN if column.dataset.form is Form.DOCUMENTS else EXACT_COLUMN)
                elif column.name not in chunks or not may_match(chunks[column.name]):
                    continue
                stored_names = [chunks[name].path_in_schema for name in dict.fromkeys(names) if name in chunks]
                for batch in read_row_group(file, parquet, number, stored_names):
                    yield _rename_columns(batch, present)
    except (pa.ArrowException, OSError) as exc:
        raise CorruptCopy("search", "a lake file", str(exc)) from exc


def _rename_columns(batch: pa.RecordBatch, present_names: Mapping[str, str]) -> pa.RecordBatch:
    """Rename a batch's columns to their current names, including the names inside the JSON column `_exact`."""
    names = [present_names.get(name, name) for name in batch.schema.names]
    if names == batch.schema.names:
        return batch

    def rename_keys(exact: str) -> str:
        return json.dumps({present_names.get(name, name): text for name, text in json.loads(exact).items()})

    arrays = dict(zip(names, batch.columns, strict=True))
    if EXACT_COLUMN in arrays:
        cells = arrays[EXACT_COLUMN].to_pylist()
        arrays[EXACT_COLUMN] = pa.array([cell and rename_keys(cell) for cell in cells], pa.string())
    return pa.record_batch(arrays)


def _row_times(batch: pa.RecordBatch, dataset: Dataset) -> pa.Array:
    """Return each row's timestamp in UTC, or null if the timestamp is missing or outside the supported years."""
    if dataset.time_column not in batch.schema.names:
        return pa.nulls(batch.num_rows, _TIME)
    times = time_axis(dataset).arrow_times(batch.column(dataset.time_column))
    is_dated = pc.and_(pc.greater_equal(times, pa.scalar(_FIRST, _TIME)), pc.less(times, pa.scalar(_LAST, _TIME)))
    return pc.if_else(is_dated, times, pa.scalar(None, _TIME))


def column_chunks(parquet: pq.ParquetFile, number: int) -> dict[str, pq.ColumnChunkMetaData]:
    """Return the column chunks of a row group by name."""
    group = parquet.metadata.row_group(number)
    return {chunk.path_in_schema: chunk for chunk in map(group.column, range(group.num_columns))}


def plain_values(batch: pa.RecordBatch, name: str) -> pa.Array:
    """Return a column of the batch as a plain Arrow array, without dictionary encoding or an extension type."""
    values = decode_dictionary(batch.column(name))
    return values.storage if isinstance(values, pa.ExtensionArray) else values


def _typed_spaces(column: SubjectColumn) -> tuple[str, ...]:
    """Return the kinds of ID, such as text or UUID, that the user ID column can hold in a Parquet file.

    The result is empty if the column's type is unsuitable for telling IDs apart.
    """
    if column.dataset.form is not Form.DOCUMENTS:
        return (column.space,)
    spaces: dict[Kind, tuple[str, ...]] = {
        Kind.TEXT: (column.space, IdType.OBJECT_ID),
        Kind.INT8: (IdType.BSON_NUMBER,),
        Kind.UUID: (IdType.UUID,),
    }
    return spaces.get(next(field.kind for field in column.dataset.fields if field.name == column.name), ())


def _typed_subjects(batch: pa.RecordBatch, column: SubjectColumn) -> pa.Array:
    if column.name in batch.schema.names and _typed_spaces(column):
        return plain_values(batch, column.name)
    return pa.nulls(batch.num_rows, pa.string())


def _canonical_texts(values: pa.Array, id_type: IdType) -> pa.Array:
    """Convert the IDs from a Parquet column to normalized text, so that they can be compared with a person's ID.

    Domains and other special types are already stored in PostgreSQL's text format.
    """
    if id_type is IdType.PADDED:
        return pc.utf8_rtrim(values.cast(pa.string()), " ")
    if pa.types.is_integer(values.type) or (pa.types.is_string(values.type) and id_type is not IdType.NUMERIC):
        return values.cast(pa.string())
    if pa.types.is_decimal(values.type):  # Arrow has no dictionaries of its narrow decimals
        values = values.cast(pa.string())
    encoded = values.dictionary_encode()
    texts = []
    for value in encoded.dictionary.to_pylist():
        if isinstance(value, bytes):
            texts.append(format_binary(value) if id_type is IdType.BYTES else format_uuid(value))
        else:
            texts.append(canonical_text(id_type, str(value)) or str(value))
    return pa.array(texts, pa.string()).take(encoded.indices)


def _may_have_untyped_subject(column: SubjectColumn, chunks: Mapping[str, pq.ColumnChunkMetaData]) -> bool:
    """Return whether a Parquet row group may have user IDs that are missing from the user ID column.

    Such IDs are stored only in the raw MongoDB document, or in the fallback column `_exact`.
    """
    is_document = column.dataset.form is Form.DOCUMENTS
    if column.name not in chunks or not _typed_spaces(column):
        return is_document
    statistics = chunks[column.name].statistics
    if statistics is not None and statistics.null_count == 0:
        return False
    if is_document and "." in subject_path(column.dataset):  # a path through an array leaves nothing in `_exact`
        return True
    return EXACT_COLUMN in chunks and not has_only_nulls(chunks[EXACT_COLUMN])


def _untyped_subjects(batch: pa.RecordBatch, column: SubjectColumn, typed: pa.Array) -> Iterator[tuple[int, TypedId]]:
    """Yield (row index, user ID) for the rows in which the user ID column is null.

    The ID is read from the raw MongoDB document, or from the fallback column `_exact`.
    """
    source = RAW_COLUMN if column.dataset.form is Form.DOCUMENTS else EXACT_COLUMN
    if not typed.null_count or source not in batch.schema.names:
        return
    rows = pc.indices_nonzero(pc.and_(typed.is_null(), batch.column(source).is_valid()))
    contents = batch.column(source).take(rows).to_pylist()
    if source == EXACT_COLUMN:
        for row, exact in zip(rows.to_pylist(), contents, strict=True):
            if text := json.loads(exact).get(column.name):
                yield row, TypedId(column.space, text)
        return

    top_field, *inner_path = subject_path(column.dataset).split(".")
    documents = RawBatch.from_documents(contents)
    cells = locate_values(documents, [top_field])
    for position in np.flatnonzero(cells.kinds[0]).tolist():
        values = list(values_at(decode_value(cells.element(documents, 0, position)), inner_path))
        yield from ((rows[position].as_py(), typed_id) for typed_id in identify_value(values, column.space))

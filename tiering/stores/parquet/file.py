"""Write the cold tier's sorted Parquet files using limited memory, and read them back for verification.

The output is reproducible: the same rows produce the same bytes, whatever their input order. This requires a unique
sort key and the same version of pyarrow.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from tiering.errors import CorruptCopy, SchemaMismatch, StoreFull, StoreUnavailable
from tiering.model import EXACT_COLUMN, Column, Kind
from tiering.model.parquet_page import DATA_PAGE_VERSION
from tiering.stores import scratch_space
from tiering.stores.arrow.buffers import string_array
from tiering.stores.arrow.exact import exact_json
from tiering.stores.arrow.pages import CONTAINER_SIZE_MAX, PAGE_BYTES_MAX, check_pages, open_parquet
from tiering.stores.arrow.sizes import is_free_text, split_by_size
from tiering.stores.arrow.types import EXACT_FIELD_ID, arrow_type, batch_schema, field_names
from tiering.stores.hints import DAMAGED_FILE_HINT, FSCK_HINT, RETRY_HINT
from tiering.stores.parquet.row_groups import read_row_group
from tiering.stores.parquet.sort import SortedRows
from tiering.stores.pipe import read_ahead
from tiering.stores.progress import Progress

ROW_GROUP_ROWS_MAX = 131_072
_ROW_GROUP_BYTES = 16 << 20
_WIDE_ROW_BYTES = 512
_WIDE_GROUP_BYTES = 2 << 20
"""The row group size for wide rows, such as whole documents. It is small because writing copies a group several
times.
"""
_WIDE_GROUPS = 2_048
"""The number of row groups beyond which groups of wide rows are enlarged, because the footer uses memory too."""
_STATISTICS_BYTES_MAX = 4_096
"""The longest value, in bytes, for which column statistics are written.

Arrow itself omits a longer minimum or maximum, but only after copying it several times.
"""
_DICTIONARY_BYTES_MAX = 1 << 20
_SAMPLE_ROWS = 2_048
_LEVEL = 2
"""The zstd compression level.

On a million price bars, level 2 gives a smaller file than level 3 and is faster. Level 1 gives a 10% larger file.
"""
_BLOB_LEVEL = 9
"""The zstd compression level of a column that holds most of a file's bytes, such as raw BSON documents.

BSON documents of price bars become 15% smaller than with `_LEVEL`. Level 16 saves another 8%, but takes ten times as
long.
"""
_SINK_BYTES = 1 << 20
"""Write buffer size. Without it, each of a file's thousands of pages would be a call into Python."""
_ENCODED_ROWS = 16_384
"""Rows encoded per call. With Arrow's default of 1,024, call overhead is 5% of the write time."""
_SPILLED_ROW_BYTES_MIN = 16
_FORECAST_FACTOR_MAX = 10
"""The largest factor by which the temporary disk space of a sort is extrapolated from the rows seen so far.

The first rows may be the longest, and an estimate from only a few rows must not reject data that would fit.
"""
_FILE_SHARE = 0.25
"""The typical size of the finished Parquet file, as a fraction of the size of the sort's spill files."""

# Sorted integers differ little between rows. Decimals of up to 18 digits are stored as integers too.
_DELTA = (Kind.INT2, Kind.INT4, Kind.INT8, Kind.DATE, Kind.TIMESTAMP, Kind.TIMESTAMPTZ)
# The format also allows BYTE_STREAM_SPLIT for fixed-size binary, but DuckDB 1.5 reads it only for floats.
_FLOATS = (Kind.FLOAT4, Kind.FLOAT8)
# NaN makes min and max unreliable. Iceberg's Java library compares UUIDs as signed numbers, and would skip rows.
# Source: https://github.com/apache/iceberg/issues/14216
_WITHOUT_STATISTICS = (*_FLOATS, Kind.UUID)
_DICTIONARY = (Kind.TEXT, Kind.EXACT_TEXT)
_WIDENINGS = ((pa.int32(), pa.int64()), (pa.float32(), pa.float64()))


@dataclass(frozen=True, slots=True)
class ParquetReceipt:
    """The row count, size and SHA-256 of a Parquet file that has just been written. The file is named after its
    hash.
    """

    row_count: int
    size_bytes: int
    sha256: str
    row_bytes_max: int = 0
    """An upper bound on the bytes of text and binary data in any one row."""


def write_parquet(
    batches: Iterable[pa.RecordBatch],
    columns: Sequence[Column],
    sort: Sequence[str],
    sink: Path | BinaryIO,
    *,
    scratch: Path | None = None,
    footer: Mapping[str, str] | None = None,
    unique_texts: Sequence[str] = (),
    blob_column: str = "",
    subject: str = "file",
    expected_rows: int = 0,
) -> ParquetReceipt:
    """Sort all rows of the batches, and write them as one Parquet file.

    Args:
        batches: The rows, with the schema `batch_schema(columns)` or `arrow_schema(columns)`. Text may be
            dictionary-encoded.
        columns: The table's columns, without Tiering's own column `_exact`.
        sort: The names of the sort columns. If they are unique together, the output does not depend on the input order.
        sink: A path, or a file opened with "w+b". If a path is given, a partial file is removed on failure.
        scratch: The directory for temporary files. The default is the system's temporary directory.
        footer: Key-value metadata to store in the file.
        unique_texts: Text columns whose values do not repeat, and which are therefore not dictionary-encoded.
        blob_column: A column that holds most of the bytes and is read by key. It is compressed harder, in small row
            groups.
        subject: The name to show in errors and progress messages.
        expected_rows: The approximate number of rows, for estimating the temporary disk space.

    Raises:
        SchemaMismatch: `sort` is empty or names an unknown column.
        StoreFull: The disk of `scratch` or `sink` is full.
        TieringError: Reading `batches` failed.
    """
    unknown_names = sorted(set(sort) - {c.name for c in columns})
    if unknown_names or not sort:
        raise SchemaMismatch(
            "write parquet",
            ", ".join(unknown_names) or "sort",
            "the sort columns are not in the table",
            "Check the dataset's column names in the policy file.",
        )
    path = sink if isinstance(sink, Path) else None
    options = _writer_options(columns, sort, unique_texts, blob_column)
    rows = SortedRows(batch_schema(columns), sort, scratch)
    try:
        _sort_batches(batches, rows, scratch, subject, expected_rows)
        if path is not None:
            with path.open("w+b") as file:
                return _write_sorted_file(subject, rows, file, options, footer, bool(blob_column))
        return _write_sorted_file(subject, rows, sink, options, footer, bool(blob_column))  # type: ignore[arg-type]
    except BaseException as exc:
        if path is not None:
            path.unlink(missing_ok=True)
        if isinstance(exc, OSError):
            raise StoreFull("write parquet", str(path or subject), str(exc), scratch_space.HINT) from exc
        raise


def _sort_batches(
    batches: Iterable[pa.RecordBatch], rows: SortedRows, scratch: Path | None, subject: str, expected_rows: int
) -> None:
    """Add the batches to the sort. Check the scratch space before the first one, and again after each spill."""
    require_space = partial(scratch_space.require_scratch_space, scratch, operation="write parquet", subject=subject)
    require_space(expected_rows * _SPILLED_ROW_BYTES_MIN)
    checked_bytes = 0
    for batch in batches:
        rows.add(batch)
        if (spilled_bytes := rows.spilled_bytes) != checked_bytes:
            require_space(forecast_scratch_bytes(spilled_bytes, rows.row_count, expected_rows))
            checked_bytes = spilled_bytes


def forecast_scratch_bytes(spilled_bytes: int, row_count: int, expected_rows: int) -> int:
    """Estimate how much more temporary disk space a sort and its Parquet file will need, after `row_count` rows."""
    growth = min(max(expected_rows / row_count, 1), _FORECAST_FACTOR_MAX)
    return int(spilled_bytes * growth * (1 + _FILE_SHARE)) - spilled_bytes


def _write_sorted_file(
    subject: str,
    rows: SortedRows,
    file: BinaryIO,
    options: Mapping[str, Any],
    footer: Mapping[str, str] | None,
    is_wide: bool,
) -> ParquetReceipt:
    per_group, group_bytes = _group_limits(max(rows.row_bytes, _WIDE_ROW_BYTES if is_wide else 1), rows.row_count)
    options = _adapt_to_long_values(options, rows)
    schema = pa.schema([field.with_type(rows.decoded_type(field)) for field in rows.schema])
    groups = _row_groups(rows, schema, per_group, group_bytes)
    if rows.row_count:
        unique_texts, groups = _find_unique_texts(groups)
        options["use_dictionary"] = [name for name in options["use_dictionary"] if name not in unique_texts]
    output = _HashingWriter(file)
    with (
        pa.BufferedOutputStream(pa.PythonFile(output, "w"), _SINK_BYTES) as sink,
        pq.ParquetWriter(sink, schema, data_page_version=DATA_PAGE_VERSION, **options) as writer,
    ):
        for group in Progress("write parquet", subject, rows.row_count).track(read_ahead(groups)):
            writer.write_table(group, row_group_size=per_group)
            if per_group < ROW_GROUP_ROWS_MAX:  # narrow groups reuse the memory, and would fault it in again
                rows.release_memory()
        if footer:
            writer.add_key_value_metadata(footer)
    file.flush()
    if per_group < ROW_GROUP_ROWS_MAX:  # or the memory of the verification that follows would add to the writer's
        pa.default_memory_pool().release_unused()
    return ParquetReceipt(
        rows.row_count, output.size_bytes, output.digest.hexdigest(), sum(rows.longest_values.values())
    )


class _HashingWriter:
    """A sequential output file that hashes what is written, which saves a second pass over the bytes."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.digest = hashlib.sha256()
        self.size_bytes = 0
        self.closed = False

    def write(self, data: Any) -> int:
        """Write all the bytes and add them to the hash."""
        size = memoryview(data).nbytes
        self.digest.update(data)
        self._file.write(data)
        self.size_bytes += size
        return size

    def tell(self) -> int:
        """Return the position, which is always the end."""
        return self.size_bytes

    def flush(self) -> None:
        """Flush the underlying file."""
        self._file.flush()

    def close(self) -> None:
        """Leave the underlying file open; the caller owns it."""
        self.closed = True


def _group_limits(row_bytes: int, row_count: int) -> tuple[int, int]:
    """Return the maximum row count and the maximum size of a row group.

    The limits depend only on totals, so that the same rows always produce the same groups.
    """
    total_bytes = row_bytes * row_count
    readable_bytes = 4 * total_bytes // CONTAINER_SIZE_MAX  # smaller groups could be too many to read
    if row_bytes < _WIDE_ROW_BYTES:
        group_bytes = max(_ROW_GROUP_BYTES, readable_bytes)
        return min(ROW_GROUP_ROWS_MAX, group_bytes // row_bytes), group_bytes * 3 // 2
    group_bytes = max(_WIDE_GROUP_BYTES, min(_ROW_GROUP_BYTES, total_bytes // _WIDE_GROUPS), readable_bytes)
    return group_bytes // _WIDE_ROW_BYTES, group_bytes


def _row_groups(rows: SortedRows, schema: pa.Schema, rows_max: int, bytes_max: int) -> Iterator[pa.Table]:
    """Yield the sorted rows as Parquet row groups of at most `rows_max` rows and `bytes_max` bytes.

    A row that is larger than `bytes_max` gets a group of its own.
    """

    def build_group(table: pa.Table) -> pa.Table:
        # Combine into one chunk: page boundaries follow chunk boundaries, which depend on the input order.
        return rows.decode(table).cast(schema).combine_chunks()

    always_fits = (rows.row_bytes + sum(rows.longest_values.values())) * rows_max <= bytes_max
    pending: list[pa.Table] = []
    sizes = np.zeros(0, np.int64)
    # Half a group at a time: sorting needs several times the memory of its input.
    for part in rows.slices(max(1, rows_max // 2)):
        table = pa.concat_tables([*pending, part], promote_options="default")
        sizes = np.zeros(len(table), np.int64) if always_fits else np.concatenate((sizes, rows.row_sizes(part)))
        *full_groups, last_group = split_by_size(sizes, bytes_max, rows_max)
        yield from (build_group(table[group]) for group in full_groups)
        pending = [table[last_group]]
        sizes = sizes[last_group]
        del table, part
    yield from map(build_group, pending)


def _find_unique_texts(groups: Iterator[pa.Table]) -> tuple[set[str], Iterator[pa.Table]]:
    """Find the free-text columns in which no value repeats among the first rows.

    Return their names, and an iterator over all row groups, including the group that was inspected.
    """
    first_group = next(groups)
    names = set()
    for field in first_group.schema:
        if field.type == pa.string():
            sample = first_group[field.name][:_SAMPLE_ROWS].drop_null()
            distinct_values = sample.unique()
            if len(distinct_values) == len(sample) and is_free_text(distinct_values):
                names.add(field.name)
    return names, chain(iter([first_group]), groups)  # an exhausted iterator frees the group


def _adapt_to_long_values(options: Mapping[str, Any], rows: SortedRows) -> dict[str, Any]:
    """Adjust the Parquet writer's options for columns with very long values.

    Such columns get no statistics and no dictionary. If a page could exceed the reader's size limit, Snappy is used
    instead of zstd, so that the page is not rejected for its compression ratio.
    """
    adapted = dict(options)
    longest = rows.longest_values
    unbounded = {name for name, size in longest.items() if size > _STATISTICS_BYTES_MAX} - {*rows.sort, EXACT_COLUMN}
    adapted["write_statistics"] = [name for name in options["write_statistics"] if name not in unbounded]
    adapted["use_dictionary"] = [name for name in options["use_dictionary"] if longest[name] <= _DICTIONARY_BYTES_MAX]
    if max(longest.values()) > PAGE_BYTES_MAX - 1024:
        # Snappy never reaches the ratio at which `check_pages` takes so large a page for a forged one.
        adapted |= {"compression": "snappy", "compression_level": None}
    return adapted


def _writer_options(
    columns: Sequence[Column], sort: Sequence[str], unique_texts: Sequence[str], blob_column: str
) -> dict[str, Any]:
    names = [c.name for c in columns]
    encodings = {c.name: encoding for c in columns if (encoding := _column_encoding(c))}
    return {
        "compression": "zstd",
        "compression_level": {name: _BLOB_LEVEL if name == blob_column else _LEVEL for name in (*names, EXACT_COLUMN)},
        "write_batch_size": _ENCODED_ROWS,
        "use_dictionary": [c.name for c in columns if c.kind in _DICTIONARY and c.name not in unique_texts]
        + [EXACT_COLUMN],
        "column_encoding": encodings,
        "write_statistics": [c.name for c in columns if c.kind not in _WITHOUT_STATISTICS] + [EXACT_COLUMN],
        "write_page_index": True,
        "write_page_checksum": True,
        "store_schema": False,
        "store_decimal_as_integer": True,
        "sorting_columns": [pq.SortingColumn(names.index(name), nulls_first=True) for name in sort],
    }


def _column_encoding(column: Column) -> str:
    if column.kind in _DELTA or (column.kind is Kind.DECIMAL and column.precision <= 18):
        return "DELTA_BINARY_PACKED"
    if column.kind in _FLOATS:
        return "BYTE_STREAM_SPLIT"
    return "DELTA_LENGTH_BYTE_ARRAY" if column.kind is Kind.BYTES else ""


def read_parquet_batches(
    source: Path | BinaryIO | pa.NativeFile, columns: Sequence[Column], *, keeps_plain_text: bool = False
) -> Iterator[pa.RecordBatch]:
    """Read a Parquet file of the cold tier in batches, using limited memory. Text is returned dictionary-encoded.

    Columns are matched by field ID. Renamed and widened columns are returned with their current names and types.

    Args:
        source: A path, or an open and seekable file.
        columns: The columns that the file must contain.
        keeps_plain_text: Whether to return text as plain strings if the file does not dictionary-encode it. Different
            files may then yield different schemas.

    Raises:
        CorruptCopy: The file is not Parquet, is damaged, or is missing rows.
        SchemaMismatch: The file's columns do not match `columns`.
    """
    subject = str(source) if isinstance(source, Path) else "parquet file"
    try:
        with source.open("rb") if isinstance(source, Path) else nullcontext(source) as file:
            yield from _read_file(file, columns, subject, keeps_plain_text)
    except FileNotFoundError as exc:
        raise StoreUnavailable("read parquet", subject, str(exc), RETRY_HINT) from exc
    except (pa.ArrowException, OSError) as exc:
        raise CorruptCopy("read parquet", subject, str(exc), DAMAGED_FILE_HINT) from exc


def _read_file(
    file: BinaryIO, columns: Sequence[Column], subject: str, keeps_plain_text: bool
) -> Iterator[pa.RecordBatch]:
    with open_parquet(file) as parquet:
        metadata = parquet.metadata
        stored_names = _match_columns(parquet.schema_arrow, columns, subject)
    check_pages(file, metadata, subject)
    text = [stored_names[c.name] for c in columns if c.kind in _DICTIONARY]
    if keeps_plain_text and metadata.num_row_groups:
        chunks = map(metadata.row_group(0).column, range(metadata.num_columns))
        text = [chunk.path_in_schema for chunk in chunks if chunk.has_dictionary_page and chunk.path_in_schema in text]
    read_names = [*(stored_names[c.name] for c in columns), EXACT_COLUMN]
    with open_parquet(file, metadata=metadata, read_dictionary=text) as parquet:
        translate = _batch_translator(parquet.schema_arrow, columns, stored_names)
        count = 0
        for number in range(metadata.num_row_groups):
            for batch in read_row_group(file, parquet, number, read_names):
                count += batch.num_rows
                yield translate(batch)
    if count != metadata.num_rows:
        raise CorruptCopy(
            "read parquet", subject, f"the file returned {count} of {metadata.num_rows} rows", DAMAGED_FILE_HINT
        )


def _match_columns(schema: pa.Schema, columns: Sequence[Column], subject: str) -> dict[str, str]:
    """Return each column's name in the file, matched by field id, and check that its type is compatible."""
    names = field_names(schema)
    if names.get(EXACT_FIELD_ID) != EXACT_COLUMN:
        raise SchemaMismatch(
            "read parquet", subject, f"Tiering's own column {EXACT_COLUMN} is missing from the file", FSCK_HINT
        )
    stored_names = {}
    for column in columns:
        name = names.get(column.field_id)
        if name is None:
            cause = f"column {column.name} (field id {column.field_id}) is missing from the file"
            raise SchemaMismatch("read parquet", subject, cause, FSCK_HINT)
        file_type = schema.field(name).type
        if not _is_type_compatible(file_type, arrow_type(column)):
            raise SchemaMismatch(
                "read parquet",
                subject,
                f"column {column.name} is {file_type} in the file, but {arrow_type(column)} was expected",
                FSCK_HINT,
            )
        stored_names[column.name] = name
    return stored_names


def _is_type_compatible(file_type: pa.DataType, wanted_type: pa.DataType) -> bool:
    if pa.types.is_decimal(file_type) and pa.types.is_decimal(wanted_type):
        return bool(file_type.scale == wanted_type.scale and file_type.precision <= wanted_type.precision)
    if isinstance(wanted_type, pa.BaseExtensionType):  # without the Arrow schema, a UUID is read as its storage type
        return file_type in (wanted_type, wanted_type.storage_type)
    return file_type == wanted_type or (file_type, wanted_type) in _WIDENINGS


def _batch_translator(
    schema: pa.Schema, columns: Sequence[Column], stored_names: Mapping[str, str]
) -> Callable[[pa.RecordBatch], pa.RecordBatch]:
    """Return a function that converts the file's batches to the current column names and types."""
    cast = {
        c.name: arrow_type(c) for c in columns if _is_narrower(schema.field(stored_names[c.name]).type, arrow_type(c))
    }
    new_names = {old: new for new, old in stored_names.items()}
    is_same = not cast and all(old == new for new, old in stored_names.items())
    names = [*(c.name for c in columns), EXACT_COLUMN]

    def translate(batch: pa.RecordBatch) -> pa.RecordBatch:
        if is_same:
            return batch
        arrays = [batch.column(stored_names[c.name]) for c in columns]
        arrays = [a.cast(cast[c.name]) if c.name in cast else a for c, a in zip(columns, arrays, strict=True)]
        exact = batch.column(EXACT_COLUMN)
        if exact.null_count < len(exact):
            exact = string_array([_rename_exact_keys(text, new_names) for text in exact.to_pylist()])
        return pa.RecordBatch.from_arrays([*arrays, exact], names=names)

    return translate


def _is_narrower(file_type: pa.DataType, wanted_type: pa.DataType) -> bool:
    if pa.types.is_decimal(file_type):
        return bool(file_type.precision < wanted_type.precision)
    return (file_type, wanted_type) in _WIDENINGS


def _rename_exact_keys(text: str | None, new_names: Mapping[str, str]) -> str | None:
    if text is None:
        return None
    values = {new_names[name]: value for name, value in json.loads(text).items() if name in new_names}
    return exact_json(values) if values else None

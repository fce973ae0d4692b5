"""Read Parquet and Arrow IPC (Feather) files, and convert their columns to text without losing digits."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import feather, parquet

from tiering import errors
from tiering.ingest.files.plan.encodings import suggest_encodings
from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.values import are_ticks
from tiering.ingest.files.sheet import BATCH_BYTES, BATCH_ROWS, Batch, Sheet, map_file_errors
from tiering.stores.arrow.sizes import split_batch

ARROW_FILE = b"ARROW1"
ARROW_STREAM = b"\xff\xff\xff\xff"
FEATHER_1 = b"FEA1"
TICKS_BELOW = 2_048
"""Above this price, 32-bit floats are so coarse that decimal prices cannot be told apart from binary fractions."""

GROUP_BYTES_MAX = 64 << 20
CAUTIOUS_ROWS = 16
"""A row group with more than GROUP_BYTES_MAX of text is read only CAUTIOUS_ROWS at a time.

Its metadata does not say which rows contain the text.
"""


def parquet_sheet(path: Path, encoding: str) -> Sheet:
    """Open a Parquet file. Its row numbers, starting at 1, serve as line numbers."""

    def read() -> Iterator[Any]:
        with parquet.ParquetFile(path, buffer_size=1 << 20, pre_buffer=False) as file:
            groups = range(file.num_row_groups)
            readers = (file.iter_batches(_rows_per_read(path, file, n), [n], use_threads=False) for n in groups)
            yield from _join_small_batches(chain.from_iterable(readers))

    return _make_sheet(path, "Parquet", parquet.read_schema(path).names, read, encoding)


def _rows_per_read(path: Path, file: Any, number: int) -> int:
    """Choose how many rows of a row group to decode at once, assuming that each has the longest dictionary entry."""
    group = file.metadata.row_group(number)
    chunks = [chunk for chunk in map(group.column, range(group.num_columns)) if chunk.physical_type == "BYTE_ARRAY"]
    text_bytes = sum(chunk.total_uncompressed_size for chunk in chunks)
    row_bytes = group.total_byte_size // max(group.num_rows, 1) + 1
    names = [chunk.path_in_schema for chunk in chunks if chunk.has_dictionary_page]
    names = [name for name in names if name in file.schema_arrow.names]
    if names and text_bytes <= GROUP_BYTES_MAX:
        with parquet.ParquetFile(path, metadata=file.metadata, read_dictionary=names) as encoded:
            for batch in islice(encoded.iter_batches(1, [number], names, use_threads=False), 1):
                entries = (column.dictionary for column in batch.columns if pa.types.is_dictionary(column.type))
                row_bytes += sum(pc.max(pc.binary_length(values)).as_py() or 0 for values in entries)
    rows_max = BATCH_ROWS if text_bytes <= GROUP_BYTES_MAX else CAUTIOUS_ROWS
    return max(1, min(rows_max, int(BATCH_BYTES // row_bytes)))


def _join_small_batches(batches: Iterator[Any]) -> Iterator[Any]:
    pending = []
    rows = 0
    size = 0
    for batch in batches:
        pending.append(batch)
        rows = rows + batch.num_rows
        size = size + batch.get_total_buffer_size()
        if rows >= BATCH_ROWS or size >= BATCH_BYTES or any(map(pa.types.is_dictionary, batch.schema.types)):
            yield pa.concat_batches(pending) if len(pending) > 1 else batch
            pending = []
            rows = 0
            size = 0
    if pending:
        yield pa.concat_batches(pending)


def _split_large_batch(batch: Any) -> Iterator[Any]:
    """Split a batch into parts of about BATCH_BYTES at most.

    The first split uses the mean row size, which includes nested values. The second uses the actual size of text.
    """
    rows = max(1, min(BATCH_ROWS, BATCH_BYTES * batch.num_rows // (batch.get_total_buffer_size() + 1)))
    for begin in range(0, batch.num_rows, rows):
        yield from split_batch(batch.slice(begin, rows), BATCH_BYTES)


def arrow_sheet(path: Path, start: bytes, encoding: str) -> Sheet:
    """Open a Feather file or an Arrow IPC stream, given its first bytes. Row numbers start at 1, and serve as line
    numbers.
    """

    def open_batches(file: Any) -> tuple[Any, Iterator[Any]]:
        if start.startswith(ARROW_STREAM):
            stream = pa.ipc.open_stream(file)
            return stream.schema, iter(stream)
        if start.startswith(FEATHER_1):
            table = feather.read_table(file)
            return table.schema, iter(table.to_batches())
        reader = pa.ipc.open_file(file)
        return reader.schema, map(reader.get_batch, range(reader.num_record_batches))

    def read() -> Iterator[Any]:
        with pa.OSFile(str(path)) as file:
            for batch in open_batches(file)[1]:
                batch.validate(full=True)  # the format's offsets are used as they are stored
                yield batch

    with pa.OSFile(str(path)) as file:
        return _make_sheet(path, "Arrow IPC", open_batches(file)[0].names, read, encoding)


def _make_sheet(
    path: Path, format_name: str, names: list[str], read: Callable[[], Iterator[Any]], encoding: str
) -> Sheet:
    def batches(_skipped: int, _width: int) -> Iterator[Batch]:
        row = 1
        with map_file_errors(path):
            for batch in chain.from_iterable(map(_split_large_batch, read())):
                yield (
                    pa.array(np.arange(row, row + batch.num_rows)),
                    batch.rename_columns([*map(str, range(len(names)))]),
                )
                row += batch.num_rows

    return Sheet(path.name, path, format_name, "", (tuple(names),), batches, is_grid=False, encoding=encoding)


def sheet_texts(sheet: Sheet, name: str, array: Any, pg_type: str) -> Any:
    """Convert an Arrow column to text. If that is impossible, raise SchemaMismatch with the sheet's and column's
    names.
    """
    try:
        return array if array.type == pa.string() else as_text(array, pg_type, sheet.encoding)
    except ParseError as exc:
        hint = f"{exc.remedy}; nothing was loaded."
        raise errors.SchemaMismatch("load", sheet.name, f"column {name}: {exc}", hint) from None


def as_text(array: Any, pg_type: str, encoding: str) -> Any:
    """Convert a column to text for a column of type `pg_type`. Raises ParseError if its values have no text form."""
    kind = array.type
    if pa.types.is_dictionary(kind):
        return as_text(array.dictionary, pg_type, encoding).take(array.indices)
    if isinstance(kind, pa.BaseExtensionType) and kind.extension_name in ("arrow.json", "arrow.uuid"):
        return as_text(array.storage, "uuid" if kind.extension_name == "arrow.uuid" else pg_type, encoding)
    try:
        if isinstance(kind, pa.BaseExtensionType) or pa.types.is_duration(kind):
            raise ParseError(f"the column's type, {kind}, is not supported", "Save the column as text")
        if pa.types.is_timestamp(kind):
            return _timestamps_to_text(array)
        if pa.types.is_nested(kind):
            values = array.to_pylist(maps_as_pydicts="strict")
            texts = [None if item is None else json.dumps(item, ensure_ascii=False, default=str) for item in values]
            return pa.array(texts, pa.string())
        if "binary" in str(kind):
            return _bytes_to_text(array, pg_type, encoding)
        if pa.types.is_float32(kind):
            doubles = array.cast(pa.float64())
            values = np.nan_to_num(doubles.to_numpy(zero_copy_only=False))
            array = doubles if np.all(are_ticks(values) & (np.abs(values) < TICKS_BELOW)) else array
        return array.cast(pa.string())
    except (pa.ArrowException, KeyError, TypeError) as exc:
        raise ParseError(f"the column's type, {kind}, cannot be read: {exc}", "Save the column as text") from None


def _timestamps_to_text(array: Any) -> Any:
    zone = array.type.tz
    if zone and zone not in ("UTC", "+00:00"):
        return pc.strftime(_in_microseconds(array), "%Y-%m-%d %H:%M:%S%z")  # keeps the local date
    text = _in_microseconds(array.cast(pa.timestamp(array.type.unit))).cast(pa.string())
    return pc.binary_join_element_wise(text, "Z", "") if zone else text


def _in_microseconds(array: Any) -> Any:
    """Convert timestamps to microseconds, unless they have nanoseconds."""
    try:
        return array.cast(pa.timestamp("us", array.type.tz))
    except pa.ArrowInvalid:
        return array


def _bytes_to_text(array: Any, pg_type: str, encoding: str) -> Any:
    """Read bytes as text, which is how Impala and older versions of Hive and Spark store it."""
    if pg_type == "bytea" or (pg_type == "uuid" and array.type == pa.binary(16)):
        prefix = "\\x" if pg_type == "bytea" else ""
        return pa.array([None if item is None else prefix + item.hex() for item in array.to_pylist()], pa.string())
    encoded = array.cast(pa.binary()).dictionary_encode()
    try:
        texts = [item.decode(encoding or "utf-8") for item in encoded.dictionary.to_pylist()]
    except UnicodeDecodeError as exc:
        cause = f"the column has bytes that are not {(encoding or 'utf-8').upper()} text: {exc.object[:20]!r}"
        raise ParseError(cause, suggest_encodings(exc.object)) from None
    if pa.types.is_fixed_size_binary(array.type):
        texts = [text.rstrip("\0") for text in texts]
    return pa.array(texts, pa.string()).take(encoded.indices)

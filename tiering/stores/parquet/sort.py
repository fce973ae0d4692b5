"""External merge sort of Arrow batches in bounded memory: sorted runs are spilled, then merged slice by slice.

Repetitive text is held as codes into one dictionary per column. `SortedRows.slices` yields tables of codes, and
`decode` gives each row group a sorted dictionary of exactly its own words, so that the same rows produce the same bytes
in any input order.
"""

from __future__ import annotations

import tempfile
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering.errors import SchemaMismatch
from tiering.stores.arrow.buffers import numeric_array, numpy_values, validity_mask, with_nulls
from tiering.stores.parquet.keys import (
    ColumnDictionary,
    is_rankable,
    is_variable_length,
    order_rows,
    sortable_integers,
    storage_array,
)
from tiering.stores.parquet.runs import FixedRuns, supports_schema

_RUN_BYTES = 8 << 20
_BLOCK_ROWS = 1_024
_FIXED_BYTES = 8
_DRAIN_ROWS = 16_384


class SortedRows:
    """Accept batches in any order and return their rows sorted by `sort`.

    Args:
        schema: the schema of the batches; text columns may be dictionary-encoded.
        sort: column names. They must be unique together for the output to be independent of the input order.
        scratch: directory for the spill files, which are unlinked and disappear with the process.
    """

    def __init__(self, schema: pa.Schema, sort: Sequence[str], scratch: Path | None = None) -> None:
        self.schema, self.sort, self._scratch = schema, tuple(sort), scratch
        self.words = {f.name: ColumnDictionary() for f in schema if f.type == pa.string()}
        self.row_count = 0
        self.text_bytes = 0
        self._batches: list[pa.RecordBatch] = []
        self._batch_bytes = 0
        self._runs: list[_SortedRun] = []
        self._fast_path = FixedRuns(schema, sort, self.words, scratch) if supports_schema(schema, sort) else None

    @property
    def row_bytes(self) -> int:
        """Average row size, independent of the input order."""
        fixed_bytes = sum(1 for f in self.schema if not is_variable_length(f.type)) * _FIXED_BYTES
        text_bytes = self.text_bytes + (self._fast_path.text_bytes if self._fast_path else 0)
        return fixed_bytes + text_bytes // max(1, self.row_count)

    def add(self, batch: pa.RecordBatch) -> None:
        """Add one batch."""
        self.row_count += batch.num_rows
        if self._fast_path is not None:
            if self._fast_path.add(batch):
                return
            self._leave_fast_path(self._fast_path)
        open_before = {name for name, words in self.words.items() if words.is_open}
        arrays = [self._encode_column(name, batch.column(name)) for name in self.schema.names]
        if any(not self.words[name].is_open for name in open_before):
            self._batches = [self._decode_overflowed(part) for part in self._batches]
        self._buffer_batch(pa.RecordBatch.from_arrays(arrays, names=self.schema.names))

    def _leave_fast_path(self, fast_path: FixedRuns) -> None:
        """Switch to the general sort, taking over the rows added so far."""
        self._fast_path = None
        self.text_bytes = fast_path.text_bytes
        for batch in fast_path.drain():
            for begin in range(0, batch.num_rows, _DRAIN_ROWS):
                self._buffer_batch(self._decode_overflowed(batch.slice(begin, _DRAIN_ROWS)))

    def _buffer_batch(self, batch: pa.RecordBatch) -> None:
        self._batches.append(batch)
        self._batch_bytes += batch.nbytes
        if self._batch_bytes >= _RUN_BYTES:
            self._close_run()

    def _encode_column(self, name: str, array: pa.Array) -> pa.Array:
        if array.null_count == len(array):
            return pa.nulls(len(array))
        self.text_bytes += _text_bytes(array)
        if not isinstance(array, pa.DictionaryArray):
            if name in self.words:
                self.words[name].is_open = False
            return array
        codes = self.words[name].translate_codes(array) if self.words[name].is_open else None
        return array.dictionary_decode() if codes is None else codes

    def _close_run(self, is_last: bool = False) -> None:
        table = self._sort_table(pa.Table.from_batches(_unify_schemas(self._batches)))
        self._batches, self._batch_bytes = [], 0
        keys = self._row_keys(table, range(0, table.num_rows, _BLOCK_ROWS))
        if is_last and not self._runs:
            self._runs.append(_SortedRun(keys, table))  # the only run needs no file
        else:
            file = tempfile.TemporaryFile(dir=self._scratch, prefix="tiering-sort-")  # noqa: SIM115 - the run closes it
            self._runs.append(_SortedRun(keys, _spill_table(table, file), file))
        del table
        release_memory()

    def slices(self, rows: int) -> Iterator[pa.Table]:
        """Yield all rows in order, in tables of about `rows` rows. Call once, after the last `add`."""
        if self._fast_path is not None:
            yield from self._fast_path.slices(rows)
            return
        if self._batches:
            self._close_run(is_last=True)
        samples = sorted(key for run in self._runs for key in run.keys)
        step = max(1, rows // _BLOCK_ROWS)
        remainder: pa.Table | None = None
        for edge in [*samples[step::step], None]:
            parts = [part for run in self._runs for part in run.take_until(edge)]
            tables = ([remainder] if remainder is not None and remainder.num_rows else []) + parts
            if not tables:
                continue
            table = self._sort_table(pa.concat_tables(_unify_schemas([self._decode_overflowed(t) for t in tables])))
            split_row = table.num_rows if edge is None else self._find_split_row(table, edge)
            del tables, parts
            remainder = _copy_slice(table.slice(split_row))
            if split_row:
                yield table.slice(0, split_row)
            del table
        self._close()

    def _close(self) -> None:
        for run in self._runs:
            run.close()
        self._runs = []

    def decode(self, table: pa.Table) -> pa.Table:
        """Convert codes to dictionary arrays, each with a sorted dictionary of the words in this table."""
        return pa.Table.from_arrays(
            [self._decode_column(f, table.column(f.name)) for f in self.schema], names=table.column_names
        )

    def _decode_column(self, field: pa.Field, column: pa.ChunkedArray) -> pa.Array:
        if pa.types.is_null(column.type):
            return pa.nulls(len(column), self.decoded_type(field))
        if field.name not in self.words or not self.words[field.name].is_open:
            return column
        array = column.combine_chunks()
        codes = numpy_values(array).astype(np.intp)  # otherwise NumPy converts them, slowly, on each lookup
        is_used = np.zeros(len(self.words[field.name].words), bool)
        is_used[codes[validity_mask(array)] if array.null_count else codes] = True
        own_codes = np.flatnonzero(is_used)
        words = self.words[field.name].words.take(numeric_array(own_codes))
        order = pc.sort_indices(words)
        new_codes = np.zeros(len(is_used), np.int32)
        new_codes[own_codes[numpy_values(order)]] = np.arange(len(own_codes), dtype=np.int32)
        indices = with_nulls(numeric_array(new_codes.take(codes)), array)
        return pa.DictionaryArray.from_arrays(indices, words.take(order), safe=False)

    def decoded_type(self, field: pa.Field) -> pa.DataType:
        """Return the type of a column after `decode`."""
        if field.name in self.words and self.words[field.name].is_open:
            return pa.dictionary(pa.int32(), pa.string())
        return field.type

    def _decode_overflowed(self, part: Any) -> Any:
        """Convert to plain text the columns that were encoded before their dictionary overflowed."""
        for name, words in self.words.items():
            if not words.is_open and pa.types.is_integer(part.schema.field(name).type):
                codes = part.column(name)
                text = words.words.take(codes.combine_chunks() if isinstance(codes, pa.ChunkedArray) else codes)
                part = part.set_column(part.schema.get_field_index(name), name, text)
        return part

    def _sort_table(self, table: pa.Table) -> pa.Table:
        """Sort a table in memory, by one packed integer if the keys fit."""
        table = table.combine_chunks()
        keys = [word for name in self.sort for word in self._sort_words(name, table.column(name))]
        return table.take(numeric_array(order_rows(keys, table.num_rows)))

    def _sort_words(self, name: str, column: pa.ChunkedArray) -> list[Any]:
        """Encode a column as order-preserving integers, nulls first."""
        if pa.types.is_null(column.type):
            return []
        array = column.combine_chunks() if isinstance(column, pa.ChunkedArray) else column
        validity = [validity_mask(array).astype(np.int64)] if array.null_count else []
        if name in self.words and pa.types.is_integer(array.type):
            ranks = self.words[name].rank()[numpy_values(array)]
        else:
            ranks = sortable_integers(array)
        if validity:
            ranks = np.where(validity[0], ranks, 0)
        return [*validity, ranks]

    def _row_keys(self, table: pa.Table, positions: Sequence[int]) -> list[tuple[Any, ...]]:
        """Return the sort keys of rows as Python values that compare in the same order."""
        sample = table.select(self.sort).take(numeric_array(np.array(positions, np.int64)))
        return list(zip(*(self._comparable_values(name, sample.column(name)) for name in self.sort), strict=True))

    def _comparable_values(self, name: str, column: pa.ChunkedArray) -> list[tuple[Any, ...]]:
        if pa.types.is_null(column.type):
            return [()] * len(column)
        array = column.combine_chunks()
        if name in self.words and pa.types.is_integer(array.type):
            values = self.words[name].words.take(array).to_pylist()
        elif is_rankable(array.type):
            values = storage_array(array).to_pylist()
        else:
            values = [
                v if ok else None
                for v, ok in zip(sortable_integers(array).tolist(), validity_mask(array).tolist(), strict=True)
            ]
        return [() if value is None else (value,) for value in values]

    def _find_split_row(self, table: pa.Table, edge: tuple[Any, ...]) -> int:
        """Find the first row whose key is not below `edge`."""
        return bisect_left(range(table.num_rows), edge, key=lambda i: self._row_keys(table, [i])[0])


def release_memory() -> None:
    """Return Arrow's free memory to the operating system; its pool would otherwise retain about one run."""
    pa.default_memory_pool().release_unused()


class _SortedRun:
    """One sorted run, in memory or in a file, read once sequentially in blocks."""

    def __init__(self, keys: list[tuple[Any, ...]], source: Any, file: BinaryIO | None = None) -> None:
        self.keys, self._source, self._file = keys, source, file
        self._next = 0

    def take_until(self, edge: tuple[Any, ...] | None) -> Iterator[pa.Table]:
        """Yield the unread blocks that may contain rows below `edge`."""
        end = len(self.keys) if edge is None else bisect_left(self.keys, edge)
        if end > self._next and self._file is None:
            begin = self._next * _BLOCK_ROWS
            yield self._source.slice(begin, end * _BLOCK_ROWS - begin)
        elif end > self._next:
            yield pa.Table.from_batches([self._source.get_batch(i) for i in range(self._next, end)])
        self._next = max(self._next, end)

    def close(self) -> None:
        """Close the spill file, freeing its disk space."""
        self._source = None
        if self._file is not None:
            self._file.close()


def _spill_table(table: pa.Table, file: BinaryIO) -> Any:
    """Write a table to a spill file and open it for reading by block. A memory map would count towards our RSS."""
    with pa.ipc.new_file(file, table.schema) as writer:
        writer.write_table(table, max_chunksize=_BLOCK_ROWS)
    return pa.ipc.open_file(file)


def _unify_schemas(parts: list[Any]) -> list[Any]:
    """Give the parts one schema: a column that is all null in some parts takes its type from the others."""
    types: dict[str, pa.DataType] = {}
    for part in parts:
        for field in part.schema:
            if field.name not in types or pa.types.is_null(types[field.name]):
                types[field.name] = field.type
    return [_conform_types(part, types) for part in parts]


def _conform_types(part: Any, types: dict[str, pa.DataType]) -> Any:
    mismatches = [f.name for f in part.schema if f.type != types[f.name]]
    for name in mismatches:
        if not pa.types.is_null(part.schema.field(name).type):
            raise SchemaMismatch("sort rows", name, f"{part.schema.field(name).type} is not {types[name]}")
        filler = pa.nulls(part.num_rows, types[name])
        part = part.set_column(part.schema.get_field_index(name), name, filler)
    return part


def _text_bytes(array: pa.Array) -> int:
    """Count the bytes of a text column's values, whether dictionary-encoded or not."""
    if isinstance(array, pa.DictionaryArray):
        lengths = numpy_values(pc.binary_length(array.dictionary))
        codes = numpy_values(array.indices)
        return int(lengths[codes[validity_mask(array)] if array.null_count else codes].sum())
    return int(pc.sum(pc.binary_length(array)).as_py() or 0) if is_variable_length(array.type) else 0


def _copy_slice(table: pa.Table) -> pa.Table:
    """Copy a slice so that it does not keep the whole table alive."""
    return table.take(numeric_array(np.arange(table.num_rows)))

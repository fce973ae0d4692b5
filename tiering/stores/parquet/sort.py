"""Sort Arrow batches that may not fit in memory, by writing sorted runs to disk and merging them.

Repetitive text is dictionary-encoded during the sort, with one dictionary per column. `SortedRows.slices` yields tables
that contain the dictionary indices (codes). `decode` then gives each Parquet row group a sorted dictionary of only the
values in that group, so that the same rows produce the same bytes in any input order.

The memory budget counts text at its decoded size, because a column falls back to plain text whenever its dictionary
grows too large.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering.errors import SchemaMismatch
from tiering.stores.arrow.buffers import numeric_array, numpy_values, validity_mask, with_nulls
from tiering.stores.arrow.sizes import (
    BATCH_BYTES,
    FIXED_BYTES,
    decode_dictionary,
    is_variable_length,
    split_batch,
    split_by_size,
    value_sizes,
)
from tiering.stores.hints import FAULT_HINT
from tiering.stores.parquet.keys import (
    ColumnDictionary,
    is_rankable,
    order_rows,
    sortable_integers,
    storage_array,
)
from tiering.stores.parquet.runs import FixedRuns, supports_schema
from tiering.stores.parquet.spill import SortedRun

_RUN_BYTES = 8 << 20
_LONG_ROW_BYTES = 4_096
_RUNS_PER_MERGE = 64
"""The most sorted runs that are merged at once. More runs are merged in several levels.

A merge holds part of one block per run in memory, so the block size is the run size divided by this number.
"""


class SortedRows:
    """An external sort that accepts Arrow batches in any order, and returns their rows in sorted order.

    Args:
        schema: The schema of the batches. Text columns may be dictionary-encoded.
        sort: The names of the sort columns. If they are unique together, the output does not depend on the input order.
        scratch: The directory for temporary files, which disappear when the process ends.
        run_bytes: How many bytes of rows are sorted in memory at once.
    """

    def __init__(
        self, schema: pa.Schema, sort: Sequence[str], scratch: Path | None = None, run_bytes: int = _RUN_BYTES
    ) -> None:
        self.schema = schema
        self.sort = tuple(sort)
        self._scratch = scratch
        self.words = {f.name: ColumnDictionary() for f in schema if f.type == pa.string()}
        self.row_count = 0
        self._run_bytes = run_bytes
        self._block_bytes = run_bytes // _RUNS_PER_MERGE
        self._text_bytes = 0
        self._longest = {f.name: 0 for f in schema if is_variable_length(f.type)}
        self._fixed_bytes = (len(schema) - len(self._longest)) * FIXED_BYTES
        self._batches: list[pa.Table] = []
        self._batch_bytes = 0
        self._runs: list[SortedRun] = []
        self._fast_path = FixedRuns(schema, sort, self.words, scratch) if supports_schema(schema, sort) else None

    @property
    def row_bytes(self) -> int:
        """Average row size, independent of the input order."""
        return self._fixed_bytes + self._measure_text()[0] // max(1, self.row_count)

    @property
    def longest_values(self) -> dict[str, int]:
        """The size of the longest value in each variable-length column."""
        return self._measure_text()[1]

    @property
    def spilled_bytes(self) -> int:
        """The size of the spill files."""
        if self._fast_path is not None:
            return self._fast_path.spilled_bytes
        return sum(run.stored_bytes for run in self._runs)

    def _measure_text(self) -> tuple[int, dict[str, int]]:
        if self._fast_path is None:
            return self._text_bytes, self._longest
        totals, longest = zip(*map(self._fast_path.measure_text, self.words), strict=True)
        return sum(totals), dict(zip(self.words, longest, strict=True))

    def row_sizes(self, table: pa.Table) -> Any:
        """Return the size in bytes of each row, counting dictionary-encoded text at its decoded length."""
        sizes = np.full(table.num_rows, self._fixed_bytes, np.int64)
        for name in self._longest:
            if table[name].null_count < table.num_rows:
                sizes += np.concatenate([value_sizes(self._with_words(name, chunk)) for chunk in table[name].chunks])
        return sizes

    def _with_words(self, name: str, array: pa.Array) -> pa.Array:
        """Turn a column of dictionary indices into an Arrow dictionary array. Return any other column unchanged."""
        if name in self.words and pa.types.is_integer(array.type):
            return pa.DictionaryArray.from_arrays(array, self.words[name].words, safe=False)
        return array

    def add(self, batch: pa.RecordBatch) -> None:
        """Add a batch of rows to be sorted."""
        self.row_count += batch.num_rows
        if self._fast_path is not None:
            if self._fast_path.add(batch):
                return
            self._leave_fast_path(self._fast_path)
        self._buffer_batch(batch)

    def _leave_fast_path(self, fast_path: FixedRuns) -> None:
        """Switch from the specialized sort for fixed-width rows to the general sort, carrying over all rows added so
        far.
        """
        self._fast_path = None
        for batch in fast_path.drain():
            arrays = [self._with_words(name, batch[name]) for name in self.schema.names]
            self._buffer_batch(pa.RecordBatch.from_arrays(arrays, names=self.schema.names))

    def _buffer_batch(self, batch: pa.RecordBatch) -> None:
        for part in split_batch(batch, min(BATCH_BYTES, self._run_bytes)) if batch.num_rows else ():
            size_bytes = self._count_bytes(part)
            if self._batches and self._batch_bytes + size_bytes > self._run_bytes:
                self._close_run()
            arrays = [self._encode_column(name, part.column(name)) for name in self.schema.names]
            self._batches.append(pa.Table.from_arrays(arrays, names=self.schema.names))
            self._batch_bytes += size_bytes

    def _count_bytes(self, batch: pa.RecordBatch) -> int:
        """Add a batch to the statistics, and return its size."""
        text_bytes = 0
        for name, longest in self._longest.items():
            sizes = value_sizes(batch.column(name))
            self._longest[name] = int(sizes.max(initial=longest))
            text_bytes += int(sizes.sum())
        self._text_bytes += text_bytes
        return text_bytes + len(batch) * max(self._fixed_bytes, FIXED_BYTES)

    def _encode_column(self, name: str, array: pa.Array) -> pa.Array:
        if array.null_count == len(array):
            return pa.nulls(len(array))
        if not isinstance(array, pa.DictionaryArray):
            if name in self.words:
                self.words[name].is_open = False
            return array
        codes = self.words[name].translate_codes(array) if self.words[name].is_open else None
        return decode_dictionary(array) if codes is None else codes

    def _sort_buffer(self) -> pa.Table:
        self._batch_bytes = 0
        return self._sort_parts(self._batches)

    def _spill_buffer(self) -> None:
        """Sort the buffered rows and write them to a run on disk.

        If an existing run ends at or before their first key, they are appended to that run. Nearly sorted input is
        therefore merged only once.
        """
        table = self._sort_buffer()
        first_key, last_key = self._row_keys(table, [0, len(table) - 1])
        earlier_runs = [run for run in self._runs if run.level == 0 and run.last_key <= first_key]
        run = max(earlier_runs, key=lambda run: run.last_key) if earlier_runs else self._begin_run(0)
        self._extend_run(run, [table])
        run.last_key = last_key

    def _close_run(self) -> None:
        self._spill_buffer()
        while len(self._runs) >= _RUNS_PER_MERGE and self._runs[-_RUNS_PER_MERGE].level == self._runs[-1].level:
            newest = self._runs[-_RUNS_PER_MERGE:]
            self._runs = self._runs[:-_RUNS_PER_MERGE]
            self._extend_run(self._begin_run(newest[0].level + 1), self._merge_runs(newest))
        self.release_memory()

    def _begin_run(self, level: int) -> SortedRun:
        self._runs.append(SortedRun(self._scratch, level))
        return self._runs[-1]

    def _extend_run(self, run: SortedRun, tables: Iterable[pa.Table]) -> None:
        for table in tables:
            sizes = self.row_sizes(table)
            blocks = list(split_by_size(sizes, self._block_bytes))
            for rows, key in zip(blocks, self._row_keys(table, [rows.start for rows in blocks]), strict=True):
                run.append(table[rows], key, int(sizes[rows].sum()))
            del table  # or a merge holds this slice while it sorts the next

    def slices(self, rows: int) -> Iterator[pa.Table]:
        """Yield all rows in sorted order, as Arrow tables. Call this once, after all batches have been added.

        Each table is about the size of one run or, on the fast path, has about `rows` rows.
        """
        if self._fast_path is not None:
            yield from self._fast_path.slices(rows)
        elif self._runs:
            self._spill_buffer()
            yield from self._merge_runs(self._runs)
        elif self._batches:
            yield self._sort_buffer()

    def _merge_runs(self, runs: Sequence[SortedRun]) -> Iterator[pa.Table]:
        """Merge sorted runs, and yield the rows in order as tables.

        Blocks are read in the order of their first keys. All rows up to the next unread block's first key can then be
        yielded.
        """
        blocks = sorted((block for run in runs for block in run.blocks), key=lambda block: block.first_key)
        parts: list[pa.Table] = []
        for step in split_by_size([block.size_bytes for block in blocks], self._run_bytes // 2):
            parts += [block.read() for block in blocks[step]]
            table = self._sort_parts(parts)
            end = self._find_split_row(table, blocks[step.stop].first_key) if step.stop < len(blocks) else len(table)
            if end < len(table):
                parts.append(_copy_slice(table.slice(end)))
            yield table.slice(0, end)
            del table
            self.release_memory()
        for run in runs:
            run.close()

    def release_memory(self) -> None:
        """Return unused memory to the operating system, unless the next step can reuse it.

        Rows of a few kilobytes or more need buffers of similar sizes in every step, and faulting their pages in again
        would take a third of the CPU time. Short rows and very long values fragment the memory instead.
        """
        has_very_long_values = max(self._longest.values(), default=0) > self._block_bytes
        has_short_rows = self._text_bytes < _LONG_ROW_BYTES * self.row_count
        if has_very_long_values or has_short_rows:
            pa.default_memory_pool().release_unused()
        if has_very_long_values:
            pa.system_memory_pool().release_unused()  # malloc retains the buffers of libpq and NumPy

    def decode(self, table: pa.Table) -> pa.Table:
        """Convert columns of dictionary indices to Arrow dictionary arrays, each with only its own values in sorted
        order.
        """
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
                text = decode_dictionary(self._with_words(name, codes.combine_chunks()))
                part = part.set_column(part.schema.get_field_index(name), name, text)
        return part

    def _sort_parts(self, parts: list[pa.Table]) -> pa.Table:
        """Concatenate tables and sort their rows in memory. The list `parts` is emptied, to free its memory early."""
        table = pa.concat_tables(_unify_schemas([self._decode_overflowed(part) for part in parts]))
        parts.clear()
        table = table.combine_chunks()
        keys = [word for name in self.sort for word in self._sort_words(name, table.column(name))]
        order = order_rows(keys, table.num_rows)
        return table if (order[:-1] < order[1:]).all() else table.take(numeric_array(order))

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
            values = decode_dictionary(self._with_words(name, array)).to_pylist()
        elif is_rankable(array.type):
            values = storage_array(array).to_pylist()
        else:
            values = [
                v if ok else None
                for v, ok in zip(sortable_integers(array).tolist(), validity_mask(array).tolist(), strict=True)
            ]
        return [() if value is None else (value,) for value in values]

    def _find_split_row(self, table: pa.Table, edge: tuple[Any, ...]) -> int:
        """Return the index of the first row in a sorted table whose sort key is greater than `edge`."""
        return bisect_right(range(table.num_rows), edge, key=lambda i: self._row_keys(table, [i])[0])


def _unify_schemas(parts: list[Any]) -> list[Any]:
    """Give the parts one schema: a column that is all null in some parts takes its type from the others."""
    if all(part.schema == parts[0].schema for part in parts):
        return parts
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
            raise SchemaMismatch(
                "sort rows",
                name,
                f"the column has the type {part.schema.field(name).type} in one batch of rows, but {types[name]} was "
                "expected",
                FAULT_HINT,
            )
        filler = pa.nulls(part.num_rows, types[name])
        part = part.set_column(part.schema.get_field_index(name), name, filler)
    return part


def _copy_slice(table: pa.Table) -> pa.Table:
    """Copy a slice so that it does not keep the whole table alive."""
    return table.take(numeric_array(np.arange(table.num_rows)))

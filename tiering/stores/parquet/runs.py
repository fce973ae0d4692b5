"""A fast way to sort more rows than fit in memory, for a common kind of table.

It applies to fixed-width rows whose first sort column is dictionary-encoded text. `sort.py` tries this method before
its general method. In this module, a *word* is a distinct text value of that column, and its *code* is its index in the
dictionary. A *run* is a batch of rows that is written to a temporary file.

Each run is written column by column, with its rows ordered by the first sort column. The rows of neighboring words
therefore form one contiguous range in every run. These ranges are read together, and sorted once by the remaining sort
columns. Design decision 28 in `docs/decisions/` has the measurements.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from tiering.stores.arrow.buffers import numpy_values, validity_bitmap, validity_mask
from tiering.stores.arrow.sizes import value_sizes
from tiering.stores.parquet.keys import WORDS_MAX, ColumnDictionary, order_rows, sortable_integers
from tiering.stores.parquet.radix import code_ranks, gather_values, order_by_word, translate_codes

RUN_ROWS = 131_072
WORD_ROWS_MAX = 262_144
"""The most rows that may share one value of the first sort column, because they are sorted in memory.

Above this count, the general sort takes over.
"""
_COLUMNS_MAX = 48
"""The most columns that the fast sort supports. Each column needs a buffer of 1 MiB."""
_INDEX_MAX = 3_000_000
_READ_ROWS = 1_024
_SLICE_BYTES_MAX = 16 << 20
_ALL_PRESENT = np.empty(0, np.uint8)


def supports_schema(schema: pa.Schema, sort: Sequence[str]) -> bool:
    """Return whether the fast sort can be used: the first sort column is text, and all columns are text or
    32/64-bit.
    """
    if len(schema) > _COLUMNS_MAX:
        return False
    return schema.field(sort[0]).type == pa.string() and all(f.type == pa.string() or _value_width(f) for f in schema)


def _value_width(field: pa.Field) -> int:
    """Return the bytes per value of a 32- or 64-bit column, and 0 for any other."""
    try:
        bits = int(field.type.bit_width)
    except ValueError:
        return 0
    return bits // 8 if bits in (32, 64) else 0


@dataclass(slots=True)
class _SpilledRun:
    """The layout of one batch of rows that the sort has written to its temporary file.

    `columns` holds each column's file offset. For each distinct value of the first sort column, in sorted order, `ends`
    holds the row at which that value ends.
    """

    places: Any
    ends: Any
    columns: list[int]
    present: list[int | None]

    def row_range(self, first: int, end: int) -> tuple[int, int]:
        """Return the range of rows whose first sort column has a value with a sort rank in `[first, end)`."""
        offset, until = self.places.searchsorted(np.array((first, end), self.places.dtype))
        return int(self.ends[offset - 1]) if offset else 0, int(self.ends[until - 1]) if until else 0


class FixedRuns:
    """An external sort for fixed-width rows whose first sort column is text. Text is returned as dictionary indices.

    The dictionaries in `words` are shared with the general sort in `sort.py`.
    """

    def __init__(
        self, schema: pa.Schema, sort: Sequence[str], words: dict[str, ColumnDictionary], scratch: Path | None
    ) -> None:
        self.schema = schema
        self.sort = tuple(sort)
        self.words = words
        self._scratch = scratch
        self.counts = {name: np.zeros(WORDS_MAX + 1, np.int64) for name in words}
        self._kinds = [np.dtype(np.int16 if f.name in words else f"i{_value_width(f)}") for f in schema]
        self._columns = [np.empty(RUN_ROWS, kind) for kind in self._kinds]
        self._spare = np.empty(RUN_ROWS, np.int64)
        self._present: list[Any] = [None] * len(schema)
        self._used = 0
        self._index_size = 0
        self._runs: list[_SpilledRun] = []
        self._file: Any = None
        self.spilled_bytes = 0

    def measure_text(self, name: str) -> tuple[int, int]:
        """Return the total size in bytes of a text column's values, and the size of its longest value."""
        sizes = value_sizes(self.words[name].words)
        counts = self.counts[name][1 : len(sizes) + 1]
        return int((counts * sizes).sum()), int(sizes[counts > 0].max(initial=0))

    def add(self, batch: pa.RecordBatch) -> bool:
        """Add a batch of rows to the sort. Return False, without adding it, if the slower general sort must take
        over.
        """
        if self._index_size > _INDEX_MAX or self.counts[self.sort[0]].max() > WORD_ROWS_MAX:
            return False
        arrays = batch.columns
        mappings: dict[str, Any] = {}
        for field, array in zip(self.schema, arrays, strict=True):
            if array.null_count == len(array):
                continue
            if field.name not in self.words:
                if array.type != field.type:
                    return False
                continue
            if not isinstance(array, pa.DictionaryArray) or not self.words[field.name].is_open:
                return False
            mappings[field.name] = self.words[field.name].code_mapping(array.dictionary)
            if mappings[field.name] is None:
                return False
        begin = 0
        while begin < batch.num_rows:
            count = min(batch.num_rows - begin, RUN_ROWS - self._used)
            for i, array in enumerate(arrays):
                self._append_column(i, array.slice(begin, count), mappings)
            self._used += count
            begin += count
            if self._used == RUN_ROWS:
                self._close_run()
        return True

    def _append_column(self, i: int, array: pa.Array, mappings: dict[str, Any]) -> None:
        """Append values to the in-memory buffer of column `i`."""
        name = self.schema.names[i]
        count = len(array)
        is_empty = array.null_count == count
        validity = validity_mask(array).view(np.uint8) if array.null_count else _ALL_PRESENT
        target = self._columns[i][self._used : self._used + count]
        if name in self.words:
            if is_empty:
                target[:] = -1
                self.counts[name][0] += count
            else:
                # Copy: views of Arrow memory are read-only, which is a different signature for the kernel.
                codes = numpy_values(array.indices).astype(np.int16)
                translate_codes(codes, validity, mappings[name], target, self.counts[name])
            return
        target[:] = 0 if is_empty else numpy_values(array, self._kinds[i])
        if validity.size and self._present[i] is None:
            self._present[i] = np.ones(RUN_ROWS, np.uint8)
        if self._present[i] is not None:
            self._present[i][self._used : self._used + count] = validity if validity.size else 1

    def _close_run(self) -> None:
        """Write the buffered rows to the temporary file, ordered by the first sort column."""
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=self._scratch, prefix="tiering-sort-")  # noqa: SIM115 - closed by _close
        name = self.sort[0]
        codes = self._columns[self.schema.names.index(name)][: self._used]
        ranks = _word_ranks(self.words[name])
        order = np.empty(self._used, np.uint32)
        ends = np.empty(ranks.size, np.int32)
        order_by_word(codes, ranks, order, ends)
        places = np.flatnonzero(np.diff(ends, prepend=np.int32(0)))
        by_place = np.argsort(ranks)
        run = _SpilledRun(by_place[places].astype(np.int32), ends[places], [], [])
        for i in range(len(self.schema)):
            run.columns.append(self._spill(self._columns[i], order))
            run.present.append(None if self._present[i] is None else self._spill(self._present[i], order))
        self._file.flush()
        self._runs.append(run)
        self._index_size += len(places)
        self._used = 0

    def _spill(self, values: Any, order: Any) -> int:
        target = self._spare.view(values.dtype)[: order.size]
        gather_values(values, order, target)
        offset = self.spilled_bytes
        self.spilled_bytes += self._file.write(target.data)
        return offset

    def slices(self, rows: int) -> Iterator[pa.Table]:
        """Yield all rows in sorted order, in tables of about `rows` rows or more. Call this once, after the last `add`.

        Rows with the same value in the first sort column are never split across tables.
        """
        if self._used:
            self._close_run()
        self._columns = []
        self._present = []
        name = self.sort[0]
        ranks = {text: _word_ranks(words) for text, words in self.words.items()}
        for run in self._runs:
            run.places = ranks[name][run.places]
        counts = self.counts[name][np.argsort(ranks[name])]
        # Each slice reads from every run, so with slices of one size the reads would grow with the square of the rows.
        row_bytes = sum(kind.itemsize for kind in self._kinds)
        rows = max(rows, min(len(self._runs) * _READ_ROWS, _SLICE_BYTES_MAX // row_bytes, WORD_ROWS_MAX))
        first = pending_rows = 0
        for place, count in enumerate(counts.tolist(), 1):
            pending_rows += count
            if pending_rows >= rows or (place == counts.size and pending_rows):
                yield self._read_sorted_range(first, place, pending_rows, ranks)
                first = place
                pending_rows = 0
        self._close()

    def drain(self) -> Iterator[pa.RecordBatch]:
        """Yield all rows that were added, unsorted, so that another sort can take over. This object is unusable
        afterwards.
        """
        if self._used:
            self._close_run()
        self._columns = []
        self._present = []
        for run in self._runs:
            count = int(run.ends[-1])
            ranges = [(run, 0, count)]
            arrays = [self._build_array(i, *self._read_column(i, ranges, count), None) for i in range(len(self.schema))]
            yield pa.RecordBatch.from_arrays(arrays, names=self.schema.names)
        self._close()

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()
        self._runs = []

    def _read_sorted_range(self, first: int, end: int, count: int, ranks: dict[str, Any]) -> pa.Table:
        """Read from disk, and sort, the rows whose first sort column has a value with a sort rank in `[first, end)`."""
        ranges = [(run, *run.row_range(first, end)) for run in self._runs]
        ranges = [(run, begin, until) for run, begin, until in ranges if until > begin]
        key_columns: dict[int, tuple[Any, Any]] = {}
        keys: list[Any] = []
        for name in self.sort:
            i = self.schema.names.index(name)
            key_columns[i] = self._read_column(i, ranges, count)
            keys += self._sort_keys(i, *key_columns[i], ranks.get(name), first if name == self.sort[0] else 0)
        order = order_rows(keys, count).astype(np.uint32, copy=False)
        del keys
        arrays = [
            self._build_array(
                i, *(key_columns.pop(i) if i in key_columns else self._read_column(i, ranges, count)), order
            )
            for i in range(len(self.schema))
        ]
        return pa.Table.from_arrays(arrays, names=self.schema.names)

    def _sort_keys(self, i: int, values: Any, validity: Any, ranks: Any, low: int) -> list[Any]:
        """Encode a column as order-preserving integers, nulls first."""
        if ranks is not None:
            return [code_ranks(values, ranks, low)]
        keys = sortable_integers(
            pa.Array.from_buffers(self.schema.field(i).type, len(values), [None, pa.py_buffer(values)])
        )
        return [keys] if validity is None else [validity.astype(np.int64), np.where(validity, keys, 0)]

    def _read_column(self, i: int, ranges: list[tuple[_SpilledRun, int, int]], count: int) -> tuple[Any, Any]:
        """Read ranges of one column; return the values and their validity (None if no value is null)."""
        values = np.empty(count, self._kinds[i])
        has_nulls = any(run.present[i] is not None for run, *_ in ranges)
        validity = np.ones(count, np.uint8) if has_nulls else None
        offset = 0
        for run, begin, end in ranges:
            self._read_into(values[offset : offset + end - begin], run.columns[i], begin)
            validity_offset = run.present[i]
            if validity is not None and validity_offset is not None:
                self._read_into(validity[offset : offset + end - begin], validity_offset, begin)
            offset += end - begin
        return values, validity

    def _read_into(self, target: Any, offset: int, begin: int) -> None:
        bytes_read = os.preadv(self._file.fileno(), [target.data], offset + begin * target.itemsize)
        if bytes_read != target.nbytes:
            raise OSError(f"read {bytes_read} of {target.nbytes} bytes from the spill file")

    def _build_array(self, i: int, values: Any, validity: Any, order: Any) -> pa.Array:
        """Build an Arrow array from a column's values, in the given order."""
        if order is not None:
            values = _reorder_values(values, order)
            validity = None if validity is None else _reorder_values(validity, order)
        field = self.schema.field(i)
        kind = field.type
        if field.name in self.words:
            kind = pa.int16()
            if not len(self.words[field.name].words):
                return pa.nulls(len(values))
            if self.counts[field.name][0] and (values < 0).any():
                validity = values >= 0
                values = np.maximum(values, 0)
        return pa.Array.from_buffers(
            kind, len(values), [None if validity is None else validity_bitmap(validity), pa.py_buffer(values)]
        )


def _word_ranks(words: ColumnDictionary) -> Any:
    """Return the sort rank of each dictionary entry, with entry `i` at index `i + 1`. Index 0 is null, with rank 0."""
    ranks = words.rank() if len(words.words) else np.empty(0, np.int64)
    return np.concatenate((np.zeros(1, np.int64), ranks)).astype(np.int32)


def _reorder_values(values: Any, order: Any) -> Any:
    target = np.empty_like(values)
    gather_values(values, order, target)
    return target

"""Look at a unit's rows on their way to the copy: does none of them break a rule?

Why: most units are good, and the server need not read them for that once more. Whatever looks odd, and all that is
judged by more than its columns' plain values, is the server's to judge (`lifecycle/checkpoints.py`).
Does not: judge, or say which row it was.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering.lifecycle.checkpoints import CheckpointReport, check_counts
from tiering.model import EXACT_COLUMN, Column, Dataset, Kind, Unit
from tiering.policy.spans import EPOCH
from tiering.policy.suites import Must, Rule, rules_of
from tiering.stores.arrow.buffers import valid_of, values_of
from tiering.stores.arrow.types import DECIMAL64_DIGITS_MAX

_INTEGERS = (Kind.INT2, Kind.INT4, Kind.INT8)
_FLOATS = (Kind.FLOAT4, Kind.FLOAT8)
_TICKS = {Kind.DATE: 86_400_000_000, Kind.TIMESTAMP: 1, Kind.TIMESTAMPTZ: 1}
"""Microseconds in one of what a time's values count."""


class Look:
    """One look at all rows of a unit: how many there are, and whether each is plainly good."""

    def __init__(self, dataset: Dataset, unit: Unit, columns: Sequence[Column]) -> None:
        self.row_count, self.is_good, self.seconds = 0, True, 0.0
        self._dataset, self._unit, self._columns = dataset, unit, {column.name: column for column in columns}
        self._rules = [rule for rule in rules_of(dataset) if rule.must not in (Must.ROW_COUNT, Must.UNIQUE)]

    def passing(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Pass rows on and look at them, until one is not plainly good."""
        for batch in batches:
            began = time.perf_counter()
            self.row_count += batch.num_rows
            self.is_good = self.is_good and self._are_good(batch)
            self.seconds += time.perf_counter() - began
            yield batch

    def report(self) -> CheckpointReport:
        """Judge a unit whose rows are all good, and whose key is known to be unique."""
        counts = {rule.name: 0 for rule in rules_of(self._dataset)} | {"row_count": self.row_count}
        report = check_counts(self._unit, self._dataset, counts, None, "sealed")
        return replace(report, seconds=report.seconds + self.seconds)

    def _are_good(self, rows: pa.RecordBatch) -> bool:
        # In `_exact` are NaN and infinities, which are null in their columns.
        is_plain = rows.column(EXACT_COLUMN).null_count == rows.num_rows
        return is_plain and all(self._is_kept(rule, rows) for rule in self._rules)

    def _is_kept(self, rule: Rule, rows: pa.RecordBatch) -> bool:
        if not self._columns.keys() >= set(rule.columns):
            return False
        columns = [(self._columns[name], rows.column(name)) for name in rule.columns]
        if rule.must is Must.BETWEEN:
            return _are_between(columns)
        if rule.must is Must.INSIDE_UNIT:
            return all(_is_within(column, array, self._unit.begin, self._unit.end) for column, array in columns)
        return all(_KEPT[rule.must](column, array) for column, array in columns)


def _numbers(column: Column, array: pa.Array) -> Any:
    """Give the values that are there, of a decimal without its point; None for what has no numbers of one word."""
    is_short = column.kind is Kind.DECIMAL and column.precision <= DECIMAL64_DIGITS_MAX
    if not is_short and column.kind not in (*_INTEGERS, *_FLOATS, *_TICKS):
        return None
    values = values_of(array)
    return values[valid_of(array)] if array.null_count else values


def _are_within(column: Column, array: pa.Array, low: int | None, high: int | None) -> bool:
    """Tell whether all values are finite and lie from `low` to `high`."""
    values = _numbers(column, array)
    if values is None or not len(values):
        return values is not None
    least, greatest = values.min(), values.max()  # NaN, if there is one
    one = 10**column.scale
    is_above = np.isfinite(least) if low is None else least >= low * one
    return bool(is_above and (np.isfinite(greatest) if high is None else greatest <= high * one))


def _are_positive(column: Column, array: pa.Array) -> bool:
    return _are_within(column, array, 0, None) and bool((_numbers(column, array) > 0).all())


def _have_text(column: Column, array: pa.Array) -> bool:
    if column.kind is not Kind.TEXT:
        return False
    # An empty word among others may be one that an earlier batch had: then the rows are not good either.
    words = array.dictionary if isinstance(array, pa.DictionaryArray) else array
    shortest = pc.min(pc.binary_length(words)).as_py()
    return shortest is None or shortest > 0


_KEPT: Mapping[Must, Callable[[Column, pa.Array], bool]] = {
    Must.NOT_NULL: lambda _, array: array.null_count == 0,
    Must.NOT_EMPTY: _have_text,
    Must.POSITIVE: _are_positive,
    Must.NON_NEGATIVE: lambda column, array: _are_within(column, array, 0, None),
    Must.FINITE: lambda column, array: _are_within(column, array, None, None),
    Must.SHARE: lambda column, array: _are_within(column, array, 0, 1),
    Must.SCORE: lambda column, array: _are_within(column, array, -1, 1),
}


def _are_between(columns: Sequence[tuple[Column, pa.Array]]) -> bool:
    """Tell whether the first column is at most the second, and the others lie between them."""
    kinds = {(column.kind, column.scale) for column, _ in columns}
    arrays = [_numbers(column, array) for column, array in columns if not array.null_count]
    if len(kinds) > 1 or len(arrays) < len(columns) or any(values is None for values in arrays):
        return False
    low, high, *inner = arrays
    return bool((low <= high).all()) and all(bool(((low <= v) & (v <= high)).all()) for v in inner)


def _is_within(column: Column, array: pa.Array, begin: datetime, end: datetime) -> bool:
    """Tell whether all instants lie in the half-open range."""
    if column.kind not in _TICKS:
        return False
    values, tick = _numbers(column, array), _TICKS[column.kind]
    first, behind = ((at - EPOCH) // timedelta(microseconds=1) for at in (begin, end))
    return not len(values) or (first <= int(values.min()) * tick and int(values.max()) * tick < behind)

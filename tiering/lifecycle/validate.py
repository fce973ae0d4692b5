"""Evaluate the quality rules on Arrow batches while a unit is being copied.

checkpoints.py evaluates the same rules in SQL. Documents are validated only here. Table rows on their way to the lake
are validated here first, which saves a scan; PostgreSQL rescans a unit only if this finds a violation or cannot decide.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from datetime import timedelta

import pyarrow as pa
import pyarrow.compute as pc

from tiering.model import Column, Kind, Unit
from tiering.policy.spans import EPOCH
from tiering.policy.suites import Must, Rule
from tiering.stores.arrow.types import DECIMAL64_DIGITS_MAX

_NUMBERS = (Kind.INT2, Kind.INT4, Kind.INT8, Kind.FLOAT4, Kind.FLOAT8, Kind.DECIMAL)
_KINDS = {Must.NOT_EMPTY: (Kind.TEXT,), Must.INSIDE_UNIT: (Kind.DATE, Kind.TIMESTAMP, Kind.TIMESTAMPTZ)}
"""The column kinds that a rule applies to, for the rules that do not apply to numbers."""

_BOUNDS = {
    Must.FINITE: (),
    Must.POSITIVE: ((pc.less_equal, 0),),
    Must.NON_NEGATIVE: ((pc.less, 0),),
    Must.SHARE: ((pc.less, 0), (pc.greater, 1)),
    Must.SCORE: ((pc.less, -1), (pc.greater, 1)),
}
"""The comparisons that a number violates each rule by. NaN and infinities violate all of these rules."""


def matches_sql(rule: Rule, columns: Mapping[str, Column]) -> bool:
    """Return whether `count_violations` finds every violation that PostgreSQL would find in these columns."""
    if not columns.keys() >= set(rule.columns):
        return False
    if rule.must in (Must.ROW_COUNT, Must.UNIQUE, Must.NOT_NULL):
        return True
    used = [columns[name] for name in rule.columns]
    if rule.must is Must.BETWEEN and len({(column.kind, column.scale) for column in used}) > 1:
        return False
    return all(c.kind in _KINDS.get(rule.must, _NUMBERS) and c.precision <= DECIMAL64_DIGITS_MAX for c in used)


def count_violations(rule: Rule, rows: pa.RecordBatch, unit: Unit) -> int:
    """Count the rows of a batch that violate a rule. A null violates only NOT_NULL.

    ROW_COUNT and UNIQUE describe the whole unit and always yield 0.
    """
    if rule.must in (Must.ROW_COUNT, Must.UNIQUE):
        return 0
    arrays = [rows.column(name) for name in rule.columns]
    if rule.must is Must.BETWEEN:
        low, high, *inner = (_numbers(array)[0] for array in arrays)
        pairs = [(low, high), *((low, value) for value in inner), *((value, high) for value in inner)]
        masks = [pc.invert(pc.less_equal(*pair)) for pair in pairs]  # unlike `greater`, this is true for NaN
    else:
        masks = [mask for array in arrays for mask in _violations(rule.must, array, unit)]
    return int(functools.reduce(pc.or_kleene, masks).true_count) if masks else 0


def _violations(must: Must, array: pa.Array, unit: Unit) -> Iterator[pa.BooleanArray]:
    """Yield masks whose union marks the values that violate a rule."""
    if must is Must.NOT_NULL:
        if array.null_count:
            yield array.is_null()
    elif must is Must.NOT_EMPTY:
        if not isinstance(array, pa.DictionaryArray):
            yield pc.equal(array, "")
        elif (is_empty := pc.equal(array.dictionary, "")).true_count:
            yield is_empty.take(array.indices)
    elif must is Must.INSIDE_UNIT:
        is_date = pa.types.is_date(array.type)
        tick = timedelta(days=1) if is_date else timedelta(microseconds=1)
        ticks = array.view(pa.int32() if is_date else pa.int64())
        begin, end = (-((EPOCH - at) // tick) for at in (unit.begin, unit.end))  # rounded up
        yield from (pc.less(ticks, begin), pc.greater_equal(ticks, end))
    else:
        numbers, one = _numbers(array)
        if pa.types.is_floating(numbers.type):
            yield pc.invert(pc.is_finite(numbers))
        yield from (compare(numbers, bound * one) for compare, bound in _BOUNDS[must])


def _numbers(array: pa.Array) -> tuple[pa.Array, int]:
    """Return an array as integers or doubles, and the value that represents 1 in it: decimals come unscaled."""
    if pa.types.is_decimal64(array.type):
        return array.view(pa.int64()), 10**array.type.scale
    return array if pa.types.is_integer(array.type) else array.cast(pa.float64()), 1

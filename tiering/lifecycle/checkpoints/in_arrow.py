"""Evaluate data quality checks on Arrow batches while rows are being copied, with the same results as in SQL.

MongoDB documents are only validated this way. Table rows that are being written to Parquet are validated this way
first, which saves a scan. PostgreSQL only scans them again if a check fails or cannot be evaluated in Arrow.
"""

from __future__ import annotations

import functools
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from tiering.lifecycle.checkpoints import in_gx
from tiering.lifecycle.checkpoints.plan import (
    AGGREGATES,
    FLOATS,
    INTEGERS,
    TIMES,
    Bounds,
    CheckCounts,
    CheckOperation,
    CompiledCheck,
    NullHandling,
    UnitChecks,
    integer_range,
)
from tiering.lifecycle.checkpoints.report import (
    SAMPLE_VALUE_MAX,
    SAMPLES_MAX,
    CheckpointReport,
    UnitMeasurements,
    build_report,
)
from tiering.model import Column, Kind
from tiering.policy.spans import EPOCH
from tiering.stores.arrow.sizes import decode_dictionary
from tiering.stores.arrow.types import DECIMAL64_DIGITS_MAX

type Mask = pa.BooleanArray | None
"""A boolean mask that selects rows of a batch. A null entry counts as false, and None selects no rows."""

_VIOLATED_BY = {">": pc.less_equal, ">=": pc.less, "<": pc.greater_equal, "<=": pc.greater}
_INT64_MIN = -(2**63)
_INT64_MAX = 2**63 - 1


def can_evaluate(check: CompiledCheck, unique_key: Collection[str]) -> bool:
    """Return whether evaluating a check in Arrow gives the same result as Great Expectations.

    The rows are assumed to be unique on `unique_key`.
    """
    operation = check.operation
    columns = check.columns
    if operation in (CheckOperation.NULL, CheckOperation.ROW_COUNT, CheckOperation.EXISTS):
        return True
    if operation is CheckOperation.UNIQUE:
        return set(check.expectation.columns) >= set(unique_key)
    if any(column.kind is Kind.EXACT_TEXT or column.precision > DECIMAL64_DIGITS_MAX for column in columns):
        return False
    if operation is CheckOperation.REGEX:  # PostgreSQL and each version of pandas have their own dialects
        return False
    if operation is CheckOperation.LIKE:
        return "\\" not in check.operand
    if operation is CheckOperation.PAIR:
        kinds = {(column.kind, column.scale) for column in columns}
        return len(kinds) == 1 or all(column.kind in (*INTEGERS, *FLOATS) for column in columns)
    # PostgreSQL computes these two in single precision.
    return not (operation in (CheckOperation.IN_SET, CheckOperation.SUM) and columns[0].kind is Kind.FLOAT4)


class ArrowValidator:
    """Runs the data quality checks for one time range on Arrow batches, one batch at a time.

    The validator does not test that the key is unique, or the rules in `guaranteed`. The caller must ensure those.
    """

    def __init__(self, checks: UnitChecks, guaranteed: Collection[str] = ()) -> None:
        self._checks = checks
        self._guaranteed = guaranteed
        self._joint = checks.joint_rules()
        self._counts = {check: CheckCounts() for check in checks.compiled}
        self._statistics = {check: _Statistic(check) for check in checks.compiled if check.operation in AGGREGATES}
        self._violations = Counter(dict.fromkeys(self._joint, 0))
        gx_expectations = [expectation.to_json() for expectation in checks.in_gx]
        self._in_gx = in_gx.BatchValidator(gx_expectations, checks.dataset.key) if gx_expectations else None
        self.row_count = 0
        self._seconds = 0.0

    def add(self, rows: pa.RecordBatch) -> None:
        """Run the data quality checks on one more batch of rows. Count failures and NULLs, and keep a few failing
        rows.
        """
        started_at = time.perf_counter()
        self.row_count += rows.num_rows
        masks: dict[CompiledCheck, Mask] = {}
        for check, counts in self._counts.items():
            arrays = [rows.column(column.name) for column in check.columns]
            if check in self._statistics:
                self._statistics[check].add(arrays[0])
                continue
            counts.missing += _count_missing(check, arrays)
            if not check.is_per_row or check.expectation.rule in self._guaranteed:
                continue
            if (mask := unexpected_rows(check, arrays)) is not None:
                masks[check] = mask
                counts.unexpected += mask.true_count
                if free_slots := SAMPLES_MAX - len(counts.samples):
                    counts.samples += _sample_rows(rows, mask, free_slots, self._checks.sample_columns(check))
        for rule, members in self._joint.items() if masks else ():
            self._violations[rule] += _count_marks(union_masks(masks.get(check) for check in members))
        if self._in_gx:
            self._in_gx.add(rows)
        self._seconds += time.perf_counter() - started_at

    def report(self, stage: str, unreadable: Mapping[str, int] | None = None) -> CheckpointReport:
        """Build the data quality report after the last batch has been added.

        `unreadable` lists the columns in which no value has the declared type, with the number of such values.
        """
        started_at = time.perf_counter() - self._seconds
        for check, statistic in self._statistics.items():
            self._counts[check].observed = statistic.value()
        from_gx = self._in_gx.results() if self._in_gx else []
        measurements = UnitMeasurements(self.row_count, self._counts, dict(self._violations), from_gx, unreadable or {})
        return build_report(self._checks, measurements, stage, started_at)


def unexpected_rows(check: CompiledCheck, arrays: Sequence[pa.Array]) -> Mask:
    """Return a boolean mask of the rows that fail a data quality check. `arrays` contains the checked columns."""
    array = arrays[0]
    operation = check.operation
    if operation is CheckOperation.NULL:
        if not check.is_negated:
            return _mask_or_none(array.is_valid())
        return array.is_null() if array.null_count else None
    if operation is CheckOperation.PAIR:
        return _unexpected_pairs(check, arrays)
    if operation is CheckOperation.BETWEEN:
        return _mask_out_of_bounds(array, check.columns[0], check.bounds)
    if operation is CheckOperation.LENGTH:
        return _test_each_value(
            array, lambda texts: _mask_out_of_range(pc.utf8_length(texts), *integer_range(check.bounds))
        )

    def mask_unexpected(values: pa.Array) -> Mask:
        matches = _match_values(check, values)
        marks = _mask_or_none(matches if check.is_negated else pc.invert(matches))
        return _mask_or_none(pc.and_(marks, values.is_valid())) if marks is not None and values.null_count else marks

    return _test_each_value(array, mask_unexpected)


def union_masks(masks: Iterable[Mask]) -> Mask:
    """Combine boolean row masks with OR. Return None if no row is selected."""
    nonempty_masks = [mask for mask in masks if _count_marks(mask)]
    return functools.reduce(pc.or_kleene, nonempty_masks) if nonempty_masks else None


def _mask_or_none(mask: pa.BooleanArray) -> Mask:
    return mask if mask.true_count else None


def _count_marks(mask: Mask) -> int:
    return 0 if mask is None else int(mask.true_count)


def _count_missing(check: CompiledCheck, arrays: Sequence[pa.Array]) -> int:
    with_nulls = [array for array in arrays if array.null_count]
    if check.missing is NullHandling.NONE or not with_nulls:
        return 0
    if check.missing is NullHandling.ALL and len(with_nulls) < len(arrays):
        return 0
    if len(with_nulls) == 1:
        return int(with_nulls[0].null_count)
    combine = pc.and_ if check.missing is NullHandling.ALL else pc.or_
    return _count_marks(functools.reduce(combine, (array.is_null() for array in with_nulls)))


def _test_each_value(array: pa.Array, test: Callable[[pa.Array], Mask]) -> Mask:
    """Apply a test to an array, or only to its distinct values if it is dictionary-encoded."""
    if not isinstance(array, pa.DictionaryArray):
        return test(array)
    marks = test(array.dictionary)
    return None if marks is None else _mask_or_none(marks.take(array.indices))


def _match_values(check: CompiledCheck, values: pa.Array) -> pa.BooleanArray:
    column = check.columns[0]
    operand = check.operand
    if check.operation is CheckOperation.LIKE:
        return pc.match_like(values, operand)
    if column.kind in FLOATS:  # adding zero turns -0.0 into 0.0, which Arrow would tell apart
        values = pc.add(values, 0.0)
        operand = [float(value) + 0.0 for value in operand]
    elif isinstance(operand[0], Decimal):
        fractions = (Fraction(value) * 10**column.scale for value in operand)
        operand = [int(value) for value in fractions if value.denominator == 1 and _INT64_MIN <= value <= _INT64_MAX]
        values = _as_numbers(values).cast(pa.int64())
    return pc.equal(values, operand[0]) if len(operand) == 1 else pc.is_in(values, pa.array(operand, values.type))


def _mask_out_of_bounds(array: pa.Array, column: Column, bounds: Bounds) -> Mask:
    numbers = _as_numbers(array)
    if column.kind in FLOATS:
        masks = [_VIOLATED_BY[sign](numbers, value) for sign, value in bounds]
        return union_masks([*masks, pc.is_nan(numbers) if "<" in bounds[-1][0] else None])
    if column.kind in TIMES:
        tick = 86_400_000_000 if column.kind is Kind.DATE else 1
        bounds = tuple((sign, Fraction((at - EPOCH) // timedelta(microseconds=1), tick)) for sign, at in bounds)
    return _mask_out_of_range(numbers, *integer_range(bounds, column.scale))


def _mask_out_of_range(integers: pa.Array, lowest: int | None, highest: int | None) -> Mask:
    if (lowest or 0) > _INT64_MAX or (highest or 0) < _INT64_MIN:
        return _mask_or_none(integers.is_valid())
    below = pc.less(integers, lowest) if lowest is not None and lowest > _INT64_MIN else None
    above = pc.greater(integers, highest) if highest is not None and highest < _INT64_MAX else None
    return union_masks([below, above])


def _unexpected_pairs(check: CompiledCheck, arrays: Sequence[pa.Array]) -> Mask:
    a, b = (_as_numbers(decode_dictionary(side)) for side in arrays)
    has_floats = any(column.kind in FLOATS for column in check.columns)
    if has_floats:
        a, b = (side.cast(pa.float64(), safe=False) for side in (a, b))
    unexpected = pc.not_equal(a, b) if check.operand == "=" else _VIOLATED_BY[check.operand](a, b)
    if has_floats and _count_marks(has_nan := pc.or_(pc.is_nan(a), pc.is_nan(b))):
        # NaN equals NaN and is greater than any number, so the pair compares as its two flags do.
        flags = [pc.is_nan(side).cast(pa.int8()) for side in (a, b)]
        by_flags = pc.not_equal(*flags) if check.operand == "=" else _VIOLATED_BY[check.operand](*flags)
        unexpected = pc.if_else(has_nan, by_flags, unexpected)
    if check.missing is NullHandling.ANY:
        return _mask_or_none(unexpected)
    lacks_a_value = pc.xor if check.missing is NullHandling.ALL or check.operand == ">=" else pc.or_
    return union_masks([unexpected, lacks_a_value(a.is_null(), b.is_null())])


def _as_numbers(array: pa.Array) -> pa.Array:
    """Convert an Arrow array to plain numbers: decimals to unscaled integers, times to integers, and floats to
    doubles.
    """
    if pa.types.is_decimal64(array.type) or pa.types.is_timestamp(array.type):
        return array.view(pa.int64())
    if pa.types.is_date(array.type):
        return array.view(pa.int32())
    return array.cast(pa.float64()) if pa.types.is_floating(array.type) else array


class _Statistic:
    """The minimum, maximum, mean or sum of a column, accumulated over batches. Only doubles are rounded."""

    def __init__(self, check: CompiledCheck) -> None:
        self._operation = check.operation
        (self._column,) = check.columns
        self._total: Any = None
        self._count = 0
        self._has_nan = False

    def add(self, array: pa.Array) -> None:
        numbers = _as_numbers(array)
        if not (count := len(numbers) - numbers.null_count):
            return
        self._count += count
        if self._column.kind in FLOATS and (nans := _count_marks(pc.is_nan(numbers))):
            self._has_nan = True
            if nans == count:
                return
        combine: Callable[[list[Any]], Any]
        if self._operation in (CheckOperation.MIN, CheckOperation.MAX):
            extreme, combine = (pc.min, min) if self._operation is CheckOperation.MIN else (pc.max, max)
            part = extreme(numbers).as_py()
        elif self._column.kind in FLOATS:
            part = pc.sum(numbers).as_py()
            combine = sum
        else:
            part = int(pc.sum(numbers.cast(pa.decimal128(38, 0))).as_py())
            combine = sum
        self._total = part if self._total is None else combine([self._total, part])

    def value(self) -> float | None:
        if self._total is None or (self._has_nan and self._operation is not CheckOperation.MIN):
            return math.nan if self._has_nan else None
        if self._column.kind is Kind.FLOAT4 and self._operation is not CheckOperation.MEAN:
            return float(pa.scalar(self._total, pa.float32()).cast(pa.string()).as_py())  # as PostgreSQL prints it
        divisor = 10**self._column.scale * (self._count if self._operation is CheckOperation.MEAN else 1)
        return self._total / divisor if divisor > 1 else self._total  # type: ignore[no-any-return]


def _sample_rows(
    rows: pa.RecordBatch, mask: pa.BooleanArray, count: int, columns: Sequence[Column]
) -> list[dict[str, str | None]]:
    positions = pc.indices_nonzero(mask).slice(0, count).to_pylist()
    samples = []
    for position in positions:
        samples.append({column.name: _format_scalar(rows.column(column.name)[position]) for column in columns})
    return samples


def _format_scalar(scalar: pa.Scalar) -> str | None:
    try:
        value = scalar.as_py()
    except OverflowError, ValueError:
        return "out of range"  # a time beyond the year 9999
    if isinstance(value, bytes):
        value = f"\\x{value[:SAMPLE_VALUE_MAX].hex()}"
    return None if value is None else str(value)[:SAMPLE_VALUE_MAX]

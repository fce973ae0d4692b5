"""Translate Great Expectations rules into checks that one table scan can evaluate, and compute their results.

A translated ("compiled") check behaves like Great Expectations on PostgreSQL: NULL counts as missing, and NaN is
greater than every number. If an argument or a column type makes that uncertain, the expectation is not translated.
"""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from fractions import Fraction
from typing import Any

from tiering.model import Column, Dataset, Kind, Unit
from tiering.policy.suites import Expectation, Suite, common_expectations

INTEGERS = (Kind.INT2, Kind.INT4, Kind.INT8)
FLOATS = (Kind.FLOAT4, Kind.FLOAT8)
TIMES = (Kind.DATE, Kind.TIMESTAMP, Kind.TIMESTAMPTZ)
SAMPLE_COLUMNS_MAX = 20

_COMPARISONS = {">": operator.gt, ">=": operator.ge, "<": operator.lt, "<=": operator.le}
_NUMERIC = re.compile(r"numeric(\(.*\))?")
_PADDED_OR_CASELESS = re.compile(r"character\(\d+\)|bpchar|(.+\.)?citext")
_ISO_TIME = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d(\.\d{1,6})?)?(Z|[+-]\d\d:\d\d)?)?")


class CheckOperation(StrEnum):
    """The kinds of data quality check that Tiering can evaluate itself, without calling Great Expectations."""

    BETWEEN = "between"
    LENGTH = "length"
    IN_SET = "in_set"
    NULL = "null"
    REGEX = "regex"
    LIKE = "like"
    PAIR = "pair"
    UNIQUE = "unique"
    MIN = "min"
    MAX = "max"
    MEAN = "mean"
    SUM = "sum"
    ROW_COUNT = "row_count"
    EXISTS = "exists"


AGGREGATES = (CheckOperation.MIN, CheckOperation.MAX, CheckOperation.MEAN, CheckOperation.SUM)
"""The operations that compute one statistic over a whole column."""
_NOT_PER_ROW = (*AGGREGATES, CheckOperation.ROW_COUNT, CheckOperation.EXISTS, CheckOperation.UNIQUE)

COMPILED_TYPES: dict[str, tuple[CheckOperation, Mapping[str, Any]]] = {
    "expect_column_values_to_be_between": (CheckOperation.BETWEEN, {}),
    "expect_column_values_to_be_null": (CheckOperation.NULL, {}),
    "expect_column_values_to_not_be_null": (CheckOperation.NULL, {"is_negated": True}),
    "expect_column_values_to_be_in_set": (CheckOperation.IN_SET, {}),
    "expect_column_values_to_not_be_in_set": (CheckOperation.IN_SET, {"is_negated": True}),
    "expect_column_value_lengths_to_be_between": (CheckOperation.LENGTH, {}),
    "expect_column_value_lengths_to_equal": (CheckOperation.LENGTH, {}),
    "expect_column_values_to_match_regex": (CheckOperation.REGEX, {}),
    "expect_column_values_to_not_match_regex": (CheckOperation.REGEX, {"is_negated": True}),
    "expect_column_values_to_match_like_pattern": (CheckOperation.LIKE, {}),
    "expect_column_values_to_not_match_like_pattern": (CheckOperation.LIKE, {"is_negated": True}),
    "expect_column_pair_values_a_to_be_greater_than_b": (CheckOperation.PAIR, {}),
    "expect_column_pair_values_to_be_equal": (CheckOperation.PAIR, {}),
    "expect_column_values_to_be_unique": (CheckOperation.UNIQUE, {}),
    "expect_compound_columns_to_be_unique": (CheckOperation.UNIQUE, {}),
    "expect_column_min_to_be_between": (CheckOperation.MIN, {}),
    "expect_column_max_to_be_between": (CheckOperation.MAX, {}),
    "expect_column_mean_to_be_between": (CheckOperation.MEAN, {}),
    "expect_column_sum_to_be_between": (CheckOperation.SUM, {}),
    "expect_table_row_count_to_be_between": (CheckOperation.ROW_COUNT, {}),
    "expect_table_row_count_to_equal": (CheckOperation.ROW_COUNT, {}),
    "expect_column_to_exist": (CheckOperation.EXISTS, {}),
}
"""The expectation types that Tiering can evaluate itself, each with its operation and any fixed `CompiledCheck`
fields.
"""


class NullHandling(StrEnum):
    """Whether a check skips a row if any of its columns is NULL, only if all are NULL, or never."""

    ANY = "any"
    ALL = "all"
    NONE = "none"


_PAIR_MISSING = {
    "both_values_are_missing": NullHandling.ALL,
    "either_value_is_missing": NullHandling.ANY,
    "neither": NullHandling.NONE,
}
_LIST_MISSING = {
    "all_values_are_missing": NullHandling.ALL,
    "any_value_is_missing": NullHandling.ANY,
    "never": NullHandling.NONE,
}

Bounds = tuple[tuple[str, Any], ...]
"""The limits of a range check, as (operator, value) pairs such as `(">=", 0)`. Times are in UTC."""


@dataclass(frozen=True, slots=True, eq=False)
class CompiledCheck:
    """An expectation translated into an operation that Tiering can evaluate itself, in SQL or Arrow.

    Attributes:
        operand: the values of IN_SET, the pattern of REGEX and LIKE, or the comparison of PAIR: ">", ">=" or "=".
        mostly: the fraction of the rows, not counting the missing ones, that must be as expected.
    """

    expectation: Expectation
    operation: CheckOperation
    columns: tuple[Column, ...] = ()
    bounds: Bounds = ()
    operand: Any = None
    is_negated: bool = False
    missing: NullHandling = NullHandling.ANY
    mostly: float = 1.0

    @property
    def is_per_row(self) -> bool:
        """Whether the check tests each row independently of the other rows."""
        return self.operation not in _NOT_PER_ROW


@dataclass(slots=True)
class CheckCounts:
    """The counts that one data quality check has collected. `samples` contains failing rows, with their values as
    text.
    """

    unexpected: int = 0
    missing: int = 0
    observed: float | None = None
    samples: list[dict[str, str | None]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class UnitChecks:
    """The data quality checks for one time range, divided into those that Tiering and that Great Expectations
    evaluates.

    Attributes:
        missing: The expectations that refer to columns which the rows do not have, with the names of those columns.
    """

    dataset: Dataset
    suite: Suite
    unit: Unit
    row_count_before: int | None
    columns: tuple[Column, ...]
    expectations: tuple[Expectation, ...]
    compiled: tuple[CompiledCheck, ...]
    in_gx: tuple[Expectation, ...]
    missing: Mapping[Expectation, Sequence[str]]

    def joint_rules(self) -> dict[str, list[CompiledCheck]]:
        """Return the data quality rules that consist of several per-row checks, by name.

        A row that fails several checks of the same rule counts as one violation.
        """
        checks = {check.expectation: check for check in self.compiled if check.is_per_row and check.mostly == 1}
        other_rules = {expectation.rule for expectation in self.expectations if expectation not in checks}
        rules: dict[str, list[CompiledCheck]] = {}
        for expectation, check in checks.items():
            rules.setdefault(expectation.rule, []).append(check)
        return {rule: members for rule, members in rules.items() if len(members) > 1 and rule not in other_rules}

    def sample_columns(self, check: CompiledCheck) -> list[Column]:
        """Return the columns to show for a failing row: the first few, the key, the person ID and the checked
        columns.
        """
        needed_names = {*self.dataset.key, self.dataset.subject, *check.expectation.columns}
        return [
            column
            for index, column in enumerate(self.columns)
            if index < SAMPLE_COLUMNS_MAX or column.name in needed_names
        ]


def plan_checks(
    dataset: Dataset,
    suite: Suite,
    unit: Unit,
    columns: Sequence[Column],
    row_count_before: int | None,
    *,
    is_late: bool = False,
    accepts: Callable[[CompiledCheck], bool] = lambda check: True,
) -> UnitChecks:
    """Decide which expectations Tiering evaluates itself for one time range, and which are left to Great Expectations.

    Checks that `accepts` rejects are left to Great Expectations. `is_late` says that the rows are only late additions
    to a moved range, so expectations about the whole range are skipped.
    """
    suite_expectations = (
        expectation for expectation in suite.expectations if not (is_late and expectation.describes_whole_unit)
    )
    expectations = (*common_expectations(dataset, unit, row_count_before), *suite_expectations)
    by_name = {column.name: column for column in columns}
    compiled = []
    in_gx = []
    missing = {}
    for expectation in expectations:
        if absent_columns := missing_columns(expectation, by_name):
            missing[expectation] = absent_columns
        elif (check := compile_expectation(expectation, by_name, dataset.key)) and accepts(check):
            compiled.append(check)
        else:
            in_gx.append(expectation)
    fields = (tuple(columns), expectations, tuple(compiled), tuple(in_gx), missing)
    return UnitChecks(dataset, suite, unit, row_count_before, *fields)


def missing_columns(expectation: Expectation, columns: Mapping[str, Column]) -> list[str]:
    """Return the columns that an expectation needs but that are not in `columns`.

    A non-critical `expect_column_to_exist` needs no columns, because it only asks whether the column exists.
    """
    if expectation.type == "expect_column_to_exist" and not expectation.is_critical:
        return []
    return [name for name in expectation.columns if name not in columns]


# --- compilation ------------------------------------------------------------------------------------------------


class _NotCompiled(Exception):
    """Signals that Tiering cannot evaluate an expectation itself, so Great Expectations must run it or report it as
    invalid.
    """


def _require_compilable(condition: object) -> None:
    if not condition:
        raise _NotCompiled


def compile_expectation(
    expectation: Expectation, columns: Mapping[str, Column], key: Sequence[str] = ()
) -> CompiledCheck | None:
    """Translate a Great Expectations rule into a check that Tiering can evaluate itself. Return None if that is not
    possible.
    """
    if expectation.type not in COMPILED_TYPES:
        return None
    operation, implied_fields = COMPILED_TYPES[expectation.type]
    # Each step takes the arguments that it understands. Any that is left, such as a row condition, prevents compiling.
    kwargs = {name: value for name, value in expectation.kwargs.items() if value is not None}
    kwargs.pop("condition_parser", None)
    try:
        if operation is CheckOperation.EXISTS:
            _require_compilable(kwargs.keys() == {"column"} and expectation.columns)
            return CompiledCheck(expectation, operation, tuple(columns[n] for n in expectation.columns if n in columns))
        used_columns = _take_columns(expectation.type, operation, kwargs, columns)
        fields = _take_arguments(expectation.type, operation, kwargs, used_columns, key)
        if operation not in (*AGGREGATES, CheckOperation.ROW_COUNT):
            fields["mostly"] = kwargs.pop("mostly", 1)
            _require_compilable(type(fields["mostly"]) in (int, float) and 0 <= fields["mostly"] <= 1)
        _require_compilable(not kwargs)
    except _NotCompiled:
        return None
    return CompiledCheck(expectation, operation, used_columns, **implied_fields, **fields)


def _take_columns(
    name: str, operation: CheckOperation, kwargs: dict[str, Any], columns: Mapping[str, Column]
) -> tuple[Column, ...]:
    if name == "expect_compound_columns_to_be_unique":
        names = kwargs.pop("column_list", None)
        _require_compilable(isinstance(names, list) and len(names) > 1)
    else:
        keys = {CheckOperation.PAIR: ("column_A", "column_B"), CheckOperation.ROW_COUNT: ()}.get(operation, ("column",))
        names = [kwargs.pop(key, None) for key in keys]
    _require_compilable(
        all(isinstance(column, str) and column in columns for column in names) and len(set(names)) == len(names)
    )
    return tuple(columns[column] for column in names)


def _take_arguments(
    name: str, operation: CheckOperation, kwargs: dict[str, Any], columns: Sequence[Column], key: Sequence[str]
) -> dict[str, Any]:
    """Pop the supported arguments from `kwargs`, and convert them to fields of `CompiledCheck`."""
    if operation in (CheckOperation.LENGTH, CheckOperation.ROW_COUNT):
        _require_compilable(all(column.kind is Kind.TEXT for column in columns))
        if name.endswith("_equal"):
            value = _parse_count(kwargs.pop("value", None))
            return {"bounds": ((">=", value), ("<=", value))}
        return {"bounds": _take_bounds(kwargs, _parse_count)}
    if operation is CheckOperation.BETWEEN and columns[0].kind in TIMES:
        _require_compilable(
            len({_form_of_time(kwargs[bound]) for bound in ("min_value", "max_value") if bound in kwargs}) == 1
        )
        return {"bounds": _take_bounds(kwargs, _parse_time)}
    if operation is CheckOperation.BETWEEN or operation in AGGREGATES:
        _require_compilable(is_number(columns[0]))
        bounds = _take_bounds(kwargs, _parse_number)
        _require_compilable(all(value != (math.inf if ">" in sign else -math.inf) for sign, value in bounds))
        return {"bounds": bounds}
    if operation is CheckOperation.IN_SET:
        value_set = kwargs.pop("value_set", None)
        values = _parse_value_set(value_set, columns[0])
        # PostgreSQL rounds a list to `real`, but not a single value, and Great Expectations keeps this list's null.
        is_rounded = columns[0].kind is Kind.FLOAT4 and name.endswith("not_be_in_set") and None in value_set
        return {"operand": (*values, values[0]) if is_rounded else values}
    if operation in (CheckOperation.REGEX, CheckOperation.LIKE):
        pattern = kwargs.pop("regex" if operation is CheckOperation.REGEX else "like_pattern", None)
        _require_compilable(columns[0].kind is Kind.TEXT and isinstance(pattern, str))
        _require_compilable(operation is CheckOperation.REGEX or not pattern.endswith("\\"))
        return {"operand": pattern}
    if operation is CheckOperation.PAIR:
        is_equality = name.endswith("_equal")
        is_ordered = all(map(is_number, columns)) or all(column.kind in TIMES for column in columns)
        is_alike = columns[0].kind is columns[1].kind and columns[0].kind in (Kind.TEXT, Kind.BOOL)
        _require_compilable(is_ordered or (is_equality and is_alike))
        if is_equality:
            sign = "="
        elif _take_flag(kwargs, "or_equal"):
            sign = ">="
        else:
            sign = ">"
        return {"operand": sign, "missing": _take_null_handling(kwargs, _PAIR_MISSING)}
    if operation is CheckOperation.UNIQUE:
        # Some of the types that are stored as text, such as json, have no equality.
        _require_compilable(
            all(column.kind is not Kind.EXACT_TEXT or is_number(column) or column.name in key for column in columns)
        )
        return {"missing": _take_null_handling(kwargs, _LIST_MISSING) if len(columns) > 1 else NullHandling.ANY}
    return {"missing": NullHandling.NONE}


def _take_bounds(kwargs: dict[str, Any], convert: Callable[[object], Any]) -> Bounds:
    bounds = []
    for end, sign in (("min", ">"), ("max", "<")):
        is_strict = _take_flag(kwargs, f"strict_{end}")
        if f"{end}_value" in kwargs:
            bounds.append((sign if is_strict else f"{sign}=", convert(kwargs.pop(f"{end}_value"))))
    _require_compilable(bounds and bounds[0][1] <= bounds[-1][1])
    return tuple(bounds)


def _take_flag(kwargs: dict[str, Any], name: str) -> bool:
    flag = kwargs.pop(name, False)
    _require_compilable(isinstance(flag, bool))
    return bool(flag)


def _take_null_handling(kwargs: dict[str, Any], choices: Mapping[str, NullHandling]) -> NullHandling:
    choice = kwargs.pop("ignore_row_if", next(iter(choices)))
    _require_compilable(isinstance(choice, str) and choice in choices)
    return choices[choice]


def _parse_count(value: object) -> int:
    number = _parse_number(value)
    _require_compilable(not isinstance(value, str) and number.is_integer() and abs(number) < 2**53)
    return int(number)


def _parse_number(value: Any) -> float:
    """Read a bound as Great Expectations does: as a double, also from a string such as "Infinity"."""
    _require_compilable(type(value) in (int, float, str))
    try:
        number = float(value)
    except ValueError, OverflowError:
        raise _NotCompiled from None
    _require_compilable(not math.isnan(number))
    return number


def _form_of_time(value: object) -> tuple[bool, bool]:
    """Return whether a bound has a time of day, and a time zone. Great Expectations cannot mix these forms."""
    match = _ISO_TIME.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        raise _NotCompiled
    return bool(match[1]), bool(match[4])


def _parse_time(value: object) -> datetime:
    try:
        at = datetime.fromisoformat(str(value))
        return at.astimezone(UTC) if at.tzinfo else at.replace(tzinfo=UTC)
    except ValueError, OverflowError:
        raise _NotCompiled from None


def _parse_value_set(value_set: Any, column: Column) -> tuple[Any, ...]:
    """Parse the `value_set` argument of an expectation. A null entry is ignored, because NULL values never fail the
    check.
    """
    _require_compilable(isinstance(value_set, list))
    values = [value for value in value_set if value is not None]
    types = {type(value) for value in values}
    if is_number(column):
        _require_compilable(values and types <= {int, float} and all(abs(value) < 1e30 for value in values))
        return tuple(map(decimal_of, values))
    is_text = column.kind is Kind.TEXT or _PADDED_OR_CASELESS.fullmatch(column.pg_type)
    _require_compilable((is_text and types == {str}) or (column.kind is Kind.BOOL and types == {bool}))
    return tuple(values)


def is_number(column: Column) -> bool:
    """Return whether a column is an integer, floating-point or numeric column."""
    return column.kind in (*INTEGERS, *FLOATS, Kind.DECIMAL) or bool(_NUMERIC.fullmatch(column.pg_type))


def decimal_of(number: float) -> Decimal:
    """Convert a float to the decimal that PostgreSQL receives from the driver: 0.1, not the nearest double."""
    return Decimal(repr(number))


def integer_range(bounds: Iterable[tuple[str, Any]], scale: int = 0) -> tuple[int | None, int | None]:
    """Return the lowest and highest integer within the bounds, counted in units of 10^-scale. None is no limit."""
    lowest = highest = None
    for sign, value in bounds:
        if isinstance(value, float) and math.isinf(value):
            continue
        exact = Fraction(decimal_of(value) if isinstance(value, float) else value) * 10**scale
        if ">" in sign:
            lowest = math.ceil(exact) if sign == ">=" else math.floor(exact) + 1
        else:
            highest = math.floor(exact) if sign == "<=" else math.ceil(exact) - 1
    return lowest, highest


def unsigned_columns(suite: Suite, columns: Iterable[Column]) -> frozenset[str]:
    """Return the numeric columns that cannot contain negative values in rows that have passed this data quality
    suite.
    """
    numbers = {column.name: column for column in columns if is_number(column)}
    checks = (
        compile_expectation(expectation, numbers) for expectation in suite.expectations if expectation.is_critical
    )
    names = set()
    for check in checks:
        if not check or check.operation is not CheckOperation.BETWEEN or check.mostly != 1:
            continue
        if any(">" in sign and value >= 0 for sign, value in check.bounds):
            names.add(check.columns[0].name)
    return frozenset(names)


# --- results ----------------------------------------------------------------------------------------------------


def compute_result(check: CompiledCheck, row_count: int, counts: CheckCounts) -> tuple[bool, dict[str, Any]]:
    """Return `success` and `result` as Great Expectations computes them from these counts, without sample rows."""
    if check.operation is CheckOperation.EXISTS:
        return bool(check.columns), {}
    if check.operation is CheckOperation.ROW_COUNT or check.operation in AGGREGATES:
        value = row_count if check.operation is CheckOperation.ROW_COUNT else counts.observed
        if value is None or math.isnan(value):
            return False, {"observed_value": None}
        return all(_COMPARISONS[sign](value, bound) for sign, bound in check.bounds), {"observed_value": value}
    unexpected = counts.unexpected
    nonmissing_count = row_count - counts.missing
    percent = _percent(unexpected, nonmissing_count)
    result = {"element_count": row_count, "unexpected_count": unexpected, "unexpected_percent": percent}
    if check.operation is not CheckOperation.NULL:
        result |= {
            "missing_count": counts.missing,
            "missing_percent": _percent(counts.missing, row_count),
            "unexpected_percent_total": _percent(unexpected, row_count),
            "unexpected_percent_nonmissing": percent,
        }
    success = not nonmissing_count or (nonmissing_count - unexpected) / nonmissing_count >= check.mostly
    return success, {**result, "partial_unexpected_list": []}


def _percent(part: int, whole: int) -> float | None:
    return part / whole * 100 if whole else None

"""Plan which columns and rows a query fetches from a dataset, and whether PostgreSQL can aggregate them first."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from decimal import Decimal
from typing import Any

from tiering import errors
from tiering.model import Column, Dataset, Form, Kind
from tiering.model.time_axis import DATED_RANGE
from tiering.policy.spans import EPOCH
from tiering.query.document_values import add_field_checks
from tiering.query.engine import KINDS_WITH_SPECIALS, BoundFilter, DatasetScan, quote_literal
from tiering.query.kinds import scan_class_of
from tiering.query.numbers.constants import classify_constants, list_candidate_ids, stands_for_value
from tiering.query.plan.newest import find_newest_need
from tiering.query.plan.syntax import ColumnFilter, DatasetNeed, Node, count_filters
from tiering.query.stores import duck
from tiering.stores.bson import decimals
from tiering.stores.bson.columns import ID_COLUMN

_UNCHANGED = "({})"
_CONSTANTS_AT_ONCE = 500
_NUMBERS = (Kind.INT2, Kind.INT4, Kind.INT8, Kind.FLOAT8, Kind.DECIMAL)
_TRUNCATING_KINDS = (Kind.TIMESTAMP, Kind.DATE)
"""Column kinds for which casting a constant can truncate it, so that a pushed-down filter may match extra rows."""
_CALENDAR_KINDS = (Kind.TIMESTAMPTZ, *_TRUNCATING_KINDS)
_ORDERED_TIME_KINDS = (*_CALENDAR_KINDS, Kind.INT4, Kind.INT8, Kind.FLOAT8, Kind.UUID)
"""The types of time column that sort the same in every tier. Text is excluded, because it depends on a collation."""


def plan_scan(
    engine: duck.Connection,
    dataset: Dataset,
    select: Node,
    need: DatasetNeed,
    columns: tuple[Column, ...],
    time_zone: str,
) -> DatasetScan:
    """Plan which columns and rows a query fetches from one dataset, and whether its aggregates can be pushed down.

    The constants in the query's filters are evaluated in `time_zone`.
    """
    used_names = set(need.columns)
    if need.wants_exact:
        # `_exact` covers only fetched columns, so fetch every column that can have such a value.
        used_names |= {c.name for c in columns if c.kind in KINDS_WITH_SPECIALS}
    if not used_names or any(c.unknown_until for c in columns):
        used_names.add(dataset.time_column)
    scan_columns = tuple(c for c in columns if c.name in used_names or c.name in dataset.key)
    # The rows in which a column's value is unknown must be seen, to warn of them.
    kinds = {c.name: c.kind for c in columns if not c.unknown_until}
    bounds_by_use = []
    with duck.in_time_zone(engine, time_zone):
        for use in need.uses:
            filters = [_widen_for_zone(condition, kinds, time_zone) for condition in use.filters]
            bounds_by_use.append(list(_evaluate_filters(engine, dataset, filters, kinds)))
    bounds = bounds_by_use[0] if len(need.uses) == 1 else list(_enclose_bounds(bounds_by_use))
    scan = scan_class_of(dataset)(
        dataset,
        scan_columns,
        tuple(bound for bound in bounds if _compares_stored_key(dataset, bound)),
        wants_exact=True,
        shows_exact=need.wants_exact,
        only_for_identity=frozenset(dataset.key) - used_names,
        value_bounds=tuple(bound for bound in bounds if not _compares_stored_key(dataset, bound)),
        time_zone=time_zone,
    )
    if dataset.form is Form.DOCUMENTS:
        scan = add_field_checks(scan, select, need)
    if dataset.is_tiered and kinds.get(dataset.time_column) in _ORDERED_TIME_KINDS:
        begins = [replace(scan, bounds=tuple(use_bounds)).begin for use_bounds in bounds_by_use]
        newest = find_newest_need(select, need.uses, begins, dataset.time_column, scan.rewritten_columns)
        scan = replace(scan, newest=newest)
    is_plain = all(c.kind is not Kind.EXACT_TEXT and not c.unknown_until for c in scan.visible_columns)
    is_widened = len(need.uses) > 1 or any(condition.days_after for condition in need.uses[0].filters)
    is_in_subquery = need.uses[0].table is not select.get("from_table")
    if need.wants_exact or not is_plain or is_widened or is_in_subquery:
        return scan
    summary = scan.find_summary(select)
    if summary and count_filters(select) == sum(kinds[bound.column] not in _TRUNCATING_KINDS for bound in bounds):
        return replace(scan, summary=summary)
    return scan


def _compares_stored_key(dataset: Dataset, bound: BoundFilter) -> bool:
    """Return whether a filter is on a key column, and lists its values as they are stored.

    A numeric `_id` has many stored spellings, so only MongoDB can apply a filter on its value.
    """
    if dataset.form is Form.DOCUMENTS and bound.column == ID_COLUMN and any(map(stands_for_value, bound.values)):
        return False
    return bound.column in dataset.key


def _widen_for_zone(condition: ColumnFilter, kinds: Mapping[str, Kind], time_zone: str) -> ColumnFilter:
    """Widen a time filter by one day on each side if the session's time zone could shift the compared values.

    This applies to the date of a `timestamptz`. It also applies to a `timestamp` that is compared with a `timestamptz`,
    where a daylight saving change can reorder the values.
    """
    kind = kinds.get(condition.column)
    may_meet_instant = kind is Kind.TIMESTAMP and any(value["class"] != "CONSTANT" for value in condition.values)
    if time_zone == "UTC" or not (condition.days_after or may_meet_instant):
        return condition
    return replace(condition, days_before=condition.days_before + 1, days_after=max(condition.days_after, 1) + 1)


def _enclose_bounds(bounds_by_use: Sequence[Sequence[BoundFilter]]) -> Iterator[BoundFilter]:
    """Combine the filters of several references to a dataset into filters that keep every row any of them needs."""
    for column in dict.fromkeys(bound.column for bound in bounds_by_use[0]):
        if lists := _select_bounds(bounds_by_use, column, ("=",)):
            yield BoundFilter(column, "=", tuple(sorted({value for bounds in lists for value in bounds[0].values})))
            continue
        if lower := _select_bounds(bounds_by_use, column, ("=", ">", ">=")):
            yield BoundFilter(column, ">=", (min(map(_lower_limit, lower)),))
        if upper := _select_bounds(bounds_by_use, column, ("=", "<", "<=")):
            limit, is_included = max(map(_upper_limit, upper))
            yield BoundFilter(column, "<=" if is_included else "<", (limit,))


def _select_bounds(
    bounds_by_use: Sequence[Sequence[BoundFilter]], column: str, operators: Sequence[str]
) -> list[list[BoundFilter]]:
    """Select the filters on `column` that use one of `operators`, separately for each reference to a table.

    Return an empty list if any of the query's references to the table has no such filter.
    """
    selected = []
    for bounds in bounds_by_use:
        selected.append([bound for bound in bounds if bound.column == column and bound.operator in operators])
    return selected if all(selected) else []


def _lower_limit(bounds: Sequence[BoundFilter]) -> Any:
    return max(bound.extremes[0] for bound in bounds)


def _upper_limit(bounds: Sequence[BoundFilter]) -> tuple[Any, bool]:
    return min((bound.extremes[1], bound.operator != "<") for bound in bounds)


def _evaluate_filters(
    engine: duck.Connection, dataset: Dataset, filters: Sequence[ColumnFilter], kinds: Mapping[str, Kind]
) -> Iterator[BoundFilter]:
    evaluate = _evaluate_document_filter if dataset.form is Form.DOCUMENTS else _evaluate_filter
    for condition in filters:
        kind = kinds.get(condition.column)
        is_time = condition.column == dataset.time_column
        if condition.days_after:
            if is_time and kind in _CALENDAR_KINDS:
                yield from _evaluate_date_filter(engine, condition)
        elif kind and (bound := evaluate(engine, condition, kind)):
            if kind is Kind.DATE and dataset.form is Form.TABLE and not is_time:
                # PostgreSQL would convert the date of each row to a timestamp.
                bound = replace(bound, values=tuple(at.date() for at in bound.values))
            yield bound


def _evaluate_date_filter(engine: duck.Connection, condition: ColumnFilter) -> Iterator[BoundFilter]:
    """Convert a condition on a column's date into time bounds, in whole days, that include every matching row."""
    days = []
    # A text with an offset can fall on another day as a date than as an instant, and DuckDB may read it as either.
    for kind in (Kind.DATE, Kind.TIMESTAMPTZ):
        if (bound := _evaluate_filter(engine, condition, kind)) is None:
            return
        days += [at.replace(hour=0, minute=0, second=0, microsecond=0) for at in bound.extremes]
    before = timedelta(days=condition.days_before)
    after = timedelta(days=condition.days_after, microseconds=-1)
    if min(days) < DATED_RANGE[0] + before or max(days) >= DATED_RANGE[1] - after:
        return
    if condition.operator in ("=", ">", ">="):
        yield BoundFilter(condition.column, ">=", (min(days) - before,))
    if condition.operator in ("=", "<", "<="):
        yield BoundFilter(condition.column, "<=", (max(days) + after,))


def _evaluate_filter(engine: duck.Connection, condition: ColumnFilter, kind: Kind) -> BoundFilter | None:
    """Evaluate a filter's constants in DuckDB. Return None if the database could not safely apply the filter."""
    values: list[Any] = []
    is_time = kind in _CALENDAR_KINDS
    if is_time:
        form = f"epoch_us(CAST(({{}}) AS {kind}))"
    elif kind is Kind.UUID:
        form = "({})::UUID::VARCHAR"
    else:
        form = _UNCHANGED
    for value in _evaluate_constants(engine, condition.values, form):
        if is_time and isinstance(value, int):
            try:
                values.append(EPOCH + timedelta(microseconds=value))
            except OverflowError:
                return None
        elif _is_comparable(kind, condition.operator, value):
            values.append(value)
        else:
            return None
    operator = condition.operator
    if kind in _TRUNCATING_KINDS and operator in ("<", ">"):
        operator += "="
    return BoundFilter(condition.column, operator, tuple(values))


def _evaluate_document_filter(engine: duck.Connection, condition: ColumnFilter, kind: Kind) -> BoundFilter | None:
    """Evaluate the constants of a filter on a MongoDB field. Return None if MongoDB cannot safely apply the filter.

    Unlike `_evaluate_filter`, this also accepts float and boolean constants.
    """
    if condition.column == ID_COLUMN:
        values = tuple(_evaluate_constants(engine, condition.values, _UNCHANGED))
        is_safe = condition.operator == "=" and all(map(_is_id_constant, values))
        values = list_candidate_ids(classify_constants(values)) if is_safe else ()
    elif kind is Kind.FLOAT8:
        values = tuple(_evaluate_constants(engine, condition.values, "({})::DOUBLE"))
        is_safe = all(value is not None and math.isfinite(value) for value in values)
    elif kind is Kind.BOOL:
        values = tuple(_evaluate_constants(engine, condition.values, _UNCHANGED))
        is_safe = all(isinstance(value, bool) for value in values)
    elif kind is Kind.DECIMAL:
        values = tuple(_evaluate_constants(engine, condition.values, _UNCHANGED))
        is_safe = all(map(_fits_decimal_field, values))
    else:
        return _evaluate_filter(engine, condition, kind)
    return BoundFilter(condition.column, condition.operator, values) if is_safe else None


def _is_id_constant(value: Any) -> bool:
    """Return whether a constant is a text or an exact number. DuckDB has rounded a number with an exponent."""
    return type(value) in (int, Decimal) or (isinstance(value, str) and "\0" not in value)


def _fits_decimal_field(value: Any) -> bool:
    """Return whether a constant fits both DuckDB's decimal column and a 34-digit Decimal128 without rounding."""
    return type(value) in (int, Decimal) and abs(value) < 2**63 and decimals.to_column_value(Decimal(value)) is not None


def _is_comparable(kind: Kind, operator: str, value: object) -> bool:
    """Return whether PostgreSQL compares a column with a constant as DuckDB does."""
    if isinstance(value, str):
        return kind is Kind.UUID or (kind is Kind.TEXT and operator == "=" and "\0" not in value)
    if isinstance(value, Decimal):
        return kind is Kind.DECIMAL
    limit = 2**63 if kind is Kind.INT8 else 2**53
    return kind in _NUMBERS and type(value) is int and abs(value) < limit


def _evaluate_constants(engine: duck.Connection, constants: Sequence[Node], form: str) -> Iterator[Any]:
    """Evaluate constant expressions, each inserted into the SQL template `form`. On an error, yield None and stop."""
    types = {node["value"]["type"]["id"] if node["class"] == "CONSTANT" else "" for node in constants}
    try:
        with duck.map_errors("evaluate", "constant"):
            if form == _UNCHANGED and types <= {"VARCHAR", "INTEGER", "BIGINT"}:
                yield from (node["value"].get("value") for node in constants)
            elif types == {"VARCHAR"}:
                texts = json.dumps([node["value"].get("value") for node in constants])
                statement = f"SELECT {form.format('text')} FROM unnest({quote_literal(texts)} ->> '$[*]') AS t (text)"
                yield from (value for (value,) in engine.execute(statement).fetchall())
            else:  # as columns, because a list would give them a common type
                for start in range(0, len(constants), _CONSTANTS_AT_ONCE):
                    row = duck.select_text(engine, constants[start : start + _CONSTANTS_AT_ONCE])
                    yield from engine.execute(f"SELECT {form.format('COLUMNS(*)')} FROM ({row})").fetchall()[0]
    except errors.TieringError:
        yield None  # running the query will report the error

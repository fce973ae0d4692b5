"""Evaluate data quality checks as SQL in PostgreSQL.

Valid rows are scanned only once: one combined condition counts the rows that break any rule. The rules are only counted
separately if that count is not zero. Values are inlined as literals, because with parameters psycopg2 would treat a %
in a name as a placeholder.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from decimal import Context, Decimal, localcontext
from functools import partial
from itertools import chain, islice
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.context.suite_files import load_suite
from tiering.lifecycle.checkpoints import in_gx
from tiering.lifecycle.checkpoints.plan import (
    AGGREGATES,
    INTEGERS,
    CheckCounts,
    CheckOperation,
    CompiledCheck,
    NullHandling,
    UnitChecks,
    compute_result,
    decimal_of,
    integer_range,
    plan_checks,
)
from tiering.lifecycle.checkpoints.report import (
    SAMPLE_VALUE_MAX,
    SAMPLES_MAX,
    CheckpointReport,
    UnitMeasurements,
    build_report,
)
from tiering.model import Column, Dataset, Kind, Unit
from tiering.policy.suites import KEY_UNIQUE
from tiering.stores.postgres.connection import column_list, fetch
from tiering.stores.postgres.hash_buckets import map_buckets
from tiering.stores.postgres.pieces import SplitRelation

Samples = list[dict[str, str | None]]

SELECTED_MAX = 1500
"""The most aggregates per scan. PostgreSQL allows 1,664 select items, so larger suites take more scans."""

_VIOLATED_BY = {">": "<=", ">=": "<", "<": ">=", "<=": ">"}
_STATISTICS = {
    CheckOperation.MIN: "min({})",
    CheckOperation.MAX: "max({})",
    CheckOperation.MEAN: "avg(1.0 * {})",
    CheckOperation.SUM: "sum({})",
}
_COUNT = sql.SQL("count(*)")


def run_checkpoint(
    split: SplitRelation,
    dataset: Dataset,
    unit: Unit,
    columns: Sequence[Column],
    row_count_before: int | None,
    has_unique_key: bool,
    stage: str,
    *,
    is_late: bool = False,
) -> CheckpointReport:
    """Run the data quality checks for one time range in PostgreSQL, and return the report.

    The rows are scanned in parts, except for the checks that Great Expectations evaluates. A check on a missing column
    fails. `has_unique_key` says that a valid unique index guarantees the key, so no GROUP BY is needed to find
    duplicates. `is_late` says that the rows are only late additions to a moved range, so whole-range statistics are not
    checked.

    Raises:
        PolicyError: The dataset's data quality rules cannot be read.
        CommitConflict: The table changed during the check.
        TieringError: The database driver reported an error.
    """
    started_at = time.perf_counter()
    checks = plan_checks(dataset, load_suite(dataset), unit, columns, row_count_before, is_late=is_late)
    checks, measurements = _scan_or_delegate(split, checks)
    for check in checks.compiled:
        counts = measurements.counts[check]
        is_guaranteed = has_unique_key and set(check.expectation.columns) >= set(dataset.key)
        samples: Samples = []
        if check.operation is CheckOperation.UNIQUE and not is_guaranteed:
            counts.unexpected, values, samples = _find_duplicates(split, checks, check)
            if check.expectation.rule == KEY_UNIQUE:  # messages count the rows that must be removed
                measurements.violations[KEY_UNIQUE] = counts.unexpected - values
        if counts.unexpected and not compute_result(check, measurements.row_count, counts)[0]:
            counts.samples = samples or _collect_samples(split, check, checks.sample_columns(check))
    if checks.in_gx:
        gx_expectations = [expectation.to_json() for expectation in checks.in_gx]
        with split.whole().transaction("checkpoint") as connection:
            measurements.from_gx = in_gx.validate_relation(connection, split.relation, gx_expectations, dataset.key)
    return build_report(checks, measurements, stage, started_at)


def _scan_or_delegate(split: SplitRelation, checks: UnitChecks) -> tuple[UnitChecks, UnitMeasurements]:
    """Run the data quality checks that can be evaluated in SQL, and return the updated checks and the measurements.

    If a sum overflows, all sums and means are left to Great Expectations, which fails only the affected expectation.
    """
    sums = [check for check in checks.compiled if check.operation in (CheckOperation.MEAN, CheckOperation.SUM)]
    if sums:
        with suppress(errors.PermanentError):
            return checks, _scan_unit(split, checks)
        compiled = tuple(check for check in checks.compiled if check not in sums)
        checks = replace(checks, compiled=compiled, in_gx=(*checks.in_gx, *(check.expectation for check in sums)))
    return checks, _scan_unit(split, checks)


def _scan_unit(split: SplitRelation, checks: UnitChecks) -> UnitMeasurements:
    conditions = {
        check: test for check in checks.compiled if check.is_per_row and (test := _unexpected_condition(check))
    }
    strict_checks = [check for check in conditions if check.mostly == 1 and check.expectation.is_critical]
    joint_rules = {}
    for rule, members in checks.joint_rules().items():
        joint_rules[rule] = [check for check in members if check in conditions]

    def count_any(members: Iterable[CompiledCheck]) -> sql.Composable:
        return _count_where(_join_with_or([conditions[check] for check in members]))

    first_pass: dict[object, sql.Composable] = {"rows": _COUNT, "strict": _count_where(_any_unexpected(strict_checks))}
    second_pass: dict[object, sql.Composable] = {}
    for check in checks.compiled:
        if check in conditions:
            (second_pass if check in strict_checks else first_pass)["unexpected", check] = count_any([check])
        if check.operation in AGGREGATES:
            column = _quote_column(check.columns[0])
            first_pass["observed", check] = sql.SQL(_STATISTICS[check.operation]).format(column)
            first_pass["present", check] = sql.SQL("count({})").format(column)
        elif check.operation is not CheckOperation.EXISTS and (missing := _missing_condition(check)):
            first_pass["missing", check] = _count_where(missing)
    for rule, members in joint_rules.items():
        (second_pass if all(check in strict_checks for check in members) else first_pass)["rule", rule] = count_any(
            members
        )

    def scan_piece(connection: Connection, relation: sql.Composable) -> dict[object, Any]:
        values = _select_aggregates(connection, relation, first_pass)
        if values["strict"]:
            values |= _select_aggregates(connection, relation, second_pass)
        return values

    return _combine_pieces(checks, list(split.map("checkpoint", scan_piece, lambda values: values["rows"])))


def _combine_pieces(checks: UnitChecks, pieces: Sequence[Mapping[object, Any]]) -> UnitMeasurements:
    def total(name: object) -> int:
        return sum(values.get(name, 0) for values in pieces)

    counts = {
        check: CheckCounts(
            unexpected=total(("unexpected", check)),
            missing=total(("missing", check)),
            observed=_decimal_to_float(_combine_statistic(check, pieces)),
        )
        for check in checks.compiled
    }
    return UnitMeasurements(total("rows"), counts, {rule: total(("rule", rule)) for rule in checks.joint_rules()})


def _combine_statistic(check: CompiledCheck, pieces: Sequence[Mapping[object, Any]]) -> Any:
    """Combine a column's minimum, maximum, mean or sum from several partial scans. Return None if there are no
    values.
    """
    pieces = [values for values in pieces if values.get(("present", check))]
    statistics = [values["observed", check] for values in pieces]
    if len(statistics) < 2:
        return next(iter(statistics), None)
    with localcontext(Context(prec=100, traps=[])):  # opposite infinities add up to NaN, as in PostgreSQL
        if check.operation is CheckOperation.SUM:
            return sum(statistics)
        if check.operation is CheckOperation.MEAN:
            weights = [values["present", check] for values in pieces]
            total = sum(Decimal(mean) * weight for mean, weight in zip(statistics, weights, strict=True))
            return total / sum(weights)
        extreme = min if check.operation is CheckOperation.MIN else max
        return extreme(statistics, key=lambda value: (math.isnan(value), value))  # NaN is above every number


def _any_unexpected(checks: Sequence[CompiledCheck]) -> sql.Composable:
    """Build one SQL condition for the rows that fail any of the checks, leaving out redundant comparisons.

    For example, if `a >= b` and `b >= 0` are checked, then `a >= 0` only needs testing where `b` is NULL. For price
    bars, this saves six of fifteen numeric comparisons, which outweighs the extra NULL tests.
    """
    ranges = [check for check in checks if check.operation is CheckOperation.BETWEEN]
    bounds = {(check.columns[0], *bound): replace(check, bounds=(bound,)) for check in ranges for bound in check.bounds}
    implied_by: dict[tuple[Column, str, Any], tuple[Column, str, Any]] = {}
    for a, b in (check.columns for check in checks if check.operation is CheckOperation.PAIR):
        for bound in bounds if a.pg_type == b.pg_type else ():
            column, sign, value = bound
            implied, source = (a, (b, sign, value)) if ">" in sign else (b, (a, sign, value))
            if column is implied and source in bounds and source not in implied_by and bound not in implied_by.values():
                implied_by[bound] = source
    conditions = [_unexpected_condition(check) for check in checks if check.operation is not CheckOperation.BETWEEN]
    for bound, check in bounds.items():
        if (condition := _unexpected_condition(check)) and bound in implied_by:
            condition = sql.SQL("({} IS NULL AND {})").format(_quote_column(implied_by[bound][0]), condition)
        conditions.append(condition)
    return _join_with_or([condition for condition in conditions if condition])


def _select_aggregates(
    connection: Connection, relation: sql.Composable, expressions: Mapping[object, sql.Composable]
) -> dict[object, Any]:
    """Evaluate aggregate expressions over a relation, and return their values under the same keys.

    They are plain filtered counts, so PostgreSQL can scan in parallel and computes identical aggregates only once.
    """
    aggregates = list(expressions.values())
    values = list[Any]()
    for start in range(0, len(aggregates), SELECTED_MAX):
        select_list = sql.SQL(", ").join(aggregates[start : start + SELECTED_MAX])
        values += fetch(connection, sql.SQL("SELECT {} FROM {}").format(select_list, relation))[0]
    return dict(zip(expressions, values, strict=True))


def _decimal_to_float(value: Any) -> Any:
    return float(value) if isinstance(value, Decimal) else value


def _missing_condition(check: CompiledCheck) -> sql.Composable | None:
    """Build the SQL condition for rows that a check skips because of NULLs; None if there can be no such rows.

    Counting with this condition is cheaper than `count(column)`.
    """
    nulls = [sql.SQL("{} IS NULL").format(_quote_column(column)) for column in check.columns if column.nullable]
    if check.missing is NullHandling.NONE or not nulls:
        return None
    if check.missing is NullHandling.ANY:
        return _join_with_or(nulls)
    return sql.SQL(" AND ").join(nulls) if len(nulls) == len(check.columns) else None


def _unexpected_condition(check: CompiledCheck) -> sql.Composable | None:
    """Build the SQL condition for rows that violate a check; None if no row can violate it.

    The condition evaluates to NULL for rows that the check skips because of NULLs.
    """
    column = check.columns[0]
    name = _quote_column(check.columns[0])
    if check.operation is CheckOperation.NULL:
        if check.is_negated and not column.nullable:
            return None
        return sql.SQL("{} IS NULL" if check.is_negated else "{} IS NOT NULL").format(name)
    if check.operation is CheckOperation.PAIR:
        return _unexpected_pair(check)
    if check.operation in (CheckOperation.BETWEEN, CheckOperation.LENGTH):
        bounds = check.bounds
        if column.kind in INTEGERS:  # with a fraction as the bound, each value would be converted to numeric
            bounds = tuple(
                pair for pair in zip((">=", "<="), integer_range(bounds), strict=True) if pair[1] is not None
            )
        value = sql.SQL("length({})").format(name) if check.operation is CheckOperation.LENGTH else name
        tests = [
            sql.SQL(f"{{}} {_VIOLATED_BY[sign]} {{}}").format(value, _bound_literal(at, column)) for sign, at in bounds
        ]
        return _join_with_or(tests) if tests else None
    if check.operation is CheckOperation.IN_SET:
        values = [int(item) if isinstance(item, Decimal) and item == int(item) else item for item in check.operand]
        matches = sql.SQL("{} IN ({})").format(name, sql.SQL(", ").join(map(sql.Literal, values)))
    else:
        template = "{} ~ {}" if check.operation is CheckOperation.REGEX else "{} LIKE {}"
        matches = sql.SQL(template).format(name, sql.Literal(check.operand))
    return matches if check.is_negated else sql.SQL("NOT ({})").format(matches)


def _unexpected_pair(check: CompiledCheck) -> sql.Composable:
    """Build the SQL condition for rows that violate a comparison between two columns.

    A pair with a NULL is a violation unless the check ignores it. Only `>=` accepts two NULLs.
    """
    if check.operand != "=":
        template = f"{{a}} {_VIOLATED_BY[check.operand]} {{b}}"
        if check.missing is NullHandling.NONE and check.operand == ">":
            template = f"({template}) IS NOT FALSE"
        elif check.missing is not NullHandling.ANY:
            template = f"({template} OR ({{a}} IS NULL) <> ({{b}} IS NULL))"
    else:
        template = {
            NullHandling.ANY: "{a} <> {b}",
            NullHandling.ALL: "{a} IS DISTINCT FROM {b}",
            NullHandling.NONE: "({a} = {b}) IS NOT TRUE",
        }[check.missing]
    return sql.SQL(template).format(a=_quote_column(check.columns[0]), b=_quote_column(check.columns[1]))


def _bound_literal(bound: Any, column: Column) -> sql.Composable:
    """Quote a bound as a SQL literal that needs no per-row cast and does not depend on the session's time zone."""
    if isinstance(bound, datetime):
        return sql.Literal(bound if column.kind is Kind.TIMESTAMPTZ else bound.replace(tzinfo=None))
    if math.isinf(bound):
        return sql.Literal("Infinity" if bound > 0 else "-Infinity")
    return sql.Literal(decimal_of(bound))


def _find_duplicates(split: SplitRelation, checks: UnitChecks, check: CompiledCheck) -> tuple[int, int, Samples]:
    """Search for rows that violate a uniqueness check.

    Return the number of such rows, the number of distinct duplicated values, and a few sample rows.
    """
    sample_columns = checks.sample_columns(check)
    samples: Samples = []

    def search_bucket(connection: Connection, relation: sql.Composable, names: Sequence[str]) -> tuple[int, int]:
        rows, values = _count_duplicates(connection, relation, check)
        if rows and len(samples) < SAMPLES_MAX:
            columns = [column for column in sample_columns if not names or column.name in names]
            samples.extend(_fetch_samples(connection, relation, check, columns))
        return rows, values

    identifying_names = {*checks.dataset.key, checks.dataset.subject}  # an erasure finds a sample by its subject
    kept_names = [column.name for column in sample_columns if column.name in identifying_names]
    buckets = map_buckets(split, check.expectation.columns, kept_names, search_bucket)
    return sum(rows for rows, _ in buckets), sum(values for _, values in buckets), samples[:SAMPLES_MAX]


def _count_duplicates(connection: Connection, relation: sql.Composable, check: CompiledCheck) -> tuple[int, int]:
    """Return the number of rows whose values occur more than once, and the number of those values."""
    statement = sql.SQL(
        """SELECT coalesce(sum(n), 0)::bigint, count(*)
           FROM (SELECT count(*) AS n FROM {} WHERE {} GROUP BY {} HAVING count(*) > 1) AS twice"""
    )
    ((rows, values),) = fetch(
        connection, statement.format(relation, _not_missing_condition(check), column_list(check.expectation.columns))
    )
    return rows, values


def _not_missing_condition(check: CompiledCheck) -> sql.Composable:
    """Build the SQL condition for the rows that a uniqueness check compares. Among them, NULL equals NULL."""
    return sql.SQL("NOT ({})").format(_missing_condition(check) or sql.SQL("false"))


def _collect_samples(split: SplitRelation, check: CompiledCheck, columns: Sequence[Column]) -> Samples:
    pieces = split.map("checkpoint", partial(_fetch_samples, check=check, columns=columns))
    return list(islice(chain.from_iterable(pieces), SAMPLES_MAX))


def _fetch_samples(
    connection: Connection, relation: sql.Composable, check: CompiledCheck, columns: Sequence[Column]
) -> Samples:
    """Fetch a few rows that fail a data quality check. Values are returned as text, because Python cannot represent
    all.
    """
    column_names = [column.name for column in columns]
    if check.operation is CheckOperation.UNIQUE:
        template = """(SELECT DISTINCT ON ({tested}) * FROM (
                           SELECT {shown}, count(*) OVER (PARTITION BY {tested}) AS rows_of_key FROM {} WHERE {}
                       ) AS counted WHERE rows_of_key > 1) AS twice"""
        tested_columns = column_list(check.expectation.columns)
        rows = sql.SQL(template).format(
            relation, _not_missing_condition(check), tested=tested_columns, shown=column_list(column_names)
        )
        column_names.append("rows_of_key")
    else:
        rows = sql.SQL("{} WHERE {}").format(relation, _unexpected_condition(check) or sql.SQL("false"))
    limit = sql.Literal(SAMPLE_VALUE_MAX)
    texts = sql.SQL(", ").join(
        sql.SQL("left({}::text, {})").format(sql.Identifier(name), limit) for name in column_names
    )
    samples = fetch(connection, sql.SQL("SELECT {} FROM {} LIMIT {}").format(texts, rows, sql.Literal(SAMPLES_MAX)))
    return [dict(zip(column_names, row, strict=True)) for row in samples]


def _quote_column(column: Column) -> sql.Identifier:
    return sql.Identifier(column.name)


def _join_with_or(conditions: Sequence[sql.Composable]) -> sql.Composable:
    return sql.SQL(" OR ").join(conditions) if conditions else sql.SQL("false")


def _count_where(condition: sql.Composable) -> sql.Composable:
    return sql.SQL("count(*) FILTER (WHERE {})").format(condition)

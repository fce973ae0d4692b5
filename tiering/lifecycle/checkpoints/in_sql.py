"""Evaluate compiled expectations in PostgreSQL.

A valid unit is scanned once. The conditions that no row may break are counted as one disjunction, and separately only
if that count is not zero. Values are literals, because with parameters psycopg2 would take a % in a name for one.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from decimal import Decimal
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.checkpoints import in_gx
from tiering.lifecycle.checkpoints.plan import (
    AGGREGATES,
    INTEGERS,
    CheckCounts,
    CheckOperation,
    CompiledCheck,
    NullHandling,
    UnitChecks,
    decimal_of,
    integer_range,
    plan_checks,
    result_of,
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
from tiering.stores.postgres.connection import execute, fetch, mapped, names
from tiering.suite_files import load_suite

SELECTED_MAX = 1500
"""PostgreSQL allows 1,664 entries in a target list. A suite that needs more takes another scan."""

_VIOLATED_BY = {">": "<=", ">=": "<", "<": ">=", "<=": ">"}
_STATISTICS = {
    CheckOperation.MIN: "min({})",
    CheckOperation.MAX: "max({})",
    CheckOperation.MEAN: "avg(1.0 * {})",
    CheckOperation.SUM: "sum({})",
}
_COUNT = sql.SQL("count(*)")


def run_checkpoint(
    connection: Connection,
    relation: sql.Composable,
    dataset: Dataset,
    unit: Unit,
    columns: Sequence[Column],
    row_count_before: int | None,
    has_unique_key: bool,
    stage: str,
    *,
    is_late: bool = False,
) -> CheckpointReport:
    """Validate a unit's rows in PostgreSQL. Read-only, in the caller's transaction.

    An expectation on a column that the relation lacks fails. `has_unique_key` means that a valid unique index on this
    relation guarantees the key; otherwise duplicates are found with GROUP BY. `is_late` is as in `plan_checks`.

    Raises:
        PolicyError: the dataset's suite cannot be read.
        TieringError: the driver's error.
    """
    began = time.perf_counter()
    checks = plan_checks(dataset, load_suite(dataset), unit, columns, row_count_before, is_late=is_late)
    with mapped("checkpoint", str(unit)):
        checks, measured = _scan_or_delegate(connection, relation, checks)
        for check in checks.compiled:
            counts = measured.counts[check]
            is_guaranteed = has_unique_key and set(check.expectation.columns) >= set(dataset.key)
            if check.operation is CheckOperation.UNIQUE and not is_guaranteed:
                counts.unexpected, values = _count_duplicates(connection, relation, check)
                if check.expectation.rule == KEY_UNIQUE:  # messages count the rows that must be removed
                    measured.violations[KEY_UNIQUE] = counts.unexpected - values
            if counts.unexpected and not result_of(check, measured.row_count, counts)[0]:
                counts.samples = _samples(connection, relation, check, checks.sample_columns(check))
        if checks.in_gx:
            others = [one.to_json() for one in checks.in_gx]
            measured.from_gx = in_gx.validate_relation(connection, relation, others, dataset.key)
    return build_report(checks, measured, stage, began)


def _scan_or_delegate(
    connection: Connection, relation: sql.Composable, checks: UnitChecks
) -> tuple[UnitChecks, UnitMeasurements]:
    """Scan the unit. If a sum overflows, leave the sums to Great Expectations, which fails only the one concerned."""
    sums = [check for check in checks.compiled if check.operation in (CheckOperation.MEAN, CheckOperation.SUM)]
    if sums:
        execute(connection, "SAVEPOINT checkpoint_scan")
        try:
            with mapped("checkpoint", str(checks.unit)):
                return checks, _scan(connection, relation, checks)
        except errors.PermanentError:
            execute(connection, "ROLLBACK TO SAVEPOINT checkpoint_scan")
        compiled = tuple(check for check in checks.compiled if check not in sums)
        checks = replace(checks, compiled=compiled, in_gx=(*checks.in_gx, *(check.expectation for check in sums)))
    return checks, _scan(connection, relation, checks)


def _scan(connection: Connection, relation: sql.Composable, checks: UnitChecks) -> UnitMeasurements:
    conditions = {check: test for check in checks.compiled if check.is_per_row and (test := _unexpected(check))}
    strict = [check for check in conditions if check.mostly == 1 and check.expectation.is_critical]
    joint = {rule: [one for one in members if one in conditions] for rule, members in checks.joint_rules().items()}

    def count_any(members: Iterable[CompiledCheck]) -> sql.Composable:
        return _count_where(_any([conditions[check] for check in members]))

    first: dict[object, sql.Composable] = {"rows": _COUNT, "strict": _count_where(_any_unexpected(strict))}
    second: dict[object, sql.Composable] = {}
    for check in checks.compiled:
        if check in conditions:
            (second if check in strict else first)["unexpected", check] = count_any([check])
        if check.operation in AGGREGATES:
            first["observed", check] = sql.SQL(_STATISTICS[check.operation]).format(_name(check.columns[0]))
        elif check.operation is not CheckOperation.EXISTS and (missing := _missing(check)):
            first["missing", check] = _count_where(missing)
    for rule, members in joint.items():
        (second if all(check in strict for check in members) else first)["rule", rule] = count_any(members)
    found = _select(connection, relation, first)
    found |= _select(connection, relation, second) if found["strict"] else {}
    counts = {
        check: CheckCounts(
            unexpected=found.get(("unexpected", check), 0),
            missing=found.get(("missing", check), 0),
            observed=_plain(found.get(("observed", check))),
        )
        for check in checks.compiled
    }
    return UnitMeasurements(found["rows"], counts, {rule: found.get(("rule", rule), 0) for rule in joint})


def _any_unexpected(checks: Sequence[CompiledCheck]) -> sql.Composable:
    """Build the condition for a row that breaks any of the checks, without the comparisons that others imply.

    If a ≥ b is checked, a lower bound of b is one of a, and an upper bound of a is one of b, unless a value is NULL.
    For price bars, this saves six of fifteen numeric comparisons, which more than pays for counting the NULLs.
    """
    ranges = [check for check in checks if check.operation is CheckOperation.BETWEEN]
    bounds = {(one.columns[0], *bound): replace(one, bounds=(bound,)) for one in ranges for bound in one.bounds}
    implied_by: dict[tuple[Column, str, Any], tuple[Column, str, Any]] = {}
    for a, b in (one.columns for one in checks if one.operation is CheckOperation.PAIR):
        for bound in bounds if a.pg_type == b.pg_type else ():
            column, sign, value = bound
            implied, source = (a, (b, sign, value)) if ">" in sign else (b, (a, sign, value))
            if column is implied and source in bounds and source not in implied_by and bound not in implied_by.values():
                implied_by[bound] = source
    conditions = [_unexpected(check) for check in checks if check.operation is not CheckOperation.BETWEEN]
    for bound, check in bounds.items():
        if (condition := _unexpected(check)) and bound in implied_by:
            condition = sql.SQL("({} IS NULL AND {})").format(_name(implied_by[bound][0]), condition)
        conditions.append(condition)
    return _any([condition for condition in conditions if condition])


def _select(
    connection: Connection, relation: sql.Composable, wanted: Mapping[object, sql.Composable]
) -> dict[object, Any]:
    """Compute aggregates. They are plain filtered counts, so PostgreSQL can scan in parallel, and shares equal ones."""
    aggregates, values = list(wanted.values()), list[Any]()
    for first in range(0, len(aggregates), SELECTED_MAX):
        listed = sql.SQL(", ").join(aggregates[first : first + SELECTED_MAX])
        values += fetch(connection, sql.SQL("SELECT {} FROM {}").format(listed, relation))[0]
    return dict(zip(wanted, values, strict=True))


def _plain(value: Any) -> Any:
    return float(value) if isinstance(value, Decimal) else value


def _missing(check: CompiledCheck) -> sql.Composable | None:
    """Build the condition for a missing row; None if NOT NULL constraints rule one out. It is cheaper than count(c)."""
    nulls = [sql.SQL("{} IS NULL").format(_name(column)) for column in check.columns if column.nullable]
    if check.missing is NullHandling.NONE or not nulls:
        return None
    if check.missing is NullHandling.ANY:
        return _any(nulls)
    return sql.SQL(" AND ").join(nulls) if len(nulls) == len(check.columns) else None


def _unexpected(check: CompiledCheck) -> sql.Composable | None:
    """Build the condition for an unexpected row; None if there can be none. It is unknown for a missing row."""
    column, name = check.columns[0], _name(check.columns[0])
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
        tests = [sql.SQL(f"{{}} {_VIOLATED_BY[sign]} {{}}").format(value, _literal(at, column)) for sign, at in bounds]
        return _any(tests) if tests else None
    if check.operation is CheckOperation.IN_SET:
        values = [int(one) if isinstance(one, Decimal) and one == int(one) else one for one in check.operand]
        matches = sql.SQL("{} IN ({})").format(name, sql.SQL(", ").join(map(sql.Literal, values)))
    else:
        template = "{} ~ {}" if check.operation is CheckOperation.REGEX else "{} LIKE {}"
        matches = sql.SQL(template).format(name, sql.Literal(check.operand))
    return matches if check.is_negated else sql.SQL("NOT ({})").format(matches)


def _unexpected_pair(check: CompiledCheck) -> sql.Composable:
    """An order is unknown if one value is NULL, but Great Expectations counts such a pair as unequal."""
    if check.operand != "=":
        template = f"{{a}} {_VIOLATED_BY[check.operand]} {{b}}"
    else:
        template = {
            NullHandling.ANY: "{a} <> {b}",
            NullHandling.ALL: "{a} IS DISTINCT FROM {b}",
            NullHandling.NONE: "({a} = {b}) IS NOT TRUE",
        }[check.missing]
    return sql.SQL(template).format(a=_name(check.columns[0]), b=_name(check.columns[1]))


def _literal(bound: Any, column: Column) -> sql.Composable:
    """Quote a bound so that the comparison needs no conversion of each value, and no time zone of the session."""
    if isinstance(bound, datetime):
        return sql.Literal(bound if column.kind is Kind.TIMESTAMPTZ else bound.replace(tzinfo=None))
    if math.isinf(bound):
        return sql.Literal("Infinity" if bound > 0 else "-Infinity")
    return sql.Literal(decimal_of(bound))


def _count_duplicates(connection: Connection, relation: sql.Composable, check: CompiledCheck) -> tuple[int, int]:
    """Return the number of rows whose values occur more than once, and the number of those values."""
    statement = sql.SQL(
        """SELECT coalesce(sum(n), 0)::bigint, count(*)
           FROM (SELECT count(*) AS n FROM {} WHERE {} GROUP BY {} HAVING count(*) > 1) AS twice"""
    )
    ((rows, values),) = fetch(
        connection, statement.format(relation, _complete(check), names(check.expectation.columns))
    )
    return rows, values


def _complete(check: CompiledCheck) -> sql.Composable:
    """Great Expectations finds duplicates with a join, which a row with a NULL never satisfies."""
    return sql.SQL(" AND ").join(sql.SQL("{} IS NOT NULL").format(_name(column)) for column in check.columns)


def _samples(
    connection: Connection, relation: sql.Composable, check: CompiledCheck, columns: Sequence[Column]
) -> list[dict[str, str | None]]:
    """Fetch a few unexpected rows. Values are cast to text, because not all of them convert to Python."""
    shown = [column.name for column in columns]
    if check.operation is CheckOperation.UNIQUE:
        template = """(SELECT DISTINCT ON ({tested}) * FROM (
                           SELECT {shown}, count(*) OVER (PARTITION BY {tested}) AS rows_of_key FROM {} WHERE {}
                       ) AS counted WHERE rows_of_key > 1) AS twice"""
        tested = names(check.expectation.columns)
        rows = sql.SQL(template).format(relation, _complete(check), tested=tested, shown=names(shown))
        shown.append("rows_of_key")
    else:
        rows = sql.SQL("{} WHERE {}").format(relation, _unexpected(check) or sql.SQL("false"))
    limit = sql.Literal(SAMPLE_VALUE_MAX)
    texts = sql.SQL(", ").join(sql.SQL("left({}::text, {})").format(sql.Identifier(name), limit) for name in shown)
    found = fetch(connection, sql.SQL("SELECT {} FROM {} LIMIT {}").format(texts, rows, sql.Literal(SAMPLES_MAX)))
    return [dict(zip(shown, row, strict=True)) for row in found]


def _name(column: Column) -> sql.Identifier:
    return sql.Identifier(column.name)


def _any(conditions: Sequence[sql.Composable]) -> sql.Composable:
    return sql.SQL(" OR ").join(conditions) if conditions else sql.SQL("false")


def _count_where(condition: sql.Composable) -> sql.Composable:
    return sql.SQL("count(*) FILTER (WHERE {})").format(condition)

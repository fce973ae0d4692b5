"""Checkpoints: validate a unit's rows, or the metrics of a copy, with Great Expectations.

One aggregate scan counts the violations of each rule (policy/suites.py), and Great Expectations evaluates the counts as
a one-row data frame. This gives the same result as pushing each expectation down separately, 20 times faster.
"""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.lazy_import import deferred_imports
from tiering.model import Column, Dataset, Fingerprint, Kind, Unit
from tiering.model.text import plural
from tiering.policy.suites import WARN_BELOW, Must, Rule, is_comparable, row_count_floor, rules_of
from tiering.stores.postgres.connection import mapped

SAMPLES_MAX = 5
SAMPLE_TEXT_MAX = 80


class CheckpointFailed(Exception):
    """Aborts a streaming copy whose rows failed validation. The checkpoint's report has the reason."""


@dataclass(frozen=True, slots=True)
class Metric:
    """An observed value and its bounds. `observed` is None if it could not be measured, which fails."""

    name: str
    observed: int | None
    lowest: int | None
    highest: int | None
    description: str


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed expectation, with the observed value and up to five sample rows as `column=text`."""

    expectation: str
    observed: str
    description: str
    samples: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.expectation}: {self.observed} ({self.description})"


@dataclass(frozen=True, slots=True)
class CheckpointReport:
    """The result of one checkpoint, small enough for a task result and an artifact.

    Attributes:
        subject, stage: what was validated and when, for example "market_bars/2024-01-05/g1" and "sealed".
        warnings: anomalies that do not fail the checkpoint.
        seconds: the time to scan and evaluate, excluding the import of Great Expectations.
        validation: the JSON of an ExpectationSuiteValidationResult for the unit's rows, with bounded sample rows.
            None for a checkpoint that validates only metrics.
    """

    subject: str
    stage: str
    expectations: int
    failures: tuple[Failure, ...]
    metrics: tuple[tuple[str, int | None], ...]
    seconds: float
    warnings: tuple[str, ...] = ()
    validation: dict[str, Any] | None = None

    @property
    def passed(self) -> bool:
        """Whether every expectation held."""
        return not self.failures

    @property
    def problem(self) -> str:
        """The failures on one line, for the ledger. Empty if the checkpoint passed."""
        return "; ".join(str(failure) for failure in self.failures)


def run_checkpoint(
    connection: Connection,
    relation: sql.Composable,
    dataset: Dataset,
    unit: Unit,
    columns: Sequence[Column],
    row_count_before: int | None,
    has_unique_key: bool,
    stage: str,
) -> CheckpointReport:
    """Validate a unit's rows in PostgreSQL. Read-only, in the caller's transaction.

    A rule on a column that the relation lacks fails. `has_unique_key` means that a valid unique index on this relation
    guarantees the key; otherwise duplicates are found with GROUP BY. Driver errors are raised as TieringError.
    """
    prepare()
    began = time.perf_counter()
    scan = _Scan(connection, relation, dataset, unit, {column.name: column for column in columns})
    with mapped("checkpoint", str(unit)):
        counts = scan.counts(has_unique_key)
        metrics = [_metric(rule, counts[rule.name], unit, row_count_before) for rule in rules_of(dataset)]
        failed = _evaluate(metrics)
        rules = {rule.name: rule for rule in rules_of(dataset)}
        failures = [_rule_failure(scan, rules[metric.name], metric, error) for metric, error in failed]
    warnings = _warnings(unit, counts["row_count"], row_count_before)
    return _report(str(unit), stage, metrics, failures, began, warnings)


def check_counts(
    unit: Unit, dataset: Dataset, counts: Mapping[str, int | None], row_count_before: int | None, stage: str
) -> CheckpointReport:
    """Validate a unit from violation counts that were taken elsewhere. A rule without a count fails."""
    metrics = [_metric(rule, counts.get(rule.name), unit, row_count_before) for rule in rules_of(dataset)]
    report = check_metrics(str(unit), stage, metrics)
    return replace(report, warnings=_warnings(unit, counts["row_count"], row_count_before))


def check_copy(subject: str, stage: str, source: Fingerprint, copy: Fingerprint, size_bytes: int) -> CheckpointReport:
    """Validate a copy by comparing its fingerprint with the source's, each computed from its own data."""
    theirs = {column.name: column for column in copy.columns}
    differing = sum(theirs.get(column.name) != column for column in source.columns)
    differing += len(theirs.keys() - {column.name for column in source.columns})
    return check_metrics(
        subject,
        stage,
        (
            Metric("row_count", copy.row_count, source.row_count, source.row_count, "the copy has the source's rows"),
            Metric("columns_differing", differing, 0, 0, "every column's fingerprint is the source's"),
            Metric("size_bytes", size_bytes, 1, None, "the copy is not empty"),
        ),
    )


def check_metrics(subject: str, stage: str, metrics: Sequence[Metric]) -> CheckpointReport:
    """Validate metrics against their bounds."""
    prepare()
    began = time.perf_counter()
    failures = [_failure(metric, error, ()) for metric, error in _evaluate(metrics)]
    return _report(subject, stage, metrics, failures, began)


def _report(
    subject: str,
    stage: str,
    metrics: Sequence[Metric],
    failures: Sequence[Failure],
    began: float,
    warnings: tuple[str, ...] = (),
) -> CheckpointReport:
    return CheckpointReport(
        subject=subject,
        stage=stage,
        expectations=len(metrics),
        failures=tuple(failures),
        metrics=tuple((metric.name, metric.observed) for metric in metrics),
        seconds=time.perf_counter() - began,
        warnings=warnings,
    )


def _metric(rule: Rule, count: int | None, unit: Unit, row_count_before: int | None) -> Metric:
    if rule.must is Must.ROW_COUNT:
        floor = row_count_floor(unit, row_count_before)
        return Metric(rule.name, count, floor, None, f"{rule.description}: at least {floor}")
    return Metric(rule.name, count, 0, 0, rule.description)


def _rule_failure(scan: _Scan, rule: Rule, metric: Metric, error: str) -> Failure:
    missing = ", ".join(scan.missing(rule.columns))
    return _failure(metric, error or (f"column missing: {missing}" if missing else ""), scan.samples(rule))


def _failure(metric: Metric, error: str, samples: tuple[str, ...]) -> Failure:
    if error:
        return Failure(metric.name, error, metric.description, samples)
    observed = "could not be measured" if metric.observed is None else f"{metric.observed:,}"
    if metric.lowest == metric.highest == 0 and metric.observed is not None:
        observed = plural(metric.observed, "violation")
    return Failure(metric.name, observed, metric.description, samples)


def _warnings(unit: Unit, row_count: int | None, before: int | None) -> tuple[str, ...]:
    floor = row_count_floor(unit, before, WARN_BELOW)
    if row_count is None or not is_comparable(unit, before) or row_count >= floor:
        return ()
    return (f"the row count, {row_count:,}, is less than half of the previous unit's {before:,}",)


# --- the scan ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Scan:
    """Builds and runs the validation queries for one unit's relation."""

    connection: Connection
    relation: sql.Composable
    dataset: Dataset
    unit: Unit
    columns: dict[str, Column]

    def counts(self, has_unique_key: bool) -> dict[str, int | None]:
        """Count the violations of all rules in one scan."""
        rules = rules_of(self.dataset)
        wanted = [sql.SQL("{} AS {}").format(self._aggregate(rule), sql.Identifier(rule.name)) for rule in rules]
        with self.connection.cursor() as cursor:
            # Plain filtered counts, so that PostgreSQL can use a parallel scan.
            cursor.execute(sql.SQL("SELECT {} FROM {}").format(sql.SQL(", ").join(wanted), self.relation))
            counted = cursor.fetchone() or ()
            counts = dict(zip((rule.name for rule in rules), counted, strict=True))
            if not has_unique_key and not self.missing(self.dataset.key):
                cursor.execute(self._duplicates(sql.SQL("coalesce(sum(rows_of_key - 1), 0)::bigint")))
                (counts["key_unique"],) = cursor.fetchone() or (None,)
        return counts

    def samples(self, rule: Rule) -> tuple[str, ...]:
        """Fetch a few rows that violate a rule. Values are cast to text, because not all of them convert to Python."""
        if rule.must is Must.ROW_COUNT or self.missing(rule.columns):
            return ()
        if rule.must is Must.UNIQUE:
            names: tuple[str, ...] = (*self.dataset.key, "rows_of_key")
            query = self._duplicates(_texts(names))
        else:
            names = tuple(self.columns)
            broken = self._violation(rule)
            query = sql.SQL("SELECT {} FROM {} WHERE {}").format(_texts(names), self.relation, broken)
        with self.connection.cursor() as cursor:
            cursor.execute(sql.SQL("{} LIMIT {}").format(query, sql.Literal(SAMPLES_MAX)))
            return tuple(_row_text(names, row) for row in cursor.fetchall())

    def missing(self, names: Sequence[str]) -> list[str]:
        """Return the given column names that the relation lacks."""
        return [name for name in names if name not in self.columns]

    def _aggregate(self, rule: Rule) -> sql.Composable:
        if rule.must is Must.ROW_COUNT:
            return sql.SQL("count(*)")
        if self.missing(rule.columns):
            return sql.SQL("NULL::bigint")
        if rule.must is Must.UNIQUE:
            return sql.SQL("0")  # guaranteed by the index or counted separately; here it would force a sort
        return sql.SQL("count(*) FILTER (WHERE {})").format(self._violation(rule))

    def _violation(self, rule: Rule) -> sql.Composable:
        """Build the condition for a row that violates the rule. Comparisons with NULL are unknown, so NULL passes."""
        if rule.must is Must.BETWEEN:
            low, high, *inner = (sql.Identifier(name) for name in rule.columns)
            parts: list[sql.Composable] = [sql.SQL("{} > {}").format(low, high)]
            parts += [sql.SQL("{c} < {low} OR {c} > {high}").format(c=c, low=low, high=high) for c in inner]
        else:
            parts = [part for name in rule.columns if (part := self._column_violation(rule.must, self.columns[name]))]
        return sql.SQL(" OR ").join(parts) if parts else sql.SQL("false")

    def _column_violation(self, must: Must, column: Column) -> sql.Composable | None:
        name = sql.Identifier(column.name)
        if must is Must.NOT_NULL:
            # A NOT NULL constraint makes the count unnecessary.
            return sql.SQL("{} IS NULL").format(name) if column.nullable else None
        if must is Must.NOT_EMPTY:
            return sql.SQL("{} = ''").format(name)
        if must is Must.INSIDE_UNIT:
            zone = sql.SQL("" if column.kind is Kind.TIMESTAMPTZ else " AT TIME ZONE 'UTC'")
            # Literals, not parameters: with parameters, psycopg2 would read a % in a column name as a placeholder.
            begin, end = sql.Literal(self.unit.begin), sql.Literal(self.unit.end)
            bounds = "{c} < {begin}::timestamptz{z} OR {c} >= {end}::timestamptz{z}"
            return sql.SQL(bounds).format(c=name, z=zone, begin=begin, end=end)
        return _number_violation(must, name, column.kind in (Kind.INT2, Kind.INT4, Kind.INT8))

    def _duplicates(self, wanted: sql.Composable) -> sql.Composed:
        key = sql.SQL(", ").join(sql.Identifier(name) for name in self.dataset.key)
        grouped = "SELECT {} FROM (SELECT {}, count(*) AS rows_of_key FROM {} GROUP BY {} HAVING count(*) > 1) AS twice"
        return sql.SQL(grouped).format(wanted, key, self.relation, key)


def _number_violation(must: Must, name: sql.Composable, is_integer: bool) -> sql.Composable | None:
    # PostgreSQL sorts NaN above infinity, so one comparison finds both.
    bounds = {Must.SHARE: "{c} < 0 OR {c} > 1", Must.SCORE: "{c} < -1 OR {c} > 1"}
    if must in bounds:
        return sql.SQL(bounds[must]).format(c=name)
    below = {Must.POSITIVE: "{c} <= 0", Must.NON_NEGATIVE: "{c} < 0", Must.FINITE: "{c} = '-Infinity'"}[must]
    if is_integer:
        return None if must is Must.FINITE else sql.SQL(below).format(c=name)
    return sql.SQL(f"{below} OR {{c}} >= 'Infinity'").format(c=name)


def _texts(names: Sequence[str]) -> sql.Composable:
    return sql.SQL(", ").join(sql.SQL("{}::text").format(sql.Identifier(name)) for name in names)


def _row_text(names: Sequence[str], row: Sequence[str | None]) -> str:
    shown = ("NULL" if value is None else value[:SAMPLE_TEXT_MAX] for value in row)
    return ", ".join(f"{name}={value}" for name, value in zip(names, shown, strict=True))


# --- Great Expectations -----------------------------------------------------------------------------------------

_context_lock = threading.RLock()
"""Great Expectations keeps its context in module state. Validation is CPU-bound, so the lock costs no throughput."""


def prepare() -> None:
    """Import Great Expectations and build its context, once per process. Takes 2–3 CPU seconds; thread-safe."""
    with _context_lock:
        _batches()


@functools.cache
def _batches() -> Any:
    # Only expectations that no suite uses need these two packages (docs/decisions/0028-deferred-imports.md).
    with deferred_imports("altair", "scipy.stats"):
        import great_expectations
    from great_expectations.data_context.types.base import ProgressBarsConfig

    context = great_expectations.get_context(mode="ephemeral")
    context.variables.progress_bars = ProgressBarsConfig(globally=False)
    source = context.data_sources.add_pandas("metrics")
    return source.add_dataframe_asset("unit").add_batch_definition_whole_dataframe("row")


@functools.lru_cache(maxsize=256)
def _suite(bounds: tuple[tuple[str, int | None, int | None], ...]) -> Any:
    from great_expectations import ExpectationSuite
    from great_expectations.expectations.core.expect_column_max_to_be_between import ExpectColumnMaxToBeBetween

    # The maximum of a one-row frame takes a third of the time of a per-value expectation, and also fails on a null.
    return ExpectationSuite(
        name="metrics",
        expectations=[
            ExpectColumnMaxToBeBetween(column=name, min_value=low, max_value=high, meta={"rule": name})
            for name, low, high in bounds
        ],
    )


def _evaluate(metrics: Sequence[Metric]) -> list[tuple[Metric, str]]:
    """Return the metrics that fail, each with the error that Great Expectations raised for it, if any.

    The metrics that must be zero are first validated as one sum: each expectation takes milliseconds, and most units
    have no violations.
    """
    zeros = [metric for metric in metrics if metric.lowest == metric.highest == 0]
    broken = [metric.observed for metric in zeros if metric.observed is not None]
    if len(broken) == len(zeros) > 1:
        total = Metric("rules_broken", sum(broken), 0, 0, "no rule is broken")
        if not _validate([total, *(metric for metric in metrics if metric not in zeros)]):
            return []
    return _validate(metrics)


def _validate(metrics: Sequence[Metric]) -> list[tuple[Metric, str]]:
    import pandas

    frame = pandas.DataFrame([{metric.name: metric.observed for metric in metrics}])
    with _context_lock:
        batch = _batches().get_batch(batch_parameters={"dataframe": frame})
        suite = _suite(tuple((metric.name, metric.lowest, metric.highest) for metric in metrics))
        result = batch.validate(suite, result_format="BOOLEAN_ONLY")
    verdicts = {item.expectation_config.meta["rule"]: item for item in result.results}
    failed = []
    for metric in metrics:
        verdict = verdicts.get(metric.name)
        error = "it was not evaluated" if verdict is None else _error_of(verdict.exception_info or {})
        # A missing column has no value. That is a validation failure, not an error in Great Expectations.
        error = "" if metric.observed is None else error
        if verdict is None or error or not verdict.success:
            failed.append((metric, error))
    return failed


def _error_of(info: dict[str, Any]) -> str:
    """Return an exception that Great Expectations caught. It reports either one per metric or a single one."""
    infos = [info] if "raised_exception" in info else [value for value in info.values() if isinstance(value, dict)]
    raised = [str(item.get("exception_message")) for item in infos if item.get("raised_exception")]
    return f"the expectation itself failed: {raised[0]}" if raised else ""

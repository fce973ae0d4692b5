"""Build the report of a data quality check: a Great Expectations result, and a summary for messages."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tiering.lifecycle.checkpoints.gx import Json, gx_version
from tiering.lifecycle.checkpoints.plan import (
    CheckCounts,
    CheckOperation,
    CompiledCheck,
    UnitChecks,
    compute_result,
    is_number,
)
from tiering.lifecycle.integrity.validation_results import observes_no_value
from tiering.model import Column
from tiering.model.text import plural
from tiering.policy.suites import ROW_COUNT, WARN_BELOW, Expectation, is_row_count_comparable, row_count_floor

SAMPLES_MAX = 5
SAMPLE_VALUE_MAX = 200
"""The maximum length of a sample value in a validation result."""
SAMPLE_TEXT_MAX = 80
"""The maximum length of a sample value in a message."""


class CheckpointFailed(Exception):
    """Raised to abort a streaming copy when its rows fail a data quality check. The check's report gives the reason."""


@dataclass(frozen=True, slots=True)
class RuleFailure:
    """A data quality rule that failed, with the observed value and up to five sample rows as `column=text`."""

    expectation: str
    observed: str
    description: str
    samples: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.expectation}: {self.observed} ({self.description})"


@dataclass(frozen=True, slots=True)
class CheckpointReport:
    """The result of the data quality checks for one time range. It is small enough to be stored by Prefect.

    Attributes:
        subject, stage: What was validated and when, for example "market_bars/2024-01-05/g1" and "sealed".
        metrics: The row count, and the number of violations of each rule (None if they cannot be counted).
        warnings: Anomalies and failed expectations that do not stop the move.
        seconds: The time taken to scan and evaluate the rows.
        validation: Great Expectations' ExpectationSuiteValidationResult as JSON, with a limited number of sample rows.
            None if there were no rows to validate.
    """

    subject: str
    stage: str
    expectations: int
    failures: tuple[RuleFailure, ...]
    metrics: tuple[tuple[str, int | None], ...]
    seconds: float
    warnings: tuple[str, ...] = ()
    validation: dict[str, Any] | None = None

    @property
    def passed(self) -> bool:
        """Whether the rows passed every critical data quality check."""
        return not self.failures

    @property
    def problem(self) -> str:
        """A one-line description of the failed data quality checks, or an empty string if none failed."""
        return "; ".join(str(failure) for failure in self.failures)


@dataclass(slots=True)
class UnitMeasurements:
    """The raw counts and results from checking the data quality of one time range, from which the report is built.

    Attributes:
        counts: The counts for each check that Tiering evaluated itself.
        violations: For each rule with several expectations, the number of rows that violate any of them.
        from_gx: The results of the expectations that Great Expectations evaluated, in order.
        unreadable: The columns in which no value has the declared type, with the number of such values.
    """

    row_count: int = 0
    counts: dict[CompiledCheck, CheckCounts] = field(default_factory=dict)
    violations: dict[str, int] = field(default_factory=dict)
    from_gx: list[Json] = field(default_factory=list)
    unreadable: Mapping[str, int] = field(default_factory=dict)


def build_report(checks: UnitChecks, measurements: UnitMeasurements, stage: str, started_at: float) -> CheckpointReport:
    """Build the data quality report for one time range. `started_at` is the `perf_counter` value when checking
    began.
    """
    results = dict(zip(checks.in_gx, measurements.from_gx, strict=True))
    for expectation, missing in checks.missing.items():
        results[expectation] = _build_result(expectation, False, {}, f"column missing: {', '.join(missing)}")
    samples: dict[Expectation, list[dict[str, str | None]]] = {}
    for check, counts in measurements.counts.items():
        success, result = compute_result(check, measurements.row_count, counts)
        if not success and counts.samples:
            samples[check.expectation] = counts.samples
            result |= _sample_lists(check, counts.samples, checks)
        results[check.expectation] = _build_result(check.expectation, success, result)
    unread_results = _fail_unread_expectations(results, measurements.unreadable)
    results |= unread_results
    rules: dict[str, list[Expectation]] = {}
    for expectation in checks.expectations:
        rules.setdefault(expectation.rule, []).append(expectation)
    unevaluated = {*checks.missing, *unread_results}
    failures = []
    warnings = _row_count_warnings(checks, measurements.row_count)
    metrics = {}
    for rule, members in rules.items():
        failed = [expectation for expectation in members if not results[expectation]["success"]]
        unexpected_counts = [
            results[expectation]["result"].get("unexpected_count") for expectation in failed or members
        ]
        metrics[rule] = measurements.violations.get(rule, None if None in unexpected_counts else sum(unexpected_counts))
        if failed:
            rows = [
                row
                for expectation in failed
                for row in samples.get(expectation) or _sample_rows_of(results[expectation])
            ]
            evaluated = [expectation for expectation in failed if expectation not in unevaluated]
            observed = _describe_observed(
                [results[expectation] for expectation in failed], metrics[rule], lacks_columns=evaluated != failed
            )
            if _may_quote_row_values([results[expectation] for expectation in evaluated]):
                observed = "see its validation result"  # a message goes to the audit trail, which cannot be erased
            texts = tuple(dict.fromkeys(map(_row_text, rows)))[:SAMPLES_MAX]
            failure = RuleFailure(rule, observed, failed[0].description, texts)
            failures += [failure] if failed[0].is_critical else []
            warnings += [] if failed[0].is_critical else [str(failure)]
    validation = _build_validation(checks, [results[expectation] for expectation in checks.expectations])
    return CheckpointReport(
        subject=str(checks.unit),
        stage=stage,
        expectations=len(checks.expectations),
        failures=tuple(failures),
        metrics=tuple((metrics | {ROW_COUNT: measurements.row_count}).items()),
        seconds=time.perf_counter() - started_at,
        warnings=tuple(warnings),
        validation=validation,
    )


def _fail_unread_expectations(
    results: Mapping[Expectation, Json], unreadable: Mapping[str, int]
) -> dict[Expectation, Json]:
    """Return a failure for each data quality rule that passed only because none of a column's values were readable."""
    failures = {}
    for expectation, result in results.items():
        names = [name for name in expectation.columns if name in unreadable]
        if names and result["success"] and expectation.type != "expect_column_to_exist":
            error = (
                f"{names[0]} has {plural(unreadable[names[0]], 'value')}, but none of its declared type, so nothing "
                "was validated. Correct the type in `fields`, or remove the expectation"
            )
            failures[expectation] = _build_result(expectation, False, {}, error)
    return failures


def _row_count_warnings(checks: UnitChecks, row_count: int) -> list[str]:
    unit = checks.unit
    previous_count = checks.row_count_before
    if not is_row_count_comparable(unit, previous_count) or row_count >= row_count_floor(
        unit, previous_count, WARN_BELOW
    ):
        return []
    return [f"the row count, {row_count:,}, is less than half of the previous unit's {previous_count:,}"]


def exception_message(result: Json) -> str:
    """Return the message of the exception that an expectation raised, or an empty string."""
    return str(result["exception_info"].get("exception_message") or "")


def _describe_observed(results: Sequence[Json], violations: int | None, lacks_columns: bool) -> str:
    if error := next(filter(None, map(exception_message, results)), ""):
        return error if lacks_columns else f"the expectation itself failed: {error}"
    if violations is not None:
        return plural(violations, "violation")
    value = results[0]["result"].get("observed_value", "not met")
    if isinstance(value, int | float):
        return f"{value:,}"
    return "no value" if value is None else str(value)[:SAMPLE_TEXT_MAX]


def _may_quote_row_values(results: Sequence[Json]) -> bool:
    """Return whether the summary of these results could contain a value from the rows."""
    is_counted = all(result["result"].get("unexpected_count") is not None for result in results)
    return any(map(exception_message, results)) or not (is_counted or all(map(observes_no_value, results)))


def _sample_rows_of(result: Json) -> list[Mapping[str, object]]:
    outcome = result["result"]
    rows = outcome.get("unexpected_rows") or outcome.get("partial_unexpected_index_list") or ()
    return [row for row in rows if isinstance(row, dict)]


def _row_text(row: Mapping[str, object]) -> str:
    return ", ".join(
        f"{name}={'NULL' if value is None else str(value)[:SAMPLE_TEXT_MAX]}" for name, value in row.items()
    )


def _sample_lists(check: CompiledCheck, samples: Sequence[Mapping[str, str | None]], checks: UnitChecks) -> Json:
    """Format failing sample rows for a Great Expectations result: as values, as values with keys, and as whole rows."""
    columns = checks.sample_columns(check)
    columns = [column for column in columns if column.name in samples[0]]  # a large unit's duplicates have fewer
    rows = []
    for sample in samples:
        rows.append({column.name: _parse_sample_value(sample[column.name], column) for column in columns})
    tested_columns = [column.name for column in check.columns]
    key = [name for name in checks.dataset.key if name in rows[0]]
    values: list[object] = []
    keyed_values = []
    for row in rows:
        if len(tested_columns) == 1:
            values.append(row[tested_columns[0]])
        elif check.operation is CheckOperation.UNIQUE:
            values.append({name: row[name] for name in tested_columns})
        else:
            values.append([row[name] for name in tested_columns])
        keyed_values.append({name: row[name] for name in (*key, *tested_columns)})
    return {
        "partial_unexpected_list": values,
        "unexpected_index_column_names": key,
        "partial_unexpected_index_list": keyed_values,
        "unexpected_rows": rows,
    }


def _parse_sample_value(text: str | None, column: Column) -> object:
    if text is None or not is_number(column):
        return text
    if text.lower() == "nan":  # as Great Expectations writes it
        return None
    return int(text) if text.lstrip("-").isdigit() else float(text)


def _build_result(expectation: Expectation, success: bool, result: Json, error: str | None = None) -> Json:
    """Build the JSON of an ExpectationValidationResult by hand, because importing Great Expectations is slow."""
    info = {"raised_exception": error is not None, "exception_message": error, "exception_traceback": None}
    config = expectation.to_json()
    return {"success": success, "expectation_config": config, "result": result, "meta": {}, "exception_info": info}


def _build_validation(checks: UnitChecks, results: Sequence[Json]) -> Json:
    """Build the JSON result of a whole Great Expectations suite. Any failure, even a warning, makes `success` false."""
    success_count = sum(result["success"] for result in results)
    statistics = {
        "evaluated_expectations": len(results),
        "successful_expectations": success_count,
        "unsuccessful_expectations": len(results) - success_count,
        "success_percent": success_count / len(results) * 100,
    }
    return {
        "success": success_count == len(results),
        "results": _sanitize_json(list(results)),
        "suite_name": checks.suite.name,
        "suite_parameters": {},
        "statistics": statistics,
        "meta": {"great_expectations_version": gx_version()},
        "id": None,
    }


def _sanitize_json(value: Any) -> Any:
    """Replace what JSON or PostgreSQL cannot hold: NaN and the infinities by their names, and NUL by U+FFFD."""
    if isinstance(value, dict):
        return {name: _sanitize_json(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_sanitize_json(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        if math.isnan(value):
            return "NaN"
        return "Infinity" if value > 0 else "-Infinity"
    return value.replace("\x00", "\ufffd") if isinstance(value, str) else value

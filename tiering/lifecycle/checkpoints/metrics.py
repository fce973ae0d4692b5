"""Validate metrics that were measured elsewhere, such as the fingerprint of a copy, as a one-row data frame."""

from __future__ import annotations

import functools
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tiering.lifecycle.checkpoints import gx
from tiering.lifecycle.checkpoints.report import CheckpointReport, Failure
from tiering.model import Fingerprint
from tiering.model.text import plural


@dataclass(frozen=True, slots=True)
class Metric:
    """An observed value and its bounds. `observed` is None if it could not be measured, which fails."""

    name: str
    observed: int | None
    lowest: int | None
    highest: int | None
    description: str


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
    failures = tuple(_failure(metric, error) for metric, error in _validate(metrics))
    observed = tuple((metric.name, metric.observed) for metric in metrics)
    return CheckpointReport(subject, stage, len(metrics), failures, observed, time.perf_counter() - began)


def _failure(metric: Metric, error: str) -> Failure:
    if error:
        return Failure(metric.name, error, metric.description)
    observed = "could not be measured" if metric.observed is None else f"{metric.observed:,}"
    if metric.lowest == metric.highest == 0 and metric.observed is not None:
        observed = plural(metric.observed, "violation")
    return Failure(metric.name, observed, metric.description)


def prepare() -> None:
    """Import Great Expectations and build its context, once per process. Takes 2–3 CPU seconds; thread-safe."""
    with gx.LOCK:
        _batches()


@functools.cache
def _batches() -> Any:
    gx.prepare()
    context = gx.new_context()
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


def _validate(metrics: Sequence[Metric]) -> list[tuple[Metric, str]]:
    """Return the metrics that fail, each with the error that Great Expectations raised for it, if any."""
    import pandas

    frame = pandas.DataFrame([{metric.name: metric.observed for metric in metrics}])
    with gx.LOCK:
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

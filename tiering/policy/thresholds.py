"""Parse the optional `alert_thresholds:` section, which lists conditions such as `error_rate > 5%` by severity."""

from __future__ import annotations

import re
from dataclasses import dataclass

from tiering.policy.reader import PolicyKey, read_sections

SECTION = "alert_thresholds"
SEVERITIES = ("critical", "warning")

_SHARE = {"%": 0.01, "": 1.0}
_SECONDS = {"ms": 0.001, "s": 1.0, "min": 60.0, "h": 3600.0}
METRICS = {
    "cache_hit_ratio": ("<", "80%", _SHARE),
    "query_execution_time_p95": (">", "1000ms", _SECONDS),
    "replication_lag": (">", "60s", _SECONDS),
    "error_rate": (">", "5%", _SHARE),
    "storage_utilization": (">", "80%", _SHARE),
    "connection_pool_utilization": (">", "70%", _SHARE),
    "slow_query_count": (">", "10/min", {"/min": 1.0}),
    "cache_memory_utilization": (">", "85%", _SHARE),
}
"""For each metric: the comparison that its alert uses, an example threshold, and the factor for each unit of
measure.
"""

_ALIASES = {"query_time_p95": "query_execution_time_p95"}
_CONDITION = re.compile(r"(?P<metric>\w+) *(?P<sign>[<>]) *(?P<number>[0-9]{1,9}(\.[0-9]+)?) *(?P<unit>\S*)")


@dataclass(frozen=True, slots=True)
class AlertThreshold:
    """The threshold of a metric's alert, in the metric's own unit, and the alert's severity."""

    limit: float
    severity: str


def parse_thresholds(text: str, file: str) -> dict[str, AlertThreshold]:
    """Parse the `alert_thresholds` section from the text of a policy file. Raises PolicyError if it is invalid."""
    at = PolicyKey(file, SECTION)
    return read_thresholds(read_sections(text, at).get(SECTION), at)


def read_thresholds(body: object, at: PolicyKey) -> dict[str, AlertThreshold]:
    """Parse the value of the `alert_thresholds` section, and return the thresholds by metric name."""
    thresholds = {}
    for severity, conditions in at.read_mapping({} if body is None else body, SEVERITIES).items():
        if not isinstance(conditions, list):
            raise (at / severity).error(
                "the value must be a list of conditions", "Write, for example, [error_rate > 5%]."
            )
        for index, condition in enumerate(conditions):
            metric, limit = _read_condition(condition, at / severity / index)
            if metric in thresholds:
                raise (at / severity / index).error(
                    f"{metric} has two thresholds, but each metric can have only one", "Remove one of the two entries."
                )
            thresholds[metric] = AlertThreshold(limit, severity)
    return thresholds


def _read_condition(value: object, at: PolicyKey) -> tuple[str, float]:
    match = _CONDITION.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        raise at.error(f"{value!r} is not a condition", "Write a metric, < or >, and a value: `error_rate > 5%`.")
    metric = at.read_choice(_ALIASES.get(match["metric"], match["metric"]), METRICS, "metric")
    sign, example, factors = METRICS[metric]
    hint = f"Write, for example, `{metric} {sign} {example}`."
    if match["sign"] != sign:
        raise at.error(f"the comparison is reversed, so the alert {value!r} would fire for healthy values", hint)
    if match["unit"] not in factors:
        raise at.error(f"{value!r} needs the unit {' or '.join(filter(None, factors))}", hint)
    limit = round(float(match["number"]) * factors[match["unit"]], 9)
    if factors is _SHARE and limit > 1:
        raise at.error(f"{value!r} has a threshold above 100%", hint)
    return metric, limit

"""Implement `tiering health`, which reads every metric once and compares it with the alert thresholds."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from tiering.model.watched import MissingRight
from tiering.monitor.api import open_targets
from tiering.monitor.plan.alerts import BY_NAME
from tiering.monitor.plan.metrics import METRICS, format_metric
from tiering.monitor.polling import Poller
from tiering.monitor.thresholds import load_alert_rules
from tiering.settings import Settings

BETWEEN_SECONDS = 1.0
ANSWER_SECONDS = 15.0


@dataclass(frozen=True, slots=True)
class MetricReading:
    """One metric value in `tiering health`, with its formatted `text` and any alert whose threshold it breaches."""

    metric: str
    subject: str
    value: float
    unit: str
    text: str
    alert: str


@dataclass(frozen=True, slots=True)
class HealthReport:
    """The result of `tiering health`: metric readings, and alerts with their remedies.

    `silent` maps each server that gave no readings to the reason.
    """

    readings: list[MetricReading]
    silent: dict[str, str]
    missing_rights: Sequence[MissingRight]
    alert_texts: list[str]

    @property
    def values_by_metric(self) -> dict[str, dict[str, float] | None]:
        """For each metric, its values by label, such as a server or dataset; None for a metric without data."""
        values: dict[str, dict[str, float]] = {}
        for reading in self.readings:
            values.setdefault(reading.metric, {})[reading.subject] = reading.value
        return {metric.name: values.get(metric.name) for metric in METRICS}


def check_health(settings: Settings) -> HealthReport:
    """Poll every store, and compare its metrics with the thresholds of the alerts."""
    with open_targets(settings, BETWEEN_SECONDS) as targets:
        poller = Poller(targets, answer_seconds=ANSWER_SECONDS, rules=load_alert_rules(settings.policies))
        poller.poll()
        time.sleep(BETWEEN_SECONDS)  # rates need two samples
        poller.poll()
        silent = [store for store in targets if store.problem or not store.latest_sample()]
        problems = {store.name: store.problem or "the server did not answer in time" for store in silent}
    state = poller.state
    breaches = {(BY_NAME[name].metric, label): name for name, label in state.alerts}
    readings = []
    for metric in METRICS:
        for series in sorted(series for series in state.values if series.name == metric.name):
            value = state.values[series]
            text = format_metric(metric, value)
            alert = breaches.get((metric.name, series.of), "")
            readings.append(MetricReading(metric.name, series.of, value, metric.unit, text, alert))
    remedies = {(name, BY_NAME[name].remedy_for(label)) for (_, label), name in breaches.items()}
    alert_texts = [f"{name}: {BY_NAME[name].text} {remedy}" for name, remedy in sorted(remedies)]
    return HealthReport(readings, problems, state.missing_rights, alert_texts)

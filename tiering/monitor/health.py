"""Evaluate the monitor's alerts once, for `tiering health` and `tiering doctor`."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from tiering import errors
from tiering.model.watched import MissingRight, Series
from tiering.monitor.api import Check, open_all_targets
from tiering.monitor.plan import notices
from tiering.monitor.plan.alerts import BY_NAME, AlertState, AlertStates, Key, series_of
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.monitor.plan.metrics import METRICS, format_metric
from tiering.monitor.polling import Poller
from tiering.monitor.thresholds import load_alert_rules
from tiering.settings import Settings

BETWEEN_SECONDS = 1.0
ANSWER_SECONDS = 30.0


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
    """The result of `tiering health`: metric readings, and alerts.

    Attributes:
        silent: For each server or check that gave no readings, the reason.
        alerts: The alerts whose condition holds. A single reading cannot wait for a rule's duration, so all fire.
        notified: The alerts about which a flow or a command has sent a notification itself.
    """

    readings: list[MetricReading]
    silent: dict[str, str]
    missing_rights: Sequence[MissingRight]
    alerts: AlertStates
    details: Mapping[Series, str]
    notified: frozenset[Key] = frozenset()

    @property
    def values_by_metric(self) -> dict[str, dict[str, float] | None]:
        """For each metric, its values by label, such as a server or dataset; None for a metric without data."""
        values: dict[str, dict[str, float]] = {}
        for reading in self.readings:
            values.setdefault(reading.metric, {})[reading.subject] = reading.value
        return {metric.name: values.get(metric.name) for metric in METRICS}

    @property
    def alert_texts(self) -> list[str]:
        """Each alert with its cause and its remedy, in the words of the monitor's notification."""
        notification = notices.Notification(tuple(sorted(self.alerts)))
        return notices.format_notification(notification, self.alerts, self.details)[1].splitlines()


def check_health(settings: Settings, extra_checks: Sequence[Check] = (), *, is_glance: bool = False) -> HealthReport:
    """Poll everything that the monitor polls, and evaluate its alerts.

    With `is_glance`, nothing is recorded, and the rates are left out, on which no alert depends.
    """
    with open_all_targets(settings, BETWEEN_SECONDS, extra_checks, records=not is_glance) as targets:
        poller = Poller(targets, answer_seconds=ANSWER_SECONDS, rules=load_alert_rules(settings.policies))
        poller.poll()
        if not is_glance:
            time.sleep(BETWEEN_SECONDS)  # rates need two samples
            poller.poll()
        unanswered = [
            target
            for target in targets
            if target.problem or not target.has_responded or target.name in poller.state.silent
        ]
        problems = {target.name: target.problem or "no answer in time" for target in unanswered}
        notified = {series for target in targets for series in target.last_sample.notified}
    state = poller.state
    breaches = {(BY_NAME[name].metric, label): name for name, label in state.alerts}
    readings = []
    for metric in METRICS:
        for series in sorted(series for series in state.values if series.name == metric.name):
            value = state.values[series]
            text = format_metric(metric, value)
            alert = breaches.get((metric.name, series.of), "")
            readings.append(MetricReading(metric.name, series.of, value, metric.unit, text, alert))
    values = {key: alert_state.value for key, alert_state in state.alerts.items()}
    # A server that is down explains the checks that read it.
    silent_names = [target.name for target in unanswered if target.is_server] or problems
    values |= {("StoreSilent", name): 0.0 for name in silent_names}
    alerts = {key: AlertState(state.now, state.now, value, is_firing=True) for key, value in values.items()}
    details = {**state.details, **{Series("silence", name): f"Cause: {cause}" for name, cause in problems.items()}}
    notified_keys = frozenset(key for key in alerts if series_of(key) in notified)
    return HealthReport(readings, problems, state.missing_rights, alerts, details, notified_keys)


def check_alerts(settings: Settings, extra_checks: Sequence[Check], *, is_ready: bool) -> Iterator[DoctorRemark]:
    """Report the monitor's alerts for `tiering doctor`, and whether they would reach anybody.

    `is_ready` says whether Tiering is installed and its servers answer. Otherwise the alerts would only repeat that.
    """
    if settings.notify_urls is None:
        remedy = "Set TIERING_NOTIFY_URLS, and run `tiering alerts test`."
        yield DoctorRemark("alerts", "channels", DoctorVerdict.LIMIT, "nobody is notified of a failure", remedy)
    if not is_ready:
        text = "the alerts are evaluated once Tiering is installed and its servers answer"
        yield DoctorRemark("alerts", "alerts", DoctorVerdict.NOT_CHECKED, text)
        return
    try:
        report = check_health(settings, extra_checks, is_glance=True)
    except errors.TieringError as exc:
        yield DoctorRemark("alerts", "answer", DoctorVerdict.PROBLEM, exc.cause, exc.hint)
        return
    for name, label in sorted(report.alerts):
        detail = notices.describe_alert((name, label), report.alerts, report.details)
        text = f"{label}: {detail}" if label else detail
        yield DoctorRemark("alerts", name, DoctorVerdict.PROBLEM, text, BY_NAME[name].remedy_for(label))
    if not report.alerts:
        yield DoctorRemark("alerts", "alerts", DoctorVerdict.OK, "no alert is firing")

"""The monitor's main loop, which collects and records metrics, evaluates alerts and decides what to notify."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from tiering import errors
from tiering.model.watched import Sample, Series
from tiering.monitor import record
from tiering.monitor.plan import alerts, causes, notices
from tiering.monitor.plan.history import PollHistory, quantile_of
from tiering.monitor.plan.metrics import counter_rates
from tiering.monitor.plan.restarts import RestartTracker
from tiering.monitor.plan.state import MonitorState

log = logging.getLogger(__name__)

LATE_SECONDS = 5.0
"""A server's last metrics are discarded when they are older than two polling intervals plus this."""

RETRY_SECONDS = 30.0
"""The longest wait before polling a target again after a failed poll."""


class PolledStore:
    """A server or check that the monitor polls. Each has its own thread, so a hang does not delay the others.

    Args:
        name: The name used in messages and metric labels.
        collect: A function that returns the current metrics.
        every_seconds: The polling interval. A poll is skipped while the previous one is still running.
        is_server: Whether this is a single server. It is False for a check that reads several servers, and so fails
            when any of them is down.
    """

    def __init__(self, name: str, collect: Callable[[], Sample], every_seconds: float, is_server: bool = True) -> None:
        self.name = name
        self.is_server = is_server
        self.has_responded = False
        self.problem = ""
        self._collect = collect
        self._every = every_seconds
        self.last_sample = Sample()
        self._began = float("-inf")
        self._responded = time.monotonic()
        self._unanswered_since: float | None = None
        self._thread: threading.Thread | None = None

    def start_if_due(self, now: float) -> None:
        """Start a poll, unless one is running or the interval has not passed."""
        is_running = self._thread is not None and self._thread.is_alive()
        interval = min(self._every, RETRY_SECONDS) if self.problem else self._every
        if not is_running and time.monotonic() - self._began >= interval * 0.9:
            self._began = time.monotonic()
            self._unanswered_since = self._unanswered_since or now
            self._thread = threading.Thread(target=self._poll, name=f"poll {self.name}", daemon=True)
            self._thread.start()

    def _poll(self) -> None:
        try:
            self.last_sample = self._collect()
            self._responded = time.monotonic()
            self.problem = ""
            self._unanswered_since = None
            self.has_responded = True
        except errors.TieringError as exc:
            if not self.problem:
                log.warning("no data: %s", exc)
            self.problem = exc.cause
        except Exception as exc:  # a check that could not run is never healthy
            self.problem = f"an unexpected {type(exc).__name__}"
            raise

    def wait(self, seconds: float) -> None:
        """Wait at most this long for the running poll."""
        if self._thread:
            self._thread.join(max(0.0, seconds))

    def latest_sample(self, asked_at: float) -> Sample | None:
        """Return the latest sample; None if it was stale at `asked_at`, which is a time of the monotonic clock."""
        # A target that has failed since then was not merely kept waiting by a slower one.
        age = (time.monotonic() if self.problem else asked_at) - self._responded
        return self.last_sample if age < 2 * self._every + LATE_SECONDS else None

    def unanswered_seconds(self, now: float) -> float:
        """Return the seconds since the start of the first unanswered poll, or 0 if the last poll was answered."""
        since = self._unanswered_since
        return 0.0 if since is None else max(0.0, now - since)


PROBE = "storage_latency"
PROBE_SECONDS = 600.0
PROBES_MAX = 100
SAVE_SECONDS = 300.0
ANSWER_SECONDS = 2.0

Notify = Callable[[notices.Notification, MonitorState], object]


def _is_silence_of(key: alerts.Key, names: Collection[str]) -> bool:
    return alerts.series_of(key).name == "silence" and key[1] in names


class Poller:
    """Polls all servers, evaluates the alerts, and keeps the current state and the metric history.

    Args:
        targets: The servers and checks to poll.
        on_notification: A function that receives each notification that is due.
        silences: A function that returns, for each silenced alert, the Unix time at which its silence ends.
        has_channels: Whether notifications go anywhere besides the log.
        answer_seconds: How long a poll waits for the servers. A later response counts in the next poll.
        file: The file in which the state is saved across restarts.
        killed_at: When the previous monitor was last running, if it was not stopped cleanly.
        rules: The alert rules, with the policy's thresholds.
    """

    def __init__(
        self,
        targets: Sequence[PolledStore],
        on_notification: Notify = lambda notification, state: None,
        silences: Callable[[], Mapping[str, float]] = dict,
        has_channels: bool = True,
        answer_seconds: float = ANSWER_SECONDS,
        file: Path | None = None,
        killed_at: datetime | None = None,
        rules: Sequence[alerts.AlertRule] = alerts.ALERTS,
    ) -> None:
        self._targets = targets
        self._on_notification = on_notification
        self._silences = silences
        self._silenced: Mapping[str, float] = {}
        # Polled like a store, or a database that hangs would also block the notification about it.
        self._silence_reader = PolledStore("silences", self._read_silences, 0.0)
        self._restarts = RestartTracker(killed_at)
        self._causes: dict[alerts.Key, float] = {}
        """When each notified outage or restart last applied."""
        self._answer_seconds = answer_seconds
        self._counts: Mapping[Series, float] = {}
        self._probes = PollHistory(PROBES_MAX)
        self.history = PollHistory()
        self._file = file
        self._saved_at = time.monotonic()
        now = time.time()
        states, self._sent = record.load_state(file, self.history, now) if file else ({}, notices.SentNotifications())
        self.state = MonitorState(now, {}, states, {}, {}, has_channels, rules=rules)
        self.lock = threading.Lock()
        """Held while the state and the history change."""

    def poll(self, now: float | None = None) -> None:
        """Poll every target that is due, evaluate the alerts at `now` (in Unix time), and notify."""
        # Ages count up to the poll's start. Otherwise the wait for one slow check would make all other answers stale.
        asked_at = time.monotonic()
        deadline = asked_at + self._answer_seconds
        for target in (*self._targets, self._silence_reader):
            target.start_if_due(now or time.time())
        for target in (*self._targets, self._silence_reader):
            target.wait(deadline - time.monotonic())
        now = now or time.time()
        silenced = self._silenced
        latest = {target: target.latest_sample(asked_at) for target in self._targets}
        failing = [target for target, sample in latest.items() if target.problem or sample is None]
        is_complete = not failing and all(target.has_responded for target in self._targets)
        samples = [sample for sample in latest.values() if sample is not None]
        samples.append(self._track_restarts(samples, now))
        values = {series: value for sample in samples for series, value in sample.values.items()}
        counts = {series: count for sample in samples for series, count in sample.counts.items()}
        details = {series: text for sample in samples for series, text in sample.details.items()}
        silent_servers = {target.name: target.unanswered_seconds(now) for target in failing if target.is_server}
        silent = silent_servers or {target.name: target.unanswered_seconds(now) for target in failing}
        details |= {Series("silence", target.name): f"Cause: {target.problem or 'a timeout'}" for target in failing}
        values |= counter_rates(self._counts, counts, now - self.state.now)
        values |= {Series("silence", name): seconds for name, seconds in silent.items()}
        recovered = {target.name for target in self._targets if target.has_responded and target not in failing}
        old_states = {key: state for key, state in self.state.alerts.items() if not _is_silence_of(key, recovered)}
        self._counts = counts
        rights = [right for sample in samples for right in sample.missing_rights]
        for right in rights:
            series = Series("missing_rights", right.store)
            values[series] = values.get(series, 0.0) + 1
            details[series] = f"{right}. {right.remedy}"
        with self.lock:
            self._probes.add(now, {series: value for series, value in values.items() if series.name == PROBE})
            values |= self._latencies(now)
            self.history.add(now, values)
            states = alerts.evaluate_rules(old_states, values, now, is_complete, self.state.rules)
            states = {**states, **causes.outage_alerts(silent_servers, now)}
            self.state = MonitorState(
                now, values, states, silenced, silent, self.state.has_channels, rights, details, self.state.rules
            )
        notified = {series for sample in samples for series in sample.notified}
        held_keys = {key for key in states if alerts.series_of(key) in notified}
        held_keys |= self._unevaluable_alerts(values, is_complete) | self._explained_alerts()
        notification, self._sent = notices.choose_notification(states, self._sent, silenced, now, held_keys)
        if notification is not None:
            self._causes |= {key: now for key in notification.firing if key[0] in causes.CAUSES}
            self._on_notification(notification, self.state)
        if notification is not None or time.monotonic() - self._saved_at > SAVE_SECONDS:
            self.save()

    def resume(self, earlier: Poller) -> None:
        """Continue where a poller with other targets has stopped, so that no notification is repeated."""
        self.history = earlier.history
        self.state = replace(earlier.state, rules=self.state.rules)
        self._sent = earlier._sent
        self._causes = earlier._causes
        self._restarts = earlier._restarts

    def is_well(self) -> bool:
        """Return whether every target has answered, and no alert is firing unless it is silenced."""
        state = self.state
        has_answers = all(target.has_responded for target in self._targets) and not state.silent
        return has_answers and all(
            state.silenced.get(name, 0.0) > state.now for name, _ in alerts.firing_keys(state.alerts)
        )

    def save(self) -> None:
        """Save the state, if a file is configured."""
        self._saved_at = time.monotonic()
        if self._file:
            record.save_state(self._file, self.history, self.state.alerts, self._sent)

    def _read_silences(self) -> Sample:
        self._silenced = self._silences()
        return Sample()

    def _track_restarts(self, samples: Sequence[Sample], now: float) -> Sample:
        starts = {server: start for sample in samples for server, start in sample.starts.items()}
        new_keys = self._restarts.observe(starts, now)
        # A second crash is news, also while the alert of the first is still firing.
        self._sent = replace(self._sent, at={key: at for key, at in self._sent.at.items() if key not in new_keys})
        return self._restarts.sample(now)

    def _explained_alerts(self) -> set[alerts.Key]:
        """Return the new alerts to hold back because the outage or restart behind them is notified instead.

        A silenced outage or restart holds back no alerts.
        """
        state = self.state
        keys = [key for key in state.alerts if key[0] in causes.CAUSES]
        keys += [("StoreSilent", name) for name in state.silent]
        current = {key: state.now for key in keys if state.silenced.get(key[0], 0.0) <= state.now}
        # An outage that was too short for a notification explains nothing once it is over.
        self._causes |= dict.fromkeys(current.keys() & self._sent.at.keys(), state.now)
        return causes.find_consequences(state.alerts, self._causes | current, state.now) - self._sent.at.keys()

    def _unevaluable_alerts(self, values: Mapping[Series, float], is_complete: bool) -> set[alerts.Key]:
        """List the notified alerts that cannot be evaluated now, and so must not be reported as resolved."""
        unanswered = {target.name for target in self._targets if target.problem or not target.has_responded}
        unknown = set()
        for key in self._sent.at.keys() - self.state.alerts.keys():
            series = alerts.series_of(key)
            if series.name == "silence":  # a restart resets its value
                is_unknown = series.of in unanswered
            else:
                is_unknown = not is_complete and series not in values
            if is_unknown:
                unknown.add(key)
        return unknown

    def _latencies(self, now: float) -> dict[Series, float]:
        """Compute each storage's p95 latency, from the one test request or write that each poll makes."""
        quantiles = {
            series: quantile_of(self._probes.values_since(series, now - PROBE_SECONDS), 0.95) for series in self._probes
        }
        return {
            Series("storage_latency_p95", series.of): value for series, value in quantiles.items() if value is not None
        }

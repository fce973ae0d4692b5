"""Ask the Prefect server for Tiering's failed, crashed and late flow runs, and report them as metrics."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta

from tiering.config.prefect_api import Entry, PrefectServer
from tiering.model.watched import Sample, Series

METRICS = {"FAILED": "run_failed", "CRASHED": "run_crashed"}
SCHEDULED_AGE_MAX = timedelta(days=35)
MANUAL_AGE_MAX = timedelta(days=1)
"""How long a failed run is reported, for scheduled and for unscheduled deployments.

Without an active schedule, there may never be a later run that resolves the failure.
"""

FINDINGS = ("log-gaps/all", "replication/all")
"""Deployments whose failed runs are ignored, because another alert reports the same problem.

That alert is ArchiveGap, MonitorSilent, or an alert on a region's lag.
"""

SETUP_TIME = timedelta(hours=1)
"""How long after a deployment's creation its runs may fail unreported because Tiering is not installed.

`tiering up` starts the schedules before `tiering install` can run.
"""

REFUSALS = ("Validation of flow parameters failed", "Flow run encountered an exception: BadArgument:")
"""Prefixes of a flow run's message when Prefect or Tiering has rejected its parameters."""

NOTIFY_TASK = "notify"
DEPLOYMENTS_SECONDS = 300.0
"""How long the list of deployments is reused: reading it costs the server far more than filtering runs."""

PAGE_RUNS = 20


class RunCollector:
    """A callable that reports failed, crashed and late flow runs as metrics. Not thread-safe.

    It reads only Tiering's deployments, because other projects may share the Prefect server.
    """

    def __init__(self, server: PrefectServer) -> None:
        self._server = server
        self._deployments: dict[str, Entry] = {}
        self._names: dict[str, str] = {}
        self._read_at = 0.0
        self._resolved: dict[Series, str] = {}
        """For each series, the end time of the newest failed run that a later successful run has resolved."""

    def __call__(self) -> Sample:
        """Query Prefect, and return the metrics on failed, crashed and late runs.

        Raises:
            TieringError: the server does not respond, or refuses the login.
        """
        now = datetime.now(UTC)
        self._read_deployments()
        values = self._measure_lateness(now)
        details = {}
        notified = set()
        for state_type, metric in METRICS.items():
            for run in self._newest_runs(state_type, now - SCHEDULED_AGE_MAX):
                series = Series(metric, self._names[run["deployment_id"]])
                if state_type == "FAILED" and series.of in FINDINGS:
                    continue
                values[series] = float(self._is_unresolved(series, run, now))
                if values[series]:
                    details[series] = f"Run '{run['name']}': {_message_of(run)}"
                    if state_type == "FAILED" and self._has_notified(run):
                        notified.add(series)
        return Sample(values, details=details, notified=frozenset(notified))

    def _read_deployments(self) -> None:
        if self._deployments and time.monotonic() - self._read_at < DEPLOYMENTS_SECONDS:
            return
        deployments = self._server.own_deployments_by_name()
        self._deployments = {deployment["id"]: deployment for deployment in deployments.values()}
        self._names = {deployment["id"]: name for name, deployment in deployments.items()}
        self._read_at = time.monotonic()

    def _measure_lateness(self, now: datetime) -> dict[Series, float]:
        if not self._deployments:
            return {}  # zero would say that the runs start on time
        delay = 0.0
        late_filter = {"deployment_id": {"any_": list(self._deployments)}, "state": {"name": {"any_": ["Late"]}}}
        count = self._server.request("POST", "/flow_runs/count", {"flow_runs": late_filter})
        for run in self._filter_runs(late_filter, "NEXT_SCHEDULED_START_TIME_ASC", 1) if count else ():
            due_at = datetime.fromisoformat(run["next_scheduled_start_time"] or run["expected_start_time"])
            delay = max(0.0, (now - due_at).total_seconds())
        return {Series("late_runs"): float(count), Series("run_delay"): delay}

    def _newest_runs(self, state_type: str, since: datetime) -> Iterator[Entry]:
        """Yield each deployment's newest run of a state type, in few requests however many runs there are."""
        remaining = set(self._deployments)
        mistyped_ids: list[str] = []
        while remaining and (runs := self._ended_runs(remaining, state_type, since.isoformat(), mistyped_ids)):
            for run in runs:
                if _is_mistyped(run, self._deployments[run["deployment_id"]]):
                    mistyped_ids.append(run["id"])
                elif run["deployment_id"] in remaining:
                    remaining.remove(run["deployment_id"])
                    yield run
            if len(runs) < PAGE_RUNS:
                return

    def _is_unresolved(self, series: Series, failure: Entry, now: datetime) -> bool:
        """Return whether a failed run should still be reported, because no successful run has followed it.

        A successful dry run does not resolve the failure of a real run.
        """
        deployment = self._deployments[failure["deployment_id"]]
        is_scheduled = not deployment["paused"] and any(schedule["active"] for schedule in deployment["schedules"])
        ended_at = datetime.fromisoformat(failure["end_time"])
        if not is_scheduled and now - ended_at > MANUAL_AGE_MAX:
            return False
        is_during_setup = ended_at - datetime.fromisoformat(deployment["created"]) < SETUP_TIME
        if is_during_setup and lacks_installation(failure):
            return False
        if self._resolved.get(series) == failure["end_time"]:
            return False
        good_runs = self._ended_runs([deployment["id"]], "COMPLETED", failure["end_time"])
        if any(failure["parameters"].get("dry_run") or not run["parameters"].get("dry_run") for run in good_runs):
            self._resolved[series] = failure["end_time"]
            return False
        return True

    def _has_notified(self, run: Entry) -> bool:
        """Return whether a flow run sent its own notification in its last attempt, as a recovery test does."""
        tasks = {"name": {"like_": NOTIFY_TASK}, "state": {"type": {"any_": ["COMPLETED"]}}}
        filters = {"flow_runs": {"id": {"any_": [run["id"]]}}, "task_runs": tasks}
        return any(
            task["name"].partition("-")[0] == NOTIFY_TASK and task["flow_run_run_count"] == run["run_count"]
            for task in self._server.request("POST", "/task_runs/filter", filters)
        )

    def _ended_runs(
        self, deployment_ids: Collection[str], state_type: str, since: str, skipped_ids: Collection[str] = ()
    ) -> list[Entry]:
        """List the runs that have ended in a state type since a time, newest first."""
        filters = {
            "id": {"not_any_": list(skipped_ids)},
            "deployment_id": {"any_": list(deployment_ids)},
            "state": {"type": {"any_": [state_type]}},
            "end_time": {"after_": since},
        }
        return self._filter_runs(filters, "END_TIME_DESC", PAGE_RUNS)

    def _filter_runs(self, filters: Entry, order: str, limit: int) -> list[Entry]:
        body = {"flow_runs": filters, "sort": order, "limit": limit}
        return list(self._server.request("POST", "/flow_runs/filter", body))


def lacks_installation(run: Entry) -> bool:
    """Return whether a run has failed because `tiering install` had not been run."""
    return "`tiering install`" in _message_of(run)


def _is_mistyped(run: Entry, deployment: Entry) -> bool:
    """Return whether a manually started run with custom parameters was rejected because of its parameters.

    Such a run needs no alert, because the person who started it sees the error.
    """
    usual = deployment["parameters"] or {}
    has_own_values = any(value not in (None, usual.get(name)) for name, value in run["parameters"].items())
    return has_own_values and not run["auto_scheduled"] and _message_of(run).startswith(REFUSALS)


def _message_of(run: Entry) -> str:
    return str((run["state"] or {}).get("message") or "the run has no message")

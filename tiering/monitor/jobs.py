"""Collect metrics on whether what the policy asks for happens, no matter if Prefect or a command does it."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta

from tiering import errors
from tiering.config.prefect_api import Entry, PrefectServer, read_mark
from tiering.context.jobs import find_start_of_jobs, list_jobs
from tiering.model import ColdRows
from tiering.model.jobs import JobRecord
from tiering.model.watched import Sample, Series
from tiering.monitor.cold_rows import SERVICE_REMEDY, check_service
from tiering.monitor.plan.jobs import find_deadline, find_deployed_deadline
from tiering.monitor.runs import PAGE_RUNS
from tiering.policy.deployments import Deployment
from tiering.settings import Settings
from tiering.stores.ledger.jobs import read_job_records, read_start_of_records, start_records
from tiering.stores.opening import Stores
from tiering.stores.servers.heartbeat import PostgresBeats

CHECKED_BY_HEALTH = "log-gaps/all"
"""The job that is not needed without Prefect, because `tiering health` makes the same check."""

HEARTBEAT_AGE_MAX = timedelta(minutes=2)
RUNS_KEPT_MIN = timedelta(days=7)
"""How long every Prefect server is assumed to keep its finished runs."""


class JobCollector:
    """A callable that reports the scheduled jobs that are overdue, or that have failed in a command. Not thread-safe.

    Only such jobs get a series, because a policy may have dozens.
    """

    def __init__(self, settings: Settings, stores: Stores, server: PrefectServer | None, *, records: bool) -> None:
        self._may_record = records
        self._settings = settings
        self._stores = stores
        self._server = server
        self._completed_at: dict[str, datetime] = {}
        """For each deployment's id, the end of the newest completed run that was seen."""

    def __call__(self) -> Sample:
        """Return the metrics `job_overdue` and `job_failed`."""
        now = datetime.now(UTC)
        jobs = list_jobs(self._settings)
        with self._stores.warm.transaction("inspect", "the jobs", read_only=True) as connection:
            records = read_job_records(connection)
            recorded_since = read_start_of_records(connection)
        # Nothing is known of the time before the records, in which every job may have run.
        waiting_since = find_start_of_jobs(self._settings, recorded_since or self._start_records(now))
        deployments = self._server.own_deployments_by_name() if self._server else {}
        known_since = self._find_start_of_runs(now) if deployments else now
        details = {}
        notified = set()
        for job in jobs:
            name = job.full_name
            record = records.get(name, JobRecord())
            deployment = deployments.get(name)
            if record.failed_at and not (deployment and self._has_run_since(deployment, record.failed_at)):
                details[Series("job_failed", name)] = f"To repeat it, run `{job.command}`. {record.problem}"
                if record.notified_at:
                    notified.add(Series("job_failed", name))
            if deployment:
                detail = self._describe_deployed(job, deployment, record, known_since, now)
            elif deployments or name == CHECKED_BY_HEALTH:
                continue  # DeploymentsOutdated reports a missing deployment, unless prefect.yaml removes it
            else:
                detail = _describe_undeployed(job, record.succeeded_at or waiting_since, now)
            if detail:
                details[Series("job_overdue", name)] = detail
        return Sample(dict.fromkeys(details, 1.0), details=details, notified=frozenset(notified))

    def _start_records(self, now: datetime) -> datetime:
        if self._may_record:
            # A role that may only read leaves this to the first job.
            with suppress(errors.TieringError), self._stores.warm.transaction("record", "the jobs") as connection:
                start_records(connection)
        return now

    def _find_start_of_runs(self, now: datetime) -> datetime:
        """Return since when Prefect still has its finished runs, which it deletes after a time of its own."""
        assert self._server is not None
        body = {"flow_runs": {"state": {"type": {"any_": ["COMPLETED"]}}}, "sort": "START_TIME_ASC", "limit": 1}
        for run in self._server.request("POST", "/flow_runs/filter", body):
            return min(datetime.fromisoformat(run["end_time"] or run["created"]), now - RUNS_KEPT_MIN)
        return datetime.min.replace(tzinfo=UTC)  # no job at all has succeeded

    def _describe_deployed(
        self, job: Deployment, deployment: Entry, record: JobRecord, known_since: datetime, now: datetime
    ) -> str:
        if deployment["schedules"]:
            deadline = find_deployed_deadline(deployment["schedules"], now, known_since)
        elif (read_mark(deployment) or {}).get("schedules"):  # somebody has deleted them in Prefect
            deadline = find_deadline(job.schedules, now, known_since)
        else:
            return ""
        # A deployment may have existed for months before it got this schedule.
        created_at = max(datetime.fromisoformat(entry["created"]) for entry in [deployment, *deployment["schedules"]])
        if deadline < known_since or max(created_at, record.succeeded_at or created_at) >= deadline:
            return ""
        if self._has_run_since(deployment, deadline):
            return ""
        is_on = not deployment["paused"] and any(schedule["active"] for schedule in deployment["schedules"])
        advice = "Check its runs in Prefect" if is_on else "Its schedule is off in Prefect"
        return f"It has not succeeded since before {deadline:%F %H:%M} UTC. {advice}."

    def _has_run_since(self, deployment: Entry, since: datetime) -> bool:
        """Return whether a real run has completed since then, or is running. A run that hangs is stopped, and fails."""
        assert self._server is not None
        if self._completed_at.get(deployment["id"], since) > since:
            return True
        filters = {"deployment_id": {"any_": [deployment["id"]]}, "state": {"type": {"any_": ["COMPLETED", "RUNNING"]}}}
        body = {"flow_runs": filters, "sort": "START_TIME_DESC", "limit": PAGE_RUNS}
        for run in self._server.request("POST", "/flow_runs/filter", body):
            if run["parameters"].get("dry_run"):
                continue
            if run["state_type"] == "RUNNING":
                return True
            if run["end_time"] and (ended_at := datetime.fromisoformat(run["end_time"])) > since:
                self._completed_at[deployment["id"]] = ended_at
                return True
        return False


def _describe_undeployed(job: Deployment, waiting_since: datetime, now: datetime) -> str:
    if waiting_since >= find_deadline(job.schedules, now):
        return ""
    advice = "Only Prefect runs it, so run `tiering up`"
    if job.command:
        advice = f"Prefect does not run it. Run `{job.command}`, and check your crontab"
    return f"It has not succeeded since {waiting_since.astimezone(UTC):%F %H:%M} UTC. {advice}."


def collect_stopped_services(settings: Settings, stores: Stores) -> Sample:
    """Report the heartbeat and the lake service if the policy needs them in vain. ArchiveGap covers the archivers."""
    details = {}
    if any(job.flow == "dr-drill" for job in list_jobs(settings)):
        beats = PostgresBeats("postgresql", stores.hot).read(1)
        if not beats or datetime.now(UTC) - beats[0].at > HEARTBEAT_AGE_MAX:
            details[Series("service_stopped", "heartbeat")] = "Drills need `tiering heartbeat` to measure lost writes."
    for dataset in stores.policies.datasets:
        if dataset.cold_rows is not ColdRows.READ:
            continue
        with suppress(errors.PermanentError):  # the dataset is not installed yet
            if (remark := check_service(stores, dataset)).remedy == SERVICE_REMEDY:
                details[Series("service_stopped", "lake-service")] = f"{remark.text}. It needs `tiering lake serve`."
                break
    return Sample(dict.fromkeys(details, 1.0), details=details)

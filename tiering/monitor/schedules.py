"""Find paused schedules and stalled moves, by comparing Prefect's schedules and runs with Tiering's metadata.

`tiering doctor`, the overview page and `tiering backups` use these read-only checks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

from tiering import errors
from tiering.config.prefect_api import Entry, PrefectServer
from tiering.lifecycle.planning import read_active_pins, read_expiry_reference, survey_dataset, with_age_rule
from tiering.model import Dataset, Transition
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.monitor.plan.schedules import (
    STALL_RUNS,
    DatasetProgress,
    RecentRuns,
    SchedulePause,
    StalledUnits,
    find_stalls,
)
from tiering.monitor.runs import PAGE_RUNS, lacks_installation
from tiering.settings import load_prefect_server
from tiering.stores.ledger.audit import last_released_at
from tiering.stores.ledger.space import waits_for_budget
from tiering.stores.ledger.statistics import move_times
from tiering.stores.opening import Stores

_TRANSITIONS_BY_FLOW = {transition.value: transition for transition in Transition}


@dataclass(frozen=True, slots=True)
class ScheduleFindings:
    """The paused schedules, and the time ranges that are due to move but are not moving."""

    pauses: Sequence[SchedulePause] = ()
    stalls: Sequence[StalledUnits] = ()


def inspect_schedules(stores: Stores, policy_file: Path, now: datetime) -> ScheduleFindings:
    """Find the paused schedules, and the time ranges that are due to move but are not moving.

    The result is empty if no Prefect server is configured.

    Raises:
        TieringError: Prefect does not respond, or refuses the login.
    """
    server = load_prefect_server()
    if server is None:
        return ScheduleFindings()
    with closing(server):
        server.check()  # it has a short timeout
        deployments = server.own_deployments_by_name()
        pauses = _find_pauses(server, deployments)
        # Runs under an earlier policy say nothing about what this one makes due.
        runs = _read_move_runs(server, deployments, datetime.fromtimestamp(policy_file.stat().st_mtime, UTC))
    stalls: list[StalledUnits] = []
    for dataset in stores.policies.datasets:
        if dataset.is_tiered:
            with suppress(errors.TieringError):  # the data map and the other checks report it
                stalls += _find_dataset_stalls(stores, dataset, runs, now)
    return ScheduleFindings(pauses, stalls)


def check_schedules(stores: Stores, policy_file: Path) -> Iterator[DoctorRemark]:
    """Report paused schedules and stalled moves for `tiering doctor`.

    Their verdict is only LIMIT, because a pause may be intentional and a stall is only inferred.
    """
    with suppress(errors.TieringError):  # the check of Prefect reports it
        findings = inspect_schedules(stores, policy_file, datetime.now(UTC))
        for pause in findings.pauses:
            yield DoctorRemark("prefect", "schedules", DoctorVerdict.LIMIT, pause.text, pause.remedy)
        for stall in findings.stalls:
            yield DoctorRemark(stall.dataset, "progress", DoctorVerdict.LIMIT, stall.text, stall.remedy)


def read_pause_causes() -> dict[str, str]:
    """Return why each paused deployment is paused; empty if Prefect is not configured or cannot be read."""
    causes: dict[str, str] = {}
    with suppress(errors.TieringError):
        if server := load_prefect_server():
            with closing(server):
                server.check()
                for pause in _find_pauses(server, server.own_deployments_by_name()):
                    causes |= dict.fromkeys(pause.deployments, pause.cause)
    return causes


def _find_pauses(server: PrefectServer, deployments: Mapping[str, Entry]) -> list[SchedulePause]:
    scheduled = {name: entry for name, entry in sorted(deployments.items()) if entry["schedules"]}
    queues = {(entry["work_pool_name"], entry["work_queue_name"]) for entry in scheduled.values()}
    queue_pauses = {(pool, queue): _find_queue_pause(server, pool, queue) for pool, queue in queues if pool}
    names: dict[tuple[str, str], list[str]] = {}
    for name, entry in scheduled.items():
        pause = _find_own_pause(entry) or queue_pauses.get((entry["work_pool_name"], entry["work_queue_name"]))
        if pause:
            names.setdefault(pause, []).append(name)
    return [SchedulePause(cause, remedy, tuple(paused)) for (cause, remedy), paused in names.items()]


def _find_own_pause(deployment: Entry) -> tuple[str, str] | None:
    remedy = "Unless that is intended, switch it on under Deployments in Prefect's UI."
    if deployment["paused"]:
        return "the deployment is paused", remedy
    if not all(schedule["active"] for schedule in deployment["schedules"]):
        return "a schedule is paused", remedy
    return None


def _find_queue_pause(server: PrefectServer, pool: str, queue: str | None) -> tuple[str, str] | None:
    pool_entry = server.find("/work_pools", pool)
    if pool_entry and pool_entry["is_paused"]:
        return f"the work pool {pool} is paused", f"Run `prefect work-pool resume {pool}`."
    queue_entry = server.find(f"/work_pools/{quote(pool)}/queues", queue) if queue else None
    if queue_entry and queue_entry["is_paused"]:
        return f"the work queue {queue} is paused", f"Run `prefect work-queue resume {queue} --pool {pool}`."
    return None


def _read_move_runs(
    server: PrefectServer, deployments: Mapping[str, Entry], since: datetime
) -> dict[Transition, list[Entry]]:
    """Read the newest finished flow runs of each deployment that moves data between tiers."""
    runs: dict[Transition, list[Entry]] = {}
    for name, deployment in deployments.items():
        if transition := _TRANSITIONS_BY_FLOW.get(name.partition("/")[0]):
            filters = {
                "deployment_id": {"any_": [deployment["id"]]},
                "state": {"type": {"any_": ["COMPLETED", "FAILED", "CRASHED"]}},
                "expected_start_time": {"after_": since.isoformat()},
            }
            body = {"flow_runs": filters, "sort": "EXPECTED_START_TIME_DESC", "limit": PAGE_RUNS}
            runs.setdefault(transition, []).extend(server.request("POST", "/flow_runs/filter", body))
    return runs


def _find_dataset_stalls(
    stores: Stores, dataset: Dataset, runs: Mapping[Transition, Sequence[Entry]], now: datetime
) -> list[StalledUnits]:
    recent = {}
    for transition, entries in runs.items():
        last_runs = sorted((run for run in entries if _covers(run, dataset)), key=_due_at)[-STALL_RUNS:]
        if len(last_runs) == STALL_RUNS:
            have_failed = all(run["state_type"] != "COMPLETED" for run in last_runs)
            recent[transition] = RecentRuns(_due_at(last_runs[0]), have_failed)
    if not recent:
        return []
    residences, newest = survey_dataset(stores, dataset, is_routine=True)
    family = [member.name for member in stores.policies.datasets if member.root.name == dataset.root.name]
    with stores.warm.transaction("list moves of", dataset.name, read_only=True) as connection:
        if newest is None or waits_for_budget(connection, family):  # a run fails if that lasts too long
            return []
        moved_at = move_times(connection, dataset.name, min(last.since for last in recent.values()))
        if released_at := last_released_at(connection, family):
            recent = {transition: last for transition, last in recent.items() if last.since > released_at}
    dataset = with_age_rule(stores, dataset)
    until = read_expiry_reference(stores, dataset, residences, newest, now) if dataset.ages_by_calendar else None
    progress = DatasetProgress(dataset, residences, newest, moved_at, read_active_pins(stores, dataset, now), until)
    return list(find_stalls(progress, recent, now))


def _covers(run: Entry, dataset: Dataset) -> bool:
    """Return whether a flow run should have moved this dataset's data that was due when the run started."""
    parameters = run["parameters"]
    if parameters.get("dry_run") or parameters.get("at") or lacks_installation(run):
        return False
    is_of_class = parameters.get("data_class") in (None, dataset.policy.name)
    return is_of_class and parameters.get("dataset") in (None, dataset.name, dataset.root.name)


def _due_at(run: Entry) -> datetime:
    return datetime.fromisoformat(run["expected_start_time"])

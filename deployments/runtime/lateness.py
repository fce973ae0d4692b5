"""Skip the scheduled flow runs that have piled up during downtime, except for the newest run of each schedule.

The older runs are marked as Skipped. No work is lost, because each of Tiering's flows processes everything that is due
at the time when it runs.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.filters import (
    FlowRunFilter,
    FlowRunFilterDeploymentId,
    FlowRunFilterExpectedStartTime,
    FlowRunFilterState,
    FlowRunFilterStateType,
)
from prefect.client.schemas.objects import FlowRun, StateType
from prefect.client.schemas.sorting import FlowRunSort
from prefect.states import Cancelled

from tiering.config.prefect_api import Entry, read_mark

LATE = timedelta(seconds=60)


def skip_if_superseded(client: SyncPrefectClient, run: FlowRun, deployment: Entry, now: datetime | None = None) -> bool:
    """Mark all but the newest of a schedule's late runs as Skipped; return whether this run is one of them."""
    now = now or datetime.now(UTC)
    if not run.auto_scheduled or run.expected_start_time is None or run.expected_start_time > now - LATE:
        return False
    if not read_mark(deployment):
        return False  # another project uses our pool
    late_runs = [sibling for sibling in _list_due_runs(client, run, now) if sibling.id != run.id]
    newest = max([run, *late_runs], key=_expected_start)
    name = f"{client.read_flow(run.flow_id).name}/{deployment['name']}"
    for sibling in [run, *late_runs]:
        if sibling is not newest:
            _mark_skipped(client, sibling, name, newest)
    return newest is not run


def _mark_skipped(client: SyncPrefectClient, run: FlowRun, deployment: str, newest: FlowRun) -> None:
    due_at = f"{_expected_start(run):%F %H:%M}Z"
    newest_due_at = f"{_expected_start(newest):%F %H:%M}Z"
    message = f"Due at {due_at}, but not started before the run of {newest_due_at}, which does the same work."
    client.set_flow_run_state(run.id, Cancelled(name="Skipped", message=message))
    # A flow names its run when it starts, so this one still has a random name.
    client.update_flow_run(run.id, name=f"{deployment} {due_at}: overdue, skipped")


def _list_due_runs(client: SyncPrefectClient, run: FlowRun, now: datetime) -> list[FlowRun]:
    """List the runs of the same schedule that are due but have not started."""
    runs = client.read_flow_runs(
        flow_run_filter=FlowRunFilter(
            deployment_id=FlowRunFilterDeploymentId(any_=[run.deployment_id]),  # type: ignore[list-item]
            state=FlowRunFilterState(type=FlowRunFilterStateType(any_=[StateType.SCHEDULED])),
            expected_start_time=FlowRunFilterExpectedStartTime(before_=now),  # type: ignore[arg-type]
        ),
        sort=FlowRunSort.EXPECTED_START_TIME_DESC,
    )
    return [sibling for sibling in runs if sibling.auto_scheduled and sibling.parameters == run.parameters]


def _expected_start(run: FlowRun) -> datetime:
    assert run.expected_start_time is not None
    return run.expected_start_time

"""End the flow runs that a crash left unfinished in Prefect, and free the concurrency slots that no run holds.

Such a run or slot blocks all later runs of its deployment. Two other mechanisms cover most cases, but not all. `tiering
up` clears runs and slots before it starts its workers (`runs.reconcile`), but a container cannot do that, because other
workers may be alive. An automation in automations.yaml marks a run as Crashed when its heartbeats stop, but never fires
if the Prefect server lost the event that arms it. The check in this module depends only on the Prefect server's
database.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

from deployments.runs import (
    crash_children,
    find_crashed_with_open_tasks,
    find_leaked_slots,
    free_slots,
    mark_crashed,
    read_runs,
)
from tiering.config.prefect_api import UNFINISHED, Entry, PrefectServer

SILENCE_MAX = timedelta(minutes=10)
"""How long a flow run may send no heartbeat before it is presumed dead.

This is twenty heartbeats, and twice the time after which an automation reschedules a run that has not started.
"""


class LostRuns:
    """Marks flow runs without heartbeats as Crashed, and frees concurrency slots that no run holds.

    It acts only on what two consecutive checks find, because live runs need time to report after a server outage.
    """

    def __init__(self) -> None:
        self._state_ids: set[str] = set()
        self._limit_versions: set[tuple[str, str]] = set()

    def check(self, server: PrefectServer, now: datetime) -> Iterator[str]:
        """Look once for dead flow runs and leaked concurrency slots in Tiering's deployments. Yield a message for each
        repair.
        """
        deployments = server.read_own_deployments()
        silent_runs = [run for run in read_runs(server, deployments, UNFINISHED) if _is_silent(server, run, now)]
        for run in silent_runs:
            if run["state_id"] in self._state_ids:
                cause = f"{run['state_name']} without a heartbeat for {SILENCE_MAX.total_seconds() / 60:.0f} minutes"
                mark_crashed(server, [run], f"{cause}. The next run resumes its work.")
                yield f"marked the run {run['name']} as Crashed: {cause}"
        self._state_ids = {run["state_id"] for run in silent_runs}

        for run in find_crashed_with_open_tasks(server, deployments):
            crash_children(server, [run], "Its flow run has crashed.")
            yield f"marked the unfinished task runs of {run['name']} as Crashed"

        leaked = find_leaked_slots(server, deployments)
        for deployment in leaked:
            if _limit_version(deployment) in self._limit_versions:
                free_slots(server, deployment)
                yield f"freed a concurrency slot of {deployment['entrypoint']}/{deployment['name']} that no run held"
        self._limit_versions = {_limit_version(deployment) for deployment in leaked}


def _limit_version(deployment: Entry) -> tuple[str, str]:
    limit = deployment["global_concurrency_limit"]
    return limit["id"], limit["updated"]


def _is_silent(server: PrefectServer, run: Entry, now: datetime) -> bool:
    since = now - SILENCE_MAX
    if datetime.fromisoformat(run["state"]["timestamp"]) > since:
        return False
    heartbeats = {
        "occurred": {"since": since.isoformat(), "until": (now + SILENCE_MAX).isoformat()},
        "event": {"name": ["prefect.flow-run.heartbeat"]},
        "resource": {"id": [f"prefect.flow-run.{run['id']}"]},
    }
    return not server.request("POST", "/events/filter", {"filter": heartbeats, "limit": 1})["events"]

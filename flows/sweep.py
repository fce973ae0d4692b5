"""The flow that deletes superseded copies after their undo window, and the leftovers of crashed runs."""

from __future__ import annotations

from prefect import State, flow, runtime
from prefect.states import Completed
from pydantic import AwareDatetime

from flows.lifecycle import name_run, owner, run_now
from tasks import report
from tasks.lifecycle import sweep_copies
from tiering.model.text import plural


@flow(name="sweep", flow_run_name=name_run)
def sweep(at: AwareDatetime | None = None, dry_run: bool = False) -> State[None]:
    """Delete superseded copies whose undo window is over, and the leftovers of crashed runs.

    Args:
        at: the run's time, with time zone; default: when the run was scheduled.
        dry_run: list what would be deleted, and delete nothing.
    """
    swept = sweep_copies(run_now(at), owner(), dry_run)
    report.show_swept(runtime.flow_run.flow_name, swept, dry_run)
    return Completed(message=f"{plural(len(swept), 'copy', 'copies')} {'to delete' if dry_run else 'deleted'}")

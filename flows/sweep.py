"""The Prefect flow for the cleanup job (the sweep), which deletes data that is no longer needed.

A move between tiers keeps the old copy of the data for a while, so that the move can be undone. This flow deletes such
copies once that period is over. It also deletes what crashed runs have left behind.
"""

from __future__ import annotations

from prefect import runtime
from pydantic import AwareDatetime

from flows.runs import conclude_run, flow, name_run, owner, run_now
from tasks import report
from tasks.sweep import sweep_copies
from tiering.model.results import FlowResult
from tiering.model.text import plural


@flow(name="sweep", flow_run_name=name_run)
def sweep(at: AwareDatetime | None = None, dry_run: bool = False) -> FlowResult:
    """Permanently delete the old copies that are no longer kept for undo, and anything that crashed runs left.

    Args:
        at: Treat this as the current time, and delete NOW what would be due then. Changes are real and happen now. The
            time must include a time zone. It does not schedule the run.
        dry_run: Show what would be done in an artifact, without changing anything.
    """
    results = sweep_copies(run_now(at), owner(), dry_run)
    report.show_swept(runtime.flow_run.flow_name, results, dry_run)
    count = sum(not item.is_kept for item in results)
    summary = f"{plural(count, 'copy', 'copies')} {'to delete' if dry_run else 'deleted'}"
    if kept := [item for item in results if item.is_kept]:
        summary += f"; {len(kept):,} kept, the first because: {kept[0].reason.removeprefix('kept: ')}"
    return conclude_run(FlowResult(summary, count))

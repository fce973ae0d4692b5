"""The flow that finds and repairs missing and damaged lake objects."""

from __future__ import annotations

from flows.runs import completed, failed, flow, name_run, owner
from tasks.scrub import scrub_lake, show_scrubbed
from tasks.stages import run_stage
from tiering.model.scrub import BUDGET_GIB, ScrubReport


@flow(name="scrub", flow_run_name=name_run)
def scrub(dataset: str | None = None, budget_gib: float = BUDGET_GIB, dry_run: bool = False) -> ScrubReport:
    """Check that every lake object exists, read those that were verified longest ago, and repair damage.

    The run ends as Failed if damage remains; its artifact lists the objects.

    Args:
        dataset: only this dataset. Default: all.
        budget_gib: read at most this many GiB.
        dry_run: list the damage, and record and repair nothing.
    """
    report = run_stage(scrub_lake, owner(), dataset, budget_gib, dry_run).result
    show_scrubbed(report)
    return failed(report, report.summary) if report.unrepaired else completed(report, report.summary)

"""The Prefect flow that checks the data files on S3, and repairs the files that are missing or damaged."""

from __future__ import annotations

from flows.runs import completed, failed, flow, name_run, owner
from tasks.scrub import scrub_lake, show_scrubbed
from tasks.stages import run_stage
from tiering.model.scrub import BUDGET_GIB, ScrubReport


@flow(name="scrub", flow_run_name=name_run)
def scrub(dataset: str | None = None, budget_gib: float = BUDGET_GIB, dry_run: bool = False) -> ScrubReport:
    """Find missing or damaged data files on S3, and repair them.

    The run checks that every object exists, and reads the objects that have gone longest without being verified. If
    damage remains, the run ends as Failed, and its artifact lists the objects.

    Args:
        dataset: Limit the run to this dataset.
        budget_gib: Read at most this many GiB.
        dry_run: Report the damage, without recording or repairing it.
    """
    report = run_stage(scrub_lake, owner(), dataset, budget_gib, dry_run).result
    show_scrubbed(report)
    return failed(report, report.summary) if report.unrepaired else completed(report, report.summary)

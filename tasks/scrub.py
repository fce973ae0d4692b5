"""The Prefect task that checks the Parquet files on S3 for damage and repairs them, and its artifact."""

from __future__ import annotations

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT
from tasks.outcomes import failed_if
from tasks.stores import open_task_stores
from tiering import recovery
from tiering.model.scrub import ScrubReport


@task(name="scrub lake", **EFFECT)
def scrub_lake(owner: str, dataset: str | None, budget_gib: float, dry_run: bool) -> ScrubReport:
    """Check the Parquet files on S3 for damage, and repair the damaged ones. The task fails if any damage remains."""
    with open_task_stores() as stores:
        report = recovery.run_scrub(stores, owner, dataset=dataset, budget_gib=budget_gib, dry_run=dry_run)
    return failed_if(report.summary if report.unrepaired else None, report)


def show_scrubbed(report: ScrubReport) -> None:
    """Publish the missing and damaged objects, if there are any."""
    rows = [
        {
            "subject": damaged.subject,
            "finding": damaged.finding,
            "intact copy": damaged.repaired_from,
            "remedy": damaged.remedy,
        }
        for damaged in report.damaged
    ]
    if rows:
        publish_table(rows, artifact_key("scrub"), f"Result: {report.summary}.")

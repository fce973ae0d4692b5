"""Prefect tasks and the artifact for a repair, which copies rows from a backup back into production.

Row values are never sent to Prefect, because an erasure of personal data could not remove them there.
"""

from __future__ import annotations

from contextlib import ExitStack
from datetime import UTC, datetime

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import ONCE, OPENING
from tasks.watchdog import watch_progress
from tiering import repair
from tiering.context import load_policies
from tiering.model.plain import plain
from tiering.model.repair import RepairReport, RepairRequest
from tiering.settings import load_settings


@task(name="compare with a side copy", task_run_name="compare with a side copy", **OPENING)
@watch_progress()
def compare_rows(resources: ExitStack, request: RepairRequest) -> tuple[repair.api.Repair, RepairReport]:
    """Restore a temporary copy of the database, and compare it with production.

    The copy exists until `resources` is closed.
    """
    from tiering.stores.opening import open_stores

    settings = load_settings()
    stores = resources.enter_context(open_stores(settings, load_policies(settings.policies)))
    side_copy = resources.enter_context(repair.api.open_repair(stores, request, datetime.now(UTC)))
    return side_copy, side_copy.report()


@task(name="put rows back", task_run_name="put rows back", **ONCE)
@watch_progress()
def put_rows_back(side_copy: repair.api.Repair, actor: str) -> RepairReport:
    """Write the approved rows from the restored copy back to production."""
    return side_copy.apply(datetime.now(UTC), actor)


def show_repair(report: RepairReport) -> None:
    """Publish a Prefect artifact with the repair's row counts for each table."""
    rows = [
        {"table": table.table, **plain(table.counts), "inserted": table.inserted, "replaced": table.replaced}
        for table in report.tables
    ]
    publish_table(rows, artifact_key("repair"), " ".join([f"{report.action}.", *report.obstacles, *report.warnings]))

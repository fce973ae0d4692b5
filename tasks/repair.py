"""Prefect tasks and the artifact for a repair. No row's values reach Prefect, where an erasure cannot follow them."""

from __future__ import annotations

from datetime import UTC, datetime

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import ONCE
from tasks.stages import held_resource, hold_resource
from tasks.watchdog import watch_progress
from tiering.model.plain import plain
from tiering.model.repair import RepairReport, RepairRequest


@task(name="compare with a side copy", task_run_name="compare with a side copy", **ONCE)
@watch_progress()
def compare_rows(request: RepairRequest) -> RepairReport:
    """Restore a side copy, which stays until the flow's `resource_scope` ends, and compare it with production."""
    from tiering.context import load_policies
    from tiering.repair.api import open_repair
    from tiering.settings import load_settings
    from tiering.stores.opening import open_stores

    settings = load_settings()
    stores = hold_resource(open_stores(settings, load_policies(settings.policies)))
    return hold_resource(open_repair(stores, request, datetime.now(UTC))).report()


@task(name="put rows back", task_run_name="put rows back", **ONCE)
@watch_progress()
def put_rows_back(actor: str) -> RepairReport:
    """Write the approved rows."""
    from tiering.repair.api import Repair

    return held_resource(Repair).apply(datetime.now(UTC), actor)


def show_repair(report: RepairReport) -> None:
    """Publish the counts of each table."""
    rows = [
        {"table": table.table, **plain(table.counts), "inserted": table.inserted, "replaced": table.replaced}
        for table in report.tables
    ]
    publish_table(rows, artifact_key("repair"), " ".join([f"{report.action}.", *report.obstacles, *report.warnings]))

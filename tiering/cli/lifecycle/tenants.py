"""Let the commands `run`, `plan` and `explain` apply or preview retention periods that differ by tenant.

The code that deletes rows is imported only if a dataset has the setting `tenant_retention`.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from tiering.cli import output
from tiering.cli.common import actor

if TYPE_CHECKING:
    from tiering.model import Dataset
    from tiering.model.tenants import TenantExpiry
    from tiering.stores.opening import Stores


def run_expiry(stores: Stores, now: datetime, dataset: str) -> TenantExpiry:
    """Delete a dataset's rows that are older than their tenant's retention period, showing a progress bar."""
    from tiering.corrections import expire_tenants

    with output.progress(f"expire tenants of {dataset}"):
        return expire_tenants(stores, dataset, now, now, actor())


def preview_expiries(stores: Stores, datasets: Sequence[Dataset], now: datetime) -> list[TenantExpiry]:
    """Count the rows that are past their tenant's retention period, in `datasets` or their top-level parent tables."""
    names = dict.fromkeys(dataset.root.name for dataset in datasets if dataset.root.tenant_retention)
    return [preview_expiry(stores, now, name) for name in names]


def preview_expiry(stores: Stores, now: datetime, dataset: str) -> TenantExpiry:
    """Count a dataset's rows that are past their tenant's retention period, without deleting them."""
    from tiering.corrections import expire_tenants

    return expire_tenants(stores, dataset, now, now, actor(), dry_run=True)


def emit_with_expiries(
    document: object, expiries: Sequence[TenantExpiry], as_json: bool, *tables: output.Table
) -> None:
    """Print a command's result, followed by a report of any rows that are past their tenant's retention period."""
    if expiries:
        document = output.plain(document) | {"tenant_expiries": expiries}
    if rows := [row for expiry in expiries for row in expiry.rows.items()]:
        tables += (output.Table("rows past their tenant's retention", ["unit", "rows"], rows),)
    output.emit(document, as_json, *tables)
    for expiry in expiries:
        output.note(f"{expiry}.")
        output.notes(f"WARNING: {warning}" for warning in expiry.warnings)
        if expiry.is_dry_run:  # a run exits with them
            output.notes(f"WARNING: {problem}" for problem in expiry.problems.values())

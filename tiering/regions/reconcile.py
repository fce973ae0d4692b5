"""The last step of a failover: correct Tiering's metadata to match the data that reached the new region.

This is needed because the region's replicas and mirrored buckets stopped at different points in time.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

from tiering import errors
from tiering.context import load_policies
from tiering.lifecycle import invalidate_cache
from tiering.model.reconcile import Reconciled
from tiering.model.regions import RegionPolicy
from tiering.model.text import plural
from tiering.regions.config import load_all_region_settings
from tiering.settings import RegionSettings, Settings
from tiering.stores.opening import open_region_lake, open_stores
from tiering.stores.owner.take_over import take_over

OLD_REGION_TIMEOUT_SECONDS = 10


def reconcile_region(
    settings: Settings, policy: RegionPolicy, region: str, actor: str, report: Callable[[str], None]
) -> Reconciled | None:
    """Correct Tiering's metadata in the new primary region to match the data that was replicated there.

    This process may run in any region. On failure, report the cause, block data moves and the cleanup job until
    `tiering reconcile` has run, and return None.
    """
    # Imported here, so that the failover itself does not wait for Arrow and Iceberg to load.
    from tiering.erasure.api import reapply_erasures
    from tiering.lifecycle.integrity import declare_divergence
    from tiering.recovery import run_reconciliation

    regions = load_all_region_settings(settings, policy)
    target = regions.pop(region)
    if not (target.hot_pg_url and target.s3_url):
        return None

    overrides = {name: getattr(target, name) for name in RegionSettings.model_fields}
    overrides |= {"warm_pg_url": target.warm_pg_url or target.hot_pg_url, "region": region}
    timeout = OLD_REGION_TIMEOUT_SECONDS
    buckets = {name: lake.with_timeout(timeout) for name, other in regions.items() if (lake := open_region_lake(other))}
    mirrors = {name: bucket for name, bucket in buckets.items() if regions[name].hot_pg_url}

    with open_stores(settings.model_copy(update=overrides), load_policies(settings.policies)) as base_stores:
        stores = replace(base_stores, open_mirrors=lambda: mirrors, open_regions=lambda: buckets)
        try:
            take_over(stores.ownership, actor, needs_every_store=False)
            with suppress(errors.NotFound):  # no ledger is installed
                invalidate_cache(stores)  # this region's cache may have missed writes, or not be a replica at all
            result = run_reconciliation(stores, datetime.now(UTC), actor, reapply_erasures)
        except errors.TieringError as exc:
            with suppress(errors.TieringError):
                declare_divergence(stores, f"{region} has become the primary")
            report(f"Not reconciled: {exc} Moves and the sweep wait until `tiering reconcile` has run in {region}.")
            return None
    # The application's own writes are not counted here, so the summary must not seem to be about them.
    report(f"reconciled the moved data: {result.summary if result.losses else plural(len(result.repairs), 'repair')}")
    return result

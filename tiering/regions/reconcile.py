"""The last step of a failover: reconcile the new primary's stores, whose replicas stopped at different points."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

from tiering import errors
from tiering.context import load_policies
from tiering.lifecycle.cache import invalidate_cache
from tiering.model.reconcile import Reconciled
from tiering.model.regions import RegionPolicy
from tiering.regions.config import load_places
from tiering.settings import RegionSettings, Settings
from tiering.stores.opening import open_region_lake, open_stores
from tiering.stores.owner.take_over import take_over

OLD_REGION_TIMEOUT_SECONDS = 10


def reconcile_region(
    settings: Settings, policy: RegionPolicy, region: str, actor: str, report: Callable[[str], None]
) -> Reconciled | None:
    """Reconcile a region's stores, from wherever this runs. On failure, report why, set the brake and return None."""
    # Imported here, so that the failover itself does not wait for Arrow and Iceberg to load.
    from tiering.erasure.api import reapply
    from tiering.lifecycle.integrity import marks
    from tiering.recovery.reconcile import reconcile

    places = load_places(settings, policy)
    place = places.pop(region)
    if not (place.hot_pg_url and place.s3_url):
        return None
    own = {name: getattr(place, name) for name in RegionSettings.model_fields}
    own |= {"warm_pg_url": place.warm_pg_url or place.hot_pg_url, "region": region}
    timeout = OLD_REGION_TIMEOUT_SECONDS
    buckets = {name: lake.with_timeout(timeout) for name, one in places.items() if (lake := open_region_lake(one))}
    mirrors = {name: bucket for name, bucket in buckets.items() if places[name].hot_pg_url}
    with open_stores(settings.model_copy(update=own), load_policies(settings.policies)) as opened:
        stores = replace(opened, open_mirrors=lambda: mirrors, open_regions=lambda: buckets)
        try:
            take_over(stores.ownership, actor, needs_every_store=False)
            with suppress(errors.NotFound):  # no ledger is installed
                invalidate_cache(stores)  # this region's cache may have missed writes, or not be a replica at all
            done = reconcile(stores, datetime.now(UTC), actor, reapply)
        except errors.TieringError as exc:
            with suppress(errors.TieringError):
                marks.declare(stores, f"{region} has become the primary")
            report(f"Not reconciled: {exc} Moves and the sweep wait until `tiering reconcile` has run in {region}.")
            return None
    report(f"reconciled: {done.summary}")
    return done

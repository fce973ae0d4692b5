"""The steps of `tiering install`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.backup import location
from tiering.backup.api import backed_up_stores
from tiering.context import select_datasets
from tiering.lifecycle import install
from tiering.lifecycle.compliance import erased, holds
from tiering.lifecycle.retention import unusual_expiry
from tiering.lifecycle.schema import creation, live_policies
from tiering.lifecycle.schema.table_layout import require_movable
from tiering.onboarding.buckets import require_capable_buckets, used_buckets
from tiering.settings import Settings
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class InstalledDataset:
    """A dataset's number of columns, and of units that were taken from its late partition."""

    dataset: str
    columns: int
    units_adopted: int


def install_policy(
    settings: Settings,
    stores: Stores,
    now: datetime,
    actor: str,
    warn: Callable[[str], None],
    *,
    data_class: str | None,
    enables_lock: bool,
    allowed_publications: Sequence[str],
) -> list[InstalledDataset]:
    """Create or update the ledger, the buckets, and the tables of one data class or of all. Idempotent."""
    moving = [dataset for dataset in stores.policies.datasets if dataset.is_tiered]
    datasets = select_datasets(stores.policies, data_class=data_class) if data_class else moving
    creation.require_sources(stores, datasets)
    buckets = used_buckets(settings, stores)
    if not stores.ownership.survey(buckets).refusal:  # only the owner may probe, and it does so before it claims
        buckets = require_capable_buckets(buckets, stores.ownership.installation_id())
    creation.require_own_stores(stores)
    install.install_tables(stores, allowed_publications)
    creation.create_buckets(stores, enables_lock=enables_lock)
    if backed_up_stores(settings):
        location.create_bucket(settings)
    buckets = require_capable_buckets(buckets, stores.ownership.installation_id())
    creation.require_own_stores(stores)  # claims the new buckets
    require_capable_buckets(buckets, stores.ownership.installation_id())  # those that are probed by their claim
    holds.reapply_holds(stores, actor)
    erased.synchronize_records(stores)
    live_policies.require_applicable_policies(stores, datasets)
    installed = []
    for dataset in datasets:
        columns = install.install_dataset(stores, dataset)
        install.evolve_lake_table(stores, dataset)
        unusual_expiry.record_retention(stores, dataset)
        adopted = install.prepare_units(stores, dataset, now)
        installed.append(InstalledDataset(dataset.name, len(columns), len(adopted)))
        try:
            require_movable(stores, dataset)
        except errors.SchemaMismatch as exc:  # no failure: containers start the workers and archivers after this
            warn(f"The moves of {dataset.name} are paused: {exc.cause}. {exc.hint}")
    return installed

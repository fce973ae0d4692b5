"""Collect the sizes of the backups and Parquet files, and estimate their running cost.

The estimate is shown on the overview page, and by `tiering plan` and `tiering doctor`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace

from tiering import errors
from tiering.backup import sources_of
from tiering.model.backup import MONTH, BackupStrategy, SourceSizes, StoreName
from tiering.monitor.plan.doctor import DoctorRemark
from tiering.monitor.plan.downloads import DownloadEstimator, count_runs
from tiering.monitor.plan.running_cost import RunningCost, estimate_running_cost
from tiering.monitor.plan.traffic import (
    ClassBytes,
    check_traffic,
    download_price,
    price_classes,
    price_downloads,
    price_scrubs,
)
from tiering.policy.backups import parse_strategy
from tiering.policy.deployments import derive_deployments
from tiering.policy.recovery import find_objectives, read_idle_upload_seconds
from tiering.settings import Settings, read_policies
from tiering.stores.ledger.catalogue import read_source_sizes, sum_backup_bytes
from tiering.stores.ledger.statistics import sum_bytes_by_class
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

_TIMEOUT_SECONDS = 5


@dataclass(frozen=True, slots=True)
class _LedgerSizes:
    backup_bytes: int = 0
    sources: tuple[SourceSizes, ...] = ()
    by_class: ClassBytes = field(default_factory=dict)


def collect_running_cost(settings: Settings, stores: Stores) -> RunningCost:
    """Estimate the cost of backups, requests, downloads and storage classes. A backup directory has no price."""
    text = read_policies(settings.policies)
    strategy = BackupStrategy(()) if settings.backup_dir else parse_strategy(text, str(settings.policies))
    prices = stores.policies.prices
    sizes = _read_sizes(stores)
    backup_bytes = sizes.backup_bytes if strategy.stores else 0
    archive_bytes = _measure_archives(stores) if backup_bytes else {}
    server_counts = {store: len(sources_of(settings, store)) for store in StoreName}
    cost = estimate_running_cost(
        strategy, server_counts, backup_bytes + sum(archive_bytes.values()), prices,
        idle_seconds=read_idle_upload_seconds(text), interval_seconds=settings.archive_interval_seconds,
    )  # fmt: skip

    monthly_archive_bytes = 0.0
    for rules in strategy.stores:
        if rules.log_window:
            monthly_archive_bytes += archive_bytes.get(rules.store, 0) * (MONTH / rules.log_window)
    estimator = _build_estimator(settings, stores, text, sizes)
    lake_sizes = next((source for source in sizes.sources if source.store is StoreName.LAKE), None)
    lake_gib = download_price(prices, "lake", stores.objects.endpoint_url)
    vault_gib = _vault_price(settings, stores)
    datasets = stores.policies.datasets
    downloads = price_downloads(estimator, monthly_archive_bytes, lake_sizes, vault_gib=vault_gib, lake_gib=lake_gib)
    downloads += price_scrubs(estimator, datasets, sizes.by_class, prices, lake_gib)
    classes = price_classes(datasets, sizes.by_class, prices)
    return replace(cost, downloads=tuple(downloads), storage_classes=tuple(classes))


def check_backup_traffic(settings: Settings, stores: Stores) -> Iterator[DoctorRemark]:
    """Warn about stores whose backup verification downloads more than necessary, and costs more than storage."""
    text = read_policies(settings.policies)
    estimator = _build_estimator(settings, stores, text, _read_sizes(stores))
    strategy = parse_strategy(text, str(settings.policies))
    return check_traffic(estimator, strategy, stores.policies.prices, _vault_price(settings, stores))


def _vault_price(settings: Settings, stores: Stores) -> float:
    return download_price(stores.policies.prices, "backups", settings.backup_s3_url or settings.s3_url)


def _build_estimator(settings: Settings, stores: Stores, text: str, sizes: _LedgerSizes) -> DownloadEstimator:
    file = str(settings.policies)
    runs = count_runs(derive_deployments(text, file, stores.policies))
    objectives = find_objectives(text, file)
    sources = () if settings.backup_dir else sizes.sources
    return DownloadEstimator(runs, sources, settings.backup_reread_percent, objectives.tiers if objectives else ())


def _read_sizes(stores: Stores) -> _LedgerSizes:
    """Read the sizes of backups and Parquet files from Tiering's metadata, as listing S3 would take too long."""
    with (
        suppress(errors.NotFound, errors.AccessDenied),  # nothing is installed, or this is a reader's role
        stores.warm.transaction("measure", "the backups", read_only=True) as connection,
    ):
        sources = tuple(read_source_sizes(connection))
        return _LedgerSizes(sum_backup_bytes(connection), sources, sum_bytes_by_class(connection))
    return _LedgerSizes()


def _measure_archives(stores: Stores) -> dict[str, int]:
    """Return the size of the archived WAL or oplog for each kind of database."""
    sizes: dict[str, int] = {}
    try:
        if vault := stores.open_backups(_TIMEOUT_SECONDS):
            for stat in vault[0].list("log/"):
                store = stat.key.split("/")[1]
                sizes[store] = sizes.get(store, 0) + stat.size
    except errors.TieringError as exc:
        log.warning("the cost of backups lacks the archived WAL and oplog: %s", exc.cause)
    return sizes

"""Estimate the charges for S3 downloads and for colder storage classes.

Test restores download backups, so this module also looks for a `test_restore` schedule that would cost less.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

from tiering.lifecycle.plan import GIB
from tiering.model import Dataset, Prices, StorageClass
from tiering.model.backup import MONTH, BackupKind, BackupStrategy, SourceSizes, StoreName, StoreStrategy
from tiering.model.text import format_bytes
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.monitor.plan.downloads import DownloadEstimator
from tiering.policy.backups import proven_retention
from tiering.policy.spans import add_span

# Amazon S3's list prices in us-east-1, in USD. They apply where the policy file has none.
AWS_DOWNLOAD_GIB = 0.09
AWS_RETRIEVAL_GIB = {StorageClass.STANDARD_IA: 0.01, StorageClass.GLACIER_IR: 0.03, StorageClass.DEEP_ARCHIVE: 0.02}
AWS_MINIMUM_DAYS = {StorageClass.STANDARD_IA: 30, StorageClass.GLACIER_IR: 90, StorageClass.DEEP_ARCHIVE: 180}

_TEST_RESTORES = {"weekly sat 06:00 UTC": timedelta(days=7), "daily 06:00 UTC": timedelta(days=1)}
_SAVED_SHARE_MIN = 0.2
_SAVED_COST_MIN = 1.0  # a month; less is no reason to test fewer backups
_AGES_BEGIN = datetime(2024, 1, 1, tzinfo=UTC)

ClassBytes = Mapping[tuple[str, str], int]
"""For each (dataset, storage class), the total size in bytes of the dataset's files in that class."""


@dataclass(frozen=True, slots=True)
class MonthlyDownload:
    """The monthly bytes and cost of the downloads for one purpose, such as drills.

    `cost` includes retrieval fees, and is 0 if the endpoint has no price.
    """

    purpose: str
    size_bytes: int
    cost: float


@dataclass(frozen=True, slots=True)
class ClassCharges:
    """The fees that an S3 storage class charges in addition to storage.

    Attributes:
        read_once: The retrieval fee for reading all the data in this class once.
        leaving_early: The monthly fee for objects that the policy moves on or expires before `minimum_days` have
            passed.
    """

    storage_class: StorageClass
    size_bytes: int
    retrieval_gib: float
    read_once: float
    minimum_days: float
    leaving_early: float


def download_price(prices: Prices, location: str, url: str) -> float:
    """Return the price per GiB of downloads from the S3 endpoint `url`.

    `location` is `lake` for the Parquet files, or `backups`.
    """
    is_aws = (urlsplit(url).hostname or "").endswith(".amazonaws.com")
    default = AWS_DOWNLOAD_GIB if is_aws and prices.currency == "USD" else 0.0
    return dict(prices.download_gib).get(location, default)


def price_downloads(
    estimator: DownloadEstimator, archive_bytes: float, lake_sizes: SourceSizes | None, *, vault_gib: float,
    lake_gib: float,
) -> list[MonthlyDownload]:  # fmt: skip
    """Estimate the monthly size and cost of backup-related downloads, by purpose.

    `archive_bytes` is one month of WAL and oplog, which is read back when it is merged.
    """
    copied_bytes = estimator.lake_copies(lake_sizes) if lake_sizes else 0.0
    amounts = (
        ("backups and test restores", estimator.all_checks(), vault_gib),
        ("new lake objects, at the recent rate", copied_bytes, lake_gib),
        ("drills", estimator.drills(), vault_gib),
        ("archivers and monitor", archive_bytes + estimator.monitor(), vault_gib),
    )
    return [MonthlyDownload(purpose, round(size), size / GIB * price) for purpose, size, price in amounts if size]


def price_scrubs(
    estimator: DownloadEstimator, datasets: Sequence[Dataset], stored: ClassBytes, prices: Prices, lake_gib: float
) -> list[MonthlyDownload]:
    """Estimate the monthly download cost of `tiering scrub`, which checks the Parquet files for damage.

    The cost includes the retrieval fee for STANDARD_IA. That check skips file datasets and archive storage classes.
    """
    names = [dataset.name for dataset in datasets if dataset.has_rows]
    infrequent_bytes = sum(stored.get((name, StorageClass.STANDARD_IA), 0) for name in names)
    readable_bytes = infrequent_bytes + sum(stored.get((name, StorageClass.STANDARD), 0) for name in names)
    size_bytes = estimator.scrubs(readable_bytes)
    if not size_bytes:
        return []
    fee_gib = _retrieval_price(prices, StorageClass.STANDARD_IA) * infrequent_bytes / readable_bytes
    return [MonthlyDownload("scrubs", round(size_bytes), size_bytes / GIB * (lake_gib + fee_gib))]


def price_classes(datasets: Sequence[Dataset], stored: ClassBytes, prices: Prices) -> list[ClassCharges]:
    """Compute retrieval and minimum-duration charges for the S3 storage classes colder than STANDARD.

    A class is included if it has a price, and either appears in the policy or contains objects.
    """
    charges = []
    for storage_class, default_days in AWS_MINIMUM_DAYS.items():
        gib_month = dict(prices.gib_month).get(storage_class, 0.0)
        minimum_days = dict(prices.minimum_days).get(storage_class, default_days)
        size_bytes = 0
        unused_bytes = 0.0
        for dataset in datasets:
            own_bytes = stored.get((dataset.name, storage_class), 0)
            size_bytes += own_bytes
            stay_days = _stay_days(dataset, storage_class)
            if 0 < stay_days < minimum_days:
                # At a steady rate, objects that have left are paid for as if they had stayed.
                unused_bytes += own_bytes * (minimum_days / stay_days - 1)
        is_used = size_bytes or any(storage_class in dict(dataset.storage) for dataset in datasets)
        if gib_month and is_used:
            fee_gib = _retrieval_price(prices, storage_class)
            read_once = size_bytes / GIB * fee_gib
            leaving_early = unused_bytes / GIB * gib_month
            charges.append(ClassCharges(storage_class, size_bytes, fee_gib, read_once, minimum_days, leaving_early))
    return charges


def _retrieval_price(prices: Prices, storage_class: StorageClass) -> float:
    default = AWS_RETRIEVAL_GIB[storage_class] if prices.currency == "USD" else 0.0
    return dict(prices.retrieval_gib).get(storage_class, default)


def _stay_days(dataset: Dataset, storage_class: StorageClass) -> float:
    """Return how many days the policy keeps an object in a storage class; 0 if never, or without an end."""
    ages = dict(dataset.storage)
    if storage_class not in ages:
        return 0.0
    arrival = add_span(_AGES_BEGIN, ages[storage_class])
    times = [add_span(_AGES_BEGIN, age) for age in (*ages.values(), dataset.policy.retention) if age is not None]
    departure = min((at for at in times if at > arrival), default=arrival)
    return (departure - arrival) / timedelta(days=1)


def check_traffic(
    estimator: DownloadEstimator, strategy: BackupStrategy, prices: Prices, vault_gib: float
) -> Iterator[DoctorRemark]:
    """Warn if verifying a store's backups costs more than storing them, and fewer test restores would help."""
    gib_month = dict(prices.gib_month).get(StorageClass.STANDARD, 0.0)
    for rules in strategy.stores:
        sources = [sizes for sizes in estimator.sources if sizes.store is rules.store]
        size_bytes = sum(map(estimator.checks, sources))
        traffic = size_bytes / GIB * vault_gib
        storage = sum(_retained_bytes(estimator, rules, sizes) for sizes in sources) / GIB * gib_month
        if traffic <= storage:
            continue
        for schedule, interval in _TEST_RESTORES.items():
            lower_bytes = sum(map(estimator.with_test_restores(rules.store, interval).checks, sources))
            is_allowed = rules.retention[BackupKind.FULL] >= proven_retention(interval, rules.log_window)
            saved_share = 1 - lower_bytes / size_bytes
            if is_allowed and saved_share >= _SAVED_SHARE_MIN and saved_share * traffic >= _SAVED_COST_MIN:
                text = f"checks download {format_bytes(round(size_bytes))} a month for {traffic:.2f} {prices.currency}"
                text += f", while storing the backups costs {storage:.2f}"
                remedy = f"In backup_strategy.{rules.store}, write `test_restore: {schedule}`, which lowers that to"
                remedy += f" {format_bytes(round(lower_bytes))}. If downloads are free, as in the bucket's own region"
                remedy += " without a NAT gateway, write `download_gib: {backups: 0}` in prices."
                yield DoctorRemark(str(rules.store), "traffic", DoctorVerdict.LIMIT, text, remedy)
                break


def _retained_bytes(estimator: DownloadEstimator, rules: StoreStrategy, sizes: SourceSizes) -> float:
    """Estimate the total size of a source's backups once they have accumulated for their whole retention period."""
    if sizes.store in (StoreName.LAKE, StoreName.APPLICATION_DATA, StoreName.CONFIGURATION):
        return sizes.full_bytes
    size_bytes = 0.0
    for kind, period in rules.retention.items():
        size_bytes += sizes.stored_bytes.get(kind, 0) * estimator.count_backups(sizes, kind) * (period / MONTH)
    return size_bytes

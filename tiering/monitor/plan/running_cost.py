"""Estimate what backups and routine S3 requests cost per month.

The request rates are rounded values from an idle installation. Every request is counted at the price of a PUT request,
which is also what S3 charges for a listing.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta

from tiering.lifecycle.plan import GIB
from tiering.model import Prices, StorageClass
from tiering.model.backup import MONTH, UPLOAD_SECONDS, BackupStrategy, StoreName
from tiering.monitor.plan.traffic import ClassCharges, MonthlyDownload
from tiering.policy.backups import longest_pause

_LAKE_REQUESTS_PER_MINUTE = 3.5  # the monitor and the heartbeat
_CHECKS_PER_MINUTE = {StoreName.POSTGRESQL: 1.5, StoreName.MONGODB: 7.0}  # of an archive, and its lease
_OWNER_CHECK_SECONDS = 10.0
_REQUESTS_PER_BACKUP = 40


@dataclass(frozen=True, slots=True)
class RunningCost:
    """The monthly costs other than storing the tiers: backups, S3 requests and downloads.

    Attributes:
        backup_bytes: The size of the backups and the WAL and oplog archives that are stored in a bucket.
        requests_idle, requests_busy: The cost of S3 requests if the applications never commit, and if they commit all
            the time.
    """

    backup_bytes: int = 0
    backups: float = 0.0
    requests_idle: float = 0.0
    requests_busy: float = 0.0
    downloads: tuple[MonthlyDownload, ...] = ()
    storage_classes: tuple[ClassCharges, ...] = ()

    @property
    def leaving_early(self) -> float:
        """The total monthly charge for objects that leave a storage class before its minimum storage duration."""
        return sum(charges.leaving_early for charges in self.storage_classes)

    @property
    def total_idle(self) -> float:
        """The sum of all monthly costs, if the applications never commit."""
        return self.backups + self.requests_idle + self.leaving_early + sum(item.cost for item in self.downloads)


def estimate_running_cost(
    strategy: BackupStrategy, server_counts: Mapping[StoreName, int], backup_bytes: int, prices: Prices,
    *, idle_seconds: float, interval_seconds: float | None,
) -> RunningCost:  # fmt: skip
    """Estimate the monthly cost of storing the backups in S3, and of routine and log-archiving S3 requests."""
    minutes = MONTH / timedelta(minutes=1)
    routine = _LAKE_REQUESTS_PER_MINUTE * minutes
    for rules in strategy.stores:
        backup_count = sum(MONTH / longest_pause(schedule) for schedule in rules.schedules)
        routine += server_counts[rules.store] * backup_count * _REQUESTS_PER_BACKUP
    idle = 0.0
    busy = 0.0
    for store in strategy.streamed:
        busy_seconds = interval_seconds or UPLOAD_SECONDS[store]
        routine += server_counts[store] * _CHECKS_PER_MINUTE[store] * minutes
        idle += server_counts[store] * _count_upload_requests(max(1.0, idle_seconds, busy_seconds))
        busy += server_counts[store] * _count_upload_requests(busy_seconds)
    storage = backup_bytes / GIB * dict(prices.gib_month).get(StorageClass.STANDARD, 0.0)
    request_price = prices.put_thousand / 1000
    return RunningCost(backup_bytes, storage, (routine + idle) * request_price, (routine + busy) * request_price)


def _count_upload_requests(interval_seconds: float) -> float:
    return MONTH.total_seconds() * (1 / interval_seconds + 1 / max(interval_seconds, _OWNER_CHECK_SECONDS))

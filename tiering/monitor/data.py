"""Collect metrics about the datasets: freshness, quarantined time ranges, damaged files and backup ages."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from datetime import datetime, timedelta

from tiering import errors
from tiering.access.plan import EXCHANGES, sessions_for, trading_seconds
from tiering.hooks.loader import load_platform
from tiering.lifecycle.integrity import find_divergences, record_divergences
from tiering.lifecycle.schema import find_family_obstacles
from tiering.model import Dataset, Form
from tiering.model.backup import StoreName
from tiering.model.text import plural
from tiering.model.watched import Sample, Series
from tiering.monitor.hot_tiers import HotTier, hot_tier_of
from tiering.monitor.plan.alerts import BAR_AGE_MAX
from tiering.monitor.plan.freshness import FreshnessTracker, NewestRow
from tiering.policy import trading_names
from tiering.policy.obstacles import Obstacle
from tiering.stores.ledger.catalogue import newest_backup_times
from tiering.stores.ledger.conflicts import list_conflict_counts
from tiering.stores.ledger.expiries import count_kept_units
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.ledger.object_checks import list_damaged, list_repaired
from tiering.stores.ledger.statistics import quarantine_counts
from tiering.stores.opening import Stores
from tiering.stores.postgres import inventory, partitions

AHEAD_MAX = timedelta(days=1)
"""Rows dated more than this far in the future do not count as fresh data, as no time zone explains them."""


def collect_data(
    stores: Stores,
    now: datetime,
    backed_up: Collection[str] = tuple(StoreName),
    tracker: FreshnessTracker | None = None,
) -> Sample:
    """Collect metrics on data freshness, backup age, unusual expiry and the lag behind TradingAgents-CN.

    The values come from Tiering's metadata and the hot tier. Backup age is reported only for the databases and buckets
    in `backed_up`.

    Raises:
        StoreUnavailable: A database is unreachable.
    """
    values: dict[Series, float] = {}
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        if is_ledger_installed(connection):
            for name, is_proven in (("backup_age", False), ("proven_backup_age", True)):
                for (store, source), began_at in newest_backup_times(connection, proven=is_proven).items():
                    if store in backed_up:
                        values[Series(name, f"{store}/{source}")] = max(0.0, (now - began_at).total_seconds())
        if partitions.relation_exists(connection, "tiering.retention"):
            kept_counts = {d.name: 0 for d in stores.policies.datasets if d.is_tiered} | count_kept_units(connection)
            values |= {Series("unusually_expired_units", name): float(count) for name, count in kept_counts.items()}
        can_follow = partitions.relation_exists(connection, "tiering.adopted")
    if until := can_follow and load_platform().followed_until(stores):
        values[Series("follow_lag")] = max(0.0, (now - until).total_seconds())
        values |= {Series("undecided_database", name): 1.0 for name in load_platform().undecided_databases(stores)}
    tracker = tracker or FreshnessTracker()
    for dataset in stores.policies.datasets:
        hot_tier = hot_tier_of(stores, dataset)
        if not (dataset.is_tiered and hot_tier.is_configured()):
            continue
        newest = hot_tier.newest_row()
        if newest and newest.at <= now + AHEAD_MAX and (newest_at := tracker.newest_at(dataset.name, newest, now)):
            values[Series("data_freshness", dataset.name)] = _row_age_seconds(newest_at, newest.market, now)
        if until and dataset.name == trading_names.PLATFORM_BARS and (bar := _newest_bar(hot_tier, newest, now)):
            values[Series("platform_bar_age")] = _bar_age_seconds(hot_tier, bar, now)
    return Sample(values)


def _newest_bar(hot_tier: HotTier, newest: NewestRow | None, now: datetime) -> NewestRow | None:
    """Return the newest price bar that is not dated in the future.

    If all bars have been moved out of the hot tier, use the last day of the newest moved time range.
    """
    if newest and newest.at > now + AHEAD_MAX:
        newest = hot_tier.newest_row(scan_until=now + AHEAD_MAX)
    if newest is None and (bounds := hot_tier.stores.ledger.unit_bounds(hot_tier.dataset.name)):
        return NewestRow(bounds[-1][1] - timedelta(days=1))
    return newest


def _bar_age_seconds(hot_tier: HotTier, newest: NewestRow, now: datetime) -> float:
    """Return the age of the newest daily price bar in seconds.

    A daily bar is dated at the start of its day, so the age is counted from the end of that day. If the bar's time is
    only an estimate and its age would trigger the alert, the newest bar is looked up exactly.
    """
    seconds = _row_age_seconds(min(newest.at + timedelta(days=1), now), trading_names.PLATFORM_MARKET, now)
    is_estimate = newest.insert_count is not None
    if is_estimate and seconds >= BAR_AGE_MAX and (exact_row := hot_tier.newest_row(scan_until=now + AHEAD_MAX)):
        return _bar_age_seconds(hot_tier, exact_row, now)
    return seconds


def collect_quarantines(stores: Stores) -> Sample:
    """Count the time ranges that failed a check and are quarantined, and the documents that are in conflict."""
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        if not is_ledger_installed(connection):
            return Sample()
        counts = quarantine_counts(connection)
        conflict_counts = list_conflict_counts(connection)
    values = {Series("dataset_quarantines", name): float(count) for name, count in counts.items()}
    details = {
        Series("dataset_quarantines", name): f"The dataset has {plural(count, 'quarantined time range')}."
        for name, count in counts.items()
    }
    for name, count in conflict_counts.items():
        values[Series("document_conflicts", name)] = float(count)
    return Sample(values | {Series("quarantined_units"): float(sum(counts.values()))}, details=details)


def collect_obstacles(stores: Stores) -> Sample:
    """Count the problems that prevent a table's rows from being moved, for each installed table with any.

    Obstacles that depend on the database role are ignored, because moves may use another role than the monitor.
    """
    values = {}
    details = {}
    for dataset in stores.policies.datasets:
        if not dataset.is_tiered or dataset.parent:
            continue
        if dataset.form is Form.DOCUMENTS:
            obstacles = _find_collection_obstacles(stores, dataset)
        else:
            with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
                is_installed = inventory.is_installed(connection, dataset)
                obstacles = find_family_obstacles(connection, dataset) if is_installed else []
        if causes := [obstacle.cause for obstacle in obstacles if obstacle.is_blocking and not obstacle.is_of_role]:
            series = Series("dataset_obstacles", dataset.name)
            values[series] = float(len(causes))
            details[series] = f"Cause: {causes[0]}."
    return Sample(values, details=details)


def _find_collection_obstacles(stores: Stores, dataset: Dataset) -> list[Obstacle]:
    from tiering.stores.mongo.obstacles import find_move_obstacles  # imports MongoDB's driver

    with suppress(errors.TransientError):  # another alert reports an outage
        return find_move_obstacles(stores.hot_documents, dataset) if stores.has_hot_mongo else []
    return []


def collect_damage(stores: Stores) -> Sample:
    """Count, per dataset, the Parquet files on S3 that are damaged and those repaired in the last day."""
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        damaged = list_damaged(connection)
        repaired = list_repaired(connection, timedelta(days=1))
    values: dict[Series, float] = {}
    details = {}
    for metric, objects in (("damaged_objects", damaged), ("repaired_objects", repaired)):
        for location, dataset in objects.items():
            series = Series(metric, dataset)
            values[series] = values.get(series, 0.0) + 1
            details[series] = f"{plural(int(values[series]), 'object')}, such as {location}."
    return Sample(values, details=details)


def collect_divergences(stores: Stores, records: bool = True) -> Sample:
    """Count the signs that a database or bucket is at a different point in time than Tiering's metadata.

    This happens after a restore or a failover, and is detected by comparing high-water marks. With `records`, each sign
    is reported until `tiering reconcile` has run.
    """
    divergences = record_divergences(stores) if records else find_divergences(stores)
    return Sample({Series("divergences"): float(len(divergences))})


def _row_age_seconds(newest: datetime, market: str, now: datetime) -> float:
    """Return the age of a row in seconds. For a price bar, only its exchange's trading hours count."""
    sessions = sessions_for(market, now) if market in EXCHANGES else None
    if sessions is None or newest < sessions.begin:
        return max(0.0, (now - newest).total_seconds())
    return trading_seconds(sessions, newest, now)

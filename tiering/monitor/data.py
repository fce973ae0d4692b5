"""Collect metrics about the data: freshness, quarantined units and the age of backups."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime, timedelta

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.access.plan.calendars import EXCHANGES, sessions_for
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.stores.expiries import kept_units
from tiering.model import Dataset, Form
from tiering.model.backup import StoreName
from tiering.model.document_time import time_field
from tiering.model.table_time import off_clock, time_of
from tiering.model.text import plural
from tiering.model.trading import (
    MARKET_COLUMN,
    PLATFORM_BARS,
    PLATFORM_MARKET,
    has_trading_hours,
)
from tiering.model.watched import Sample, Series
from tiering.monitor.stores.units import quarantine_counts
from tiering.originals.stores.ledger import followed_until
from tiering.stores.ledger import catalogue as backup_rows
from tiering.stores.ledger.object_checks import list_damaged, list_repaired
from tiering.stores.ledger.survey import paged
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch, fetch_one, identifier


def collect_data(stores: Stores, now: datetime, backed_up: Collection[str] = tuple(StoreName)) -> Sample:
    """Query the ledger and the hot tier. The age of backups is reported only for the stores in `backed_up`.

    Raises:
        StoreUnavailable: a database is unreachable.
    """
    values: dict[Series, float] = {}
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        if fetch(connection, "SELECT to_regclass('tiering.move')")[0][0]:
            for name, is_proven in (("backup_age", False), ("proven_backup_age", True)):
                for (store, source), began in backup_rows.newest(connection, proven=is_proven).items():
                    if store in backed_up:
                        values[Series(name, f"{store}/{source}")] = max(0.0, (now - began).total_seconds())
        if fetch(connection, "SELECT to_regclass('tiering.retention')")[0][0]:
            kept = {d.name: 0 for d in stores.policies.datasets if d.is_tiered} | kept_units(connection)
            values |= {Series("unusually_expired_units", name): float(count) for name, count in kept.items()}
        can_follow = fetch(connection, "SELECT to_regclass('tiering.adopted')")[0][0]
    if until := can_follow and followed_until(stores):
        values[Series("follow_lag")] = max(0.0, (now - until).total_seconds())
    for dataset in stores.policies.datasets:
        has_store = dataset.form is Form.TABLE or (dataset.form is Form.DOCUMENTS and stores.hot_documents.is_named)
        if dataset.is_tiered and has_store and (newest := _newest(stores, dataset)) is not None:
            values[Series("data_freshness", dataset.name)] = _age(*newest, now)
            if until and dataset.name == PLATFORM_BARS:  # a daily bar is dated at the start of its day
                values[Series("platform_bar_age")] = _age(min(newest[0] + timedelta(days=1), now), PLATFORM_MARKET, now)
    return Sample(values)


def collect_quarantines(stores: Stores) -> Sample:
    """Count the quarantined units, in total and for each dataset that has any."""
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        if not partitions.exists(connection, "tiering.move"):
            return Sample()
        counts = quarantine_counts(connection)
    values = {Series("dataset_quarantines", name): float(count) for name, count in counts.items()}
    details = {
        Series("dataset_quarantines", name): f"It has {plural(count, 'such unit')}." for name, count in counts.items()
    }
    return Sample(values | {Series("quarantined_units"): float(sum(counts.values()))}, details=details)


def collect_damage(stores: Stores) -> Sample:
    """Count, for each dataset that has any, the lake objects that are damaged and those repaired in the last day."""
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        damaged, repaired = list_damaged(connection), list_repaired(connection, timedelta(days=1))
    values: dict[Series, float] = {}
    details = {}
    for metric, objects in (("damaged_objects", damaged), ("repaired_objects", repaired)):
        for location, dataset in objects.items():
            series = Series(metric, dataset)
            values[series] = values.get(series, 0.0) + 1
            details[series] = f"{plural(int(values[series]), 'object')}, such as {location}."
    return Sample(values, details=details)


def collect_divergences(stores: Stores) -> Sample:
    """Compare the stores' high-water marks with the ledger. A divergence is recorded, so it lasts until reconciled."""
    return Sample({Series("divergences"): float(len(marks.notice(stores)))})


def _newest(stores: Stores, dataset: Dataset) -> tuple[datetime, str] | None:
    """Return the time and the market of a dataset's newest hot row."""
    dataset = dataset.root  # a child's rows have their parent's time
    if dataset.form is Form.DOCUMENTS:
        at = stores.hot_documents.newest(dataset.hot_collection, time_field(dataset))
        return (at, "") if at else None
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        attached = [part.name for part in partitions.partitions(connection, dataset, partitions.hot_parent(dataset))]
        found: tuple[datetime, str] | None = None
        for name in reversed(
            paged(connection, attached) if attached else partitions.existing(connection, [dataset.hot_table])
        ):
            is_late = name == partitions.late_partition(connection, dataset)
            last = _last_row(connection, name, dataset)
            found = max(filter(None, (found, last)), default=None)
            if last and not is_late:
                break
    return found


def _last_row(connection: Connection, table: str, dataset: Dataset) -> tuple[datetime, str] | None:
    row = fetch_one(
        connection,
        sql.SQL("SELECT {ts}, {market}::text FROM {t} WHERE {dated} ORDER BY {ts} DESC LIMIT 1").format(
            ts=sql.Identifier(dataset.time_column),
            market=sql.Identifier(MARKET_COLUMN) if has_trading_hours(dataset) else sql.Literal(""),
            t=identifier(table),
            dated=partitions.is_dated(dataset),
        ),
    )
    return (off_clock(dataset, at), row[1]) if row and (at := time_of(dataset, row[0])) else None


def _age(newest: datetime, market: str, now: datetime) -> float:
    """Return the age of a row in seconds. For a price bar, only its exchange's trading hours count."""
    sessions = sessions_for(market, now) if market in EXCHANGES else None
    if sessions is None or newest < sessions.begin:
        return max(0.0, (now - newest).total_seconds())
    return sessions.seconds_between(newest, now)

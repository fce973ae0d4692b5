"""Check which of the configured databases, buckets and directories are reachable and still contain data.

A disaster recovery uses the result to decide what to restore. Nothing is written.
"""

from __future__ import annotations

from contextlib import closing

from tiering import errors
from tiering.backup import (
    IN_PLACE,
    StoreBackups,
    buckets_of,
    find_empty_mongo_sources,
    find_lost_buckets,
    read_inventory,
    sources_of,
)
from tiering.model.backup import StoreName
from tiering.recovery.plan.destinations import SourceHealth, SourceStatus
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres, fetch

# A running heartbeat service creates its table in an empty server too.
_IS_IN_USE = """
    SELECT to_regnamespace('tiering') IS NOT NULL
       AND EXISTS (SELECT FROM pg_stat_user_tables WHERE (schemaname, relname) <> ('tiering', 'heartbeat'))"""


def inspect_source(settings: Settings | None, backups: StoreBackups) -> SourceStatus:
    """Check whether a configured server, bucket or directory is reachable and contains data.

    `settings` is None on a machine that has only the backup key and location.
    """
    store = backups.store
    source = backups.source
    if settings is None or source not in sources_of(settings, store):
        return SourceStatus(store, source, SourceHealth.UNCONFIGURED, is_logical=backups.is_logical)
    in_place = {
        StoreName.POSTGRESQL: f"env:TIERING_{'WARM' if source == 'warm' else 'HOT'}_PG_URL",
        StoreName.MONGODB: f"env:TIERING_{'WARM' if source == 'warm' else 'HOT'}_MONGO_URL",
        StoreName.REDIS: "env:TIERING_REDIS_URL",
        StoreName.LAKE: IN_PLACE,
    }
    try:
        health = SourceHealth.IN_SERVICE if _has_data(settings, backups) else SourceHealth.EMPTY
    except errors.TieringError:
        health = SourceHealth.UNREACHABLE
    return SourceStatus(store, source, health, in_place.get(store, ""), backups.is_logical)


def _has_data(settings: Settings, backups: StoreBackups) -> bool:
    url = sources_of(settings, backups.store)[backups.source]
    match backups.store:
        case StoreName.POSTGRESQL:
            with (
                closing(Postgres(url, backups.subject)) as database,
                database.transaction("inspect", backups.subject, read_only=True) as connection,
            ):
                return bool(fetch(connection, _IS_IN_USE)[0][0])
        case StoreName.MONGODB if backups.source in find_empty_mongo_sources(settings, backups.catalogue):
            return False
        case StoreName.MONGODB | StoreName.REDIS:
            return bool(backups.describe_contents(url.get_secret_value()))
        case StoreName.LAKE:
            _, versions = read_inventory(backups.catalogue.vault, backups.newest_entry().backup)
            used_buckets = {version.bucket for version in versions if version.is_current}
            return not used_buckets.intersection(find_lost_buckets(versions, buckets_of(settings)))
        case StoreName.APPLICATION_DATA:
            return bool(backups.describe_contents(str(settings.app_data_dir)))
    return True  # the configuration, which this process has read

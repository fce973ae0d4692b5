"""Create, from the settings, the clients for all databases and buckets between which Tiering moves data."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import SecretStr

from tiering import errors
from tiering.model import Dataset, Policies
from tiering.model.unfinished import Staleness
from tiering.settings import RegionSettings, Settings, load_region_settings
from tiering.stores.ledger.schema import LedgerDatabase
from tiering.stores.ledger.units import Ledger
from tiering.stores.mongo.opening import open_documents
from tiering.stores.objects.backups import has_backup_location, open_backup_location
from tiering.stores.objects.opening import open_region_bucket, open_unguarded_bucket
from tiering.stores.objects.ownership import require_own_bucket
from tiering.stores.owner.guard import Ownership
from tiering.stores.owner.holders import open_claim_holders
from tiering.stores.owner.plan import FILES, HOT_MONGO, LAKE, VAULT, WARM_MONGO
from tiering.stores.ports import BeforeWrite, Bucket, ObjectStore
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.lake_server import LakeEndpoint
from tiering.stores.redis.heat import HeatCounters
from tiering.stores.warm.native import WarmTables
from tiering.stores.warm.timescale import ChosenWarm

if TYPE_CHECKING:
    from tiering.stores.keyring import Keyring
    from tiering.stores.lake.tables import IcebergLake
    from tiering.stores.mongo.documents import MongoDatabase


@dataclass(frozen=True, slots=True)
class Stores:
    """The clients for all databases and buckets that moves use. Each client connects on first use."""

    policies: Policies
    hot: Postgres
    warm: Postgres
    warm_tables: WarmTables
    ledger: Ledger
    open_lake: Callable[[], IcebergLake]
    objects: Bucket
    files: Bucket
    lake_bucket: str
    open_documents: Callable[[], tuple[MongoDatabase, MongoDatabase]]
    """A function that returns the hot and the warm MongoDB, so that pymongo is only imported when it is needed."""
    has_mongo: bool
    """Whether a hot or a warm MongoDB is configured. Reading this does not import pymongo."""
    is_one_database: bool
    scratch_dir: Path | None
    heat: HeatCounters
    lake_endpoint: LakeEndpoint
    ownership: Ownership
    """Checks before each write to a bucket or to MongoDB that it belongs to this PostgreSQL database, not to a copy."""
    open_mirrors: Callable[[], dict[str, Bucket]] = dict
    """A function that returns the cold-tier bucket of each other region that could take over, by region name."""
    open_regions: Callable[[], dict[str, Bucket]] = dict
    """A function that returns the cold-tier bucket of each other region by name, including regions without a
    database.
    """
    open_backups: Callable[[int], tuple[ObjectStore, Keyring] | None] = lambda timeout_seconds: None
    """Returns the backup location and its keys, or None if the key or the location is not configured."""
    region: str = ""
    platform_url: SecretStr | None = None
    """The URL of TradingAgents-CN's own MongoDB. Documents archived from it are stored in the dataset `originals`."""
    iceberg_catalogs: SecretStr | None = None
    """The setting that configures external Iceberg catalogs."""
    is_reconciling: bool = False
    """Whether `tiering reconcile` is the caller. Its repairs must run while other operations are refused after a
    restore.
    """
    tolerates: Callable[[Dataset, Staleness], bool] = lambda dataset, staleness: False
    """Says whether the caller may read a dataset's moved rows although they are out of step with its table."""

    def tolerating(self, dataset: Dataset, *kinds: Staleness) -> Stores:
        """Return the clients for a command that may read a table and its relatives despite these causes."""

        def tolerates(other: Dataset, kind: Staleness) -> bool:
            return (other.root.name == dataset.root.name and kind in kinds) or self.tolerates(other, kind)

        return replace(self, tolerates=tolerates)

    @property
    def lake(self) -> IcebergLake:
        """The Iceberg tables of the cold tier. They are opened on first use, because importing PyIceberg takes a
        second.
        """
        return self.open_lake()

    @property
    def has_hot_mongo(self) -> bool:
        """Whether the hot MongoDB is configured. Without any MongoDB, its driver is not imported."""
        return self.has_mongo and self.hot_documents.is_configured

    @property
    def hot_documents(self) -> MongoDatabase:
        """The MongoDB database of the hot tier, which the application writes to."""
        return self.open_documents()[0]

    @property
    def warm_documents(self) -> MongoDatabase:
        """The MongoDB database of the warm tier."""
        return self.open_documents()[1]

    def location(self, key: str) -> str:
        """Return the `s3://` URL of an object in the cold tier's bucket, given its key."""
        return self.objects.location(key)

    def key(self, location: str) -> str:
        """Return the key of an object in the cold tier's bucket, given its `s3://` URL."""
        return self.objects.key(location)


HEAT_SECONDS = 5.0
"""The timeout for reading the access counters in Redis. Counting an access never blocks, so only the daily job
waits.
"""


@contextmanager
def open_stores(settings: Settings, policies: Policies, *, migrates: bool = True) -> Iterator[Stores]:
    """Yield clients for all configured databases and buckets, and close their connections on exit.

    If Tiering's metadata tables are of an older version, they are migrated on first use, unless `migrates` is false. A
    newer version is refused.
    """
    warm = LedgerDatabase(settings.warm_pg_url, migrates=migrates)
    hot = warm if settings.is_one_database else Postgres(settings.hot_pg_url, "hot PostgreSQL")
    hot.fence = warm.fence
    heat = HeatCounters(settings.redis_url, timeout_seconds=HEAT_SECONDS)
    with ExitStack() as exit_stack:
        for store in (hot, warm, heat):
            exit_stack.callback(store.close)

        @cache
        def open_guarded_documents() -> tuple[MongoDatabase, MongoDatabase]:
            from tiering.stores.mongo.pacer import OplogPacer

            hot_documents, warm_documents = open_documents(settings, exit_stack)
            for documents in (hot_documents, warm_documents):
                documents.pacer = OplogPacer(documents, policies)
            hot_documents.guard = ownership.guard(HOT_MONGO)
            warm_documents.guard = ownership.guard(WARM_MONGO)
            return hot_documents, warm_documents

        ownership = Ownership(warm, hot, open_claim_holders(settings, open_guarded_documents))
        lake_guard, files_guard = (ownership.guard(name, needs_bucket=True) for name in (LAKE, FILES))
        objects = open_unguarded_bucket(settings, settings.lake_bucket).with_guard(lake_guard)
        files = open_unguarded_bucket(settings, settings.files_bucket).with_guard(files_guard)
        mirror_guard = ownership.guard(LAKE)

        @cache
        def open_lake() -> IcebergLake:
            from tiering.stores.lake.tables import IcebergLake

            lake = IcebergLake(warm, objects)
            exit_stack.callback(lake.close)
            return lake

        yield Stores(
            policies=policies,
            hot=hot,
            warm=warm,
            warm_tables=ChosenWarm(warm),
            ledger=Ledger(warm),
            open_lake=open_lake,
            objects=objects,
            files=files,
            lake_bucket=settings.lake_bucket,
            open_documents=open_guarded_documents,
            has_mongo=bool(settings.hot_mongo_url or settings.warm_mongo_url),
            is_one_database=settings.is_one_database,
            scratch_dir=settings.scratch_dir,
            heat=heat,
            lake_endpoint=LakeEndpoint.from_settings(settings),
            ownership=ownership,
            open_mirrors=partial(_open_mirrors, settings, policies, mirror_guard),
            open_regions=partial(_open_mirrors, settings, policies, mirror_guard, needs_database=False),
            open_backups=partial(_open_backups, settings, ownership.guard(VAULT)),
            platform_url=settings.platform_url,
            iceberg_catalogs=settings.iceberg_catalogs,
            region=settings.region or (policies.regions.primary if policies.regions else ""),
        )


def _open_backups(settings: Settings, guard: BeforeWrite, timeout_seconds: int) -> tuple[ObjectStore, Keyring] | None:
    from tiering.stores.keyring import Keyring  # deferred: most commands need no cryptography

    if not (settings.backup_key and has_backup_location(settings)):
        return None
    keys = Keyring(settings.backup_key)
    keys.newest_key()
    return open_backup_location(settings, timeout_seconds).with_guard(guard), keys


def _open_mirrors(
    settings: Settings, policies: Policies, guard: BeforeWrite | None, *, needs_database: bool = True
) -> dict[str, Bucket]:
    """Return each other region's replica of the cold tier's bucket, by region name.

    With `needs_database`, regions without a database are left out, because they cannot take over.
    """
    regions = policies.regions
    mirrors = {}
    for name in regions.names if regions else ():
        is_own = regions is not None and name == (settings.region or regions.primary)
        region = None if is_own else load_region_settings(settings, name, is_own=False)
        if region and (region.hot_pg_url or not needs_database) and (lake := open_region_lake(region)):
            mirrors[name] = lake.with_guard(guard)
    return mirrors


def open_region_lake(region: RegionSettings) -> Bucket | None:
    """Return a client for a region's cold-tier bucket, or None if the region has no such bucket.

    A witness region (a region without a database) may omit `lake_bucket`. The default bucket is then used, unless it is
    missing or may belong to another account.
    """
    if not region.s3_url:
        return None
    lake = open_region_bucket(region, region.lake_bucket)
    if not region.hot_pg_url and "lake_bucket" not in region.model_fields_set:
        try:
            require_own_bucket(lake.with_timeout(5), "lake_bucket", is_named=False)
        except errors.TieringError as exc:  # an erasure must still learn that the region is unreachable
            return None if isinstance(exc, errors.NotFound) else lake
    return lake

"""Open what the settings name in every region, and look at it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from tiering import errors
from tiering.backup.sources import servers_of
from tiering.backup.stores.postgres.wal import places_of as postgres_places
from tiering.model.regions import Picture, RegionPolicy, Role
from tiering.model.watched import Look, Series
from tiering.policy.regions import parse_regions
from tiering.regions.api.operators import elasticache_of, promoter_of
from tiering.regions.status import Place, look_at_regions, see_mongo, see_objects, see_postgres, see_redis
from tiering.regions.stores.mongo import RegionMembers
from tiering.regions.stores.redis import RegionRedis
from tiering.settings import RegionSettings, Settings, load_region_settings, read_policies
from tiering.stores.mongo.server.connection import places_of as mongo_places
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.connection import Postgres

Heard = dict[Series, tuple[timedelta, datetime]]
"""How far each copy was behind, and when that was known."""


def read_region_policy(file: Path) -> RegionPolicy:
    """Read the policy file's `regions:`.

    Raises:
        PolicyError: it has none, or a wrong one.
    """
    policy = parse_regions(read_policies(file), str(file))
    if policy is None:
        hint = "Write which regions there are (docs/guides/regions.md)."
        raise errors.PolicyError("read policies", f"{file}: regions", "there is only one region", hint)
    return policy


def find_regions(settings: Settings) -> RegionPolicy | None:
    """Read the policy of regions; None: there is only one, or nobody described another, be it the witness.

    Raises:
        PolicyError: it is wrong.
    """
    policy = parse_regions(read_policies(settings.policies), str(settings.policies))
    found = [region_settings(settings, policy, name) for name in policy.names] if policy else []
    return policy if sum(region is not None for region in found) > 1 else None


@contextmanager
def open_places(settings: Settings, policy: RegionPolicy) -> Iterator[dict[str, list[Place]]]:
    """Name the stores of every region that somebody described, to be looked at; close the connections at the end."""
    places: dict[str, list[Place]] = {}
    with ExitStack() as until_end:
        for name in policy.names:
            found = region_settings(settings, policy, name)
            if found is not None:
                places[name] = _places(found, until_end) if name != policy.witness or found.hot_pg_url else []
        yield places


def region_settings(settings: Settings, policy: RegionPolicy, name: str) -> RegionSettings | None:
    """Say where a region's stores are; None: nobody said."""
    return load_region_settings(settings, name, is_own=name == (settings.region or policy.primary))


def look(settings: Settings, policy: RegionPolicy, only: Sequence[str] = ()) -> Picture:
    """Look once at all regions, or only at some."""
    with open_places(settings, policy) as places:
        wanted = {name: there for name, there in places.items() if not only or name in only}
        return look_at_regions(policy, wanted, datetime.now(UTC))


def watch_copies(settings: Settings, until_end: ExitStack) -> Callable[[], Look] | None:
    """Let the monitor look at other regions by the numbers of `tiering regions`; None: there are none."""
    policy = parse_regions(read_policies(settings.policies), str(settings.policies))
    if policy is None:
        return None
    places = until_end.enter_context(open_places(settings, policy))
    if sum(bool(there) for there in places.values()) < 2:
        return None
    heard: Heard = {}
    return lambda: lags_of(look_at_regions(policy, places, datetime.now(UTC)), heard)


def lags_of(picture: Picture, heard: Heard) -> Look:
    """Turn a picture into the monitor's numbers, remembering them: a copy that is silent falls behind from there."""
    for copy in (copy for region in picture.regions if region.name != picture.primary for copy in region.copies):
        series = Series("region_lag", f"{copy.region}, {copy.store}")
        if copy.lag is not None:
            heard[series] = copy.lag, picture.at
        elif copy.role is Role.SILENT and picture.primary:
            lag, at = heard.setdefault(series, (timedelta(0), picture.at))
            heard[series] = lag + picture.at - at, picture.at
    return Look({series: lag.total_seconds() for series, (lag, at) in heard.items() if at == picture.at})


def _places(region: RegionSettings, until_end: ExitStack) -> list[Place]:
    found = []
    for source, url in servers_of(region.hot_pg_url, region.warm_pg_url, postgres_places).items():
        database = until_end.enter_context(closing(Postgres(url, name := f"postgresql/{source}")))
        found.append(Place(name, partial(see_postgres, name, database, promoter_of(region, source))))
    for source, url in servers_of(region.hot_mongo_url, region.warm_mongo_url, mongo_places).items():
        members = until_end.enter_context(closing(RegionMembers(url, name := f"mongodb/{source}")))
        found.append(Place(name, partial(see_mongo, name, members)))
    if region.redis_url is not None:
        redis = until_end.enter_context(closing(RegionRedis(region.redis_url)))
        found.append(Place("redis/main", partial(see_redis, "redis/main", redis, elasticache_of(region))))
    if region.s3_url is not None:
        files = S3Objects(
            region.s3_url, region.files_bucket, region.s3_access_key, region.s3_secret_key, region.s3_region
        )
        found.append(Place(name := "application_data/main", partial(see_objects, name, files)))
    return found

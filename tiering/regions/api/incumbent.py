"""Open what a planned switch needs of the region that takes writes until now: ways to stop its writers, and to wait."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import TypeVar

from tiering import errors
from tiering.backup.sources import servers_of
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal import places_of as postgres_places
from tiering.model.regions import RegionPolicy
from tiering.policy.spans import subtract
from tiering.regions.api.mirror import read_regions
from tiering.regions.api.operators import elasticache_of, postgres_fence, promoter_of, redis_fence
from tiering.regions.api.status import region_settings
from tiering.regions.failover import Incumbent
from tiering.regions.mirror import Mirror
from tiering.regions.stores.mongo import RegionMembers
from tiering.settings import Settings
from tiering.stores.mongo.server.connection import places_of as mongo_places
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import replayed

At = TypeVar("At")

AGAIN_SECONDS, STILL_SECONDS = 0.05, 60.0
NEWEST = 5


@contextmanager
def open_incumbent(settings: Settings, policy: RegionPolicy, old: str, to: str) -> Iterator[Incumbent]:
    """Open the stores of the region that is to be replaced while it lives.

    Raises:
        HeldError: nobody here can stop the writers of one of them.
    """
    here, there = region_settings(settings, policy, old), region_settings(settings, policy, to)
    assert here is not None, "it was looked at"
    assert there is not None, "it was looked at"
    hold: dict[str, Callable[[], None]] = {}
    drain: dict[str, Callable[[], None]] = {}
    with ExitStack() as until_end:
        copies = servers_of(there.hot_pg_url, there.warm_pg_url, postgres_places)
        for source, url in servers_of(here.hot_pg_url, here.warm_pg_url, postgres_places).items():
            copy = until_end.enter_context(closing(Postgres(copies[source], name := f"postgresql/{source}")))
            hold[name] = postgres_fence(here, source, url).shut
            if (promoter := promoter_of(there, source)) is None or promoter.streams_log:
                drain[name] = partial(_drain_postgres, WalServer(url), copy)
        if here.redis_url and elasticache_of(here):  # members of one cluster stop their writers as they hand over
            hold["redis/main"] = redis_fence(here, here.redis_url).shut
        copies = servers_of(there.hot_mongo_url, there.warm_mongo_url, mongo_places)
        for source, url in servers_of(here.hot_mongo_url, here.warm_mongo_url, mongo_places).items():
            name = f"mongodb/{source}"
            ours, theirs = (until_end.enter_context(closing(RegionMembers(at, name))) for at in (url, copies[source]))
            if not theirs.has_others(theirs.foremost()):
                hint = (
                    "In each region's URL name the replica set members of that region, and no others."
                    " For the embedded stack, run `tiering stack up --regions 2`."
                )
                raise errors.HeldError("switch", name, f"its replica set in {to} has no member elsewhere", hint)
            hold[name], drain[name] = ours.shut, partial(drain_members, ours, theirs)
        mirrors = mirrors_of(settings, old, to)
        drain |= {f"bucket {mirror.pair.name}": mirror.catch_up for mirror in mirrors}

        def copy_ahead() -> None:
            for mirror in mirrors:
                mirror.catch_up()

        yield Incumbent(copy_ahead, hold, drain)


def _drain_postgres(old: WalServer, copy: Postgres) -> None:
    """Wait until a standby has carried out all that its fenced primary ever wrote."""
    ends = old.switch()
    _wait_level(copy.name, lambda: replayed(copy), lambda at: at is None or at >= ends)


def drain_members(old: RegionMembers, copies: RegionMembers) -> None:
    """Wait until a member over there has all that the fenced ones have."""
    ends = old.foremost().reached
    _wait_level(copies.name, lambda: copies.foremost().reached, lambda at: at >= ends)


def mirrors_of(settings: Settings, old: str, to: str) -> list[Mirror]:
    """Open the mirrors of one region's buckets in another one."""
    regions = read_regions(settings)
    if regions is None or not {old, to} <= regions.places.keys():
        return []
    now = datetime.now(UTC)
    window = now - subtract(now, regions.policies.undo_window)
    both = {name: regions.places[name] for name in (old, to)}
    return [Mirror(pair, window, settings.scratch_dir) for pair in replace(regions, own=old, places=both).pairs()]


def _wait_level(name: str, ask: Callable[[], At], is_level: Callable[[At], bool]) -> None:
    """Wait for a copy as long as it gets on.

    Raises:
        StoreUnavailable: it stands still.
    """
    before, since = None, time.monotonic()
    while not is_level(now := ask()):
        if now != before:
            before, since = now, time.monotonic()
        elif time.monotonic() - since > STILL_SECONDS:
            cause = f"its copy has got nothing new for {STILL_SECONDS:.0f} s"
            raise errors.StoreUnavailable("switch", name, cause, "Look at its log; then run this again.")
        time.sleep(AGAIN_SECONDS)

"""The old primary's part in a switchover, a failover without loss: stop its writes and let the replicas catch up."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from tiering import errors
from tiering.backup.stores.postgres.wal import WalServer
from tiering.model.regions import RegionPolicy
from tiering.regions.config import load_places
from tiering.regions.mirror import mirrors_of
from tiering.regions.servers import (
    elasticache_of,
    mongo_servers,
    postgres_fence,
    postgres_servers,
    promoter_of,
    redis_fence,
)
from tiering.regions.stores.mongo import RegionMembers
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import replayed

At = TypeVar("At")

AGAIN_SECONDS, STALL_SECONDS = 0.05, 60.0


@dataclass(frozen=True, slots=True)
class Incumbent:
    """The stores of a primary region that is still up.

    Attributes:
        precopy: does the slow copying while applications still write.
        fence: stops writes to each store; idempotent.
        drain: waits until the replica of each store has caught up.
    """

    precopy: Callable[[], None]
    fence: Mapping[str, Callable[[], None]]
    drain: Mapping[str, Callable[[], None]]


@contextmanager
def open_incumbent(settings: Settings, policy: RegionPolicy, old: str, to: str) -> Iterator[Incumbent]:
    """Open the stores of the primary region for a switchover.

    Raises:
        HeldError: a MongoDB replica set does not span both regions.
    """
    places = load_places(settings, policy)
    here, there = places[old], places[to]
    fence: dict[str, Callable[[], None]] = {}
    drain: dict[str, Callable[[], None]] = {}
    with ExitStack() as until_end:
        replicas = postgres_servers(there)
        for source, url in postgres_servers(here).items():
            standby = until_end.enter_context(closing(Postgres(replicas[source], name := f"postgresql/{source}")))
            fence[name] = postgres_fence(here, source, url).block_writes
            if (promoter := promoter_of(there, source)) is None or promoter.streams_log:
                drain[name] = partial(_drain_postgres, WalServer(url), standby)
        if here.redis_url and elasticache_of(here):  # in a shared cluster, CLUSTER FAILOVER stops the writes itself
            fence["redis/main"] = redis_fence(here, here.redis_url).block_writes
        replicas = mongo_servers(there)
        for source, url in mongo_servers(here).items():
            name = f"mongodb/{source}"
            ours, theirs = (until_end.enter_context(closing(RegionMembers(u, name))) for u in (url, replicas[source]))
            if not theirs.has_others(theirs.most_advanced()):
                hint = (
                    "List only the replica set members of a region in that region's URL."
                    " For the embedded stack, run `tiering stack up --regions 2`."
                )
                raise errors.HeldError("switch", name, f"its replica set in {to} has no member elsewhere", hint)
            fence[name], drain[name] = ours.block_writes, partial(drain_members, ours, theirs)
        mirrors = mirrors_of(settings, old, to)
        drain |= {f"bucket {mirror.pair.name}": mirror.catch_up for mirror in mirrors}

        def precopy() -> None:
            for mirror in mirrors:
                mirror.catch_up()

        yield Incumbent(precopy, fence, drain)


def _drain_postgres(old: WalServer, standby: Postgres) -> None:
    """Wait until a standby has replayed all the WAL of its fenced primary."""
    end = old.switch()
    _await_replica(standby.name, lambda: replayed(standby), lambda at: at is None or at >= end)


def drain_members(old: RegionMembers, new: RegionMembers) -> None:
    """Wait until a member in the new region has applied the whole oplog of the fenced members."""
    end = old.most_advanced().reached
    _await_replica(new.name, lambda: new.most_advanced().reached, lambda at: at >= end)


def _await_replica(name: str, position: Callable[[], At], has_caught_up: Callable[[At], bool]) -> None:
    """Wait for a replica to catch up, for as long as it makes progress.

    Raises:
        StoreUnavailable: it has stalled.
    """
    before, since = None, time.monotonic()
    while not has_caught_up(now := position()):
        if now != before:
            before, since = now, time.monotonic()
        elif time.monotonic() - since > STALL_SECONDS:
            cause = f"its replica has made no progress for {STALL_SECONDS:.0f} s"
            raise errors.StoreUnavailable("switch", name, cause, "Check the replica's server log, then run this again.")
        time.sleep(AGAIN_SECONDS)

"""Stop the old primary's writes and let the replicas catch up, so that a planned failover loses no data."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from tiering import errors
from tiering.model.regions import RegionPolicy
from tiering.process.waiting import wait_while
from tiering.regions.config import load_all_region_settings
from tiering.regions.mirror import BucketMirror, open_mirrors
from tiering.regions.servers import (
    mongo_servers,
    open_elasticache,
    open_promoter,
    postgres_fence,
    postgres_servers,
    redis_fence,
)
from tiering.regions.stores.fence import ManualFence, WriteFence
from tiering.regions.stores.mongo import RegionMembers
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import RegionPostgres, flush_wal, replayed_lsn

POLL_SECONDS = 0.05
STALL_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class IncumbentRegion:
    """The servers of an old primary region that is still running during a planned failover.

    Attributes:
        fence: For each server, an idempotent function that blocks its writes.
        drain: For each server or bucket, a function that waits until its replica has everything written before the
            call.
        manual: For each server that a person must make read-only, a function that returns whether this has been done.
    """

    fence: Mapping[str, Callable[[], None]]
    drain: Mapping[str, Callable[[], None]]
    manual: Mapping[str, Callable[[], bool]]


@contextmanager
def open_incumbent(settings: Settings, policy: RegionPolicy, old: str, to: str) -> Iterator[IncumbentRegion]:
    """Connect to the old primary region's servers for a planned failover that has passed its preflight checks."""
    regions = load_all_region_settings(settings, policy)
    primary = regions[old]
    target = regions[to]
    fence: dict[str, Callable[[], None]] = {}
    drain: dict[str, Callable[[], None]] = {}
    manual: dict[str, Callable[[], bool]] = {}
    with ExitStack() as exit_stack:
        replicas = postgres_servers(target)
        for source, url in postgres_servers(primary).items():
            name = f"postgresql/{source}"
            standby = exit_stack.enter_context(closing(RegionPostgres(replicas[source], name)))
            write_fence = postgres_fence(primary, source, url)
            fence[name] = write_fence.block_writes
            if isinstance(write_fence, ManualFence):
                manual[name] = write_fence.is_set
            if (promoter := open_promoter(target, source)) is None or promoter.streams_log:
                drain[name] = partial(_drain_postgres, RegionPostgres(url, name), standby)

        # Only ElastiCache needs a fence. In a shared cluster, CLUSTER FAILOVER stops the writes itself.
        if primary.redis_url and open_elasticache(primary):
            fence["redis/main"] = partial(_fence_cache, redis_fence(primary, primary.redis_url))

        replicas = mongo_servers(target)
        for source, url in mongo_servers(primary).items():
            name = f"mongodb/{source}"
            old_members = exit_stack.enter_context(closing(RegionMembers(url, name)))
            new_members = exit_stack.enter_context(closing(RegionMembers(replicas[source], name)))
            drain[name] = partial(drain_members, old_members, new_members)
            if "mongodb" not in primary.manual_promotion:
                fence[name] = old_members.block_writes

        drain |= {
            f"bucket {mirror.pair.name}": partial(_drain_bucket, mirror) for mirror in open_mirrors(settings, old, to)
        }
        yield IncumbentRegion(fence, drain, manual)


def _fence_cache(fence: WriteFence) -> None:
    with suppress(errors.TieringError):  # the cache never stops a switchover
        fence.block_writes()


def _drain_bucket(mirror: BucketMirror) -> None:
    failed_before = mirror.done.failed
    mirror.catch_up()
    if mirror.done.failed > failed_before or mirror.done.archived:
        cause = f"not every object could be copied to the new region: {mirror.done.problems[-1]}"
        raise errors.HeldError(
            "switch", mirror.pair.name, cause, "To list the missing objects, run `tiering mirror --compare`."
        )


def _drain_postgres(old: Postgres, standby: Postgres) -> None:
    """Wait until a standby has replayed every commit of its primary."""
    # This runs before and after the fence, which would terminate a session that was kept open in between.
    with closing(old):
        end = flush_wal(old)
    _await_replica(standby.name, lambda: replayed_lsn(standby), lambda at: at is None or at >= end)


def drain_members(old: RegionMembers, new: RegionMembers) -> None:
    """Wait until a MongoDB member in the new region has applied the whole oplog of the old region's members."""
    end = old.most_advanced().applied_position
    _await_replica(new.name, lambda: new.most_advanced().applied_position, lambda at: at >= end)


def _await_replica[At](name: str, position: Callable[[], At], has_caught_up: Callable[[At], bool]) -> None:
    """Wait for a replica to catch up, for as long as it makes progress.

    Raises:
        StoreUnavailable: it has stalled.
    """

    def describe_lag() -> str:
        current = position()
        return "" if has_caught_up(current) else f"at {current!r}"

    if wait_while(describe_lag, STALL_SECONDS, POLL_SECONDS, extends_on_change=True):
        cause = f"the replica in the new region has made no progress for {STALL_SECONDS:.0f} s"
        raise errors.StoreUnavailable("switch", name, cause, "Check the replica's server log, then run this again.")

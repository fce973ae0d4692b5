"""Promote the servers of the region that takes over in a failover, and check each one with a test write."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

from tiering import errors
from tiering.backup import plan_fork, start_timeline
from tiering.model.recovery import Beat
from tiering.model.regions import RegionPolicy, Role
from tiering.regions.config import load_all_region_settings
from tiering.regions.servers import (
    manual_stores,
    mongo_servers,
    open_elasticache,
    open_promoter,
    postgres_fence,
    postgres_servers,
)
from tiering.regions.stores.mongo import RegionMembers
from tiering.regions.stores.redis import RegionRedis
from tiering.settings import RegionSettings, Settings
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.objects.opening import open_region_bucket
from tiering.stores.operators.aws import POLL_SECONDS
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import RegionPostgres, is_standby, promote, read_role
from tiering.stores.servers.heartbeat import BeatLedger, MongoBeats, ObjectBeats, PostgresBeats, RedisBeats

RETRY_SECONDS = 0.5
BEATS_TO_READ = 60
TRIES = 60
"""How often the test write after a promotion is tried. Redis Cluster needs time to agree on its new masters."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """The servers of the region that a failover makes the new primary, with the functions that promote them.

    Attributes:
        promote: For each database, an idempotent function that promotes it.
        ledgers: For each database or bucket, an object that writes and reads heartbeats (small test records). These
            objects connect in the same way as applications do.
        settle: A function that does the work that can wait until applications are served again.
        manual: For each database that a person must promote, a function that returns whether this has been done.
        cache: A function that promotes Redis and checks it with a test write. Its failure only causes a warning.
        timelines: The MongoDB replica sets, whose backups need a new timeline if the failover may lose writes.
    """

    promote: Mapping[str, Callable[[], None]]
    ledgers: Sequence[BeatLedger]
    settle: Callable[[], None] = lambda: None
    manual: Mapping[str, Callable[[], bool]] = field(default_factory=dict)
    cache: Callable[[Beat], None] = lambda _: None
    timelines: Mapping[str, RegionMembers] = field(default_factory=dict)

    def plan_forks(self) -> dict[str, dict[str, str]]:
        """Describe, before the promotion, where each replica set's new timeline leaves the old one."""
        members = {store: replica_set.most_advanced() for store, replica_set in self.timelines.items()}
        return {store: plan_fork(member.server, member.applied_position) for store, member in members.items()}

    def start_timeline(self, store: str, fork: Mapping[str, str]) -> None:
        """Start the timeline that `plan_forks` has described, after the promotion."""
        start_timeline(self.timelines[store].most_advanced().server, fork)


@contextmanager
def open_candidate(
    settings: Settings, policy: RegionPolicy, to: str, *, is_planned: bool = False
) -> Iterator[Candidate]:
    """Connect to the servers of the region `to`, which a failover is about to promote.

    `is_planned` means that the old primary is still running and hands over gracefully.
    """
    region = load_all_region_settings(settings, policy).get(to)
    if region is None:
        raise errors.SettingsError(
            "fail over to",
            to,
            "the region's stores are not configured",
            f"Create .env.{to} with the settings of that region.",
        )
    steps: dict[str, Callable[[], None]] = {}
    is_promoted: dict[str, Callable[[], bool]] = {}
    ledgers: list[BeatLedger] = []
    replica_sets: dict[str, RegionMembers] = {}
    with ExitStack() as exit_stack:
        for source, url in postgres_servers(region).items():
            name = f"postgresql/{source}"
            database = exit_stack.enter_context(closing(RegionPostgres(url, name)))
            steps[name] = partial(_promote_postgres, database, region, source, is_planned)
            is_promoted[name] = partial(lambda server: not is_standby(server), database)
            ledgers.append(PostgresBeats(name, database))
        for source, url in mongo_servers(region).items():
            name = f"mongodb/{source}"
            members = exit_stack.enter_context(closing(RegionMembers(url, name)))
            steps[name] = members.take_over
            replica_sets[name] = members
            is_promoted[name] = partial(lambda replica_set: replica_set.most_advanced().is_primary, members)
            ledgers.append(MongoBeats(name, exit_stack.enter_context(closing(MongoDatabase(url, name)))))
        if region.s3_url is not None:
            ledgers.append(ObjectBeats("application_data/main", open_region_bucket(region, region.files_bucket)))
        manual_checks = {name: is_promoted[name] for name in manual_stores(region)}
        cache = partial(_promote_cache, region, is_planned)
        yield Candidate(steps, ledgers, partial(_move_redis_elections, region), manual_checks, cache, replica_sets)


def _promote_postgres(database: Postgres, region: RegionSettings, source: str, is_planned: bool) -> None:
    promoter = open_promoter(region, source)
    promote(database, promoter, is_planned=is_planned)

    # The server may still have the fence from its last tenure as the primary.
    if read_role(database, promoter)[0] is not Role.PRIMARY:
        retry_on_conflict(partial(postgres_fence(region, source, database.url).allow_writes, lambda: None))


def _promote_cache(region: RegionSettings, is_planned: bool, beat: Beat) -> None:
    if region.redis_url is None:
        return
    if group := open_elasticache(region):
        group.promote()
    else:
        with closing(RegionRedis(region.redis_url)) as redis:
            _promote_redis(redis, is_planned)
    with closing(RedisBeats("redis/main", region.redis_url)) as ledger:
        verify_writable(ledger, beat)


def _promote_redis(redis: RegionRedis, is_planned: bool) -> None:
    try:
        redis.refresh()
    except errors.Unsupported:
        redis.stop_replicating()
        return

    # A shard without a local replica is reported only after the other shards have been promoted.
    _, problem = redis.role()
    try:
        redis.take_over(is_planned=is_planned)
    except errors.TieringError:
        if not is_planned:
            raise
        redis.refresh()

        # A master did not hand over, so the takeover is forced. Its last writes to the cache are lost.
        redis.take_over()
    if problem:
        raise errors.StoreUnavailable(
            "promote",
            "Redis",
            problem,
            "Check the region's Redis nodes with `tiering regions`, and run the failover again.",
        )


def _move_redis_elections(region: RegionSettings) -> None:
    if region.redis_url and not open_elasticache(region):
        with suppress(errors.Unsupported), closing(RegionRedis(region.redis_url)) as redis:
            redis.refresh()
            redis.restrict_failover_to_region()


def retry_on_conflict(action: Callable[[], None]) -> None:
    """Run an action, retrying a limited number of times while it conflicts with another change in progress."""
    for _ in range(TRIES):
        with suppress(errors.CommitConflict):
            return action()
        time.sleep(POLL_SECONDS)
    return action()


def verify_writable(ledger: BeatLedger, beat: Beat) -> None:
    """Check that a database or bucket accepts writes, by writing the heartbeat `beat` and reading it back.

    Raises:
        VerificationError: The server responds, but does not return the heartbeat.
    """
    for attempt in range(TRIES):
        try:
            ledger.append([beat])
            if beat in ledger.read(BEATS_TO_READ):
                return
        except errors.TransientError:
            if attempt == TRIES - 1:
                raise
        time.sleep(RETRY_SECONDS)
    hint = "Do not send applications to this server. Check its log, then run the command again."
    raise errors.VerificationError(
        "write to", ledger.name, "a test write could not be read back from the promoted server", hint
    )

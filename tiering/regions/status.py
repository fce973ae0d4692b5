"""Collect the replication status: the role and the newest heartbeats of every store in every region.

`plan/status.py` evaluates what is collected here.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial

from tiering import errors
from tiering.model.regions import LeaseStatus, Picture, RegionPolicy, Role
from tiering.model.watched import Sample, Series
from tiering.policy.regions import parse_regions
from tiering.regions.config import load_all_region_settings, open_lease
from tiering.regions.lease import TTL
from tiering.regions.plan.status import StoreObservation, evaluate_regions
from tiering.regions.servers import mongo_servers, open_elasticache, open_promoter, postgres_servers
from tiering.regions.stores.mongo import RegionMembers, election_obstacle
from tiering.regions.stores.redis import RegionRedis, RegionRedisBeats
from tiering.settings import RegionSettings, Settings, read_policies
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.objects.opening import open_region_bucket
from tiering.stores.operators.elasticache import ElastiCache
from tiering.stores.operators.port import Promoter
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import RegionPostgres, read_role
from tiering.stores.servers.heartbeat import MongoBeats, ObjectBeats, PostgresBeats
from tiering.upgrade.stack.stores.follower import find_follower_obstacle

BEATS = 60
"""The number of heartbeats read from each store, which measures a lag of up to a minute to the second.

A larger lag is measured from the replica's last heartbeat.
"""

TIMEOUT_SECONDS = 15.0

Probes = Mapping[str, Callable[[], StoreObservation | None]]
"""For each store of a region, the function that inspects it. It returns None for a cache that is not replicated."""


def collect_status(settings: Settings, policy: RegionPolicy, only: Sequence[str] = ()) -> Picture:
    """Collect the replication status of all regions, or only of the regions in `only`."""
    with open_probes(settings, policy) as probes:
        selection = {name: stores for name, stores in probes.items() if not only or name in only}
        status = poll_regions(policy, selection, datetime.now(UTC))
    if not only and (lease := open_lease(policy, load_all_region_settings(settings, policy), TTL)):
        with suppress(errors.TieringError):  # `doctor` and the failover check the witness
            if obstacle := lease.read_fencing_obstacle():
                status = replace(status, problems=(*status.problems, obstacle))
            if tenure := lease.current_tenure():
                holder = LeaseStatus(tenure.region, tenure.epoch, tenure.is_revoked, tenure.silent_for.total_seconds())
                status = replace(status, lease=holder)
    return status


@contextmanager
def open_probes(settings: Settings, policy: RegionPolicy) -> Iterator[dict[str, Probes]]:
    """Yield, for each configured region, the functions that inspect its servers. Connections close on exit."""
    with ExitStack() as exit_stack:
        yield {
            name: _region_probes(region, exit_stack) if name != policy.witness or region.hot_pg_url else {}
            for name, region in load_all_region_settings(settings, policy).items()
        }


def poll_regions(policy: RegionPolicy, probes: Mapping[str, Probes], now: datetime) -> Picture:
    """Inspect all servers in parallel and return the replication status. A timeout counts as unreachable."""
    polls = {}
    for region, stores in probes.items():
        polls[region] = [_Poll(store, probe) for store, probe in stores.items()]
    observations = {}
    for region, region_polls in polls.items():
        observations[region] = [result for poll in region_polls if (result := poll.result())]
    return evaluate_regions(policy, observations, now)


class _Poll(threading.Thread):
    def __init__(self, store: str, probe: Callable[[], StoreObservation | None]) -> None:
        super().__init__(name=f"inspect {store}", daemon=True)
        self._store = store
        self._probe = probe
        no_response = StoreObservation(store, Role.SILENT, problem=f"no response in {TIMEOUT_SECONDS:.0f} s")
        self._found: StoreObservation | None = no_response
        self.start()

    def run(self) -> None:
        try:
            self._found = self._probe()
        except errors.TieringError as exc:
            self._found = StoreObservation(self._store, Role.SILENT, problem=exc.cause)

    def result(self) -> StoreObservation | None:
        self.join(TIMEOUT_SECONDS)
        return self._found


def _region_probes(region: RegionSettings, exit_stack: ExitStack) -> Probes:
    probes: dict[str, Callable[[], StoreObservation | None]] = {}
    for source, url in postgres_servers(region).items():
        name = f"postgresql/{source}"
        database = exit_stack.enter_context(closing(RegionPostgres(url, name)))
        probes[name] = partial(_inspect_postgres, name, database, open_promoter(region, source))
    for source, url in mongo_servers(region).items():
        name = f"mongodb/{source}"
        members = exit_stack.enter_context(closing(RegionMembers(url, name)))
        probes[name] = partial(inspect_mongo, name, members, is_manual="mongodb" in region.manual_promotion)

    # A cluster that the Opstree operator manages cannot span regions, so it has no replication to inspect.
    if region.redis_url and (not region.redis_operator or open_elasticache(region)):
        redis = exit_stack.enter_context(closing(RegionRedis(region.redis_url)))
        probes["redis/main"] = partial(_inspect_redis, "redis/main", redis, open_elasticache(region))
    if region.s3_url is not None:
        files = ObjectBeats("application_data/main", open_region_bucket(region, region.files_bucket))
        probes[files.name] = lambda: StoreObservation(files.name, None, files.read(BEATS), files.every)
    return probes


def _inspect_postgres(name: str, database: Postgres, promoter: Promoter | None) -> StoreObservation:
    ledger = PostgresBeats(name, database)
    role, clock, problem = read_role(database, promoter)
    return StoreObservation(name, role, ledger.read(BEATS), ledger.every, clock, problem)


def inspect_mongo(name: str, members: RegionMembers, *, is_manual: bool = False) -> StoreObservation:
    """Inspect the members of a MongoDB replica set that are in one region."""
    member = members.most_advanced()
    if not (member.is_primary or member.hello.get("secondary")):
        return StoreObservation(
            name,
            Role.COPY,
            problem="the MongoDB member is not a secondary: it is in initial sync, recovering or removed",
        )
    role = Role.PRIMARY if member.is_primary else Role.COPY
    problem = "" if member.is_primary or is_manual else election_obstacle(member) or ""
    is_alone = member.is_primary and not members.has_remote_members(member)
    if is_alone and (obstacle := find_follower_obstacle(member.server)):
        role = Role.COPY
        problem = obstacle
    with closing(MongoDatabase(member.url, name)) as documents:
        ledger = MongoBeats(name, documents)
        return StoreObservation(name, role, ledger.read(BEATS), ledger.every, None, problem or "")


def _inspect_redis(name: str, redis: RegionRedis, group: ElastiCache | None) -> StoreObservation | None:
    try:
        redis.refresh()
    except errors.Unsupported:
        return None
    role, problem = (Role.COPY, group.promotion_obstacle()) if group and group.is_secondary() else redis.role()
    ledger = RegionRedisBeats(name, redis)
    return StoreObservation(name, role, ledger.read(BEATS), ledger.every, None, problem or "")


def open_lag_collector(settings: Settings, exit_stack: ExitStack) -> Callable[[], Sample] | None:
    """Open the monitor's collector of replication lag; None if fewer than two regions have stores."""
    policy = parse_regions(read_policies(settings.policies), str(settings.policies))
    if policy is None:
        return None
    probes = exit_stack.enter_context(open_probes(settings, policy))
    if sum(bool(stores) for stores in probes.values()) < 2:
        return None
    last_lags: dict[Series, tuple[timedelta, datetime]] = {}
    return lambda: lag_metrics(poll_regions(policy, probes, datetime.now(UTC)), last_lags)


def lag_metrics(status: Picture, last_lags: dict[Series, tuple[timedelta, datetime]]) -> Sample:
    """Build the replication lag metrics.

    `last_lags` remembers each replica's last lag and its time, so that the lag of an unreachable replica keeps growing.
    """
    for copy in (copy for region in status.regions if region.name != status.primary for copy in region.copies):
        series = Series("region_lag", f"{copy.region}, {copy.store}")
        if copy.lag is not None:
            last_lags[series] = copy.lag, status.at
        elif copy.role is Role.SILENT and status.primary:
            lag, at = last_lags.setdefault(series, (timedelta(0), status.at))
            last_lags[series] = lag + status.at - at, status.at
    return Sample({series: lag.total_seconds() for series, (lag, at) in last_lags.items() if at == status.at})

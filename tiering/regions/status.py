"""Look at every region's stores side by side: what each is, and which heartbeats have reached it.

Does not: judge what it sees (`regions/plan/status.py`).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.model.regions import Picture, RegionPolicy, Role
from tiering.regions.plan.status import Seen, judge_regions
from tiering.regions.stores.mongo import RegionMembers, why_not_elected
from tiering.regions.stores.redis import RegionRedis, RegionRedisBeats
from tiering.stores.mongo.documents import Documents
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.server.connection import RECOVERY, MongoServer
from tiering.stores.operators.elasticache import ElastiCache
from tiering.stores.operators.port import Promoter
from tiering.stores.ports import ObjectStore
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import role_of
from tiering.stores.servers.heartbeat import MongoBeats, ObjectBeats, PostgresBeats

BEATS = 60
"""A minute of them tells the lag to the second; of an older copy, its last beat does."""

ANSWER_SECONDS = 15.0


@dataclass(frozen=True, slots=True)
class Place:
    """A store in a region, and how it is looked at."""

    store: str
    look: Callable[[], Seen]


def look_at_regions(policy: RegionPolicy, places: Mapping[str, Sequence[Place]], now: datetime) -> Picture:
    """Look at all at once, and judge; who does not answer in time is silent, and keeps nobody waiting."""
    looks = [(region, _Look(place)) for region, there in places.items() for place in there]
    seen: dict[str, list[Seen]] = {region: [] for region in places}
    for region, look in looks:
        seen[region].append(look.result())
    return judge_regions(policy, seen, now)


class _Look(threading.Thread):
    def __init__(self, place: Place) -> None:
        super().__init__(name=f"look at {place.store}", daemon=True)
        self._place = place
        self._found = Seen(place.store, Role.SILENT, problem=f"no answer in {ANSWER_SECONDS:.0f} s")
        self.start()

    def run(self) -> None:
        try:
            self._found = self._place.look()
        except errors.TieringError as exc:
            self._found = Seen(self._place.store, Role.SILENT, problem=exc.cause)

    def result(self) -> Seen:
        self.join(ANSWER_SECONDS)
        return self._found


def see_postgres(name: str, database: Postgres, promoter: Promoter | None = None) -> Seen:
    """Look at a PostgreSQL server."""
    ledger = PostgresBeats(name, database)
    role, clock, problem = role_of(database, promoter)
    return Seen(name, role, ledger.read(BEATS), ledger.every, clock, problem)


def see_mongo(name: str, members: RegionMembers) -> Seen:
    """Inspect the members of a MongoDB replica set that are in one region."""
    member = members.foremost()
    if not (member.is_primary or member.hello.get("secondary")):
        return Seen(name, Role.COPY, problem="it is not a secondary: in initial sync, recovering or removed")
    role, problem = (Role.PRIMARY, "") if member.is_primary else (Role.COPY, why_not_elected(member))
    if member.is_primary and not members.has_others(member) and _was_fed_by_follower(member.server):
        role, problem = Role.COPY, "it is an earlier release's copy: run `tiering stack up --regions 2`"
    with closing(Documents(member.url, name)) as documents:
        ledger = MongoBeats(name, documents)
        return Seen(name, role, ledger.read(BEATS), ledger.every, None, problem)


def _was_fed_by_follower(server: MongoServer) -> bool:
    """Recognize a copy that an earlier release filled from the oplog: until promoted, it has no unique indexes."""
    with mapped("inspect", server.name):
        return server.database(RECOVERY)["follower"].find_one({"state": {"$ne": "promoted"}}, {"_id": 1}) is not None


def see_redis(name: str, redis: RegionRedis, group: ElastiCache | None = None) -> Seen:
    """Look at the nodes of a Redis Cluster that are in one region."""
    redis.learn()
    role, problem = (Role.COPY, group.why_not()) if group and group.is_copy() else redis.role()
    ledger = RegionRedisBeats(name, redis)
    return Seen(name, role, ledger.read(BEATS), ledger.every, None, problem)


def see_objects(name: str, objects: ObjectStore) -> Seen:
    """Look at a bucket: which of the heartbeats have been copied to it."""
    ledger = ObjectBeats(name, objects)
    return Seen(name, None, ledger.read(BEATS), ledger.every)

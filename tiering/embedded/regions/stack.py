"""Regions beside the stack, each a stack of its own below `regions/`: one with copies of all, and the witness."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from pathlib import Path

from typing_extensions import override

from tiering.embedded.errors import StackError
from tiering.embedded.mongo import Mongo
from tiering.embedded.redis_cluster import RedisCluster
from tiering.embedded.regions.line import Line
from tiering.embedded.regions.mongo import MongoMember
from tiering.embedded.regions.redis import RedisCopies
from tiering.embedded.service import Service
from tiering.embedded.stack import REGIONS, Report, Stack, _say_nothing
from tiering.embedded.standby import Standby

WITNESS_BUCKET = "tiering-witness"
OPLOG_FOLLOWER = "follower"
"""A process with which earlier releases copied MongoDB. It may still be running after an upgrade."""
FOLLOWING = (OPLOG_FOLLOWER, "line")
"""Processes that run only in a region that replicates another one."""


class RegionStack(Stack):
    """A region that keeps copies: every service that another one has, following it over `line`.

    Args:
        home: the stack that takes writes; it is up when this one comes up for the first time.
        name: of the region.
        report: as of `Stack`.
        directory: of a stack that took writes before `home` did; else one below that of `home`.
    """

    def __init__(self, home: Stack, name: str, report: Report = _say_nothing, directory: Path | None = None) -> None:
        place = directory or home.directory / REGIONS / name
        super().__init__(place, report=lambda service, news: report(f"{name} {service}", news))
        self.name, self._home = name, home
        self.state.take_secrets(home.state)
        targets: Mapping[str, Callable[[], int]] = {
            "postgres": lambda: home.state.port("postgres"),
            "mongo": lambda: home.state.port("mongo"),
            "s3": lambda: home.state.port("s3.s3"),
        }
        self.line = Line(self.state, targets)
        slot = "region_" + name.replace("-", "_")
        self.postgres = self.standby = Standby(
            self.state, home.postgres, lambda: self.line.port("postgres"), name, slot
        )
        if directory is None:
            self.redis = RedisCopies(self.state, home.redis, home.state)
        else:  # its nodes are members already, and follow whoever took over from them
            self.redis = RedisCluster(self.state, is_passive=True)
        self.mongo = MongoMember(self.state, home.mongo, self.line)
        every: tuple[Service, ...] = (self.line, self.postgres, self.redis, self.mongo, self.s3)
        wanted = {"line", *home._services}
        self._services = {service.name: service for service in every if service.name in wanted}

    def lead(self) -> None:
        """Take writes from the next `up` on: nobody is followed."""
        for service in FOLLOWING:
            self.stop(service)
        self._services = {name: one for name, one in self._services.items() if name not in FOLLOWING}
        self.redis.is_passive = False
        self.mongo = Mongo(self.state)
        if "mongo" in self._services:
            self._services["mongo"] = self.mongo

    def put_aside(self, epoch: int) -> None:
        """Keep what this region had as the primary in directories of their own: at the next `up` it is copied anew.

        Cut off, it may be called again. The file that tells whether it is needed is moved last.
        """
        if not self.standby.has_led():
            return
        for service in ("mongo", "postgres"):
            self.stop(service)
            kept = self.directory / f"{service}.before-epoch-{epoch}"
            if not kept.exists():
                (self.directory / service).rename(kept)
        self._open_directory()

    @override
    def up(self, tell_clients: Callable[[], None] = lambda: None) -> None:
        """Start the link, then the replicas. A MongoDB that cannot replicate the primary's is synced anew."""
        member = self._services.get("mongo")
        try:
            with self.state.locked():
                self.stop(OPLOG_FOLLOWER)
                if isinstance(member, MongoMember) and member.is_foreign():
                    self._resync(member, "is not a member of the primary's replica set")
                if "line" in self._services:
                    self._start(self.line)
        except BaseException:
            with contextlib.suppress(StackError, OSError, ValueError):
                self.undo()
            raise
        super().up(tell_clients)
        if isinstance(member, MongoMember) and member.is_stale():
            with self.state.locked():
                self._resync(member, "is too far behind the primary's oplog")
            super().up(tell_clients)

    def _resync(self, member: MongoMember, reason: str) -> None:
        self.stop(member.name)
        kept = member.move_aside()
        self._report(member.name, f"{reason}: starting an initial sync; the old data is kept in {kept}")


class WitnessStack(Stack):
    """A region with a bucket alone, which says who may be primary."""

    def __init__(self, home: Stack, name: str, report: Report = _say_nothing) -> None:
        directory = home.directory / REGIONS / name
        super().__init__(directory, {"s3"}, lambda service, news: report(f"{name} {service}", news))
        self.name = name
        self.state.take_secrets(home.state)

    @override
    def up(self, tell_clients: Callable[[], None] = lambda: None) -> None:
        """Start the object store, and make the bucket."""
        super().up(tell_clients)
        client = self.s3.client()
        if WITNESS_BUCKET not in {bucket["Name"] for bucket in client.list_buckets()["Buckets"]}:
            client.create_bucket(Bucket=WITNESS_BUCKET)

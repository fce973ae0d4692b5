"""Run the embedded servers of two additional simulated regions: a standby region and a witness.

The witness decides which region is the primary.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import override

from tiering.embedded.mongo import EmbeddedMongo
from tiering.embedded.redis_cluster import RedisCluster
from tiering.embedded.regions.link import RegionLink
from tiering.embedded.regions.mongo import MongoMember
from tiering.embedded.regions.redis import RedisReplicas
from tiering.embedded.service import EmbeddedService
from tiering.embedded.stack import REGIONS, Report, Stack, ignore_report
from tiering.embedded.standby import StandbyPostgres
from tiering.upgrade.stack.leftovers import OPLOG_FOLLOWER

WITNESS_BUCKET = "tiering-witness"
REPLICA_ONLY = (OPLOG_FOLLOWER, RegionLink.name)
"""Processes that run only in a region that replicates another one."""


class RegionStack(Stack):
    """The embedded servers of a standby region, which replicate the primary region's servers over a simulated network
    link.

    Args:
        primary: The primary region's servers, which must be running when this region first starts.
        name: The name of the region.
        report: A callback that receives progress messages.
        directory: The directory of a former primary region to reuse. The default is a new directory below that of
            `primary`.
    """

    def __init__(
        self, primary: Stack, name: str, report: Report = ignore_report, directory: Path | None = None
    ) -> None:
        stack_dir = directory or primary.directory / REGIONS / name
        super().__init__(stack_dir, report=lambda service, message: report(f"{name} {service}", message))
        self.name = name
        self._home = primary
        self.unused = primary.unused
        self.state.copy_secrets(primary.state)
        targets: Mapping[str, Callable[[], int]] = {
            "postgres": lambda: primary.state.port("postgres"),
            "mongo": lambda: primary.state.port("mongo"),
            "s3": lambda: primary.state.port("s3.s3"),
        }
        self.link = RegionLink(self.state, targets)
        slot = "region_" + name.replace("-", "_")
        self.standby = StandbyPostgres(self.state, primary.postgres, lambda: self.link.port("postgres"), name, slot)
        self.postgres = self.standby
        if directory is None:
            self.redis = RedisReplicas(self.state, primary.state)
        else:  # its nodes are already members, and will replicate the masters that replaced them
            self.redis = RedisCluster(self.state, is_passive=True)
        self.mongo = MongoMember(self.state, primary.mongo, self.link)
        services: tuple[EmbeddedService, ...] = (self.link, self.postgres, self.redis, self.mongo, self.s3)
        names = {RegionLink.name, *primary._services}
        self._services = {service.name: service for service in services if service.name in names}

    def become_primary(self) -> None:
        """Stop replicating: from the next `up` on, this stack runs as the primary region."""
        for service in REPLICA_ONLY:
            self.stop(service)
        self._services = {name: server for name, server in self._services.items() if name not in REPLICA_ONLY}
        self.redis.is_passive = False
        self.mongo = EmbeddedMongo(self.state)
        if "mongo" in self._services:
            self._services["mongo"] = self.mongo

    def set_old_data_aside(self, epoch: int) -> None:
        """Rename the data directories of a former primary, so that the next `up` copies the data afresh.

        This is safe to repeat after an interruption. PostgreSQL's directory shows whether the renaming is needed, so it
        is renamed last.
        """
        if not self.standby.was_primary():
            return
        for service in ("mongo", "postgres"):
            self.stop(service)
            kept_dir = self.directory / f"{service}.before-epoch-{epoch}"
            if not kept_dir.exists():
                (self.directory / service).rename(kept_dir)
        self._create_directories()

    @override
    def up(self, tell_clients: Callable[[], None] = lambda: None) -> None:
        """Start the simulated network link to the primary region, and then this region's replicas.

        If the MongoDB replica cannot catch up with the primary, it copies all data again (an initial sync).
        """
        member = self._services.get("mongo")
        with self._undone_on_error(), self.state.hold_lock():
            self.stop(OPLOG_FOLLOWER)
            if isinstance(member, MongoMember) and member.is_foreign():
                self._resync(member, "is not a member of the primary's replica set")
            if RegionLink.name in self._services:
                self._start_service(self.link)
        super().up(tell_clients)
        if isinstance(member, MongoMember) and member.is_stale():
            with self.state.hold_lock():
                self._resync(member, "is too far behind the primary's oplog")
            super().up(tell_clients)

    def _resync(self, member: MongoMember, reason: str) -> None:
        self.stop(member.name)
        kept_dir = member.move_aside()
        self._report(member.name, f"{reason}: starting an initial sync; the old data is kept in {kept_dir}")


class WitnessStack(Stack):
    """The witness region: only a bucket, which records which region may be the primary."""

    def __init__(self, primary: Stack, name: str, report: Report = ignore_report) -> None:
        directory = primary.directory / REGIONS / name
        super().__init__(directory, {"s3"}, lambda service, message: report(f"{name} {service}", message))
        self.name = name
        self.state.copy_secrets(primary.state)

    @override
    def up(self, tell_clients: Callable[[], None] = lambda: None) -> None:
        """Start the object store, and create the bucket."""
        super().up(tell_clients)
        client = self.s3.client()
        if WITNESS_BUCKET not in {bucket["Name"] for bucket in client.list_buckets()["Buckets"]}:
            client.create_bucket(Bucket=WITNESS_BUCKET)

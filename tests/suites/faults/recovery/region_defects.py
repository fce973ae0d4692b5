"""Defects to plant before a failover drill. Each is undone afterwards, so that one pair of regions serves for all.

A drill that passes despite one of them is wrong. Each defect states what the drill must report.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from tests.support.setups.two_regions import EAST, WEST, TwoRegions
from tests.support.wait import wait_until
from tiering.regions.config import read_region_policy
from tiering.regions.failover import open_failover
from tiering.regions.lease import RegionLease
from tiering.regions.mirror import open_mirrors

DRILL_LIFE = timedelta(seconds=12)
"""The lease duration. Bucket timestamps have one-second resolution, and renewals may be late on a busy machine."""

DATA = b"as it is at home"


@dataclass(frozen=True)
class Defect:
    """One planted defect, and what the drill has to say of whom."""

    plant: Callable[[TwoRegions], AbstractContextManager[None]]
    code: str
    subject: str


def lease_of(world: TwoRegions) -> RegionLease:
    return open_failover(world.settings, read_region_policy(world.settings.policies), WEST, print, DRILL_LIFE).lease


@contextmanager
def guarded(world: TwoRegions) -> Iterator[None]:
    """Renew the lease as a guard does, and mirror as the primary does: all is well."""
    lease = lease_of(world)
    stop = threading.Event()
    tenure = lease.take(EAST, datetime.now(UTC))

    def renew() -> None:
        while not stop.wait(1):
            lease.renew(tenure)

    files, *others = sorted(open_mirrors(world.settings, EAST, WEST), key=lambda mirror: mirror.pair.name != "files")
    for mirror in (files, *others):
        mirror.catch_up()
    threads = [threading.Thread(target=renew), threading.Thread(target=files.run, args=(stop, print))]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


@contextmanager
def nobody_guards(world: TwoRegions) -> Iterator[None]:
    """There never was a lease: this one comes first."""
    yield


@contextmanager
def lease_not_renewed(world: TwoRegions) -> Iterator[None]:
    lease = lease_of(world)
    lease.take(EAST, datetime.now(UTC))
    wait_until(lambda: (found := lease.current_tenure()) and found.silent_for > DRILL_LIFE / 3, "the lease is old")
    yield


@contextmanager
def standby_stopped(world: TwoRegions) -> Iterator[None]:
    """It answers, is in recovery, and gets nothing any more."""
    with world.west.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("ALTER SYSTEM SET primary_conninfo = ''")
        cursor.execute("SELECT pg_reload_conf()")
        try:
            yield
        finally:
            cursor.execute("ALTER SYSTEM RESET primary_conninfo")
            cursor.execute("SELECT pg_reload_conf()")


@contextmanager
def secondary_locked(world: TwoRegions) -> Iterator[None]:
    """It answers, is a secondary, and applies nothing."""
    with world.west.mongo.connect_as_member() as client:
        client.admin.command("fsync", lock=True)
        try:
            yield
        finally:
            client.admin.command("fsyncUnlock")


@contextmanager
def redis_copy_refused(world: TwoRegions) -> Iterator[None]:
    """A replica whose master rejects its password."""
    with world.west.redis.connect("redis-1") as node:
        password = node.config_get("masterauth")["masterauth"]
        node.config_set("masterauth", "changed elsewhere")
        node.execute_command("CLIENT", "KILL", "TYPE", "master")
        try:
            yield
        finally:
            node.config_set("masterauth", password)


@contextmanager
def _object(world: TwoRegions, key: str, mirrored_data: bytes | None) -> Iterator[None]:
    """Write an object to the primary's lake, and other data or nothing to its mirror."""
    place = {"Bucket": world.settings.lake_bucket, "Key": key}
    world.east.s3.client().put_object(**place, Body=DATA)
    if mirrored_data:
        world.west.s3.client().put_object(**place, Body=mirrored_data)
    # What was written at home a moment ago may still be under way.
    policy = read_region_policy(world.settings.policies)
    written = world.east.s3.client().head_object(**place)["LastModified"]
    wait_until(lambda: datetime.now(UTC) - policy.lag > written + timedelta(seconds=1), "it should be there")
    try:
        yield
    finally:
        world.west.s3.client().delete_object(**place)


def object_missing(world: TwoRegions) -> AbstractContextManager[None]:
    return _object(world, "planted/missing", None)


def object_flipped(world: TwoRegions) -> AbstractContextManager[None]:
    return _object(world, "planted/flipped", bytes([DATA[0] ^ 0x10]) + DATA[1:])


@contextmanager
def _described(world: TwoRegions, region: str, change: Callable[[str], str]) -> Iterator[None]:
    """Change the lines that say where a region is."""
    file = world.env.with_name(f".env.{region}")
    text = file.read_text()
    file.write_text("".join(map(change, text.splitlines(keepends=True))))
    try:
        yield
    finally:
        file.write_text(text)


def witness_closed(world: TwoRegions) -> AbstractContextManager[None]:
    def change(line: str) -> str:
        return "TIERING_S3_SECRET_KEY=changed-elsewhere\n" if line.startswith("TIERING_S3_SECRET_KEY=") else line

    return _described(world, "eu-west-1", change)


def address_of_the_primary(world: TwoRegions) -> AbstractContextManager[None]:
    url = world.settings.hot_pg_url.get_secret_value()
    return _described(world, WEST, lambda line: f"{line.partition('=')[0]}={url}\n" if "_PG_URL" in line else line)


@contextmanager
def role_without_rights(world: TwoRegions) -> Iterator[None]:
    """Programs there log in with a role that may read, and not promote."""
    with world.east.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("CREATE ROLE reader LOGIN PASSWORD 'reader' IN ROLE pg_read_all_data")
        with world.west.postgres.connect("postgres") as standby, standby.cursor() as roles:
            query = "SELECT 1 FROM pg_roles WHERE rolname = 'reader'"
            wait_until(lambda: roles.execute(query) or roles.fetchone(), "the role is replicated")
        port = world.west.state.port("postgres")

        def change(line: str) -> str:
            name, _, _ = line.partition("=")
            return f"{name}=postgresql://reader:reader@127.0.0.1:{port}/trading\n" if "_PG_URL" in name else line

        try:
            with _described(world, WEST, change):
                yield
        finally:
            cursor.execute("DROP ROLE reader")


DEFECTS_BY_DRILL = {
    "no guard, a wrong address, a missing object": (
        Defect(nobody_guards, "no_guard", EAST),
        Defect(object_missing, "object_missing", f"{WEST}, lake"),
        Defect(address_of_the_primary, "wrong_region", f"{WEST}, postgresql/main"),
    ),
    "a closed witness, stalled replicas": (
        Defect(standby_stopped, "copy_stands_still", f"{WEST}, postgresql/main"),
        Defect(secondary_locked, "copy_stands_still", f"{WEST}, mongodb/main"),
        Defect(redis_copy_refused, "copy_stands_still", f"{WEST}, redis/main"),
        Defect(witness_closed, "witness_unwritable", "eu-west-1"),
    ),
    "a silent guard, missing rights, a flipped object": (
        Defect(lease_not_renewed, "guard_silent", EAST),
        Defect(object_flipped, "object_differs", f"{WEST}, lake"),
        Defect(role_without_rights, "copy_unfit", f"{WEST}, postgresql/main"),
    ),
}
"""The defects of one drill have different subjects, so that none can stand in for another."""

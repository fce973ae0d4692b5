"""The demo's steps for backups, point-in-time recovery and the disaster recovery test."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from deployments.demo import terminal
from deployments.demo.report import DemoFailed
from deployments.demo.terminal import say
from tiering.backup import (
    Catalogue,
    WalReceiver,
    database_of,
    open_catalogue,
    stream_oplog,
    take_mongo_backup,
    take_postgres_backup,
    take_redis_backup,
)
from tiering.backup.api import backups_of
from tiering.embedded import WaitProgress
from tiering.model.backup import Backup, BackupKind, StoreName, lsn_number
from tiering.model.text import format_bytes
from tiering.recovery import (
    HeartbeatWriter,
    open_beat_ledgers,
    read_evidence_history,
    signers_of,
    store_if_changed,
    take_baseline,
)
from tiering.recovery.api import site_of
from tiering.settings import Settings, read_policies
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_one

POSITIONS = "SELECT md5(string_agg(p::text, chr(10) ORDER BY user_id, symbol)), count(*) FROM hot.positions p"


@contextmanager
def open_restored_database(catalogue: Catalogue, settings: Settings, target: datetime) -> Iterator[Postgres]:
    """Restore PostgreSQL to a point in time on a temporary server, and connect to its hot database."""
    with backups_of(catalogue, StoreName.POSTGRESQL, "main").restore_to_scratch(target) as server:
        url = with_database(server.url, database_of(settings.hot_pg_url))
        with closing(Postgres(url, "restored PostgreSQL")) as database:
            yield database


def show_drill(catalogue: Catalogue, settings: Settings) -> list[dict[str, Any]]:
    """Verify the signed report of the disaster recovery test. Print and return what it measured for each component."""
    reports = read_evidence_history(catalogue.vault, [signer.public_key for signer in signers_of(settings)])
    if not reports or not all(document["passed"] for _, document in reports):
        raise DemoFailed("the backup bucket has no signed report of a drill that passed")
    components: list[dict[str, Any]] = reports[-1][1]["measured"]
    say(f"Recovery points restored and verified: {', '.join(entry['pick'] for entry in reports[-1][1]['points'])}.")
    keys = ("rto", "rto_objective", "rpo", "rpo_objective")
    rows = []
    for entry in components:
        name = entry["component"]
        if entry["rpo_borrowed_from"]:
            name += f" (RPO of {entry['rpo_borrowed_from']})"
        rows.append([name, *(f"{entry[key]:.0f} s" for key in keys)])
    terminal.table(("component", "RTO", "objective", "RPO", "objective"), rows)
    say("The report's signature is valid. The RTO includes the policy's time for detecting an outage.")
    return components


@dataclass
class ArchivingPlatform:
    """Gives the demo access to its running WAL archiver and heartbeat, and lets it wait for their progress."""

    stores: Stores
    settings: Settings
    catalogue: Catalogue
    heart: HeartbeatWriter
    receiver: WalReceiver

    def await_archived(self) -> None:
        """Wait until the backup bucket has the WAL up to a commit that is later than this call."""
        self.await_heartbeats(2)
        with self.stores.hot.transaction("read", "WAL position", read_only=True) as connection:
            flushed = lsn_number(fetch(connection, "SELECT pg_current_wal_flush_lsn()::text")[0][0])
        progress = WaitProgress(list, lambda: self.receiver.progress.stored)
        if cause := progress.wait(lambda: self.receiver.progress.stored >= flushed):
            raise DemoFailed(f"WAL archiving has stalled, {cause}: {self.receiver.progress}")

    def await_heartbeats(self, count: int) -> None:
        """Wait until `count` further heartbeat rows have been written to every database."""
        target_seq = (self.heart.last.seq if self.heart.last else 0) + count
        lanes = [lane for lane in self.heart.lanes if lane.ledger.every.total_seconds() <= 1]
        progress = WaitProgress(list, lambda: [lane.acknowledged for lane in lanes])
        if cause := progress.wait(
            lambda: all(lane.acknowledged and lane.acknowledged.seq >= target_seq for lane in lanes)
        ):
            problems = "; ".join(lane.problem for lane in self.heart.lanes)
            raise DemoFailed(f"the heartbeat has stalled, {cause}: {problems}")


@contextmanager
def run_archiving(stores: Stores, settings: Settings, *, with_oplog: bool) -> Iterator[ArchivingPlatform]:
    """Run the heartbeat and the archivers in this process, as `tiering heartbeat` and `tiering stream` do."""
    catalogue = open_catalogue(settings)
    site = site_of(settings, read_policies(settings.policies))
    store_if_changed(catalogue.vault, take_baseline(stores, site, datetime.now(UTC)))
    stop = threading.Event()
    receiver = WalReceiver(catalogue, settings.hot_pg_url, "main")
    threads = [threading.Thread(target=receiver.run, args=(stop,), daemon=True)]
    if with_oplog:
        arguments = (catalogue, settings.hot_mongo_url, "main")
        options = {"clock": _now, "stop": stop}
        threads.append(threading.Thread(target=stream_oplog, args=arguments, kwargs=options, daemon=True))
    with ExitStack() as exit_stack:
        heartbeat = exit_stack.enter_context(HeartbeatWriter(open_beat_ledgers(stores)))
        for thread in threads:
            thread.start()
        try:
            yield ArchivingPlatform(stores, settings, catalogue, heartbeat, receiver)
        finally:
            stop.set()
            for thread in threads:
                thread.join(timeout=30)


# -- the full demo --------------------------------------------------------------------------------------------------


def back_up(archive: ArchivingPlatform) -> None:
    """Take a full backup of every store, and print a line for each."""
    settings = archive.settings
    assert settings.hot_mongo_url is not None
    assert settings.redis_url is not None
    say(_describe_backup(take_postgres_backup(archive.catalogue, settings.hot_pg_url, "main", BackupKind.FULL, _now())))
    say(_describe_backup(take_mongo_backup(archive.catalogue, settings.hot_mongo_url, "main", _now())))
    say(_describe_backup(take_redis_backup(archive.catalogue, settings.redis_url, "main", _now())))


def _now() -> datetime:
    return datetime.now(UTC)


def _describe_backup(backup: Backup) -> str:
    seconds = (backup.ended_at - backup.began_at).total_seconds()
    sizes = f"{format_bytes(backup.size_bytes)}, stored as {format_bytes(backup.stored_bytes)}"
    return f"{backup.store}: {backup.backup_id}: {sizes}, {seconds:.1f} s"


def corrupt_and_restore(archive: ArchivingPlatform) -> None:
    """Corrupt a row, restore to the time before that on a temporary server, and repair the row from there."""
    hot = archive.stores.hot
    archive.await_heartbeats(2)
    with hot.transaction("read", "positions", read_only=True) as connection:
        before = fetch(connection, POSITIONS)[0]
        target = fetch(connection, "SELECT clock_timestamp()")[0][0]
    archive.await_heartbeats(1)
    with hot.transaction("corrupt", "positions") as connection:
        statement = """UPDATE hot.positions SET quantity = -99999 WHERE (user_id, symbol) =
                       (SELECT user_id, symbol FROM hot.positions ORDER BY 1, 2 LIMIT 1) RETURNING user_id, symbol"""
        user, symbol = fetch(connection, statement)[0]
    say(f"{user}'s position in {symbol} is now -99999")
    archive.await_archived()
    with (
        open_restored_database(archive.catalogue, archive.settings, target) as database,
        database.transaction("read", "positions", read_only=True) as connection,
    ):
        restored_state = fetch(connection, POSITIONS)[0]
        statement = "SELECT quantity FROM hot.positions WHERE (user_id, symbol) = (%s, %s)"
        row = fetch_one(connection, statement, (user, symbol))
    if restored_state != before or row is None:
        raise DemoFailed(f"the positions restored to {target} differ from those of that time")
    say(f"restored to {target:%H:%M:%S.%f} UTC on a temporary server: {restored_state[1]} positions, all as they were")
    with hot.transaction("repair", "positions") as connection:
        repair = "UPDATE hot.positions SET quantity = %s WHERE (user_id, symbol) = (%s, %s)"
        execute(connection, repair, (row[0], user, symbol))
        after = fetch(connection, POSITIONS)[0]
    if after != before:
        raise DemoFailed("the repaired positions differ from the original ones")
    say(f"the row is {row[0]} again, copied from the restored server")

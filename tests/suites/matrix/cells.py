"""What is tried on each server. A cell returns quietly when everything came back as it was written."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg2
from psycopg2.extras import execute_values
from redis import Redis

from tests.backup.mongo import changes
from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.suites.faults.tables.shapes import AUDIT, BARS, Shape
from tests.support.setups.access_client import TODAY, bar, client, installed, run, until_values_are_taken
from tests.support.setups.document_dataset import open_documents, raw
from tests.support.setups.postgres_backup import DATABASE, MEMORY, ArchivedPostgres
from tests.support.setups.redis_backup import contents, fill
from tests.support.setups.table_dataset import InstalledTable, days_ago, open_world
from tests.support.wait import wait_until
from tiering.access import QUOTE, SESSION
from tiering.backup import api as kit
from tiering.backup.catalogue import Catalogue
from tiering.backup.interface import LATEST, RestoreRequest
from tiering.backup.stores.postgres.programs import find_programs
from tiering.backup.vault.opening import open_vault
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.embedded.scratch.servers import scratch_mongo
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.sweep import run_sweep
from tiering.model import State, Transition
from tiering.model.backup import Backup, BackupKind, BackupState, StoreName
from tiering.policy.spans import add_span
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.mongo.server.connection import MongoServer

ROWS = 40
KEYS = 300
JOURNEYS = (
    (BARS, (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD)),
    (AUDIT, (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD)),
)
"""Bars are compressed on their way, and audit log events are put under Object Lock."""


@dataclass(frozen=True)
class ServersUnderTest:
    """Servers to try things on, one of them the column's own.

    Attributes:
        settings: name them all; databases and buckets are empty.
        postgres_url: gives the URL of a database of the PostgreSQL among them, which it makes.
        directory: for files.
    """

    settings: Settings
    postgres_url: Callable[[str], str]
    directory: Path


def moves(place: ServersUnderTest) -> None:
    """Bring rows through every tier, a late one with them; then sweep, and check all stores against each other."""
    for shape, transitions in JOURNEYS:
        with open_world(place.settings, shape.dataset) as world:
            for days in (0, 45, 900):
                insert_day(world, shape, days, ROWS)
            expected = _read(world, shape)
            assert len(expected) == 3 * ROWS
            for transition in transitions:
                receipts = world.run(transition)
                assert receipts, f"no unit was due for {transition}"
                assert {receipt.state for receipt in receipts} == {State.COMMITTED}, receipts
                assert _read(world, shape) == expected, f"rows differ after {transition}"
            insert_day(world, shape, 45, ROWS + 1)
            expected = _read(world, shape)
            assert len(expected) == 3 * ROWS + 1
            assert world.run(Transition.MERGE), "the late row's unit was not due"
            later = add_span(world.now, world.stores.policies.undo_window) + timedelta(hours=1)
            assert run_sweep(world.stores, later, "matrix")
            assert _read(world, shape) == expected, "rows differ after the sweep"
            checked = run_fsck(world.stores, later, deep=True)
            assert checked.is_clean, checked.findings


def insert_day(world: InstalledTable, shape: Shape, days: int, count: int) -> None:
    """Write the rows of a day; one that is there stays as it is."""
    begin = int(days_ago(days).timestamp())
    rows = [shape.row(("S1", begin + 60 * minute), minute + 1) for minute in range(count)]
    with world.stores.hot.transaction("insert", shape.dataset) as connection, connection.cursor() as cursor:
        execute_values(cursor, shape.insert.format("%s"), rows)


def _read(world: InstalledTable, shape: Shape) -> list[dict[str, Any]]:
    """Read a dataset as users do, whatever tiers it is in."""
    found = query(world.stores, f"SELECT {', '.join(shape.columns)} FROM {shape.dataset}").to_pylist()
    return sorted(found, key=str)


def documents(place: ServersUnderTest) -> None:
    """Bring documents through every tier."""
    with open_documents(place.settings) as world:
        everything = [article for days in (0, 3, 300) for article in world.news(days_ago(days), ROWS)]
        world.insert(everything)
        for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
            assert world.run(transition), f"no unit was due for {transition}"
            assert world.seen() == raw(everything), f"documents differ after {transition}"


def access(place: ServersUnderTest) -> None:
    """Write and read as applications do, beside the cache and through it."""

    async def work(settings: Settings) -> None:
        async with client(settings) as one, client(settings) as other:
            await until_values_are_taken(one)
            for price in ("10.5", "11.25"):
                await one.write("market_bars", [bar("600519", 1, price)])
                assert str((await other.get(QUOTE.key("600519", "CN")))["close"]) == f"{price:0<11}", "an old price"
            assert (await other.look(QUOTE.key("600519", "CN"))).source == "cache"
            rows = await one.read("market_bars", TODAY - timedelta(days=1), TODAY, where={"symbol": "600519"})
            assert [str(row["close"]) for row in rows] == ["11.25000000"]
            await one.put(SESSION.key("u-1"), {"page": 1})
            assert await other.get(SESSION.key("u-1")) == {"page": 1}

    with installed(place.settings, place.directory / "journal", place.settings.redis_url) as (_, settings):
        run(work(settings))


# --- backups ----------------------------------------------------------------------------------------------------


def backups(place: ServersUnderTest) -> None:
    """PostgreSQL: a full backup and the WAL after it, verified, and restored to the last row."""
    with _postgres(place) as world:
        with world.streaming() as receiver:
            world.insert(0, 10)
            _take(place, world.catalogue, StoreName.POSTGRESQL)
            world.insert(10, 10)
            world.await_stored(receiver)
        assert _restored(place, world) == set(range(20))


def increments(place: ServersUnderTest) -> None:
    """PostgreSQL: an incremental backup on a full one, verified and restored."""
    with _postgres(place) as world:
        if world.execute("SELECT 1 FROM pg_settings WHERE name = 'summarize_wal'"):
            world.execute("ALTER SYSTEM SET summarize_wal = on")
            world.execute("SELECT pg_reload_conf()")
        with world.streaming() as receiver:
            world.insert(100, 10)
            _take(place, world.catalogue, StoreName.POSTGRESQL)
            world.insert(110, 10)
            backup = _take(place, world.catalogue, StoreName.POSTGRESQL, BackupKind.INCREMENTAL)
            assert backup.parent_id
            world.await_stored(receiver)
        assert _restored(place, world) >= set(range(100, 120))


def snapshots(place: ServersUnderTest) -> None:
    """Redis: every type of value, verified, and restored into the same server after a total loss."""
    url = place.settings.redis_url
    assert url is not None
    with closing(Redis.from_url(url.get_secret_value())) as redis:
        fill(redis, KEYS)
        expected = contents(redis)
        catalogue = Catalogue(open_vault(place.settings))
        _take(place, catalogue, StoreName.REDIS)
        redis.flushall()
        request = RestoreRequest(LATEST, url.get_secret_value(), datetime.now(UTC))
        kit.backups_of(catalogue, StoreName.REDIS, "main", place.settings.scratch_dir).restore(request)
        assert contents(redis) == expected


def dumps(place: ServersUnderTest) -> None:
    """MongoDB: every kind of change, replayed from the oplog; and a verified dump of the result."""
    url = place.settings.hot_mongo_url
    catalogue = Catalogue(open_vault(place.settings))
    with MongoServer(url) as source, scratch_mongo(MEMORY) as into, MongoServer(into) as target:
        kit.take_backup(place.settings, catalogue, StoreName.MONGODB, BackupKind.FULL, "main", datetime.now(UTC))
        with Archiver(catalogue, url) as archiver:
            for name, change in changes.CHANGES.items():
                change(source.database(name))
            newest = source.await_majority()
            wait_until(lambda: archiver.has(newest), "the archive has everything")
        request = RestoreRequest(LATEST, into.get_secret_value(), datetime.now(UTC))
        kit.backups_of(catalogue, StoreName.MONGODB, "main", place.settings.scratch_dir).restore(request)
        for name in changes.CHANGES:
            assert changes.contents(target.database(name)) == changes.contents(source.database(name)), name
    _take(place, catalogue, StoreName.MONGODB)


def _take(
    place: ServersUnderTest, catalogue: Catalogue, store: StoreName, kind: BackupKind = BackupKind.FULL
) -> Backup:
    """Take a backup, read it back and start a server on it, as `tiering backup` does."""
    backup = kit.take_backup(place.settings, catalogue, store, kind, "main", datetime.now(UTC))
    backups = kit.backups_of(catalogue, store, "main", place.settings.scratch_dir)
    backups.verify(backup, datetime.now(UTC))
    backups.prove(backup, datetime.now(UTC))
    assert catalogue.entry(backup.backup_id).state is BackupState.PROVEN
    return backup


@contextmanager
def _postgres(place: ServersUnderTest) -> Iterator[ArchivedPostgres]:
    server = SimpleNamespace(postgres=SimpleNamespace(url=place.postgres_url, bin=None))
    scratch = LocalScratchPostgres(MEMORY, find_programs=find_programs)
    world = ArchivedPostgres(server, Catalogue(open_vault(place.settings)), scratch)  # type: ignore[arg-type]
    world.execute("CREATE TABLE IF NOT EXISTS entries (id bigint PRIMARY KEY, made timestamptz DEFAULT now())")
    yield world
    assert world.told == [], world.told


def _restored(place: ServersUnderTest, world: ArchivedPostgres) -> set[int]:
    """Restore by the command's own way, start a server on the directory, and read which rows it has."""
    with world.scratch.directory() as private:
        request = RestoreRequest(LATEST, str(private / "data"), datetime.now(UTC))
        kit.backups_of(world.catalogue, StoreName.POSTGRESQL, "main", place.settings.scratch_dir).restore(request)
        with (
            world.scratch.start(private / "data", "tiering") as server,
            closing(psycopg2.connect(server.url(DATABASE).get_secret_value())) as connection,
        ):
            cursor = connection.cursor()
            cursor.execute("SELECT id FROM entries")
            return {row for (row,) in cursor.fetchall()}

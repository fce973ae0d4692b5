"""Retention keeps the chunks, uploads and WAL that a backup may need, also when it is interrupted."""

import os
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from tests.backup.plan.entries import NOON, entry
from tests.support.setups.small_vault import open_catalogue, snapshot_report
from tiering.backup.catalogue import new_backup_id
from tiering.backup.chunks import chunk_prefix
from tiering.backup.files.restore import read_files
from tiering.backup.plan.retention import plan_retention
from tiering.backup.retention import LEFTOVER_AFTER, expire_backups
from tiering.model.backup import (
    BackupKind,
    BackupState,
    BackupStrategy,
    LogRange,
    StoredObject,
    StoreName,
    StoreStrategy,
)

FILES = StoreName.APPLICATION_DATA
SECOND = timedelta(seconds=1)
RETENTION = {BackupKind.FULL: SECOND}


class Snapshots:
    """Three PROVEN snapshots with old chunks of their own. Only the first one expires."""

    def __init__(self, directory):
        self.directory = directory
        self.backups = [self.take(number) for number in range(3)]
        self.now = datetime.now(UTC).replace(microsecond=0) + 3 * SECOND

    @property
    def catalogue(self):
        return open_catalogue(self.directory / "vault")

    def take(self, number, **options):
        at = datetime.now(UTC)
        backup = snapshot_report(self.catalogue, self.directory / "data", f"text {number}", at, **options)
        self.catalogue.mark_state(backup, BackupState.PROVEN, at, {})
        for name in self.names("chunks/"):
            os.utime(self.directory / "vault" / name, (0, 0))
        return backup

    def put(self, name, age):
        self.catalogue.vault.put(name, b"data")
        stored_at = (self.now - age).timestamp()
        os.utime(self.directory / "vault" / name, (stored_at, stored_at))

    def names(self, prefix):
        return {stat.key for stat in self.catalogue.vault.list_objects(prefix)}

    def texts(self, store=FILES, source="main"):
        backups = self.catalogue.backups(store, source)
        return [read_files(self.catalogue.vault, backup, ["report"])["report"] for backup in backups]

    def expire(self, strategy_store=FILES, **options):
        strategy = BackupStrategy((StoreStrategy(strategy_store, (), RETENTION),))
        expire_backups(self.catalogue, strategy, self.now, "test", apply=True, **options)


@pytest.fixture
def snapshots(tmp_path):
    return Snapshots(tmp_path)


def test_every_kept_snapshot_keeps_its_chunks(snapshots):
    snapshots.expire()

    assert snapshots.texts() == [b"text 1", b"text 2"]
    assert len(snapshots.names("chunks/")) == 2


@pytest.mark.parametrize("other", [{"source": "main2"}, {"store": StoreName.CONFIGURATION}], ids=["source", "store"])
def test_the_only_snapshot_of_another_source_stays(snapshots, other):
    snapshots.take(0, **other)

    snapshots.expire()

    assert snapshots.texts(**other) == [b"text 0"]


@pytest.mark.parametrize("option", ["store", "strategy_store"])
def test_a_store_outside_the_run_or_the_strategy_keeps_everything(snapshots, option):
    snapshots.expire(**{option: StoreName.CONFIGURATION})

    assert len(snapshots.texts()) == 3


@pytest.mark.parametrize("part", ["listing", "record"])
def test_no_chunk_is_deleted_while_a_kept_snapshot_is_unreadable(snapshots, part):
    backup = snapshots.take(3)
    snapshots.now = backup.began_at.replace(microsecond=0) + SECOND  # within its retention, by the time in its ID
    names = {"listing": backup.objects[0].name, "record": f"catalogue/{FILES}/main/{backup.backup_id}/UPLOADED"}
    path = snapshots.directory / "vault" / names[part]
    path.write_bytes(path.read_bytes()[:-1])
    chunks = snapshots.names("chunks/")

    snapshots.expire()

    assert snapshots.names("chunks/") == chunks


def test_an_unreferenced_chunk_stays_until_it_is_old(snapshots):
    prefix = f"{chunk_prefix(FILES, 'main')}unused-"
    snapshots.put(f"{prefix}young", LEFTOVER_AFTER)
    snapshots.put(f"{prefix}old", LEFTOVER_AFTER + SECOND)

    snapshots.expire()

    assert snapshots.names(prefix) == {f"{prefix}young"}


def test_an_unpublished_upload_stays_until_both_clocks_say_that_it_is_old(snapshots):
    def upload(client_age, bucket_age):
        name = f"backups/{FILES}/main/{new_backup_id(BackupKind.FULL, snapshots.now - client_age)}/part"
        snapshots.put(name, bucket_age)
        return name

    old = LEFTOVER_AFTER + SECOND
    young_uploads = {upload(old, LEFTOVER_AFTER), upload(LEFTOVER_AFTER, old)}
    old_upload = upload(old, old)

    snapshots.expire()

    assert young_uploads <= snapshots.names("backups/")
    assert old_upload not in snapshots.names("backups/")


def test_retention_does_not_take_old_objects_of_a_published_snapshot_for_leftovers(snapshots):
    began_at = snapshots.now - 2 * LEFTOVER_AFTER
    backup = snapshot_report(snapshots.catalogue, snapshots.directory / "data", "old", began_at, source="other")
    for name in snapshots.names(backup.prefix):
        os.utime(snapshots.directory / "vault" / name, (0, 0))

    snapshots.expire()

    assert snapshots.texts(source="other") == [b"old"]


def test_every_listed_snapshot_is_restorable_after_each_deletion(snapshots):
    states = []

    snapshots.expire(progress=lambda _: states.append(tuple(snapshots.texts())))

    assert set(states) == {(b"text 1", b"text 2")}


def test_an_interrupted_deletion_is_finished_by_the_next_run(snapshots):
    def interrupt(_):
        raise KeyboardInterrupt

    records = f"catalogue/{FILES}/main/{snapshots.backups[0].backup_id}/"
    with suppress(KeyboardInterrupt):
        snapshots.expire(progress=interrupt)
    assert snapshots.names(records)

    snapshots.expire()

    assert not snapshots.names(records)


def test_wal_inside_the_window_stays_before_its_cluster_has_a_backup():
    window = timedelta(days=1)
    store = StoreName.POSTGRESQL
    stored = StoredObject("log", 1, 1, "")
    outside = LogRange(store, "main", "8", 1, "0/10", "0/20", stored, NOON - window - SECOND)
    inside = LogRange(store, "main", "8", 1, "0/20", "0/30", stored, NOON - window)
    strategy = StoreStrategy(store, (), RETENTION, window)

    plan = plan_retention(strategy, "main", [entry("full", 16, 32, incarnation="7")], [outside, inside], NOON)

    assert [verdict.log for verdict in plan.removed_logs] == [outside]

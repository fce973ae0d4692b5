"""The requests of archiving, of its checks and of `wal-fetch` follow the new WAL and oplog, not the archive's size."""

from __future__ import annotations

import re
import tempfile
from collections import Counter
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import bson
import pytest
from pydantic import SecretStr

from deployments.runtime.gaps import GapWatch
from tests.support.directory_objects import DirectoryObjects
from tests.support.growth import calls
from tests.support.servers.distant_proxy import DistantProxy
from tests.support.setups.flow_runs import environment
from tests.support.setups.postgres_backup import KEY, MEMORY, OTHER_KEY, SOURCE, drop_spare_databases, open_world
from tiering import errors
from tiering.backup.catalogue import Catalogue, new_backup_id
from tiering.backup.mongo import oplog
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.plan.wal import RecoveryTarget, TargetKind, consistent_at, parse_target
from tiering.backup.postgres.backups import PostgresBackups
from tiering.backup.postgres.take import take_postgres_backup
from tiering.backup.postgres.wal.archive import LogArchive
from tiering.backup.postgres.wal.fetch import fetch_wal_file
from tiering.backup.postgres.wal.watch import ArchiveWatch, check_wal_archive
from tiering.backup.retention import expire_backups
from tiering.backup.stores.postgres.wal import read_system_id, segment_name
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.backup import Backup, BackupKind, BackupState, BackupStrategy, StoreName, StoreStrategy, lsn_text
from tiering.recovery.recover import plan_recovery
from tiering.stores.objects.s3 import S3Objects

PG = StoreName.POSTGRESQL
MONGO = StoreName.MONGODB
NOW = datetime(2026, 11, 23, tzinfo=UTC)
SEGMENT_BYTES = 16 << 20
SIZES = (200, 2000)


@dataclass(frozen=True)
class CountedObjects(DirectoryObjects):
    """Counts downloads, listed ranges and attempts to delete. With `is_locked`, it deletes nothing."""

    is_locked: bool = False
    counts: Counter = field(default_factory=Counter)

    def list(self, prefix="", *, after=""):
        self.counts["listings"] += 1
        for stat in super().list(prefix, after=after):
            self.counts["listed ranges"] += stat.key.startswith("log/")
            yield stat

    def fetch(self, *arguments):
        self.counts["downloads"] += 1
        super().fetch(*arguments)

    def delete(self, keys):
        self.counts["deletes"] += len(keys)
        if self.is_locked:
            raise errors.ObjectLocked("delete", "objects", "under object lock", "Wait.", until=NOW)
        super().delete(keys)

    def count(self, action, *arguments):
        self.counts.clear()
        action(*arguments)
        return +self.counts


@dataclass(frozen=True)
class LateObjects(DirectoryObjects):
    """The upload of each of `late_names` ends just after a listing has passed it."""

    late_names: set[str] = field(default_factory=set)

    def list(self, prefix="", *, after=""):
        for stat in super().list(prefix, after=after):
            if stat.key not in self.late_names:
                yield stat
            self.late_names.discard(stat.key)


def catalogue_of(objects):
    return Catalogue(Vault(objects, Keyring(KEY)))


def add_segment_names(objects, system_id, timeline, numbers):
    folder = objects.root / f"log/{PG}/{SOURCE}/{system_id}/{timeline:08x}"
    folder.mkdir(parents=True, exist_ok=True)
    for number in numbers:
        (folder / f"{number * SEGMENT_BYTES:016X}-{(number + 1) * SEGMENT_BYTES:016X}").touch()


def put_oplog(catalogue, minutes):
    for minute in minutes:
        entry = bson.encode({"op": "n", "ts": bson.Timestamp(60 * minute, 0)})
        catalogue.put_log(MONGO, SOURCE, "one", 0, f"{60 * minute},0", f"{60 * minute + 60},0", entry)


def backup_record(store, incarnation, position, at=NOW):
    backup_id = new_backup_id(BackupKind.FULL, at)
    facts = {"wal_segment_bytes": SEGMENT_BYTES}
    return Backup(backup_id, store, SOURCE, BackupKind.FULL, None, incarnation, at, at, position, position, (), facts)


def watch_of(world, catalogue):
    return ArchiveWatch(catalogue, world.url, SOURCE, world.told.append, patience_seconds=0)


@pytest.fixture(scope="module")
def world():
    with tempfile.TemporaryDirectory(prefix="tiering-requests-", dir=MEMORY) as name:
        directory = Path(name)
        directory.chmod(0o711)
        with open_world(directory, DirectoryObjects(directory / "unused")) as opened:
            drop_spare_databases(opened.stack)
            yield opened


@pytest.fixture
def distant_bucket(fresh_settings):
    settings = fresh_settings
    with closing(DistantProxy(settings.s3_url, 0)) as proxy:
        bucket = S3Objects(proxy.url, settings.backup_bucket, settings.s3_access_key, settings.s3_secret_key)
        bucket.ensure_bucket(versioned=True)
        yield bucket, proxy


@pytest.mark.slow
def test_archiving_and_merging_take_little_more_than_one_request_for_a_range(world, distant_bucket):
    bucket, proxy = distant_bucket
    world = replace(world, catalogue=catalogue_of(bucket))
    with world.streaming() as receiver:
        world.backup()
        watch = watch_of(world, world.catalogue)
        watch.recent = receiver.recent
        watch.check()
        requests_before = proxy.counts()["requests"]
        ranges_before = receiver.progress.objects
        for row in range(48):
            world.execute("SELECT pg_logical_emit_message(true, 'test', repeat('x', 700000))")
            world.insert(row, 1)
            world.await_stored(receiver)
        watch.check()
        range_count = receiver.progress.objects - ranges_before
        assert proxy.counts()["requests"] - requests_before < 1.5 * range_count
    assert len(list(bucket.versions("log/"))) < range_count / 3
    assert world.rows_at(RecoveryTarget(TargetKind.LATEST)) == set(range(48))


@pytest.mark.slow
def test_deleting_neighbors_in_a_large_folder_takes_few_listings(distant_bucket):
    bucket, proxy = distant_bucket
    vault = catalogue_of(bucket).vault
    names = [vault.put(f"log/{number:04d}", b"").name for number in range(1030)]
    requests_before = proxy.counts()["requests"]
    bucket.delete(names[980:1020])
    assert proxy.counts()["requests"] - requests_before <= 5
    assert [version.key for version in bucket.versions("log/")] == names[:980] + names[1020:]


def test_idle_watcher_does_not_list_the_archive(world, tmp_path):
    system_id = read_system_id(world.data)
    costs = []
    for size in SIZES:
        objects = CountedObjects(tmp_path / str(size))
        add_segment_names(objects, system_id, 1, range(size))
        watch = watch_of(world, catalogue_of(objects))
        watch.catalogue.publish(backup_record(PG, system_id, "0/28"))
        assert watch.check().problems == ()
        costs.append(objects.count(watch.check))
    assert costs == [{"listings": 4}] * 2, "the backups, the window, and the archive's end to check and to merge"


def test_an_upload_that_arrives_after_a_later_one_is_not_reported_as_a_gap(world, tmp_path):
    objects = LateObjects(tmp_path)
    catalogue = catalogue_of(objects)
    system_id = read_system_id(world.data)
    backup = backup_record(PG, system_id, "0/28")
    catalogue.publish(backup)

    def put_range(begins, ends):
        return catalogue.put_log(PG, SOURCE, system_id, 1, begins, ends, b"")

    put_range("0/0", "0/30")
    late_name = put_range("0/30", "0/40")
    put_range("0/40", "0/50")
    objects.late_names.add(late_name)
    assert PostgresBackups(catalogue, SOURCE).find_gaps(backup) == []
    objects.late_names.add(late_name)
    assert LogArchive(catalogue, SOURCE, system_id, SEGMENT_BYTES).covered_until(0) == 0x50

    put_range("0/50", "F/0")
    put_range("F/10", "F/20")  # written after the check began
    objects.late_names.add(late_name)
    assert check_wal_archive(catalogue, world.url, SOURCE, patience_seconds=60).problems == ()
    objects.delete([late_name])
    assert check_wal_archive(catalogue, world.url, SOURCE, patience_seconds=0.1).report.needs_full


@pytest.mark.slow
def test_backup_from_before_the_pitr_window_is_recoverable_to_its_end(world, tmp_path):
    world = replace(world, catalogue=catalogue_of(DirectoryObjects(tmp_path / "vault")))
    rows = iter(range(1000, 100_000))

    def commit_row(*_):  # the last call comes after the server has ended the backup
        world.insert(next(rows), 1)

    old = take_postgres_backup(world.catalogue, world.url, SOURCE, BackupKind.FULL, datetime.now(UTC), commit_row)
    expected = {row for (row,) in world.execute("SELECT id FROM entries")}
    world.execute("DELETE FROM entries WHERE id >= 1000")
    new = world.backup()
    now = datetime.now(UTC) + timedelta(hours=2)
    world.catalogue.mark_state(new, BackupState.PROVEN, now, {})
    rules = StoreStrategy(PG, (), {BackupKind.FULL: timedelta(days=1)}, timedelta(hours=1))
    world.catalogue.put_log(PG, SOURCE, old.incarnation, 1, "0/0", "0/1", b"x")
    [result] = expire_backups(world.catalogue, BackupStrategy((rules,)), now, "test", apply=True)
    assert result.plan.removed_logs

    at = consistent_at(old)
    into = {"postgresql": str(tmp_path / "data")}
    assert plan_recovery([world.backups], at.isoformat(), into).warnings == ()
    with pytest.raises(errors.BadArgument, match=re.escape(f"timelines from {at.isoformat()}")):
        plan_recovery([world.backups], (at + timedelta(microseconds=1)).isoformat(), into)
    assert world.rows_at(parse_target(at.isoformat())) == expected


def test_locked_wal_is_not_deleted_again_and_again(world, tmp_path):
    objects = CountedObjects(tmp_path, is_locked=True)
    catalogue = catalogue_of(objects)
    for lsn in range(1200):
        catalogue.put_log(PG, SOURCE, read_system_id(world.data), 1, lsn_text(lsn), lsn_text(lsn + 1), b"x")
    watch = watch_of(world, catalogue)
    watch.check()
    assert objects.count(watch.check)["deletes"] == 0
    catalogue = replace(catalogue, relist_seconds=0)
    watch = watch_of(world, catalogue)
    assert objects.count(watch.check)["deletes"] == 500, "a pass over the whole archive tries one batch"
    watch.catalogue = catalogue_of(replace(objects, is_locked=False))
    watch.check()
    assert [catalogue.vault.read(span.stored.name) for span in catalogue.logs(PG, SOURCE)] == [b"x" * 1200]


def test_wal_fetch_reads_one_record_and_lists_one_segment(tmp_path):
    (tmp_path / "pg_wal").mkdir()
    (tmp_path / "global").mkdir()
    (tmp_path / "global" / "pg_control").write_bytes((7).to_bytes(8, "little"))
    path = tmp_path / "pg_wal" / "RECOVERYXLOG"
    costs = []
    for size in SIZES:
        objects = CountedObjects(tmp_path / str(size))
        catalogue = catalogue_of(objects)
        for hours in range(size // 50):
            catalogue.publish(backup_record(PG, "7", "0/28", NOW + timedelta(hours=hours)))
        catalogue.put_log(PG, SOURCE, "7", 1, "0/0", lsn_text(SEGMENT_BYTES), bytes(SEGMENT_BYTES))
        add_segment_names(objects, "7", 1, range(2, size))
        costs.append(objects.count(fetch_wal_file, catalogue, SOURCE, segment_name(1, 0, SEGMENT_BYTES), path))
        assert path.stat().st_size == SEGMENT_BYTES
        path.unlink()
        with pytest.raises(errors.NotFound, match="has a gap"):
            fetch_wal_file(catalogue, SOURCE, segment_name(1, SEGMENT_BYTES, SEGMENT_BYTES), path)
    assert costs == [{"listings": 2, "listed ranges": 2, "downloads": 2}] * 2


def test_check_of_the_oplog_archive_lists_its_last_hour(tmp_path):
    arguments = (backup_record(MONGO, "one", "60,0"), SecretStr(""), NOW, timedelta(days=36500))
    costs = []
    for size in SIZES:
        objects = CountedObjects(tmp_path / str(size))
        backups = MongoBackups(catalogue_of(objects), SOURCE, None)
        put_oplog(backups.catalogue, range(size))
        assert backups.check_archive(*arguments) == []
        costs.append(objects.count(backups.check_archive, *arguments))
        put_oplog(backups.catalogue, [size + 1])
        assert backups.check_archive(*arguments) == [f"{60 * size},0 to {60 * size + 60},0"]
    assert costs == [{"listings": 1, "listed ranges": 60}] * 2


def test_locked_oplog_ranges_are_merged_and_deleted_once(tmp_path):
    objects = CountedObjects(tmp_path, is_locked=True)
    catalogue = catalogue_of(objects)
    put_oplog(catalogue, [1])
    deletes = []
    for first in (2, 7, 12):
        put_oplog(catalogue, range(first, first + 5))
        deletes.append(objects.count(oplog.merge_small_ranges, catalogue, SOURCE, "one", 2)["deletes"])
    assert deletes == [5, 5, 5]


@pytest.mark.slow
def test_gap_watch_keeps_its_catalogue_until_a_setting_changes(fresh_settings, monkeypatch):
    for name, value in environment(fresh_settings).items():
        monkeypatch.setenv(name, value)
    watch = GapWatch(print)
    openings = []
    for key in (KEY, KEY, OTHER_KEY):
        monkeypatch.setenv("TIERING_BACKUP_KEY", key.get_secret_value())
        openings.append(calls(watch.check, "open_catalogue"))
    assert openings == [1, 0, 1]

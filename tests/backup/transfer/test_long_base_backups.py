"""A base backup that outlasts checkpoints keeps its WAL, and a restore that lacks space does not condemn it."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import psycopg2
import pytest

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import KEY, MEMORY, SOURCE, drop_spare_databases, open_world
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.wal import RecoveryTarget, TargetKind
from tiering.backup.postgres.backups import PostgresBackups
from tiering.backup.postgres.take import take_postgres_backup
from tiering.backup.stores.postgres.inspect import inspect_server
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.backup import BackupKind, BackupState

LATEST = RecoveryTarget(TargetKind.LATEST)
SLOTS = "SELECT slot_name FROM pg_replication_slots WHERE temporary"


@pytest.fixture(scope="module")
def server():
    with tempfile.TemporaryDirectory(prefix="tiering-long-", dir=MEMORY) as name:
        directory = Path(name)
        directory.chmod(0o711)
        with open_world(directory, DirectoryObjects(directory / "unused")) as world:
            drop_spare_databases(world.stack)
            yield world


@pytest.fixture
def world(server, tmp_path):
    wait_until(
        lambda: not server.execute("SELECT slot_name FROM pg_replication_slots WHERE active"),
        "the slots to be released",
    )
    server.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
    server.execute("TRUNCATE entries")
    server.execute("CHECKPOINT")
    return replace(server, catalogue=Catalogue(Vault(DirectoryObjects(tmp_path), Keyring(KEY))))


def back_up_during(world, action):
    """Take a full backup that stands still after its first block while `action` runs."""
    actions = [action]
    return take_postgres_backup(
        world.catalogue, world.url, SOURCE, BackupKind.FULL, datetime.now(UTC), lambda *_: actions and actions.pop()()
    )


def write_segments_until_one_is_removed(world):
    [(first_segment,)] = world.execute("SELECT pg_walfile_name(pg_current_wal_lsn())")
    for row in range(2):
        world.insert(row, 1)
        world.execute("SELECT pg_switch_wal()")

    def is_removed():
        world.execute("CHECKPOINT")
        world.execute("SELECT pg_sleep(0.5)")
        return not (world.data / "pg_wal" / first_segment).exists()

    wait_until(is_removed, "the server to remove the backup's first segment")


def list_staged_wal(world):
    return [stat.key for stat in world.catalogue.vault.list_objects("backups/") if "/wal." in stat.key]


def test_backup_without_an_archiver_outlasts_the_removal_of_its_wal(world):
    back_up_during(world, lambda: write_segments_until_one_is_removed(world))
    assert world.rows_at(LATEST) == {0, 1}
    assert list_staged_wal(world) == []
    wait_until(lambda: not world.execute(SLOTS), "the backup's slot to be dropped")


@pytest.mark.slow
def test_server_retains_no_wal_while_the_staged_wal_is_archived(world, tmp_path):
    class CheckpointingObjects(DirectoryObjects):
        def put_new(self, key, *arguments):
            if key.startswith("log/"):
                wait_until(lambda: not world.execute(SLOTS), "the backup's slot to be dropped")
                world.execute("SELECT pg_switch_wal()")
                world.execute("CHECKPOINT")
            super().put_new(key, *arguments)

    def write():
        write_segments_until_one_is_removed(world)
        world.insert(2, 1)

    world.catalogue = Catalogue(Vault(CheckpointingObjects(tmp_path), Keyring(KEY)))
    back_up_during(world, write)
    assert world.rows_at(LATEST) == {0, 1, 2}


@pytest.mark.slow
def test_backup_continues_where_a_stopped_archiver_ended(world):
    def archive_and_stop():
        with world.streaming():
            write_segments_until_one_is_removed(world)
        world.insert(2, 1)

    back_up_during(world, archive_and_stop)
    assert world.rows_at(LATEST) == {0, 1, 2}


@pytest.mark.slow
def test_failed_backup_leaves_no_gap_in_the_archive(world):
    def stage_and_fail():
        write_segments_until_one_is_removed(world)
        raise errors.StoreUnavailable("back up", "the server", "it is lost")

    world.insert(7, 1)
    world.backup()
    world.insert(8, 1)
    with pytest.raises(errors.StoreUnavailable):
        back_up_during(world, stage_and_fail)
    assert list_staged_wal(world)
    assert world.rows_at(LATEST) == {7}


@pytest.mark.slow
def test_backup_is_taken_although_no_slot_is_free(world, caplog):
    world.execute(
        """SELECT pg_create_physical_replication_slot('other_' || number)
           FROM generate_series(1, current_setting('max_replication_slots')::int) AS number"""
    )
    world.backups.verify(world.backup(), datetime.now(UTC))
    assert "the backup has no replication slot" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("function", ["pg_cancel_backend", "pg_terminate_backend"])
def test_interrupted_inspection_finds_no_damage(world, function):
    interrupt = f"SELECT {function}(pid) FROM pg_locks WHERE relation = 'entries'::regclass AND NOT granted"
    with ThreadPoolExecutor(1) as pool, closing(psycopg2.connect(world.url.get_secret_value())) as blocker:
        blocker.cursor().execute("LOCK entries")
        inspection = pool.submit(inspect_server, world.url)
        wait_until(lambda: inspection.done() or world.execute(interrupt), "the inspection to reach the locked table")
        wait_until(lambda: inspection.done() or world.execute(interrupt), "the signal to arrive")
    with pytest.raises(errors.StoreUnavailable):
        inspection.result()


def test_server_that_was_not_shut_down_has_no_damaged_pages(world):
    with pytest.raises(errors.StoreUnavailable, match="must be shut down"):
        world.tools.check_pages(world.data)


@contextmanager
def small_disk(world, size_bytes):
    with world.scratch.directory() as parent:
        directory = parent / "disk"
        directory.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes},mode=711", "tmpfs", directory]
        if subprocess.run(command, capture_output=True).returncode:
            pytest.skip("this user may not mount a file system")
        try:
            yield directory
        finally:
            subprocess.run(["umount", "-l", directory], check=True)


def test_incremental_restore_that_does_not_fit_is_refused_or_uses_the_full_backup(world):
    # Combining needs over 560 MiB, and the full backup with its WAL about 450. The server's background activity
    # can begin further WAL segments, each of which adds up to 48 MiB.
    with small_disk(world, 550 << 20) as disk:
        # One row in each page: a file of 240 MB, from little WAL.
        world.execute("CREATE TABLE pages (id int, filler char(800) DEFAULT '') WITH (fillfactor = 10)")
        world.execute("INSERT INTO pages SELECT generate_series(1, 30000)")
        world.execute("CHECKPOINT")
        with world.streaming() as receiver:
            full = world.backup()
            world.execute("UPDATE pages SET id = 0 WHERE ctid = '(0,1)'")
            world.insert(0, 2)
            incremental = world.backup(BackupKind.INCREMENTAL)
            world.insert(2, 1)
            world.await_stored(receiver)
        world.execute("DROP TABLE pages")
        assert incremental.size_bytes < full.size_bytes / 10
        with pytest.raises(errors.StoreFull, match="Nothing was written"):
            PostgresBackups(world.catalogue, SOURCE, disk).prove(incremental, datetime.now(UTC))
        assert world.catalogue.entry(incremental.backup_id).state is BackupState.UPLOADED
        restored = world.restore(LATEST, disk / "data")
        assert restored.moment.links == (full,)
        assert world.rows_in(restored) == {0, 1, 2}


@pytest.mark.slow
def test_nearly_empty_segments_take_only_the_space_of_their_records(world):
    with small_disk(world, 200 << 20) as disk:
        with world.streaming() as receiver:
            world.backup()
            for row in range(16):
                world.execute("SELECT pg_switch_wal()")
                world.insert(row, 1)
            world.await_stored(receiver)
        restored = world.restore(LATEST, disk / "data")
        segments = [path.stat() for path in (restored.directory / "pg_wal").iterdir()]
        assert sum(stat.st_size for stat in segments) > shutil.disk_usage(disk).total
        assert sum(stat.st_blocks * 512 for stat in segments) < 16 << 20
        assert world.rows_in(restored) == set(range(16))


@pytest.mark.slow
def test_disk_that_fills_up_while_backups_are_combined_does_not_fail_them(world):
    with small_disk(world, 160 << 20) as disk:
        with world.streaming():
            world.backup()
            incremental = world.backup(BackupKind.INCREMENTAL)

        def fill_disk(_, name):
            if name == incremental.backup_id:
                (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free))

        with pytest.raises(errors.StoreFull, match="pg_combinebackup"):
            PostgresBackups(world.catalogue, SOURCE, disk).prove(incremental, datetime.now(UTC), fill_disk)
    assert world.catalogue.entry(incremental.backup_id).state is BackupState.UPLOADED

"""The way out works after the lake was moved, lost or copied, and after its Iceberg metadata was damaged."""

import shutil
from pathlib import Path

import pytest

import tiering
from tests.suites.hints.following import follow, printed_command, refusal_of
from tests.support.setups.directory_lake import ERASE, DirectoryInstallation
from tests.support.setups.installation import NOW

pytestmark = pytest.mark.slow

LATE_ROWS = """INSERT INTO orders SELECT -n, 'late', '', timestamptz '2025-01-02Z' FROM generate_series(1, 10) n;
               INSERT INTO plain SELECT * FROM orders WHERE id < 0"""


@pytest.fixture
def site(fresh_settings, tmp_path):
    site = DirectoryInstallation.create(fresh_settings, tmp_path)
    site.ok("install")
    assert site.archive().code == 0
    return site


def move_late_rows(site):
    site.sql(LATE_ROWS)
    site.ok("run", "--at", NOW)


def assert_way_out(site):
    site.ok(*ERASE)
    site.sql("DELETE FROM plain WHERE buyer = 'buyer-1'")
    site.ok("fsck", "--deep", "--at", NOW)
    site.ok("untier", "orders")
    assert site.sql("TABLE orders ORDER BY id") == site.sql("TABLE plain ORDER BY id")


def test_a_renamed_column_does_not_block_changes_after_the_lake_has_moved(site, tmp_path):
    site.ok("compact")
    site.sql("ALTER TABLE orders RENAME note TO remark")
    site.ok("install")
    site.ok("lake", "move", tmp_path / "disk")
    site.ok("delete", "orders", "--where", "id = 7")
    site.sql("DELETE FROM plain WHERE id = 7")
    assert_way_out(site)


@pytest.mark.parametrize("pattern", ["*.metadata.json", "*.avro"])
def test_damaged_iceberg_metadata_is_built_again(site, pattern):
    for file in (site.lake / "iceberg").rglob(pattern):
        file.chmod(0o600)
        file.write_bytes(file.read_bytes()[:100])
    site.sql(LATE_ROWS)

    def in_new_process(*words):  # this one has cached the metadata
        return site.run_build(Path(tiering.__file__).parents[1], *words)

    for words in (("run", "--at", NOW.isoformat()), ("fsck",)):
        ran = in_new_process(*words)
        assert ran.code in (1, 3), ran
        assert "tiering reconcile" in " ".join((ran.err + ran.out).split()), ran
        assert "Traceback" not in ran.err
    assert in_new_process("reconcile").code == 0
    site.ok("run", "--at", NOW)
    assert_way_out(site)


def test_an_older_copy_changes_nothing_until_it_is_declared_to_be_the_lake(site, tmp_path):
    colleague = DirectoryInstallation(shutil.copytree(site.directory, tmp_path / "copy"))
    colleague.configure(lake=colleague.directory / "lake")
    assert "--relocate" in refusal_of(colleague, "reconcile")
    move_late_rows(site)
    away = site.directory.rename(tmp_path / "away")
    for words in (("query", "TABLE orders"), ("run", "--at", NOW), ("sweep",), ("reconcile",)):
        assert colleague.tiering(*words).code == 1, words
    away.rename(site.directory)
    site.ok("run", "--at", NOW)
    site.assert_complete()

    shutil.rmtree(site.directory)
    colleague.ok(*printed_command(refusal_of(colleague, "reconcile"), "reconcile"))
    colleague.assert_complete()
    assert_way_out(colleague)


def test_a_lost_lake_is_restored_at_another_path_although_rows_have_moved_since_its_backup(site, tmp_path):
    site.configure(backup_dir=tmp_path / "backups")
    follow(site, refusal_of(site, "backup", "lake"), "backups", "init")
    site.ok("backup", "lake")
    move_late_rows(site)
    shutil.rmtree(site.lake)

    site.configure(lake=tmp_path / "disk")
    site.ok("lake", "init", site.lake)
    assert "`tiering reconcile`" in refusal_of(site, "restore", "--store", "lake", "--into", "in-place")
    site.ok(*printed_command(refusal_of(site, "reconcile"), "reconcile"))
    site.assert_complete()
    assert_way_out(site)

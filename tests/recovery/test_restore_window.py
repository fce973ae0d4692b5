"""A database restored to before a mistake has the rows that it had then, or reconcile reports the difference."""

from datetime import timedelta
from functools import partial

import pytest

from tests.support import damage, undone
from tests.support.damage import LAKE_BACKUPS, ROWS, reconcile, sweep, totals
from tests.support.people import erase
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tiering.backup.catalogue import new_backup_id, open_catalogue
from tiering.model.backup import LOGICAL_SUFFIX, Backup, BackupKind, StoreName
from tiering.settings import load_recovery_settings

WINDOW = "sweep: {restore_window: 7d}\n"
DELETED = 100


@pytest.fixture
def install(fresh_settings, tmp_path):
    return partial(damage.install, without_mongo(fresh_settings), tmp_path, cold_months=1)


def delete(site):
    site.ok("delete", "visits", "--where", "seen_at < '2025-02-01' AND id % 2 = 0", "--reason", "oops", "--yes",
            "--at", NOW)  # fmt: skip


def merge(site):
    site.sql("INSERT INTO visits VALUES (1000, 'user-1', '2025-01-11Z', 5)")
    site.move("visits", "merge")


def untier(site):
    site.ok("untier", "visits")


def compact_and_delete(site):
    site.ok("compact", "--dataset", "visits")
    delete(site)


def slow(*values):
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


@pytest.mark.parametrize("mistake", [delete, *slow(merge, untier, compact_and_delete)])
def test_superseded_objects_outlast_the_restore_window(install, mistake):
    site = install(WINDOW, cold_months=2 if mistake is compact_and_delete else 1)
    sweep(site, 3)
    before = totals(site)
    with undone.in_postgres(site):
        mistake(site)
        assert "a restored database may need it" in sweep(site, 6).out

    done = reconcile(site)

    assert (done.code, totals(site)) == (0, before)


@pytest.mark.slow
def test_the_sweep_deletes_them_afterwards_and_fsck_waits_as_long(install):
    site = install(WINDOW)
    original = site.lake_keys()[0]
    delete(site)
    site.ok("sweep", "--at", "2026-06-21T12:00Z")
    site.ok("fsck", "--at", "2026-06-21T12:00Z")
    assert original in site.lake_keys()
    site.ok("sweep", "--at", "2200-01-01T00:00Z")
    assert original not in site.lake_keys()


@pytest.mark.slow
@pytest.mark.parametrize("has_backup", [True, False])
def test_our_own_backups_keep_them_past_the_restore_window(install, has_backup):
    strategy = "backup_strategy: {postgresql: {full: daily 02:00 UTC, retention: 60d}}"
    site = install(strategy)
    original = site.lake_keys()[0]
    if has_backup:
        site.ok("backup", "postgresql", "--no-prove")
    delete(site)
    reasons = [item["reason"] for item in sweep(site, 59).json["swept"] if item["location"].endswith(original)]
    assert any("a restored database may need it" in reason for reason in reasons) == has_backup


def publish_dump(catalogue, at):
    """Record a logical backup without contents, and return its id. A real one cannot be dated in the past."""
    kind = BackupKind.FULL
    backup_id = new_backup_id(kind, at) + LOGICAL_SUFFIX
    catalogue.publish(Backup(backup_id, StoreName.POSTGRESQL, "main", kind, None, "", at, at, "", "", (), {}))
    return backup_id


@pytest.mark.slow
def test_an_object_superseded_between_two_dumps_stays_as_long_as_the_older_one(install):
    site = install("backup_strategy: {postgresql: {full: daily 02:00 UTC, retention: 7d}}")
    [original] = site.lake_keys()
    merge(site)
    [(merged_at,)] = site.sql("SELECT trashed_at FROM tiering.trash WHERE store = 'lake'")
    catalogue = open_catalogue(load_recovery_settings(site.directory / ".env"))
    older_id, _ = (publish_dump(catalogue, merged_at + timedelta(days=days)) for days in (-3, 3))

    swept = site.ok("sweep", "--at", "2200-01-01T00:00Z", "--json")
    assert original in site.lake_keys()
    assert older_id in swept.out

    vault = catalogue.vault
    vault.discard([stat.key for stat in vault.list_objects(f"catalogue/postgresql/main/{older_id}/")])
    site.ok("sweep", "--at", "2200-01-01T00:00Z", "--json")
    assert original not in site.lake_keys()


@pytest.mark.slow
def test_a_swept_object_is_taken_from_the_vault(install):
    site = install(LAKE_BACKUPS)
    sweep(site, 3)
    before = totals(site)
    original = site.lake_keys()[0]
    site.ok("backup", "lake", "--no-prove")
    with undone.in_postgres(site):
        delete(site)
        site.destroy_object(original)
        site.ok("backup", "lake", "--no-prove")

    planned = reconcile(site, "--dry-run")
    assert original not in site.lake_keys()
    done = reconcile(site)

    assert (planned.code, done.code, totals(site)) == (0, 0, before)


@pytest.mark.slow
def test_a_substitution_is_reported_with_the_rows_that_differ(install):
    site = install()
    sweep(site, 3)
    original = site.lake_keys()[0]
    with undone.in_postgres(site):
        delete(site)
        site.destroy_object(original)

    planned = reconcile(site, "--dry-run")
    done = reconcile(site)

    assert [(ran.code, ran.json["lost_rows"]) for ran in (planned, done)] == [(3, DELETED)] * 2
    assert "100 rows lost or changed" in done.err
    assert totals(site)[0] == ROWS - DELETED
    assert reconcile(site).code == 0


@pytest.mark.slow
def test_a_copy_from_before_a_delete_returns_only_if_the_loss_is_accepted(install):
    site = install(WINDOW)
    sweep(site, 3)
    delete(site)
    sweep(site, 3)
    site.destroy_object(next(key for key in site.lake_keys() if "-g2-" in key))
    later = ("reconcile", "--at", "2026-06-19T12:00Z", "--json")

    assert site.tiering(*later).code == 3
    assert site.tiering("query", damage.TOTALS).code == 1
    assert site.tiering(*later, "--accept-loss").json["lost_rows"] == DELETED
    assert totals(site)[0] == ROWS


@pytest.mark.slow
@pytest.mark.parametrize(("mistake", "has_backup"), [(delete, True), (untier, False)])
def test_an_erasure_removes_kept_objects_at_once_and_outlives_the_restore(install, mistake, has_backup):
    site = install(WINDOW + LAKE_BACKUPS, cold_months=2)  # `delete` changes only the first
    sweep(site, 3)
    originals = set(site.lake_keys())
    if has_backup:
        site.ok("backup", "lake", "--no-prove")
    with undone.in_postgres(site):
        mistake(site)
        assert erase(site, user="user-1").code == 0
        assert not originals & set(site.lake_keys())

    done = reconcile(site)

    assert not originals & set(site.lake_keys())
    if has_backup:
        assert (done.code, site.count("visits"), site.count("visits", "person = 'user-1'")) == (0, ROWS - 60, 0)
    else:
        assert done.code == 3


@pytest.mark.slow
@pytest.mark.parametrize(("is_moved_again", "has_backup"), [(False, False), (True, False), (True, True)])
def test_the_file_of_a_later_move_does_not_count_as_the_rewrite_by_an_erasure(install, is_moved_again, has_backup):
    site = install(WINDOW + LAKE_BACKUPS)
    sweep(site, 3)
    if has_backup:
        site.ok("backup", "lake", "--no-prove")
    with undone.in_postgres(site):
        if is_moved_again:  # the new file has the same generation as the old one
            untier(site)
            site.sql("DELETE FROM visits WHERE seen_at < '2025-02-01' AND id % 2 = 0")
            site.ok("untier", "visits", "--resume-tiering")
            site.move("visits", "hot-to-warm", "warm-to-cold")
        assert erase(site, user="user-1").code == 0

    done = reconcile(site)

    if is_moved_again and not has_backup:
        assert (done.code, done.json["lost_rows"] > 0) == (3, True)
    else:
        assert (done.code, site.count("visits"), site.count("visits", "person = 'user-1'")) == (0, ROWS - 60, 0)


@pytest.mark.slow
def test_the_rewrite_of_a_file_that_an_undone_merge_brought_back_is_no_loss(install):
    site = install(WINDOW)
    merge(site)
    site.ok("undo", "visits/2025-01-01", "--at", NOW)
    rows = site.count("visits", "person <> 'user-1'")
    with undone.in_postgres(site):
        assert erase(site, user="user-1").code == 0

    done = reconcile(site)

    assert (done.code, site.count("visits")) == (0, rows)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("removal", "has_backup"),
    [("erase", False), ("delete", False), ("delete", True), ("untier", False), ("untier", True)],
)
def test_erasures_that_empty_a_time_range_do_not_hide_an_earlier_delete(install, removal, has_backup):
    site = install(WINDOW + LAKE_BACKUPS)
    in_range = "seen_at < '2025-02-01'"
    others = "person NOT IN ('user-1', 'user-2')"
    if removal == "erase":  # leave only one other person to erase
        site.ok("delete", "visits", "--where", f"{in_range} AND id % 10 > 2", "--reason", "test", "--yes", "--at", NOW)
    sweep(site, 3)
    other_rows = site.count("visits", others)
    if has_backup:
        site.ok("backup", "lake", "--no-prove")
    with undone.in_postgres(site):
        if removal == "erase":
            other_rows -= site.count("visits", "person = 'user-0'")
            assert erase(site, user="user-0").code == 0
        elif removal == "delete":
            site.ok("delete", "visits", "--where", f"{in_range} AND {others}", "--reason", "oops", "--yes", "--at", NOW)
        else:  # the new file has the same generation as the old one
            untier(site)
            site.sql(f"DELETE FROM visits WHERE {in_range} AND {others}")
            site.ok("untier", "visits", "--resume-tiering")
            site.move("visits", "hot-to-warm", "warm-to-cold")
        for user in ("user-1", "user-2"):
            assert erase(site, user=user).code == 0
        assert site.count("visits", in_range) == 0

    done = reconcile(site)

    if removal == "erase" or has_backup:
        assert (done.code, site.count("visits")) == (0, other_rows)
    else:
        assert (done.code, done.json["lost_rows"] > 0) == (3, True)


@pytest.mark.slow
def test_a_later_file_with_the_generation_of_an_undo_is_no_rewrite_by_an_erasure(install):
    site = install(WINDOW)
    merge(site)
    site.ok("undo", "visits/2025-01-01", "--at", NOW)  # no move has written this generation, the third
    site.sweep_at_once()  # otherwise the restored database has an exact copy
    with undone.in_postgres(site):
        untier(site)
        site.sql("DELETE FROM visits WHERE seen_at < '2025-02-01' AND id % 2 = 0")
        site.ok("untier", "visits", "--resume-tiering")
        site.move("visits", "hot-to-warm", "warm-to-cold")
        for late_id in (2001, 2002):
            site.sql("INSERT INTO visits VALUES (%s, 'user-1', '2025-01-11Z', 5)", (late_id,))
            site.move("visits", "merge")
        assert erase(site, user="user-1").code == 0

    done = reconcile(site)

    assert (done.code, done.json["lost_rows"] > 0) == (3, True)

"""The exact bounds at which a backup is kept, a clock is doubted, and a test restore falls short."""

from dataclasses import replace
from datetime import timedelta

import pytest

from tests.backup.plan.entries import NOON, entry, lsn
from tiering.backup.plan import source_inventory
from tiering.backup.plan.clock import detect_clock_jump
from tiering.backup.plan.cutoff import is_stored_by
from tiering.backup.plan.retention import plan_retention, restorable_entries
from tiering.backup.plan.source_inventory import SourceItem, SourceReading
from tiering.model.backup import WAL_ENDS, BackupKind, BackupState, LogRange, StoredObject, StoreName, StoreStrategy

TICK = timedelta(microseconds=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
LAST_EXPIRY = NOON - 100 * DAY
NEWEST = [entry("y", 800, 810), entry("z", 900, 910)]


def old(name, hours, **facts):
    return entry(name, 100, 110, hours=-hours, **facts)


def wal(begins, ends, age=9 * HOUR):
    stored = StoredObject(f"{begins}-{ends}", 1, 1, "")
    return LogRange(StoreName.POSTGRESQL, "main", "7", 1, lsn(begins), lsn(ends), stored, NOON - age)


def expired(entries, logs=(), window=None, **options):
    """Name what expires beside two new PROVEN backups, with a retention of one hour."""
    strategy = StoreStrategy(StoreName.POSTGRESQL, (), {BackupKind.FULL: HOUR}, window)
    plan = plan_retention(strategy, "main", [*entries, *NEWEST], logs, NOON, **options)
    names = {verdict.entry.backup.backup_id for verdict in plan.removed}
    return names | {verdict.log.stored.name for verdict in plan.removed_logs}


def test_a_backup_and_its_chain_are_kept_to_the_end_of_its_retention():
    assert expired([old("a", 4), old("b", 3), old("c", 2, parent="b"), old("d", 1, parent="c")]) == {"a"}


def test_wal_is_kept_from_the_first_instant_of_the_window():
    assert expired([], [wal(1, 2, HOUR + TICK), wal(2, 3, HOUR)], HOUR) == {"1-2"}


def test_a_backup_keeps_the_wal_up_to_its_end_time():
    kept = old("a", 1)
    kept = replace(kept, backup=replace(kept.backup, facts={**kept.backup.facts, WAL_ENDS: lsn(120)}))
    assert expired([kept], [wal(90, 100), wal(100, 101), wal(119, 120), wal(120, 130)]) == {"90-100", "120-130"}


def test_retention_keeps_the_last_base_backup_of_each_verification_state_before_the_window():
    unproven = BackupState.VERIFIED
    entries = [old("a", 6), old("b", 5), old("c", 4), old("d", 3, state=unproven), old("e", 2, parent="c", whole=False)]
    assert expired(entries, [wal(90, 1000)], HOUR) == {"a", "b"}


def test_retention_keeps_an_older_good_backup_if_the_newer_one_failed_its_test_restore():
    good = entry("good", 100, 110, hours=-5)
    newer = entry("newer", 300, 310, hours=-3)
    logs = [wal(90, 200), wal(200, 1000)]
    assert expired([good, newer], logs, HOUR) == {"good", "90-200"}
    assert expired([good, replace(newer, has_failed_test_restore=True)], logs, HOUR) == set()


def test_each_loss_keeps_its_last_backup_and_the_last_proven_one():
    entries = [old("a", 6), old("b", 5), old("c", 4, state=BackupState.UPLOADED), old("d", 3), old("e", 2)]
    assert expired(entries, good_backup_ids=["c", "e"]) == {"a", "d"}


def test_backups_without_their_key_keep_the_wal_up_to_the_newest_of_them():
    first, second = (replace(old(name, hours), is_key_missing=True) for name, hours in (("a", 6), ("c", 4)))
    entries = [first, old("b", 5), second, entry("d", 500, 510, hours=-3)]
    logs = [wal(400, 500, HOUR), wal(500, 600, 3 * HOUR), wal(600, 700, HOUR)]
    assert expired(entries, logs) == {"b", "d", "600-700"}


@pytest.mark.parametrize("root", [[], [old("a", 3, state=BackupState.FAILED)]], ids=["missing", "failed"])
def test_a_chain_without_its_full_backup_is_not_restorable(root):
    assert restorable_entries([*root, old("b", 2, parent="a"), old("c", 1, parent="b")]) == []


@pytest.mark.parametrize(("days_ago", "is_doubted"), [
    ([1], False), ([1.01], True), ([3, 0], False), ([3.01, 0], True), ([7, 3, 0], True), ([8, 4, 2, 0], False),
    ([14, 7, 0], False), ([18, 7, 0], True), ([18, 11, 0], True), ([72, 36, 0], True),
])  # fmt: skip
def test_retention_pauses_for_as_long_as_an_irregular_silence(days_ago, is_doubted):
    entries = [old(str(days), 24 * days) for days in days_ago]
    assert bool(detect_clock_jump(entries, [], NOON, 30 * DAY, LAST_EXPIRY)) == is_doubted


def test_a_clock_ahead_of_the_databases_is_doubted():
    newest = old("b", 25)
    newest = replace(newest, backup=replace(newest.backup, ended_at=NOON))
    assert "clock is wrong" in detect_clock_jump([old("a", 26), newest], [], NOON, DAY, LAST_EXPIRY)


def test_a_rounded_timestamp_counts_only_after_its_whole_second():
    assert not is_stored_by(NOON, NOON + timedelta(seconds=1) - TICK)
    assert is_stored_by(NOON, NOON + timedelta(seconds=1))


@pytest.mark.parametrize(("after", "restored", "is_defect"), [
    (SourceItem(100), {"t": 90}, False), (SourceItem(100), {"t": 89}, True), (SourceItem(0), {}, True),
    (SourceItem(900), {"t": 90}, False), (SourceItem(50), {"t": 45}, False), (SourceItem(100, "new"), {}, False),
    (SourceItem(100, removed=50), {"t": 45}, False), (SourceItem(100, removed=50), {"t": 44}, True),
])  # fmt: skip
def test_a_restore_needs_nine_tenths_of_what_both_readings_have(after, restored, is_defect):
    expected = source_inventory.expect_items(SourceReading({"t": SourceItem(100)}), SourceReading({"t": after}))
    assert bool(source_inventory.find_shortfalls(expected, restored, "row").defects) == is_defect


def test_one_short_table_among_complete_ones_is_noticed():
    assert source_inventory.lacks_any(SourceReading({"a": SourceItem(9), "b": SourceItem(9)}), {"a": 9, "b": 1})

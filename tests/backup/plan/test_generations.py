"""Weekly, monthly and yearly backups: which stay, what other sources keep for them, and for how long."""

from dataclasses import replace
from datetime import timedelta

import pytest

from tests.backup.plan.entries import NOON, entry, lsn
from tiering.backup.plan.generations import choose_long_term, find_reached_ids
from tiering.backup.plan.retention import plan_retention
from tiering.errors import PolicyError
from tiering.model.backup import BackupPeriod, BackupState, LogRange, StoredObject, StoreName
from tiering.policy.backups import longest_lifetime, parse_strategy

DAY = timedelta(days=1)
LAKE = "lake: {full: every 1h, retention: 1d}"


def strategy_of(postgresql, lake=LAKE):
    return parse_strategy(f"backup_strategy: {{postgresql: {{{postgresql}}}, {lake}}}", "policy")


def backup_on(day, **options):
    return entry(f"{NOON + day * DAY:%Y%m%d}", 100 * day, 100 * day + 10, hours=24 * day, **options)


def kept_of(plan):
    return [verdict.entry for verdict in reversed(plan.backups) if verdict.is_kept]


def test_daily_retention_leaves_the_first_backup_of_each_period():
    rules = strategy_of("full: daily 12:00 UTC, retention: {full: 1d, weekly: 14d, monthly: 3mo, yearly: 1y}").stores[0]
    entries = []
    for day in range(401):
        entries = kept_of(plan_retention(rules, "main", [*entries, backup_on(day)], [], NOON + day * DAY))
    kept_ids = [kept.backup.backup_id for kept in entries]
    assert kept_ids == ["20270101", "20271001", "20271101", "20271201", "20271220", "20271227", "20271228"]


@pytest.mark.parametrize(
    ("states", "index"), [("FAILED VERIFIED VERIFIED", 1), ("VERIFIED FAILED PROVEN", 2), ("PROVEN PROVEN", 0)]
)
def test_a_proven_backup_is_preferred(states, index):
    entries = [backup_on(day, state=BackupState(state)) for day, state in enumerate(states.split())]
    [(chosen, _)] = choose_long_term(entries, {BackupPeriod.MONTHLY: 99 * DAY}, NOON)
    assert chosen == entries[index].backup


def test_long_term_backups_are_kept_for_each_cluster_separately():
    entries = [backup_on(0, incarnation="8"), backup_on(1)]
    assert len(choose_long_term(entries, {BackupPeriod.MONTHLY: 99 * DAY}, NOON)) == 2


def test_a_hot_server_keeps_the_wal_around_a_backup_of_the_ledger():
    rules = strategy_of("full: daily 12:00 UTC, log: continuous, retention: 1d").stores[0]
    entries = [backup_on(day) for day in range(9)]
    stored = StoredObject("wal", 0, 0, "")
    first = LogRange(StoreName.POSTGRESQL, "hot", "7", 1, "", "", stored, NOON)
    logs = [replace(first, begins=lsn(at), ends=lsn(at + 50)) for at in range(0, 850, 50)]
    ledger = entry("ledger", 0, 1, hours=30).backup

    plan = plan_retention(rules, "hot", entries, logs, NOON + 8 * DAY, ledger_backups=[ledger])

    assert kept_of(plan) == entries[1:3] + entries[6:]
    assert [verdict.log for verdict in plan.logs if verdict.is_kept] == logs[2:5] + logs[12:]


@pytest.mark.parametrize(("first_backup_day", "first_wal_day"), [(2, 2), (-1, 2)])
def test_the_first_backup_that_another_server_reaches_is_kept_too(first_backup_day, first_wal_day):
    ledger = [entry(f"ledger-{day}", day, day, hours=24 * day + 1) for day in range(5)]
    hot = [entry(f"hot-{day}", 100 * day + 100, 100 * day + 110, hours=24 * day) for day in range(first_backup_day, 6)]
    begins = lsn(100 * first_wal_day + 100)
    logs = [LogRange(StoreName.POSTGRESQL, "hot", "7", 1, begins, lsn(999), StoredObject("wal", 0, 0, ""), NOON)]
    reached_ids = find_reached_ids(hot, logs, [item.backup for item in ledger])

    chosen = choose_long_term(ledger, {BackupPeriod.YEARLY: 999 * DAY}, NOON, [reached_ids])

    caveats = {backup.backup_id: "not every store" in reason for backup, reason in chosen}
    assert caveats == {"ledger-0": True, "ledger-2": False}


@pytest.mark.parametrize(("days", "is_refused"), [(20, False), (22, True)])
def test_the_pauses_of_a_weekly_schedule_are_no_jump_of_the_clock(days, is_refused):
    rules = strategy_of("full: weekly mon 12:00 UTC, retention: 14d").stores[0]
    plan = plan_retention(rules, "main", [backup_on(day) for day in (7, 14)], [], NOON + days * DAY, last_expiry=NOON)
    assert bool(plan.refused) == is_refused


def test_a_silent_archive_may_be_a_jump_of_the_clock_also_between_weekly_backups():
    rules = strategy_of("full: weekly mon 12:00 UTC, log: continuous, retention: 14d").stores[0]
    logs = [LogRange(StoreName.POSTGRESQL, "main", "7", 1, lsn(0), lsn(99), StoredObject("wal", 0, 0, ""), NOON)]
    assert "the clock is wrong" in plan_retention(rules, "main", [backup_on(0)], logs, NOON + 6 * DAY).refused


@pytest.mark.parametrize(
    ("rules", "days"),
    [
        ("full: daily 02:00 UTC, retention: 30d", 30),
        ("full: daily 02:00 UTC, retention: {full: 30d, monthly: 1y}", 367),
        ("full: monthly 1 02:00 UTC, retention: 1mo", 62),
    ],
)
def test_the_longest_lifetime_of_a_backup_follows_from_the_strategy(rules, days):
    assert longest_lifetime(strategy_of(rules)) == days * DAY


@pytest.mark.parametrize(
    ("method", "lake", "cause"),
    [("auto", "", "lake: this key is missing"), ("pgbackrest, stanza: a", LAKE, "only pgBackRest")],
)
def test_long_term_backups_that_could_not_be_restored_are_refused(method, lake, cause):
    rules = f"method: {method}, full: every 4h, log: continuous, retention: {{full: 7d, log: 7d, yearly: 7y}}"
    with pytest.raises(PolicyError, match=cause):
        strategy_of(rules, lake)

"""`backup_strategy:`: the shipped strategy, validation errors, and which backups are due."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, time, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml

from tiering.errors import PolicyError
from tiering.model.backup import BackupKind, StoreName
from tiering.policy import backups
from tiering.policy.deployments import derive_deployments
from tiering.policy.parser import parse_policies

TEXT = (Path(__file__).resolve().parents[2] / "deployments" / "policies.yaml").read_text(encoding="utf-8")
STRATEGY = backups.parse_strategy(TEXT, "policies.yaml")
FULL = BackupKind.FULL
INCREMENTAL = BackupKind.INCREMENTAL
AOF = BackupKind.AOF
HOURLY = [f"{hour:02}:00" for hour in range(24)]
FOUR_HOURLY = HOURLY[::4]
NOON = datetime(2026, 11, 23, 12, tzinfo=UTC)


def test_the_shipped_policy_has_the_specified_backup_strategy() -> None:
    told = {
        one.store: (
            {schedule.kind: [f"{when:%H:%M}" for when in schedule.times] for schedule in one.schedules},
            {kind: length.days for kind, length in one.retention.items()},
            one.log_window and one.log_window.days,
        )
        for one in STRATEGY.stores
    }
    assert told == {
        StoreName.POSTGRESQL: (
            {FULL: ["02:00"], INCREMENTAL: FOUR_HOURLY}, {FULL: 30, INCREMENTAL: 7}, 7,
        ),
        StoreName.MONGODB: ({FULL: ["03:00"]}, {FULL: 30}, 7),
        StoreName.REDIS: ({FULL: ["00:00", "06:00", "12:00", "18:00"], AOF: ["04:00"]}, {FULL: 7, AOF: 7}, None),
        StoreName.APPLICATION_DATA: ({FULL: HOURLY}, {FULL: 90}, None),
        StoreName.CONFIGURATION: ({FULL: ["01:30"]}, {FULL: 366}, None),
        StoreName.LAKE: ({FULL: HOURLY}, {FULL: 30}, None),
    }  # fmt: skip
    configuration = STRATEGY.of(StoreName.CONFIGURATION)
    assert configuration
    assert configuration.schedules[0].on_change


def broken(store: str, **changes: Any) -> Callable[[dict[str, Any]], None]:
    return lambda document: document["backup_strategy"][store].update(changes)


BREAKS: list[tuple[str, str, Callable[[dict[str, Any]], Any]]] = [
    ("backup_strategy.postgres", "Did you mean 'postgresql'", lambda d: d["backup_strategy"].update(postgres={})),
    ("backup_strategy.mongodb", "must be a mapping", lambda d: d["backup_strategy"].update(mongodb="daily")),
    ("backup_strategy:", "must be a mapping", lambda d: d.update(backup_strategy="daily")),
    ("backup_strategy:", "empty", lambda d: d.update(backup_strategy={})),
    ("redis.incremental", "unknown key", broken("redis", incremental="every 4h")),
    ("redis.log", "unknown key", broken("redis", log="continuous")),
    ("lake.full", "missing", lambda d: d["backup_strategy"]["lake"].pop("full")),
    ("postgresql.full", "has no time zone.*daily 02:00 UTC", broken("postgresql", full="daily 02:00")),
    ("postgresql.full", "not a time zone", broken("postgresql", full="daily 02:00 CST")),
    ("postgresql.full", "not a schedule", broken("postgresql", full="daily 24:00 UTC")),
    ("postgresql.full", "not a schedule", broken("postgresql", full=120)),
    ("postgresql.incremental", "do not divide a day", broken("postgresql", incremental="every 5h")),
    ("postgresql.incremental", "do not divide an hour", broken("postgresql", incremental="every 7min")),
    ("postgresql.incremental", "both start at 04:00 UTC", broken("postgresql", full="daily 04:00 UTC")),
    ("postgresql.incremental", "both start at 04:00 UTC", broken("postgresql", full="monthly 9 12:00 Asia/Shanghai")),
    ("postgresql.full", "skip the shorter months", broken("postgresql", full="monthly 31 02:00 UTC")),
    ("postgresql.full", "not a valid day of the week", broken("postgresql", full="weekly son 02:00 UTC")),
    ("lake.retention.full", "before the next one", broken("lake", full="monthly 1 02:00 UTC")),
    ("postgresql.log", "unknown value", broken("postgresql", log="hourly")),
    ("configuration.full", "needs a time of day", broken("configuration", full="on change")),
    ("lake.retention", "missing", lambda d: d["backup_strategy"]["lake"].pop("retention")),
    ("mongodb.retention.log", "missing", broken("mongodb", retention={"full": "30d"})),
    ("mongodb.retention.full", "not a length", broken("mongodb", retention={"full": 30, "log": "7d"})),
    ("mongodb.retention.full", "not a unit", broken("mongodb", retention={"full": "30x", "log": "7d"})),
    ("mongodb.retention.full", "longer than zero", broken("mongodb", retention={"full": "0d", "log": "7d"})),
    ("mongodb.retention.log", "longer than full", broken("mongodb", retention={"full": "7d", "log": "30d"})),
    (
        "postgresql.retention.incremental", "expire before the archived WAL",
        broken("postgresql", retention={"full": "30d", "incremental": "6d", "log": "7d"}),
    ),
    ("redis.retention.aof", "before the next one", broken("redis", retention={"full": "7d", "aof": "20h"})),
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(("key", "said", "break_it"), BREAKS)
def test_invalid_strategy_is_rejected_with_key_and_cause(
    key: str, said: str, break_it: Callable[[dict[str, Any]], Any]
) -> None:
    document = yaml.safe_load(TEXT)
    break_it(document)
    with pytest.raises(PolicyError, match=f"own.yaml: .*{key}.*{said}"):
        parse_policies(yaml.safe_dump(document), "own.yaml")


def test_next_and_overdue_backups() -> None:
    strategy = STRATEGY.of(StoreName.POSTGRESQL)
    assert strategy
    grace = timedelta(hours=1)
    begun = [(FULL, NOON.replace(hour=2)), (INCREMENTAL, NOON.replace(hour=8))]
    full, incremental = backups.list_due_backups(strategy, begun, NOON + timedelta(minutes=59), grace)
    assert (full.next_at, full.last_due_at, full.is_overdue) == (
        NOON.replace(day=24, hour=2), NOON.replace(hour=2), False,
    )  # fmt: skip
    assert (incremental.next_at, incremental.is_overdue) == (NOON.replace(hour=16), False)
    later = backups.list_due_backups(strategy, begun, NOON + timedelta(minutes=60), grace)
    assert [one.is_overdue for one in later] == [False, True]
    nothing = backups.list_due_backups(strategy, [], NOON, grace)
    assert [one.is_overdue for one in nothing] == [True, True]


def test_longest_interval_between_backups() -> None:
    times = (time(2), time(4), time(9, 30))
    schedule = backups.BackupSchedule(FULL, times)
    assert backups.longest_pause(schedule) == timedelta(hours=16, minutes=30)


@pytest.mark.parametrize(
    ("database", "lake_retention", "window"),
    [
        ("log: continuous, retention: {full: 30d, log: 7d}", "30d", timedelta(days=7)),
        ("log: continuous, retention: {full: 30d, log: 7d}", "10d", timedelta(days=30)),
        ("log: continuous, retention: {full: 30d, log: 7d}", "", timedelta(days=30)),
        ("retention: 30d", "30d", timedelta(hours=4)),
    ],
)
def test_superseded_objects_stay_until_lake_backups_cover_every_database_backup(
    database: str, lake_retention: str, window: timedelta
) -> None:
    text = f"history: {{retention: 9y}}\nbackup_strategy:\n  postgresql: {{full: daily 02:00 UTC, {database}}}\n"
    if lake_retention:
        text += f"  lake: {{full: every 4h, retention: {lake_retention}}}\n"
    assert parse_policies(text, "policy").backup_window == window


@pytest.mark.parametrize(
    ("schedule", "minutes", "crons"),
    [
        ("every 15min", 15, ["*/15 * * * *"]),
        ("every 1 minute", 1, ["* * * * *"]),
        ("every 60min", 60, ["0 * * * *"]),
        ("[every 30min, daily 02:10 UTC]", 30, ["0 * * * *", "30 * * * *", "10 2 * * *"]),
    ],
)
def test_backups_can_be_minutes_apart(schedule: str, minutes: int, crons: list[str]) -> None:
    text = f"logs: {{hot_to_warm: 7d, retention: 5y}}\nbackup_strategy: {{lake: {{full: {schedule}, retention: 1h}}}}"
    [lake] = backups.parse_strategy(text, "policy").stores
    assert backups.longest_backup_gap(lake) == timedelta(minutes=minutes)
    deployments = derive_deployments(text, "policy", parse_policies(text, "policy"))
    [deployment] = (deployment for deployment in deployments if deployment.name == "lake-full")
    assert [schedule.cron for schedule in deployment.schedules] == crons


@pytest.mark.parametrize(
    ("schedule", "cron", "zone", "pause_days", "next_at"),
    [
        ("daily 2:00 Asia/Shanghai", "0 2 * * *", "Asia/Shanghai", 1, "2026-11-23T18:00Z"),
        ("weekly sun 02:00 UTC", "0 2 * * 0", "UTC", 7, "2026-11-29T02:00Z"),
        ("[monthly 1 02:00 Europe/Paris]", "0 2 1 * *", "Europe/Paris", 31, "2026-12-01T01:00Z"),
        ("yearly jul 31 02:00 UTC", "0 2 31 7 *", "UTC", 366, "2027-07-31T02:00Z"),
        ("'0 2 25 * 7'", "0 2 25 * 7", "UTC", 7, "2026-11-25T02:00Z"),
    ],
)
def test_a_schedule_means_the_same_in_every_section(
    schedule: str, cron: str, zone: str, pause_days: int, next_at: str
) -> None:
    text = f"""
        logs: {{retention: 5y}}
        schedules: {{sweep/all: {schedule}}}
        backup_strategy: {{lake: {{full: {schedule}, test_restore: {schedule}, retention: 3y}}}}"""
    deployments = derive_deployments(text, "policy", parse_policies(text, "policy"))
    schedules = {deployment.full_name: deployment.schedules for deployment in deployments}
    for name in ("sweep/all", "backup/lake-full", "test-restore/lake"):
        assert [(found.cron, found.timezone) for found in schedules[name]] == [(cron, zone)]
    [lake] = backups.parse_strategy(text, "policy").stores
    assert backups.longest_backup_gap(lake).days == pause_days
    assert backups.list_due_backups(lake, [], NOON, timedelta())[0].next_at == datetime.fromisoformat(next_at)

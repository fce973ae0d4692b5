"""What is measured, in order. To add an operation, write a function and list it in OPERATIONS.

A function checks that its work was done, and returns the number of rows by which its CPU time is divided.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from tests.suites.scale import backups
from tests.suites.scale.installation import LargeInstallation
from tests.suites.scale.tables import ERASED_USER, EVENTS, READINGS
from tests.suites.scale.verdicts import IDLE, ONE_SCAN, SMALL_CHANGE, Targets

TO_WARM = "hot-to-warm/app"
TO_COLD = "warm-to-cold/app"


@dataclass(frozen=True)
class Operation:
    name: str
    run: Callable[[LargeInstallation], int]
    needs: tuple[str, ...] = ()
    targets: Targets = Targets()


def move_to_warm(dataset: str, site: LargeInstallation) -> int:
    site.run_deployment(TO_WARM, dataset=dataset)
    site.removed[dataset].add(_due_condition(site))
    return _expect_rows(site, dataset, "warm", site.layout.due_rows[dataset])


def move_to_cold(dataset: str, site: LargeInstallation) -> int:
    site.run_deployment(TO_COLD, dataset=dataset)
    return _expect_rows(site, dataset, "cold", site.layout.due_rows[dataset])


def merge_late_row(site: LargeInstallation) -> int:
    row_count = _count_rows(site, READINGS, "cold")
    site.sql(site.layout.late_row.insert())
    site.added.append(site.layout.late_row)
    site.run_deployment(TO_WARM, dataset=READINGS)
    return _expect_rows(site, READINGS, "cold", row_count + 1)


def delete_ten_rows(site: LargeInstallation) -> int:
    row_count = _count_rows(site, READINGS, "cold")
    condition = f"id IN {site.layout.deleted_ids}"
    site.run_command("delete", READINGS, "--where", condition, "--reason", "scale", "--max-rows", "10")
    site.removed[READINGS].add(condition)
    return _expect_rows(site, READINGS, "cold", row_count - 10)


def erase(site: LargeInstallation) -> int:
    row_count = _count_rows(site, READINGS, "cold")
    site.run_command("erase", "--user", str(ERASED_USER), "--reason", "scale")
    for conditions in site.removed.values():
        conditions.add(f"user_id = {ERASED_USER}")
    _expect_rows(site, READINGS, "cold", row_count - 10)
    return site.layout.loaded_rows


def idle_for_an_hour(site: LargeInstallation) -> int:
    """The deployments run once each, which is the most that a default schedule does in an hour."""
    moves = site.sql("SELECT count(*) FROM tiering.move")
    site.run_program(sys.executable, "-P", str(Path(__file__).with_name("monitor_hour.py")))
    for name in (TO_WARM, TO_COLD, "expire/app"):
        site.run_deployment(name)
    site.run_command("plan")
    site.run_command("doctor")
    assert site.sql("SELECT count(*) FROM tiering.move") == moves, "something was due"
    return site.layout.loaded_rows


def fsck(site: LargeInstallation) -> int:
    site.run_command("fsck", "--deep")
    return sum(site.layout.due_rows.values())


def sweep(site: LargeInstallation) -> int:
    site.run_deployment("sweep/all", at=(datetime.now(UTC) + timedelta(hours=2)).isoformat())
    left = site.sql("SELECT location FROM tiering.trash WHERE reclaimed_at IS NULL")
    assert not left, f"still in the trash: {left}"
    return sum(site.layout.due_rows.values())


def untier(dataset: str, site: LargeInstallation) -> int:
    row_count = _count_rows(site, dataset, "cold")
    site.run_command("untier", dataset)
    site.removed[dataset].remove(_due_condition(site))
    _expect_rows(site, dataset, "cold", 0)
    return row_count


BOTH_COLD = ("partition-to-cold", "json-to-cold")
OPERATIONS = (
    Operation("partition-to-warm", partial(move_to_warm, READINGS)),
    Operation("partition-to-cold", partial(move_to_cold, READINGS), ("partition-to-warm",)),
    Operation("json-to-warm", partial(move_to_warm, EVENTS)),
    Operation("json-to-cold", partial(move_to_cold, EVENTS), ("json-to-warm",)),
    Operation("late-row", merge_late_row, ("partition-to-cold",), SMALL_CHANGE),
    Operation("delete", delete_ten_rows, ("partition-to-cold",), SMALL_CHANGE),
    Operation("erase", erase, BOTH_COLD, ONE_SCAN),
    Operation("idle-hour", idle_for_an_hour, BOTH_COLD, IDLE),
    Operation("fsck", fsck, BOTH_COLD),
    Operation("sweep", sweep, BOTH_COLD),
    Operation("untier-partition", partial(untier, READINGS), ("partition-to-cold",)),
    Operation("untier-json", partial(untier, EVENTS), ("json-to-cold",)),
    Operation("full-backup", backups.take_full_backup),
    Operation("incremental-backup", backups.take_incremental_backup, ("full-backup",)),
    Operation("test-restore", backups.run_test_restore, ("incremental-backup",)),
    Operation("pitr", backups.restore_to_a_time, ("incremental-backup",)),
)
BACKUPS = ("full-backup", "incremental-backup", "test-restore", "pitr")
GROUPS = {
    "lifecycle": tuple(operation.name for operation in OPERATIONS if operation.name not in BACKUPS),
    "backups": BACKUPS,
}


def select_operations(names: Collection[str]) -> list[Operation]:
    """Return the named operations or groups, and the operations that they need."""
    selected = set(names)
    for name in names:
        selected.update(GROUPS.get(name, ()))
    for operation in reversed(OPERATIONS):
        if operation.name in selected:
            selected.update(operation.needs)
    return [operation for operation in OPERATIONS if operation.name in selected]


def _due_condition(site: LargeInstallation) -> str:
    return f"created_at < '{site.layout.due_before}'"


def _count_rows(site: LargeInstallation, dataset: str, tier: str) -> int:
    statement = "SELECT coalesce(sum(row_count), 0)::bigint FROM tiering.unit WHERE dataset = %s AND tier = %s"
    return site.sql(statement, (dataset, tier))[0][0]


def _expect_rows(site: LargeInstallation, dataset: str, tier: str, expected: int) -> int:
    row_count = _count_rows(site, dataset, tier)
    assert row_count == expected, f"{dataset} has {row_count} {tier} rows instead of {expected}"
    return row_count

"""Each check of the soak accepts a good record and rejects a bad one."""

from dataclasses import replace

import pytest

from tests.suites.soak import verdicts
from tests.suites.soak.scenario import BACKUPS, DATASETS, DEPLOYMENTS, EXPIRE, LOG_GAPS, FaultKind, Scenario
from tests.suites.soak.verdicts import Fault, Notification, Run, Write

SCENARIO = Scenario(seed=1, minutes=20, began_at=1_700_000_000)
CLICK = ("clicks", 1, SCENARIO.begin_of(0))
INSERT = Write("insert", (CLICK,), 5, matched=1)
UPDATE = Write("update", (CLICK,), 6, matched=1)
DELETE = Write("delete", (CLICK,), None, matched=1)
GOOD_RUNS = [Run(name, "COMPLETED", 0, 1) for name in DEPLOYMENTS]
SILENT = Notification(150, "StoreSilent", "StoreSilent (s3): A server (s3): it does not respond.")


def outage(kind):
    return [Fault(kind, began_at=100, recovered_at=200)]


@pytest.mark.parametrize(
    ("writes", "accepted"),
    [
        ([], [[]]),
        ([INSERT], [[5]]),
        ([INSERT, UPDATE], [[6]]),
        ([INSERT, UPDATE, DELETE], [[]]),
        ([INSERT, replace(DELETE, matched=0)], [[5]]),
        ([INSERT, replace(UPDATE, matched=None)], [[5], [6]]),
        ([replace(INSERT, matched=None)], [[], [5]]),
    ],
)
def test_a_row_must_be_as_acknowledged(writes, accepted):
    for amounts in ([], [5], [6], [5, 5], [5, 6]):
        rows = [(CLICK, amount) for amount in amounts]
        assert any(verdicts.check_rows(SCENARIO, writes, rows, ["warm"])) == (amounts not in accepted)


def test_a_row_must_have_left_the_other_tiers():
    assert not any(verdicts.check_rows(SCENARIO, [INSERT], [], ["hot"]))
    assert any(verdicts.check_rows(SCENARIO, [INSERT], [(CLICK, 5)], ["hot"]))


def test_a_family_must_be_whole():
    rows = [(("orders", 1, 0), 5), (("order_items", 2, 0), 5), (("order_items", 3, 0), 5)]
    assert not any(verdicts.check_family(rows))
    assert any(verdicts.check_family(rows[1:]))
    assert any(verdicts.check_family(rows[:-1]))


def test_a_write_may_fail_only_with_its_server_and_miss_only_an_old_row():
    failed = replace(INSERT, matched=None, began_at=99, ended_at=101)
    assert not any(verdicts.check_writes([failed, replace(UPDATE, matched=0)], outage(FaultKind.KILL_STACK)))
    assert any(verdicts.check_writes([failed], outage(FaultKind.KILL_POSTGRES)))
    assert any(verdicts.check_writes([replace(failed, ended_at=99)], outage(FaultKind.KILL_STACK)))
    assert any(verdicts.check_writes([replace(UPDATE, matched=0, is_young=True)], []))


def test_a_unit_must_move_when_it_is_due_and_no_sooner():
    by_hour = {-6: "expired", -4: "expired", -3: "cold", -2: "cold", -1: "cold", 0: "warm"}
    tiers = {(dataset, hour): tier for dataset in DATASETS for hour, tier in by_hour.items()}
    assert not any(verdicts.check_units(SCENARIO, tiers))
    for hour, tier in ((-4, "cold"), (-3, "expired"), (-1, "warm"), (0, "hot"), (1, "warm")):
        assert any(verdicts.check_units(SCENARIO, tiers | {("order_items", hour): tier}))


def test_a_run_may_end_badly_only_by_a_fault_that_reaches_it():
    faults = outage(FaultKind.KILL_WORKER)
    assert not any(verdicts.check_runs([*GOOD_RUNS, Run(EXPIRE, "CRASHED", 90, 300)], faults))
    assert any(verdicts.check_runs([*GOOD_RUNS, Run(EXPIRE, "FAILED", 201, 300)], faults))
    assert any(verdicts.check_runs([*GOOD_RUNS, Run(BACKUPS[0], "CRASHED", 90, 300)], faults))
    for worker, is_spared in (("tiering-host-1-backups", True), ("tiering-host-1", False)):
        crashed = Run(BACKUPS[0], "CRASHED", 90, 300, worker=worker)
        assert any(verdicts.check_runs([*GOOD_RUNS, crashed], faults)) == is_spared
    assert any(verdicts.check_runs(GOOD_RUNS[:-1], faults))


def test_an_archive_may_lag_but_have_no_gap():
    lag = Run(LOG_GAPS, "FAILED", 0, 1, "postgresql/main: the WAL archive is 9 bytes behind; check the archiver")
    gap = replace(lag, message=f"{lag.message}; a new full backup is needed")
    assert not any(verdicts.check_runs([*GOOD_RUNS, lag], []))
    assert any(verdicts.check_runs([*GOOD_RUNS, gap], []))


def test_an_alert_must_name_the_fault_that_it_follows():
    assert not any(verdicts.check_causes([SILENT], outage(FaultKind.STOP_S3), []))
    assert any(verdicts.check_causes([SILENT], outage(FaultKind.KILL_POSTGRES), []))
    for notification in (
        replace(SILENT, at=99),
        Notification(99, "RunsLate", "RunsLate: Flow runs do not start on time."),
        replace(SILENT, at=2000),
        replace(SILENT, body=f"{SILENT.body}\nReplicationLags (tiering): A replica is behind."),
        Notification(150, "lake/main does not accept heartbeats", "timed out"),
        Notification(150, "Drill tier 1, complete_outage: FAILED", ""),
    ):
        assert any(verdicts.check_causes([notification], outage(FaultKind.STOP_S3), []))


def test_an_alert_about_a_run_needs_an_interrupted_run():
    crashed = [Notification(400, "RunCrashed", f"RunCrashed ({EXPIRE}): It has died.")]
    faults = outage(FaultKind.KILL_WORKER)
    assert not any(verdicts.check_causes(crashed, faults, [Run(EXPIRE, "CRASHED", 90, 300)]))
    assert any(verdicts.check_causes(crashed, faults, [Run(EXPIRE, "CRASHED", 201, 300)]))


def test_an_alert_fires_until_it_is_resolved():
    resolved = Notification(300, "resolved: StoreSilent", "StoreSilent (s3) is resolved.")
    assert verdicts.firing_alerts([SILENT, resolved]) == []
    assert verdicts.firing_alerts([SILENT, resolved, SILENT]) == ["StoreSilent (s3)"]

"""Drills on a small platform: they pass when it is healthy, name its defects, and leak no secrets."""

from __future__ import annotations

import logging
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.faults.recovery.drill_defects import DEFECTS, Defect
from tests.faults.recovery.drills import check_planted, run_planted
from tests.recovery.drill_world import KEY, DrillWorld, open_drill_world
from tests.wait import wait_until
from tiering.backup.interface import Restored
from tiering.embedded import Stack
from tiering.model.recovery import Incident, Pick
from tiering.recovery.drill import run_drill
from tiering.recovery.plan.report import codes_of, document_of, markdown_of
from tiering.stores.postgres.connection import Postgres, execute, fetch

SAMPLE = ("missing WAL object", "flipped byte in the base", "wrong slot map")


@pytest.fixture(scope="module")
def world() -> Iterator[DrillWorld]:
    with tempfile.TemporaryDirectory(prefix="tiering-drill-") as temporary:
        directory = Path(temporary)
        directory.chmod(0o711)
        with Stack(directory / "stack") as stack, open_drill_world(stack) as opened:
            opened.beat_on(6)
            yield opened


@pytest.mark.slow
def test_tier_1_is_recovered_within_its_objectives_without_leaking_secrets(
    world: DrillWorld, caplog: pytest.LogCaptureFixture
) -> None:
    canaries = [KEY, *(world.stack.state.secret(name) for name in ("postgres", "redis", "mongo"))]
    seen: set[bytes] = set()
    over = threading.Event()

    def collect() -> None:
        while not over.wait(0.2):  # servers and restore processes live longer than this
            for file in Path("/proc").glob("[0-9]*/cmdline"):
                try:
                    seen.add(file.read_bytes())
                except OSError:
                    continue

    watcher = threading.Thread(target=collect, daemon=True)
    watcher.start()
    with caplog.at_level(logging.DEBUG):
        report = run_drill(world.kit(), 1, Incident.COMPLETE_OUTAGE, seed=11)
    over.set()
    watcher.join()
    assert report.passed, markdown_of(report)
    assert [point.pick for point in report.points][:1] == [Pick.LATEST]
    assert len(report.points) == 3
    assert report.common_seq > 0
    assert (report.ended_at - report.began_at).total_seconds() <= 120
    visible = caplog.text + markdown_of(report) + repr(document_of(report)) + b" ".join(seen).decode("utf-8", "replace")
    assert len(seen) > 20
    assert [canary for canary in canaries if canary in visible] == []


@pytest.mark.slow
def test_corruption_is_located_and_the_last_good_point_is_restored(world: DrillWorld) -> None:
    world.beat_on(3)
    with world.stores.hot.transaction("corrupt", "positions") as connection:
        positions = fetch(connection, "SELECT count(*) FROM hot.positions")[0][0]
        execute(connection, "UPDATE hot.positions SET quantity = -1")
    with world.stores.hot.transaction("read", "the clock") as connection:
        corrupted_by = fetch(connection, "SELECT clock_timestamp()")[0][0]
    world.beat_on(4)
    postgres = next(one for one in world.kit().sources if one.store == "postgresql")
    wait_until(lambda: postgres.window().ends > corrupted_by, what="the bucket has the corruption")
    opened: list[int] = []

    def is_good(restored: Restored) -> bool:
        url = restored.url.get_secret_value() + "trading"
        database = Postgres(type(restored.url)(url), "restored")
        try:
            with database.transaction("check", "positions", read_only=True) as connection:
                bad = fetch(connection, "SELECT count(*) FROM hot.positions WHERE quantity < 0")[0][0]
                opened.append(bad)
                return bool(bad == 0)
        finally:
            database.close()

    report = run_drill(world.kit(), 1, Incident.DATA_CORRUPTION, seed=5, check=is_good)
    assert report.passed, markdown_of(report)
    latest = report.points[0].at
    assert latest <= corrupted_by
    with world.stores.hot.transaction("count", "heartbeats") as connection:
        between = "SELECT count(*) FROM tiering.heartbeat WHERE at > %s AND at <= %s"
        assert fetch(connection, between, (latest, corrupted_by))[0][0] <= 2, "good rows were given up"
    assert opened[0] == positions, "the newest restore has the corruption"
    assert 0 in opened
    assert "restores" in report.notes[0]


@pytest.mark.parametrize("defect", [d for d in DEFECTS if d.name in SAMPLE], ids=lambda d: d.name.replace(" ", "-"))
def test_planted_defect_fails_the_drill_with_its_code(world: DrillWorld, defect: Defect) -> None:
    report = run_planted(world, defect, seed=3)
    assert check_planted(defect, report) == "", markdown_of(report)


def test_drill_without_backups_reports_them_missing(world: DrillWorld) -> None:
    kit = replace(world.kit(), sources=())
    report = run_drill(kit, 3, Incident.COMPLETE_OUTAGE, seed=1, incident_at=datetime.now(UTC))
    missing = {defect.subject for defect in report.defects if defect.code == "missing_backup"}
    assert not report.passed
    assert {"configuration", "lake", "application_data", "postgresql", "mongodb"} <= missing
    assert "not_recovered" in codes_of(report)

"""Drills on a small platform: they pass when it is healthy, name its defects, and leak no secrets."""

from __future__ import annotations

import logging
import re
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path

import pytest
from pymongo import MongoClient

from tests.suites.faults.recovery.drill_defects import DEFECTS, Defect
from tests.suites.faults.recovery.drills import check_planted, run_planted
from tests.support.logins import make_logins_cheap
from tests.support.setups.drill import KEY, POLICIES, DrillPlatform, open_drill_world, run_drill
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.wait import wait_until
from tiering.backup.interface import RestoredStore
from tiering.embedded import Stack
from tiering.model.backup import StoreName
from tiering.model.recovery import Incident, Pick, ProbeQuery
from tiering.monitor.recovery import check_probes
from tiering.policy.recovery import parse_objectives
from tiering.query.api import query
from tiering.recovery.plan.report import document_of, failure_codes, markdown_of
from tiering.recovery.probes import RestoredPlatform, run_probe, run_probe_query
from tiering.recovery.run import DrillKit
from tiering.recovery.stores.queries import BadProbe
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.postgres.connection import Postgres, execute, fetch
from tiering.stores.redis.errors import connect_redis

SAMPLE = (
    "missing WAL object",
    "flipped byte in the base",
    "wrong slot map",
    "rows lost",
    "clock ahead",
    "stale backup",
)


@pytest.fixture(scope="module")
def world() -> Iterator[DrillPlatform]:
    with tempfile.TemporaryDirectory(prefix="tiering-drill-") as temporary:
        directory = Path(temporary)
        directory.chmod(0o711)
        with Stack(directory / "stack") as stack:
            make_logins_cheap(stack)
            drop_spare_databases(stack)
            with open_drill_world(stack) as opened:
                opened.beat_on(3)
                yield opened


def patient(kit: DrillKit) -> DrillKit:
    """Give the probes more than the policy's second, which a busy machine can exceed."""
    return replace(kit, objectives=replace(kit.objectives, probe=timedelta(minutes=10)))


# These two come first: every heartbeat adds a candidate to search, and objects to copy.
@pytest.mark.slow
def test_corruption_is_located_and_the_last_good_point_is_restored(world: DrillPlatform) -> None:
    with world.stores.hot.transaction("corrupt", "positions") as connection:
        positions = fetch(connection, "SELECT count(*) FROM hot.positions")[0][0]
        execute(connection, "UPDATE hot.positions SET quantity = -1")
    with world.stores.hot.transaction("read", "the clock") as connection:
        corrupted_by = fetch(connection, "SELECT clock_timestamp()")[0][0]
    world.beat_on(2)
    postgres = next(one for one in world.kit().sources if one.store == "postgresql")
    wait_until(lambda: postgres.window().ends > corrupted_by, what="the bucket has the corruption")
    opened: list[int] = []

    def is_good(restored: RestoredStore) -> bool:
        database = Postgres(with_database(restored.url, "trading"), "restored")
        try:
            with database.transaction("check", "positions", read_only=True) as connection:
                bad = fetch(connection, "SELECT count(*) FROM hot.positions WHERE quantity < 0")[0][0]
                opened.append(bad)
                return bool(bad == 0)
        finally:
            database.close()

    report = run_drill(patient(world.kit()), 1, Incident.DATA_CORRUPTION, seed=5, check=is_good, is_quick=True)
    assert report.passed, markdown_of(report)
    latest = report.points[0].at
    assert latest <= corrupted_by
    with world.stores.hot.transaction("count", "heartbeats") as connection:
        between = "SELECT count(*) FROM tiering.heartbeat WHERE at > %s AND at <= %s"
        assert fetch(connection, between, (latest, corrupted_by))[0][0] <= 2, "good rows were given up"
    assert opened[0] == positions, "the newest restore has the corruption"
    assert 0 in opened
    assert "restores" in report.notes[0]


@pytest.mark.slow
@pytest.mark.parametrize("defect", [d for d in DEFECTS if d.name in SAMPLE], ids=lambda d: d.name.replace(" ", "-"))
def test_planted_defect_fails_the_drill_with_its_code(world: DrillPlatform, defect: Defect) -> None:
    report = run_planted(world, defect, seed=3)
    assert check_planted(defect, report) == "", markdown_of(report)


def test_a_quick_drill_of_tier_1_passes(world: DrillPlatform) -> None:
    report = run_drill(patient(world.kit()), 1, Incident.COMPLETE_OUTAGE, seed=11, is_quick=True)
    assert report.passed, markdown_of(report)
    assert report.points[0].pick is Pick.LATEST


@pytest.mark.slow
def test_tier_1_is_recovered_within_its_objectives_without_leaking_secrets(
    world: DrillPlatform, caplog: pytest.LogCaptureFixture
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
        report = run_drill(patient(world.kit()), 1, Incident.COMPLETE_OUTAGE, seed=11)
    over.set()
    watcher.join()
    assert report.passed, markdown_of(report)
    assert [point.pick for point in report.points][:1] == [Pick.LATEST]
    assert len(report.points) == 3
    assert report.common_seq > 0
    assert "the newest index bar: 0 rows, as on the primary" in report.measured[-1].text
    assert report.began_at < report.ended_at
    assert re.search(r"^\| redis \|.* s \(borrowed from postgresql\) \|", markdown_of(report), re.MULTILINE)
    assert [measured.component for measured in report.measured if measured.rpo_borrowed_from] == ["redis"]
    visible = caplog.text + markdown_of(report) + repr(document_of(report)) + b" ".join(seen).decode("utf-8", "replace")
    assert len(seen) > 20
    assert [canary for canary in canaries if canary in visible] == []


def test_drill_without_backups_reports_them_missing(world: DrillPlatform) -> None:
    kit = replace(world.kit(), sources=())
    report = run_drill(kit, 3, Incident.COMPLETE_OUTAGE, seed=1, incident_at=datetime.now(UTC))
    missing = {defect.subject for defect in report.defects if defect.code == "missing_backup"}
    assert not report.passed
    assert {"configuration", "lake", "application_data", "postgresql", "mongodb"} <= missing
    assert "not_recovered" in failure_codes(report)
    assert {(measured.rto, measured.rpo) for measured in report.measured} == {(None, None)}


@pytest.mark.slow
def test_the_shipped_probes_answer_as_the_data_says(world: DrillPlatform) -> None:
    copies = {
        StoreName.REDIS: RestoredStore(StoreName.REDIS, "main", datetime.now(UTC), world.settings.redis_url, None, "")
    }
    platform = RestoredPlatform(world.stores, copies, timedelta(minutes=10))
    probes = [one for tier in world.kit().objectives.tiers for one in tier.probes if one.query]
    found = {probe.name: run_probe(platform, probe) for probe in probes}
    answers = {name: answer.summary or f"{answer.rows} rows" for name, answer in found.items()}
    with world.stores.hot.transaction("count", "positions", read_only=True) as connection:
        assert answers["the open positions"] == f"{len(fetch(connection, 'TABLE hot.positions'))} positions"
    bars = query(world.stores, "SELECT ts FROM market_bars")["ts"].to_pylist()
    months = {(at.year, at.month) for at in bars}
    assert answers["bars by month over all tiers"] == f"{len(bars)} bars in {len(months)} months"
    assert re.fullmatch(r"[1-9]\d* bars of \w+, last close [\d.]+", answers["the last 7 days of one symbol"])
    with MongoClient(world.settings.hot_mongo_url.get_secret_value()) as client:
        database = client.get_default_database()
        assert answers["sentiment by symbol"] == f"{len(database.social_sentiment.distinct('symbol'))} rows"
        newest = sum(min(20, database[name].count_documents({})) for name in ("analysis_sessions", "research_reports"))
        assert answers["the newest sessions and reports"] == f"{newest} rows"
    remarks = list(
        check_probes(world.settings.model_copy(update={"policies": POLICIES}), world.stores, is_installed=True)
    )
    assert [remark.verdict for remark in remarks] == ["ok"] * 3, remarks


@pytest.mark.slow
def test_probes_of_mongodb_and_redis_count_rows_and_reject_wrong_queries(world: DrillPlatform) -> None:
    def rows(store, text, is_dry=False):
        read = ProbeQuery(StoreName(store), text)
        return run_probe_query(world.stores, world.settings.redis_url, read, timedelta(minutes=10), is_dry=is_dry).rows

    with closing(connect_redis(world.settings.redis_url)) as client:
        client.hset("a hash", mapping={"one": b"\xff", "two": 2})
    assert [rows("redis", text) for text in ("hgetall 'a hash'", "HLEN 'a hash'", "GET none", "EXISTS none")] == [
        2,
        2,
        0,
        0,
    ]
    since = '{"publish_time": {"$gt": {"$date": "1999-01-01T00:00:00Z"}}}'
    assert rows("mongodb", f'{{"limit": 2, "find": "news", "filter": {since}}}') == 2
    wrong = [
        ("redis", "GET 'a hash'"),
        ("redis", "LRANGE list"),
        ("mongodb", '{"find": "news", "filter": {"a": {"$nope": 1}}}'),
        ("mongodb", '{"find": "news", "filter": {"a": {"$oid": "x"}}}'),
        ("mongodb", '{"aggregate": "news", "pipeline": [{"$nope": 1}]}'),
    ]
    for (store, text), is_dry in product(wrong, (False, True)):
        with pytest.raises(BadProbe):
            rows(store, text, is_dry)
    with pytest.raises(BadProbe, match="does not exist"):
        rows("mongodb", '{"find": "newz"}', is_dry=True)


@pytest.mark.slow
@pytest.mark.parametrize("tier", [2, 3])
def test_a_released_policy_is_drilled_with_the_shipped_probes(world: DrillPlatform, tier: int) -> None:
    released = parse_objectives((POLICIES.parents[1] / "tests/suites/upgrade/policies.yaml").read_text(), "released")
    kit = replace(world.kit(), objectives=released)
    report = run_drill(patient(kit), tier, Incident.COMPLETE_OUTAGE, seed=2, is_quick=True)
    assert report.passed, markdown_of(report)
    assert tuple(one.component for one in report.measured) == released.of(tier).components

"""The web pages and `tiering status` on real stores. The slow variants open the pages in Chromium."""

from __future__ import annotations

import html
import json
import re
import shutil
import threading
import time
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from pydantic import SecretStr

from tests.monitor.decade import DAY, lay_out
from tests.support.commands import environment
from tests.support.difficult import TEXTS, acting, squeezed
from tests.support.monitor_login import LOGIN, read_page
from tests.support.setups.shop import OrdersInstallation
from tiering import errors
from tiering.backup import api as backups
from tiering.backup.catalogue import open_catalogue
from tiering.cli import commands
from tiering.context import load_policies
from tiering.model.backup import BackupKind, StoreName
from tiering.model.text import one_line
from tiering.model.watched import Series
from tiering.monitor.pages.site import RANGES, MonitorSite
from tiering.monitor.pages.sources import CachedCollection, PageSources
from tiering.monitor.plan.alerts import ALERTS, AlertState
from tiering.monitor.plan.groups import GROUPS
from tiering.monitor.plan.metrics import METRICS
from tiering.monitor.polling import Poller
from tiering.monitor.web import MonitorServer
from tiering.recovery.evidence import signers_of, store_record
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import execute

NOW = datetime(2024, 6, 1, tzinfo=UTC)
NAMES = ("trades", "posts", "invoices")
RUN = "0a1b2c3d-0000-4000-8000-000000000000"
SECTIONS = {
    "backup_strategy": {"postgresql": {"full": "daily 02:00 UTC", "retention": "7d"}},
    "disaster_recovery": {"tiers": {1: {"components": ["postgresql_primary"], "rto": "15min", "rpo": "1d"}}},
}
SLOW = pytest.mark.slow
NEEDS_BROWSER = pytest.mark.skipif(not shutil.which("chromium"), reason="no chromium on the PATH")


@pytest.fixture(scope="module")
def settings(module_settings, tmp_path_factory):
    """One dataset of each kind, for the tests that only read."""
    laid_out = lay_out(module_settings, tmp_path_factory.mktemp("pages"), NOW, NAMES, **SECTIONS)
    with site_of(laid_out) as (_, stores), stores.hot.transaction("insert", "a late and an early row") as connection:
        execute(connection, "INSERT INTO hot.trades VALUES (0, %s), (0, %s)", (NOW - 900 * DAY, NOW + 90 * DAY))
    return laid_out


@pytest.fixture
def own_settings(fresh_settings, tmp_path):
    return lay_out(fresh_settings, tmp_path, NOW, ("trades",), **SECTIONS)


@pytest.fixture
def command(settings, monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name, value in (environment(settings) | {"TIERING_POLICIES": str(settings.policies)}).items():
        monkeypatch.setenv(name, value)

    def run(*words):
        assert commands.run(list(words)) in (0, 3), capsys.readouterr().err
        return capsys.readouterr().out

    return run


@pytest.fixture(params=["http", pytest.param("browser", marks=[pytest.mark.slow, NEEDS_BROWSER])])
def visit(request):
    """Get a page as it is served, or as the DOM of a browser, which must request nothing from another host."""
    if request.param == "http":
        yield read_page
        return
    from tests.text.browser import listening, shown

    with listening() as (port, requested):
        yield lambda url: shown(url.replace("//", f"//{LOGIN.get_secret_value()}@"), port)
    assert not requested


@contextmanager
def site_of(settings):
    with open_stores(settings, load_policies(settings.policies)) as stores:
        yield MonitorSite(Poller([]), PageSources(settings, stores, is_reused=False), "http://127.0.0.1:1", 600), stores


@contextmanager
def serving(site):
    with MonitorServer("127.0.0.1:0", site.poller, LOGIN, site=site) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def text_of(page):
    return " ".join(html.unescape(re.sub(r"<style>.*?</style>|<[^>]*>", " ", page, flags=re.S)).split())


def read(site, path="/"):
    return text_of(site.get(path)[1].decode())


@pytest.mark.slow
def test_map_has_the_numbers_of_explain(settings, command, visit):
    with site_of(settings) as (site, _), serving(site) as url:
        page = visit(url)
    assert re.search(r"B in the trash, .*B reusable.*B returned", page)
    status = {one["dataset"]: one["tiers"] for one in json.loads(command("status", "--json"))["datasets"]}
    for name in NAMES:
        units = json.loads(command("explain", name, "--json"))["units"]
        row = page.partition(f'href="datasets/{name}"')[2].partition("</tr>")[0]
        for tier in ("hot", "warm", "cold"):
            own = [unit for unit in units if unit["tier"] == tier]
            rows = sum(unit["rows"] for unit in own)
            size = sum(unit["size_bytes"] for unit in own)
            cell = row.partition(f'data-label="{tier}"')[2].partition("<td")[0]
            assert size > 0
            assert re.findall(r'value="(\d+)"', cell) == [str(size), str(rows)]
            assert f"{rows:,} rows in {len(own):,} units" in cell
            assert status[name][tier] == {"units": len(own), "rows": rows, "size_bytes": size}
    assert re.search(r"trades .* ░+▒+█", command("status"))


@pytest.mark.slow
def test_map_has_the_hot_rows_of_children_and_the_last_move(fresh_settings, tmp_path):
    shop = OrdersInstallation.open(fresh_settings, tmp_path)

    def check_status(has_moved):
        maps = {entry["dataset"]: entry for entry in shop.tiering("status", "--json").json["datasets"]}
        for name in ("items", "notes"):
            tiers = maps[name]["tiers"]
            assert tiers["hot"]["rows"] == shop.count(name) > 0
            assert [(sum(total["rows"] for total in tiers.values()),)] == shop.twin(f"SELECT count(*) FROM {name}")
            assert bool(maps[name]["moved_at"]) == has_moved

    check_status(has_moved=False)
    shop.move("orders", "hot-to-warm")
    check_status(has_moved=True)
    with site_of(fresh_settings.model_copy(update={"policies": tmp_path / "deployments/policies.yaml"})) as (site, _):
        page = read(site)
    assert re.search(r"orders moved \d+ \w+ ago", page)
    assert "events no move yet" in page


def test_hostile_text_stays_text(own_settings, visit):
    hold = "INSERT INTO tiering.hold (dataset, begin_at, reason, placed_by) VALUES ('trades', %s, %s, 'test')"
    move = """INSERT INTO tiering.move (dataset, begin_at, end_at, generation, kind, transition, state, problem,
                                        lease_owner)
              VALUES ('trades', %s, %s, 1, 'compress', 'compress', 'QUARANTINED', %s, %s)"""
    with site_of(own_settings) as (site, stores), serving(site) as url:
        with stores.warm.transaction("fill", "the ledger") as connection:
            for age, text in enumerate(TEXTS.values(), 10):
                execute(connection, hold, (NOW - age * DAY, text))
                execute(connection, move, (NOW - age * DAY, NOW - (age - 1) * DAY, text, f"{text} ({RUN})"))
        site.poller.state = replace(site.poller.state, values={Series("region_lag", of): 1.0 for of in TEXTS.values()})
        pages = [visit(url + path) for path in ("/", "/datasets/trades?show=quarantined", "/stores/data")]
    for page, times in zip(pages, (1, 3, 1), strict=True):
        assert not re.findall(r'<(?:img|script|link)\b|<b>b|href="(?!http://127.0.0.1:1\b)\w+:', page)
        assert not acting(page)
        shown = squeezed(text_of(page))
        assert not [name for name, text in TEXTS.items() if shown.count(squeezed(one_line(text))) < times]
    assert f"{len(TEXTS)} quarantined units trades" in text_of(pages[0])
    assert f"{len(TEXTS)} on hold" in text_of(pages[0])
    assert f"/runs/flow-run/{RUN}" in pages[1]


@pytest.mark.slow
def test_recovery_follows_backups_and_drills(own_settings):
    catalogue = open_catalogue(own_settings)
    now = datetime.now(UTC)
    with site_of(own_settings) as (site, _):
        assert "No backup yet postgresql" in read(site)
        assert "run tiering backup postgresql" in read(site)
        assert "Backups share the data's disk" in read(site)
        backups.take_backup(own_settings, catalogue, StoreName.POSTGRESQL, BackupKind.FULL, "main", now)
        assert "No backup yet" not in read(site)
        assert "No drill yet" in read(site)
        for number, has_passed in enumerate((True, False)):
            measured = [{"rto": 70.0 + number, "rpo": 2.0}, {"rto": 1.0, "rpo": 0.0}]
            report = {"passed": has_passed, "began_at": now.isoformat(), "measured": measured, "failed_by": ["rto"]}
            store_record(catalogue.vault, signers_of(own_settings)[0], f"{number}-tier1-complete_outage", report, None)
            assert f"{70 + number} s / 15 min 2 s / 24 h" in read(site)
            assert ("The last drill of recovery group 1 failed" in read(site)) != has_passed


@pytest.mark.parametrize(
    ("setting", "url", "said", "still_shown"),
    [
        ("warm_pg_url", "postgresql://u:hidden@127.0.0.1:1/x", "The data map is not available", "No backup yet"),
        pytest.param(
            "hot_pg_url",
            "postgresql://u:hidden@127.0.0.1:1/x",
            "of 2 datasets cannot be read",
            "rows unknown",
            marks=SLOW,
        ),
        pytest.param("hot_mongo_url", "mongodb://127.0.0.1:1/x", "of posts cannot be read", "7,000 rows", marks=SLOW),
        pytest.param("s3_url", "http://127.0.0.1:1", "The backups cannot be read", "7,000 rows", marks=SLOW),
    ],
)
def test_page_says_which_store_is_down(settings, setting, url, said, still_shown):
    with site_of(settings.model_copy(update={setting: url if setting == "s3_url" else SecretStr(url)})) as (site, _):
        page = read(site)
        assert (said in page, still_shown in page, "hidden" in page) == (True, True, False), page
        assert ("Not available" in read(site, "/datasets/trades")) == setting.endswith("pg_url")


def test_new_installation_says_what_to_do(fresh_settings):
    with site_of(fresh_settings) as (site, _):
        assert "Run tiering install" in read(site)
        assert "Not available" in read(site, "/datasets/market_bars?page=-1&show=x")
        for path in ("/datasets/other", "/datasets/%00", "/stores/other", "/x"):
            with pytest.raises(errors.NotFound):
                site.get(path)


def test_hung_collection_blocks_no_request_and_runs_once():
    released = threading.Event()
    calls = []
    cached = CachedCollection(lambda now: calls.append(now) or released.wait())
    assert all(cached.refresh().wait(0).is_refreshing for _ in range(3))
    released.set()
    assert (cached.wait(time.monotonic() + 600).value, len(calls)) == (True, 1)
    assert "All is well" not in read(MonitorSite(Poller([]))), "nothing is known yet"


def test_overview_shows_no_old_issue_while_it_reads_the_stores(fresh_settings):
    may_answer = threading.Event()

    def collect(now):
        may_answer.wait()
        raise errors.StoreUnavailable("read", "the ledger", "an earlier fault")

    with site_of(fresh_settings) as (site, _):
        site.sources.data = CachedCollection(collect, is_reused=False)
        may_answer.set()
        assert "an earlier fault" in read(site)
        may_answer.clear()
        page = read(replace(site, wait_seconds=0))
        may_answer.set()
        read(site)  # lets the collections end
    assert "an earlier fault" not in page
    assert "Data Checking…" in page


def test_every_metric_has_one_chart_and_every_alert_is_shown():
    site = MonitorSite(poller := Poller([]))
    assert "No data from any store for: cache hit ratio" in read(site, "/stores/redis")
    for at in (0, 15, 300, 315):
        values = {Series(one.name, one.of and "postgresql/main"): at * n**3 / 7 for n, one in enumerate(METRICS)}
        poller.history.add(at, values)
    alerts = {(alert.name, ""): AlertState(0, 315, 1, True) for alert in ALERTS}
    poller.state = replace(poller.state, now=315, values=values, alerts=alerts)
    paths = [f"/stores/{group}?range={chosen}" for group, chosen in zip(GROUPS, [*RANGES, "x"] * 2, strict=False)]
    pages = "".join(site.get(path)[1].decode() for path in paths)
    overview = read(site)
    assert sorted(map(html.unescape, re.findall(r'<svg [^>]*aria-label="([^"]*)', pages))) == sorted(
        m.text for m in METRICS
    )
    assert not [alert.name for alert in ALERTS if alert.name not in overview]


@pytest.mark.slow
def test_health_names_every_metric(command):
    metrics = json.loads(command("health", "--json"))["metrics"]
    assert list(metrics) == [metric.name for metric in METRICS]
    assert metrics["cache_hit_ratio"] is None
    assert metrics["connection_pool_utilization"]["postgresql/main"] > 0

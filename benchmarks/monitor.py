"""The cost of monitoring: one poll of every store, a day's metrics page, and the overview of a large installation."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from statistics import median

import psutil
from pydantic import SecretStr

from benchmarks.ground import BenchmarkContext, lay_out
from benchmarks.rows import WITH_MONGO, Group, Row, at_most
from benchmarks.world import DAY, opened
from tests.monitor import decade
from tiering.backup.api import take_backup
from tiering.backup.catalogue import open_catalogue
from tiering.context import load_policies
from tiering.embedded import Stack
from tiering.model.backup import BackupKind, StoreName
from tiering.monitor.api import open_targets
from tiering.monitor.pages.site import MonitorSite
from tiering.monitor.pages.sources import PageSources
from tiering.monitor.plan.history import POLLS_MAX
from tiering.monitor.polling import Poller
from tiering.stores.opening import open_stores

LOOKS = 100
EVERY_SECONDS = 0.1
"""Collectors that run less often keep their share of the polls."""

LOOK_MS_MAX = 25.0
PAGE_MS_MAX = 50.0
OVERVIEW_SECONDS_MAX = 0.3
OVERVIEWS = 10


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Poll a hundred times, fill a day's history with the results, and render the page."""
    with Stack(ground.directory / "watched", services={"redis"}) as redis:
        settings = ground.create("watched").model_copy(update={"redis_url": SecretStr(redis.redis.url)})
        with opened(settings, DAY) as (stores, dataset):
            lay_out(stores, dataset)
        with open_targets(settings, EVERY_SECONDS) as targets:
            poller = Poller(targets)
            poller.poll()  # connects
            began = time.process_time()
            for _ in range(LOOKS):
                due = time.monotonic() + EVERY_SECONDS
                poller.poll()
                time.sleep(max(0.0, due - time.monotonic()))
            look_ms = (time.process_time() - began) / LOOKS * 1000
        ground.drop("watched")
    state = poller.state
    for number in range(POLLS_MAX):
        poller.history.add(state.now + 15 * number, state.values)
    took = []
    poller.state = replace(state, now=state.now + 15 * POLLS_MAX)
    for _ in range(9):
        began = time.process_time()
        _, page = MonitorSite(poller).get("/stores/storage?range=24h")
        took.append((time.process_time() - began) * 1000)
    note = f"CPU time of {LOOKS} polls of {len(targets)} targets, {len(state.values)} metrics"
    yield at_most("monitor.look_cpu_ms", "ms", look_ms, LOOK_MS_MAX, note, None, "")
    note = f"{len(page) / 1000:.0f} kB, of {POLLS_MAX:,} polls"
    yield at_most("monitor.page_cpu_ms", "ms", median(took), PAGE_MS_MAX, note, None, "")


def run_overview(ground: BenchmarkContext) -> Iterator[Row]:
    """Serve the overview with nothing cached: each request reads the stores, the ledger and the backups again."""
    now = datetime.now(UTC)
    strategy = {
        "postgresql": {"full": "daily 02:00 UTC", "log": "continuous", "retention": {"full": "30d", "log": "7d"}}
    }
    settings = decade.lay_out(ground.create("decade"), ground.directory, now, backup_strategy=strategy)
    take_backup(settings, open_catalogue(settings), StoreName.POSTGRESQL, BackupKind.FULL, "main", now)
    ground.settle()
    servers = [psutil.Process(process.pid) for process in ground.stack.status().values() if process]
    with open_stores(settings, load_policies(settings.policies)) as stores:
        site = MonitorSite(Poller([]), PageSources(settings, stores, is_reused=False), wait_seconds=600)
        site.get("/")  # connects, and compiles the templates
        own = _cpu_seconds([psutil.Process()])
        others = _cpu_seconds(servers, with_children=True)
        for _ in range(OVERVIEWS):
            _, page = site.get("/")
        own = _cpu_seconds([psutil.Process()]) - own
        others = _cpu_seconds(servers, with_children=True) - others
    assert (page.count(b'href="datasets/'), page.count(b'title="PITR window'), b"unknown" in page) == (16, 1, False)
    note = f"16 datasets of {decade.UNITS:,} units and one backup without later WAL; {len(page) // 1000} kB"
    yield at_most("monitor.overview_cpu_seconds", "s", own / OVERVIEWS, OVERVIEW_SECONDS_MAX, note, None, "")
    note = "what PostgreSQL, MongoDB and S3 used meanwhile"
    yield at_most("monitor.overview_servers_cpu_seconds", "s", others / OVERVIEWS, None, note, None, "")
    ground.drop("decade")


def _cpu_seconds(processes: list[psutil.Process], with_children: bool = False) -> float:
    """Sum the CPU time of processes and their exited children, and optionally of the running ones."""
    total = 0.0
    for process in processes + [child for one in processes if with_children for child in one.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


GROUPS = (
    Group(("monitor.look_cpu_ms", "monitor.page_cpu_ms"), run, services=WITH_MONGO),
    Group(("monitor.overview_cpu_seconds", "monitor.overview_servers_cpu_seconds"), run_overview, services=WITH_MONGO),
)

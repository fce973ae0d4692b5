"""The cost of monitoring: one poll of every store, as done every 15 seconds, and rendering a full day's page."""

from __future__ import annotations

import time
from collections.abc import Iterator
from statistics import median

from pydantic import SecretStr

from tests.bench.ground import Ground, lay_out
from tests.bench.rows import WITH_MONGO, Group, Row, at_most
from tests.bench.world import DAY, opened
from tiering.embedded import Stack
from tiering.monitor.api import open_targets
from tiering.monitor.plan.history import POLLS_MAX
from tiering.monitor.plan.page import render_page
from tiering.monitor.polling import Poller

LOOKS, EVERY_SECONDS = 100, 0.1
"""Collectors that run less often keep their share of the polls."""

LOOK_MS_MAX, PAGE_MS_MAX = 25.0, 50.0


def run(ground: Ground) -> Iterator[Row]:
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
    for _ in range(9):
        began = time.process_time()
        page = render_page(state, poller.history)
        took.append((time.process_time() - began) * 1000)
    note = f"CPU time of {LOOKS} polls of {len(targets)} targets, {len(state.values)} metrics"
    yield at_most("monitor.look_cpu_ms", "ms", look_ms, LOOK_MS_MAX, note, None, "")
    note = f"{len(page.encode()) / 1000:.0f} kB, of {POLLS_MAX:,} polls"
    yield at_most("monitor.page_cpu_ms", "ms", median(took), PAGE_MS_MAX, note, None, "")


GROUPS = (Group(("monitor.look_cpu_ms", "monitor.page_cpu_ms"), run, services=WITH_MONGO),)

"""How long an application's writes wait while its tables go to the lake and back."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from statistics import median

from benchmarks.ground import BenchmarkContext
from benchmarks.rows import Group, Row, at_most
from tests.onboarding.round_trip import round_trip
from tests.support.setups.installation import Installation

NAME = "bench_round_trip"
WAIT_MS_MAX = 100.0
NAMES = ("existing.writer_wait_ms",)


def writer_wait(ground: BenchmarkContext) -> Iterator[Row]:
    """Run init, install, warm-to-cold, untier and uninstall on eight tables, under a writer."""
    settings = ground.create(NAME).model_copy(update={"hot_mongo_url": None, "warm_mongo_url": None})
    with tempfile.TemporaryDirectory() as directory:
        waits = round_trip(Installation.configured(settings, directory), ground.size(9, 100) / 100, ground.seed)
    ground.drop(NAME)
    every = [1000 * wait for some in waits.values() for wait in some]
    longest = ", ".join(f"{command} {1000 * max(some):.0f}" for command, some in waits.items() if command)
    note = f"the longest of {len(every):,} statements ({longest}); no error, and the tables equal their twins"
    yield at_most(NAMES[0], "ms", max(every), WAIT_MS_MAX, note, median(every), "the median statement")


GROUPS = (Group(NAMES, writer_wait),)

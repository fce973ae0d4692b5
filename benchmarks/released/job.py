"""One side of a comparison with a release. It runs in either checkout, so it imports only names that both have.

Arguments: JSON on stdin. Prints one JSON line.
"""

import json
import sys
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import psutil
import pyiceberg.io.pyarrow  # noqa: F401 - so that neither side imports it while it is timed

from tiering.model import Transition, Unit

if Path("benchmarks").is_dir():
    from benchmarks import child, ground
    from benchmarks.moves import bars, documents
    from benchmarks.world import DATASET, DAY, NOW, begin, carry_out, opened, opened_documents
else:  # the release's checkout
    from tests.bench import child, ground
    from tests.bench.moves import bars, documents
    from tests.bench.world import DATASET, DAY, NOW, begin, carry_out, opened, opened_documents

FIRST = bars.day("2023-01-02")
LATER = NOW + timedelta(days=3 * 365)


def fill_day(settings, symbols, seed):
    with opened(settings, DAY) as (stores, dataset):
        ground.lay_out(stores, dataset)
        walks = (bars.Walk(seed, 600_000 + first) for first in range(0, symbols, bars.SYMBOLS))
        unit = Unit(DATASET, FIRST, FIRST + timedelta(days=1))
        return ground.fill(stores, dataset, unit, (walk.chunk(FIRST, bars.SESSION_MINUTES) for walk in walks))


def move_day(settings, postgres, compresses=True):
    """Return the CPU seconds of each transition, in this process and PostgreSQL, and the peak memory."""

    def used():
        server = psutil.Process(postgres)
        while True:
            with suppress(psutil.NoSuchProcess):  # a backend has ended, and its time is now the server's
                return time.process_time() + sum(sum(one.cpu_times()[:4]) for one in (server, *server.children()))

    child._warm_up()
    child._import_as_a_flow_run()
    seconds = {}
    with opened(settings, DAY) as (stores, dataset):
        for step, now in ((Transition.HOT_TO_WARM, NOW), (Transition.COMPRESS, NOW), (Transition.WARM_TO_COLD, LATER)):
            if step is Transition.COMPRESS and not compresses:
                continue
            if now == LATER:
                ground.reach(stores, dataset, now)
            before = used()
            carry_out(stores, begin(stores, dataset, step, now, 1), now)
            seconds[str(step)] = used() - before
    return {"seconds": seconds, "rss_mb": child.peak_mb()}


def move_documents(settings, count, seed):
    """Return the seconds that a warm unit takes to reach the lake and leave MongoDB."""
    with opened(settings, DAY) as (stores, dataset):
        ground.lay_out(stores, dataset)
    with opened_documents(settings) as (stores, dataset):
        ground.install.install_dataset(stores, dataset)
    for age, number in ((0, 10), (300, count)):
        documents._fill(settings, NOW.replace(hour=0) - timedelta(days=age), number, seed)
    return child.documents(ground.as_values(settings))["cold"]["whole"]


if __name__ == "__main__":
    arguments = json.load(sys.stdin)
    job = {one.__name__: one for one in (fill_day, move_day, move_documents)}[sys.argv[1]]
    print(json.dumps(job(child.settings_of(arguments.pop("values")), **arguments)))

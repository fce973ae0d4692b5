"""One side of a comparison with a release. It runs in either checkout, so it imports only names that both have.

Arguments: JSON on stdin. Prints one JSON line.
"""

import json
import sys
import time
from contextlib import suppress
from dataclasses import replace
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


def cpu_seconds(server_pids):
    """Return the CPU seconds of this process, and of some servers with their children."""
    while True:
        with suppress(psutil.NoSuchProcess):  # a backend has ended, and its time is now the server's
            servers = [psutil.Process(pid) for pid in server_pids]
            children = [process for server in servers for process in server.children()]
            return time.process_time() + sum(sum(process.cpu_times()[:4]) for process in servers + children)


def fill_day(settings, symbols, seed):
    with opened(settings, DAY) as (stores, dataset):
        ground.lay_out(stores, dataset)
        walks = (bars.Walk(seed, 600_000 + first) for first in range(0, symbols, bars.SYMBOLS))
        unit = Unit(DATASET, FIRST, FIRST + timedelta(days=1))
        return ground.fill(stores, dataset, unit, (walk.chunk(FIRST, bars.SESSION_MINUTES) for walk in walks))


def move_day(settings, postgres, compresses=True):
    """Return the CPU seconds of each transition, in this process and PostgreSQL, and the peak memory."""
    child._warm_up()
    child._import_as_a_flow_run()
    seconds = {}
    with opened(settings, DAY) as (stores, dataset):
        for step, now in ((Transition.HOT_TO_WARM, NOW), (Transition.COMPRESS, NOW), (Transition.WARM_TO_COLD, LATER)):
            if step is Transition.COMPRESS and not compresses:
                continue
            if now == LATER:
                ground.reach(stores, dataset, now)
            before = cpu_seconds([postgres])
            carry_out(stores, begin(stores, dataset, step, now, 1), now)
            seconds[str(step)] = cpu_seconds([postgres]) - before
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


def documents_to_lake(settings, count, seed, servers):
    """Return the CPU seconds, servers included, that a hot unit takes to the lake under a policy without warm tier."""
    from tiering.lifecycle import api as lifecycle

    def move_day_of(age, number):
        documents._fill(settings, NOW.replace(hour=0) - timedelta(days=age), number, seed)
        before = cpu_seconds(servers)
        for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
            plan = lifecycle.plan_dataset(stores, dataset, NOW, [transition])
            for move_id in lifecycle.begin_moves(stores, plan):
                lifecycle.run_move(stores, move_id, NOW, "bench")
        return cpu_seconds(servers) - before

    with opened_documents(settings) as (shipped_stores, news):
        dataset = replace(news, suite="", policy=replace(news.policy, hot_to_warm=None))
        stores = replace(shipped_stores, policies=replace(shipped_stores.policies, datasets=(dataset,)))
        ground.install.install_schemas(stores)
        ground.install.install_dataset(stores, dataset)
        move_day_of(0, 10)
        move_day_of(301, 10)  # pays for the imports
        seconds = move_day_of(300, count)
        assert sum(file.row_count for file in stores.lake.files("news")) == 10 + count
        stores.hot_documents.database.command("dropDatabase")
    return seconds


def run_commands(settings, directory, commands, postgres):
    """Run `tiering` commands, and return what the last one cost. The earlier ones load the libraries."""
    from tests.support.setups.installation import Installation

    site = Installation(Path(directory))
    counters = "SELECT (pg_current_wal_insert_lsn() - '0/0')::int8, pg_database_size(current_database())"

    def read_counters():
        [(wal_bytes, disk_bytes)] = site.sql(counters)
        server_seconds = cpu_seconds([postgres]) - time.process_time()
        return {"wal": wal_bytes, "disk": disk_bytes, "server": server_seconds, "client": time.process_time()}

    for words in commands[:-1]:
        site.ok(*words)
    site.sql("CHECKPOINT")
    before = read_counters()
    site.ok(*commands[-1])
    return {name: total - before[name] for name, total in read_counters().items()} | {"rss_mb": child.peak_mb()}


def fill_warm(settings, days, minutes, seed):
    """Load some days of bars, and compress them in the warm tier."""
    with opened(settings, DAY) as (stores, dataset):
        ground.lay_out(stores, dataset)
        walk = bars.Walk(seed)
        for day in (FIRST + timedelta(days=number) for number in range(days)):
            ground.fill(stores, dataset, Unit(DATASET, day, day + timedelta(days=1)), [walk.chunk(day, minutes)])
        for step in (Transition.HOT_TO_WARM, Transition.COMPRESS):
            assert len(carry_out(stores, begin(stores, dataset, step))) == days


def read_warm(settings, days, postgres):
    """Return the CPU seconds of a client's second read of those days into pandas, and a digest of the rows."""
    import pandas as pd

    from tiering.access import open_sync_access, parts

    if Path.cwd().name == "ad546d89":  # it cancels a read after 4 s, whatever the budget
        parts.STATEMENT_SECONDS = 600
    with open_sync_access(settings) as client:
        for _ in range(2):
            before = cpu_seconds([postgres])
            frame = client.read(DATASET, FIRST, FIRST + timedelta(days=days), form="pandas", budget=600)
            seconds = cpu_seconds([postgres]) - before
    return {"seconds": seconds, "rows": len(frame), "digest": int(pd.util.hash_pandas_object(frame).sum())}


if __name__ == "__main__":
    arguments = json.load(sys.stdin)
    jobs = (fill_day, move_day, move_documents, documents_to_lake, run_commands, fill_warm, read_warm)
    job = {one.__name__: one for one in jobs}[sys.argv[1]]
    print(json.dumps(job(child.settings_of(arguments.pop("values")), **arguments)))

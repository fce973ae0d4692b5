"""A large warm read and an outer join to a history view, beside release 0.6.0. Each side installs its own database."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import psycopg2

from benchmarks.flow.commands import COMMAND
from benchmarks.ground import BenchmarkContext
from benchmarks.moves import bars
from benchmarks.released.compare import create_database, run_job
from benchmarks.rows import Group, Row, alternate, lower
from benchmarks.world import PROJECT
from tests.suites.upgrade.releases import check_out
from tests.support.setups.installation import NOW, Installation
from tests.support.wait import wait_until
from tiering.embedded.ports import choose_port, is_port_open
from tiering.embedded.progress import measure_work

RELEASE = "ad546d89"
PANDAS = "released.warm_pandas_cpu_s"
LEFT_JOIN = "released.left_join_cpu_s"
DAYS = 3
MINUTES = 192
ORDERS = 150_000
POLICY = """
sales: {warm_to_cold: 6mo, retention: 1000y}
datasets:
  orders: {class: sales, table: public.orders, time_column: at, key: [id], unit: 1y, cold_rows: read}
"""
TABLES = f"""
    CREATE TABLE customers AS SELECT generate_series(0, 14999) AS customer;
    CREATE TABLE orders (id int PRIMARY KEY, customer int, at timestamptz NOT NULL); CREATE INDEX ON orders (at);
    INSERT INTO orders SELECT n, n % 10000, CASE n % 4 WHEN 0 THEN timestamptz '{NOW}' ELSE '2024-06-01Z' END
    FROM generate_series(1, {ORDERS}) n"""
STATEMENT = "SELECT customer, count(id) FROM customers LEFT JOIN history.orders USING (customer) GROUP BY 1"


def warm_pandas(ground: BenchmarkContext) -> Iterator[Row]:
    """Read compressed days with the client, and require the same DataFrame of both sides."""
    postgres = ground.stack.state.processes()["postgres"].pid
    row_count = DAYS * MINUTES * bars.SYMBOLS

    def side(project: Path) -> Callable[[], dict[str, Any]]:
        database = create_database(ground)
        run_job(ground, project, "fill_warm", database, days=DAYS, minutes=MINUTES, seed=ground.seed)
        ground.admin("VACUUM ANALYZE", database)
        return partial(run_job, ground, project, "read_warm", database, days=DAYS, postgres=postgres)

    pairs = alternate(side(PROJECT), side(check_out(RELEASE, with_benchmarks=True)), ground.repeats, warm_up=False)
    for ours, theirs in pairs:
        assert ours["rows"] == row_count
        assert ours["digest"] == theirs["digest"]
    note = f"{row_count:,} compressed bars, PostgreSQL included; the release's limit of 4 s is lifted"
    yield lower(PANDAS, "s", [(ours["seconds"], theirs["seconds"]) for ours, theirs in pairs], RELEASE, 0.5, note)


def left_join(ground: BenchmarkContext) -> Iterator[Row]:
    """Count each customer's orders, as TPC-H's query 13 does."""
    with ExitStack() as stack:
        ours = _open_join(ground, stack, PROJECT)
        theirs = _open_join(ground, stack, check_out(RELEASE, with_benchmarks=True))
        pairs = alternate(ours, theirs, ground.pairs)
    note = f"{ORDERS:,} orders, three quarters of them cold; the reader's backend and the lake service"
    yield lower(LEFT_JOIN, "s", pairs, RELEASE, 0.25, note)


def _open_join(ground: BenchmarkContext, stack: ExitStack, project: Path) -> Callable[[], float]:
    """Tier the orders and serve them with a project's code. Return a function that measures the join."""
    database = create_database(ground)
    port = choose_port(set())
    directory = ground.directory / database
    directory.mkdir()
    settings = ground.place(database).model_copy(update={"lake_service_listen": f"127.0.0.1:{port}"})
    site = Installation.configured(settings, directory)
    (directory / "deployments" / "policies.yaml").write_text(POLICY)
    site.sql(TABLES)
    command = [sys.executable, "-P", "-c", COMMAND]
    options = {"cwd": directory, "env": os.environ | {"PYTHONPATH": str(project)}, "stdout": subprocess.DEVNULL}
    has_current_names = (project / "tiering/cli/lifecycle/transitions.py").exists()
    for words in (["install"], ["run", "to-cold" if has_current_names else "warm-to-cold"]):
        subprocess.run([*command, *words, "--at", NOW.isoformat()], check=True, **options)
    assert site.sql("SELECT count(*) FROM orders") == [(ORDERS // 4,)]
    site.sql("VACUUM ANALYZE orders, customers")
    service = stack.enter_context(subprocess.Popen([*command, "lake", "serve"], **options))
    stack.callback(service.terminate)
    wait_until(lambda: is_port_open(port))
    connection = stack.enter_context(closing(psycopg2.connect(site.setting("hot_pg_url"))))
    pids = [connection.get_backend_pid(), service.pid]

    def measure() -> float:
        before = measure_work(pids)[0]
        with connection, connection.cursor() as cursor:
            cursor.execute(f"SET max_parallel_workers_per_gather = 0; {STATEMENT}")
            assert sum(count for _, count in cursor) == ORDERS
        return measure_work(pids)[0] - before

    return measure


GROUPS = (Group((PANDAS,), warm_pandas), Group((LEFT_JOIN,), left_join))

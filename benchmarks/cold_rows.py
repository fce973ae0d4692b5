"""Cold rows through `live.<dataset>` and the lake service: CPU seconds, pruning and memory."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import psutil
import psycopg2

from benchmarks.ground import BenchmarkContext, peak_mb
from benchmarks.rows import Group, Row, alternate, at_most, higher
from tests.support.servers.lake_service import running_lake_service
from tests.support.setups.installation import NOW, Installation
from tests.support.wait import wait_until
from tiering.embedded.ports import is_port_open
from tiering.settings import Settings
from tiering.stores.postgres.lake_server import FETCH_ROWS

SCAN, SERVICE, RECENT, NEWEST, BACKEND = NAMES = tuple(
    f"cold_rows.{name}" for name in ("scan", "service_mb", "recent_connections", "newest_slices", "backend_mb")
)
DATASET = "  {0}: {{class: old, table: public.{0}, time_column: ts, key: [id], unit: 1mo, cold_rows: read}}\n"
PRICES = ("open", "high", "low", "close")
BARS = "'S' || n % 100 AS symbol, (n % 9973)::bigint AS volume, " + ", ".join(
    f"(100 + 50 * sin(n + {shift}))::numeric(18, 4) AS {name}" for shift, name in enumerate(PRICES)
)
EVERY_COLUMN = "SELECT " + ", ".join(f"count({name})" for name in ("id", "ts", "symbol", "volume", *PRICES))
LAST_COLD_MONTH = "2025-10-01Z"
ROWS_PER_MONTH = 1500


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Tier three tables: a large one, one of wide rows, and one of many months."""
    rows = ground.size(120_000, 600_000)
    wide_rows = ground.size(300, 3000)
    months = ground.size(12, 120)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    changes = {"lake_service_listen": f"127.0.0.1:{port}", "policies": ground.directory / "deployments/policies.yaml"}
    settings = ground.create("cold_rows").model_copy(update=changes)
    site = Installation.configured(settings, ground.directory)
    datasets = "".join(map(DATASET.format, ("bars", "wide", "months")))
    settings.policies.write_text("old: {warm_to_cold: 6mo, retention: 1000y}\ndatasets:\n" + datasets)
    _create_table(site, "bars", BARS, rows, 1)
    _create_table(site, "wide", "repeat(md5(n::text), 3200) AS body", wide_rows, 1)
    _create_table(site, "months", BARS, months * ROWS_PER_MONTH, months)
    _create_peer(site)
    site.ok("install", "--at", NOW)
    for name in ("bars", "wide", "months"):
        ground.say(f"moving {name}")
        site.move(name, "warm-to-cold")
        assert site.sql(f"SELECT count(*) FROM {name}") == [(1,)]
    site.sql("VACUUM ANALYZE bars, months, plain")

    with site.entered():
        service = subprocess.Popen([sys.executable, "-m", "tiering.cli", "lake", "serve"])
    try:
        wait_until(lambda: is_port_open(port))
        yield _compare_scans(site, service.pid, rows + 1, ground.pairs)
        before = peak_mb(service.pid)
        assert site.sql("SELECT count(body) FROM live.wide") == [(wide_rows + 1,)]
        note = f"peak resident memory after {wide_rows:,} rows of 100 kB"
        yield at_most(SERVICE, "MB", peak_mb(service.pid), 512, note, before, "after narrow rows")
    finally:
        service.terminate()
        service.wait()
    yield from _measure_slices(site, settings, months)


def _create_table(site: Installation, name: str, columns: str, rows: int, months: int) -> None:
    """Spread rows over old months, and add one of today."""
    old = f"timestamptz '{LAST_COLD_MONTH}' - n % {months} * interval '1 month' + n * interval '1 second'"
    site.sql(
        f"""CREATE TABLE {name} AS SELECT n AS id, CASE n WHEN 0 THEN '{NOW}' ELSE {old} END AS ts, {columns}
            FROM generate_series(0, {rows}) n;
        ALTER TABLE {name} ADD PRIMARY KEY (id), ALTER ts SET NOT NULL; CREATE INDEX ON {name} (ts)"""
    )


def _create_peer(site: Installation) -> None:
    site.sql(
        f"""CREATE EXTENSION postgres_fdw; CREATE TABLE plain AS TABLE bars; CREATE SCHEMA peer;
        CREATE SERVER peer FOREIGN DATA WRAPPER postgres_fdw OPTIONS
            (host %(host)s, port %(port)s, dbname %(dbname)s, application_name 'peer', fetch_size '{FETCH_ROWS}');
        CREATE USER MAPPING FOR CURRENT_USER SERVER peer OPTIONS (user %(user)s, password %(password)s)""",
        psycopg2.extensions.parse_dsn(site.setting("hot_pg_url")),
    )
    site.sql("IMPORT FOREIGN SCHEMA public LIMIT TO (plain) FROM SERVER peer INTO peer")


def _compare_scans(site: Installation, service_pid: int, rows: int, pairs: int) -> Row:
    with closing(psycopg2.connect(site.setting("hot_pg_url"))) as connection, connection.cursor() as cursor:
        connection.autocommit = True
        cursor.execute("SET max_parallel_workers_per_gather = 0; SELECT FROM peer.plain LIMIT 1")
        [(peer_pid,)] = site.sql(
            "SELECT pid FROM pg_stat_activity WHERE application_name = 'peer' ORDER BY backend_start DESC LIMIT 1"
        )
        processes = [psutil.Process(pid) for pid in (connection.get_backend_pid(), service_pid, peer_pid)]

        def rate(relation: str) -> float:
            before = sum(sum(process.cpu_times()[:2]) for process in processes)
            cursor.execute(f"{EVERY_COLUMN}, count(random()) FROM {relation}")  # random() keeps the counts local
            assert set(cursor.fetchone()) == {rows}
            return rows / (sum(sum(process.cpu_times()[:2]) for process in processes) - before)

        rates = alternate(lambda: rate("live.bars"), lambda: rate("peer.plain"), pairs)
    note = f"{rows:,} rows of 8 columns; the reader's backend and its server, without S3"
    return higher(SCAN, "rows/CPU s", rates, "postgres_fdw to a table", 0.45, note)


def _measure_slices(site: Installation, settings: Settings, months: int) -> Iterator[Row]:
    note = f"{months} monthly slices of {ROWS_PER_MONTH:,} rows"
    with running_lake_service(settings, listen=settings.lake_service_listen) as service:
        assert len(site.sql("SELECT * FROM live.months WHERE ts > %s - interval '7 days'", [NOW])) == 1
        yield at_most(RECENT, "connections", service.counts["connections"], 0, note, None, "")
        assert len(site.sql("SELECT * FROM live.months ORDER BY ts DESC LIMIT 10")) == 10
        yield at_most(NEWEST, "slices", service.counts["scans"], 1, note, None, "")
        with closing(psycopg2.connect(site.setting("hot_pg_url"))) as connection, connection.cursor() as cursor:
            cursor.execute(f"{EVERY_COLUMN} FROM live.months")
            assert set(cursor.fetchone()) == {months * ROWS_PER_MONTH + 1}
            peak = peak_mb(connection.get_backend_pid())
        yield at_most(BACKEND, "MB", peak, 100, f"peak resident memory in a scan of {note}", None, "")


GROUPS = (Group(NAMES, run, full_only=(SCAN, SERVICE, BACKEND)),)

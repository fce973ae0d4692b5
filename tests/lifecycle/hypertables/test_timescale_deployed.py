"""A worker moves a week of bars to the lake under a writer. CHUNK_SYMBOLS=5000 makes that 6 million rows."""

import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import psutil
import psycopg2
import pytest

from tests.lifecycle.hypertables.bars import POLICY
from tests.suites.deployed.cases import Case
from tests.suites.deployed.project import deployed
from tests.support.servers.prefect_server import serve
from tests.support.setups.installation import NOW

pytestmark = pytest.mark.slow

SYMBOLS = int(os.environ.get("CHUNK_SYMBOLS", "500"))
DATABASE = "prefect_chunks"


def write_and_watch(site, project, stop):
    """Write to the newest chunk and to the moving one. Return the peaks of the database's size and of our memory."""
    disk_bytes = memory_bytes = 0
    rows = "VALUES (%(symbol)s, '2026-06-15 01:00Z', 1, 1, 1), (%(symbol)s, '2026-01-02Z', 1, 1, 1)"
    with closing(psycopg2.connect(site.setting("hot_pg_url"))) as connection:
        for number in itertools.count():
            with connection, connection.cursor() as cursor:
                insert = f'INSERT INTO "Shop".bars {rows}; INSERT INTO twin.bars {rows}'
                cursor.execute(insert, {"symbol": f"W{number}"})
                cursor.execute("SELECT pg_database_size(current_database())")
                disk_bytes = max(disk_bytes, cursor.fetchone()[0])
            for pid in project.pids():
                with suppress(psutil.Error):
                    family = [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
                    memory_bytes = max(memory_bytes, *(process.memory_info().rss for process in family))
            if stop.wait(0.2):
                break
    return disk_bytes, memory_bytes


def test_a_chunk_goes_to_the_lake_and_back(site, stack, fresh_settings):
    site.create(SYMBOLS, minutes=1200).add_candles()
    candles = site.candles()
    site.sql(f"CREATE DATABASE {DATABASE}")
    stop = threading.Event()
    with (
        serve(stack, DATABASE, PREFECT_SERVER_SERVICES_SCHEDULER_ENABLED="false") as server,
        deployed(Case(POLICY, ()), fresh_settings, server.client) as project,
        ThreadPoolExecutor(1) as pool,
    ):
        site.sql("VACUUM ANALYZE")  # or autovacuum's WAL for the twin would count
        chunk_bytes = site.size_bytes()
        wal_before, disk_before = site.usage()
        peaks = pool.submit(write_and_watch, site, project, stop)
        try:
            project.run_deployment("warm-to-cold/market", at=NOW.isoformat())
        finally:
            stop.set()
        wal_bytes = site.usage()[0] - wal_before
        disk_bytes, memory_bytes = peaks.result()
    print(f"chunk {chunk_bytes:,}, WAL {wal_bytes:,}, extra disk {disk_bytes - disk_before:,}, RSS {memory_bytes:,}")
    print(site.sql("SELECT transition, row_count, stage_seconds FROM tiering.move"))
    assert (site.routes(), site.tiers()) == (["chunks"], ["cold"])
    [(job,)] = site.sql("SELECT job_id FROM timescaledb_information.jobs WHERE proc_name ~ 'refresh_continuous'")
    site.sql(f"CALL run_job({job})")
    assert site.candles() == candles
    site.assert_same_totals()
    site.assert_returns_equal()
    assert max(wal_bytes, disk_bytes - disk_before) <= 2 * chunk_bytes
    assert memory_bytes <= 600e6

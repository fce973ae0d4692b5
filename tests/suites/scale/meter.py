"""Measure an operation from outside: counters before and after it, and samples of the peaks in between."""

from __future__ import annotations

import os
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil
import psycopg2

from deployments.runtime import bringup
from tests.suites.scale.installation import LargeInstallation
from tests.suites.scale.verdicts import Figures, percentile_99
from tests.suites.scale.writer import APPLICATION_NAME, SteadyWriter
from tiering import launch
from tiering.embedded.progress import measure_work

SAMPLE_SECONDS = 0.5
SAMPLES_PER_SURVEY = 4
"""Listing the processes and the tables costs more than the rest of a sample."""

WAL_OF_OTHERS = "SELECT (pg_current_wal_insert_lsn() - '0/0' - wal_bytes)::bigint FROM pg_stat_get_backend_wal(%s)"
REPLICATION = """SELECT pg_current_wal_flush_lsn() - '0/0', replay_lsn - '0/0',
    coalesce(extract(epoch FROM replay_lag), 0)::float8 FROM pg_stat_replication"""
# A plain VACUUM has a transaction too, but other vacuums ignore its snapshot.
BACKENDS = """SELECT pid, query, CASE WHEN xact_start IS NULL OR pid IN (SELECT pid FROM pg_stat_progress_vacuum) THEN 0
        ELSE extract(epoch FROM clock_timestamp() - xact_start)::float8 END
    FROM pg_stat_activity WHERE backend_type IN ('client backend', 'parallel worker') AND application_name <> %s"""
# An index-only scan counts only in idx_tup_read, and the lossy pages of a BRIN scan count fully only in idx_tup_fetch.
TABLES = """SELECT relid, coalesce(pg_partition_root(relid), relid)::regclass::text, n_tup_ins - n_tup_del,
        seq_tup_read + greatest(idx_tup_fetch, entries, 0)
    FROM pg_stat_user_tables LEFT JOIN (
        SELECT relid, sum(idx_tup_read)::bigint AS entries FROM pg_stat_user_indexes GROUP BY 1) AS i USING (relid)"""


def measure(site: LargeInstallation, writer: SteadyWriter, run: Callable[[LargeInstallation], int]) -> Figures:
    """Run an operation, and return its figures."""
    # Each operation pays for its own full-page images, and for no other's dirty pages.
    site.sql_together("CHECKPOINT")
    _wait_for_replica(site)
    figures = Figures()
    first_write = len(writer.latencies)
    first_error = len(writer.errors)
    before = _read_counters(site, writer)
    with closing(Sampler(site, figures)) as sampler, sampler.running():
        began_at = time.monotonic()
        figures.row_count = run(site)
        figures.seconds = time.monotonic() - began_at
        _wait_for_replica(site)  # the lag can peak after the last write
        time.sleep(1)  # backends report their reads when they exit
    for name, value in _read_counters(site, writer).items():
        setattr(figures, name, value - before[name])
    figures.writer_errors = sorted(set(writer.errors[first_error:]))
    latencies = writer.latencies[first_write:]
    assert latencies, f"the writer has committed nothing: {figures.writer_errors}"
    figures.writer_p99_ms = 1000 * percentile_99(latencies)
    figures.writer_max_ms = 1000 * max(latencies)
    return figures


def _read_counters(site: LargeInstallation, writer: SteadyWriter) -> dict[str, float]:
    commands = os.times()
    flow_seconds, _ = measure_work(site.stack.state.pids([*bringup.WORKERS, bringup.FORK_SERVER]))
    postgres_seconds, _ = measure_work(site.stores.pids("postgres"))
    writer_seconds, _ = measure_work([writer.backend_pid])
    s3 = site.proxy.counts()
    return {
        "cpu_seconds": flow_seconds + commands.children_user + commands.children_system,
        "postgres_cpu_seconds": postgres_seconds - writer_seconds,
        "wal_mb": site.sql(WAL_OF_OTHERS, [writer.backend_pid])[0][0] / 1e6,
        "s3_requests": s3["requests"],
        "s3_up_mb": s3["up"] / 1e6,
        "s3_down_mb": s3["down"] / 1e6,
    }


def _wait_for_replica(site: LargeInstallation) -> None:
    if not site.has_replica:
        return
    [(flushed, _, _)] = site.sql(REPLICATION)
    site.wait_until(lambda: site.sql(REPLICATION)[0][1] >= flushed, "the replica has caught up")


def read_memory_mb(pid: int, name: str) -> float:
    """Read a field of a process's status; 0 if it has exited."""
    with suppress(OSError):
        if found := re.search(rf"{name}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()):
            return int(found[1]) * 1024 / 1e6
    return 0.0


def list_python_processes() -> dict[int, str]:
    """Return pid → name for commands, flow runs, services, workers and Prefect's server."""
    harness = psutil.Process()
    processes = {}
    for process in harness.children(recursive=True):
        with suppress(psutil.Error):
            if process.exe() == harness.exe():
                processes[process.pid] = _name_process(process.cmdline())
    return processes


def _name_process(arguments: list[str]) -> str:
    if "deployments.resident" in arguments:  # forks keep their parent's command line
        return "a flow run or the services"
    words = [Path(word).name for word in arguments[1:] if word not in ("-P", launch.__file__)]
    return " ".join(words[:2])


class Sampler:
    """Records the peaks and the rows read in `figures`."""

    def __init__(self, site: LargeInstallation, figures: Figures) -> None:
        self._connection = psycopg2.connect(site.setting("hot_pg_url"), application_name=APPLICATION_NAME)
        self._connection.autocommit = True
        self._site = site
        self._figures = figures
        self._hot_tables = list(site.layout.due_rows)
        self._stopping = threading.Event()
        self._reads = {relid: reads for relid, _, _, reads in self._query(TABLES)}
        self._processes = list_python_processes()
        for pid in self._processes:
            with suppress(FileNotFoundError, ProcessLookupError):
                Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets VmHWM

    def close(self) -> None:
        self._connection.close()

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(1) as pool:
            sampling = pool.submit(self._sample_until_stopped)
            try:
                yield
            finally:
                self._stopping.set()
        sampling.result()
        self._sample_tables()

    def _sample_until_stopped(self) -> None:
        count = 0
        while not self._stopping.wait(SAMPLE_SECONDS):
            if count % SAMPLES_PER_SURVEY == 0:
                self._processes = list_python_processes()
                self._sample_tables()
            self._sample_memory()
            self._sample_backends()
            self._sample_lag()
            count += 1

    def _sample_memory(self) -> None:
        for pid, name in self._processes.items():
            peak_mb = read_memory_mb(pid, "VmHWM")
            if peak_mb > self._figures.peak_mb:
                self._figures.peak_mb = peak_mb
                self._figures.peak_process = name

    def _sample_backends(self) -> None:
        figures = self._figures
        for pid, query, seconds in self._query(BACKENDS, APPLICATION_NAME):
            figures.backend_peak_mb = max(figures.backend_peak_mb, read_memory_mb(pid, "RssAnon"))
            if seconds > figures.transaction_seconds:
                figures.transaction_seconds = seconds
                figures.transaction_query = " ".join(query.split())

    def _sample_lag(self) -> None:
        rows = self._query(REPLICATION)
        if self._site.has_replica:  # checked last, because the replica may be removed meanwhile
            [(_, _, seconds)] = rows
            self._figures.lag_seconds = max(self._figures.lag_seconds, seconds)

    def _sample_tables(self) -> None:
        """Add the reads since the last sample, because a table's statistics are dropped with it."""
        rows_read = self._figures.rows_read
        row_counts: Counter[str] = Counter()
        for relid, table, row_count, reads in self._query(TABLES):
            row_counts[table] += row_count
            new_reads = reads - self._reads.get(relid, 0)
            self._reads[relid] = reads
            if new_reads > 0:
                rows_read[table] = rows_read.get(table, 0) + new_reads
        self._figures.hot_rows = {table: row_counts[table] for table in self._hot_tables}

    def _query(self, statement: str, *parameters: object) -> list[tuple]:
        with self._connection.cursor() as cursor:
            cursor.execute(statement, parameters)
            return cursor.fetchall()

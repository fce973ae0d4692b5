"""Lookups, counts and a join through a history view, over a few large cold units and over many small ones.

The lake files and their records are written directly, because a thousand moves would take minutes.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import psutil
import psycopg2
from psycopg2 import sql

from benchmarks.ground import BenchmarkContext
from benchmarks.rows import Group, Row, at_most
from tests.support.servers.lake_service import running_lake_service
from tests.support.setups.installation import NOW, Installation
from tests.support.wait import wait_until
from tiering.context import open_current_stores
from tiering.embedded.ports import choose_port, is_port_open
from tiering.lifecycle.lake.contents import fingerprint_file
from tiering.lifecycle.lake.key_ranges import record_missing_ranges
from tiering.lifecycle.lake.lake_file import lake_key, write_lake_file
from tiering.lifecycle.planning.survey import require_dataset
from tiering.lifecycle.schema.columns import read_layout
from tiering.model import Unit
from tiering.policy.spans import unit_bounds
from tiering.process.service import parse_address
from tiering.settings import Settings
from tiering.stores.postgres import copy as pgcopy

TIMES = tuple(
    f"lookups.{table}_{query}_ms" for table in ("large", "small") for query in ("hot_key", "cold_key", "count")
)
JOIN = "lookups.join_lake_reads"
DATASET = "  {0}: {{class: old, table: public.{0}, time_column: taken, key: [id], unit: {1}, cold_rows: read}}\n"
VALUES = "(n % 500)::integer AS dev, round(100 * sin(n)::numeric, 2)::float8 AS value"
FIRST_DAY = datetime(2022, 1, 1, tzinfo=UTC)
HOT_ROWS = 20_000
LOOKUPS = 20
LOOKUP_MS_MAX = 50


@dataclass(frozen=True)
class Layout:
    """A table's cold units, and the target for counting their rows."""

    table: str
    unit: str
    unit_count: int
    unit_rows: int
    count_ms_max: int

    @property
    def cold_rows(self) -> int:
        """Also the first id that is hot."""
        return self.unit_count * self.unit_rows


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """The targets of the counts are a half and a quarter of the times of 0.4.0."""
    large = Layout("large", "1mo", 24, ground.size(2000, 83_334), 5050)
    small = Layout("small", "1d", ground.size(60, 1000), 20, 2625)
    settings = ground.create("lookups")
    site = create_site(settings, ground.directory, (large, small))
    with serving_process(site) as service_pid:
        yield from measure_times(site, service_pid, large)
        yield from measure_times(site, service_pid, small)
    yield measure_join(site, settings, large)


def create_site(settings: Settings, directory: Path, layouts: Sequence[Layout]) -> Installation:
    """Install a table for each layout, with ids that increase with the time."""
    address = f"127.0.0.1:{choose_port(set())}"
    site = Installation.configured(settings.model_copy(update={"lake_service_listen": address}), directory)
    policy = "old: {warm_to_cold: 6mo, retention: 1000y}\ndatasets:\n"
    for layout in layouts:
        policy += DATASET.format(layout.table, layout.unit)
        site.sql(
            f"""CREATE TABLE {layout.table} AS SELECT n::bigint AS id, timestamptz '{NOW}' AS taken, {VALUES}
                FROM generate_series({layout.cold_rows}, {layout.cold_rows + HOT_ROWS - 1}) n;
            ALTER TABLE {layout.table} ADD PRIMARY KEY (id), ALTER taken SET NOT NULL;
            CREATE INDEX ON {layout.table} (taken); ANALYZE {layout.table}"""
        )
    (directory / "deployments/policies.yaml").write_text(policy)
    site.ok("install", "--at", NOW)
    with site.entered():
        for layout in layouts:
            _write_units(layout)
    site.sql("VACUUM ANALYZE tiering.unit")
    return site


def _write_units(layout: Layout) -> None:
    with open_current_stores() as stores:
        dataset = require_dataset(stores, layout.table)
        columns = read_layout(stores, dataset).stored
        begin = FIRST_DAY
        with stores.warm.transaction("fill", layout.table) as connection:
            for first_id in range(0, layout.cold_rows, layout.unit_rows):
                unit = Unit(layout.table, *unit_bounds(begin, dataset.unit))
                taken = f"timestamptz '{begin}' + (n - {first_id}) * interval '29 seconds'"
                ids = f"generate_series({first_id}, {first_id + layout.unit_rows - 1}) n"
                rows = sql.SQL(f"(SELECT n::bigint AS id, {taken} AS taken, {VALUES} FROM {ids}) generated")
                batches = list(pgcopy.read_batches(connection, rows, columns, subject=layout.table))
                with write_lake_file(stores, dataset, batches, columns) as file:
                    record = file.upload(unit, lake_key(unit, dataset.unit, file.receipt.sha256))
                fingerprint = fingerprint_file(dataset, batches, columns)
                stores.ledger.put_unit(connection, replace(record, fingerprint=fingerprint))
                begin = unit.end
        record_missing_ranges(stores, dataset)


@contextmanager
def serving_process(site: Installation) -> Iterator[int]:
    """Run `tiering lake serve`, and yield its process id."""
    with site.entered():
        service = subprocess.Popen([sys.executable, "-m", "tiering.cli", "lake", "serve"])
    try:
        wait_until(lambda: is_port_open(parse_address(site.setting("lake_service_listen"))[1]))
        yield service.pid
    finally:
        service.terminate()
        service.wait()


def measure_times(site: Installation, service_pid: int, layout: Layout) -> Iterator[Row]:
    """Measure in a session that has read cold rows before. Each lookup has another key, and its own transaction."""
    view = f"history.{layout.table}"
    note = f"{layout.cold_rows:,} cold rows in {layout.unit_count:,} units; the backend and the service, without S3"
    with closing(psycopg2.connect(site.setting("hot_pg_url"))) as connection, connection.cursor() as cursor:
        connection.autocommit = True
        cursor.execute(f"SET max_parallel_workers_per_gather = 0; SELECT FROM {view} WHERE id = 0")
        processes = [psutil.Process(pid) for pid in (connection.get_backend_pid(), service_pid)]

        def cpu_ms() -> float:
            return 1000 * float(sum(sum(process.cpu_times()[:2]) for process in processes))

        for name, keys in (("hot", count(layout.cold_rows)), ("cold", count(1, layout.cold_rows // LOOKUPS))):
            before = cpu_ms()
            for _ in range(LOOKUPS):
                cursor.execute(f"SELECT * FROM {view} WHERE id = {next(keys)}")
                assert cursor.rowcount == 1
            mean_ms = (cpu_ms() - before) / LOOKUPS
            yield at_most(f"lookups.{layout.table}_{name}_key_ms", "CPU ms", mean_ms, LOOKUP_MS_MAX, note, None, "")
        before = cpu_ms()
        cursor.execute(f"SELECT count(*) FROM {view}")
        count_ms = cpu_ms() - before
        assert cursor.fetchone() == (layout.cold_rows + HOT_ROWS,)
        yield at_most(f"lookups.{layout.table}_count_ms", "CPU ms", count_ms, layout.count_ms_max, note, None, "")


def measure_join(site: Installation, settings: Settings, layout: Layout) -> Row:
    """Join with three outer rows, where the planner expects one."""
    settings = settings.model_copy(update={"policies": site.directory / "deployments/policies.yaml"})
    with running_lake_service(settings, listen=site.setting("lake_service_listen")) as service:
        rows = site.sql(
            f"""CREATE TEMP TABLE pick AS SELECT 100 * n::bigint AS id, n AS label FROM generate_series(1, 200) n;
            ANALYZE pick;
            SELECT label, value FROM pick JOIN history.{layout.table} USING (id) WHERE pick.id % 7000 = 100"""
        )
        assert len(rows) == 3
        reads = service.counts["rows"] / layout.cold_rows
    return at_most(JOIN, "reads", reads, 1, "the rows that the service sends, over all cold rows", None, "")


GROUPS = (Group((*TIMES, JOIN), run, full_only=TIMES),)

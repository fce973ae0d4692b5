"""The cost of the triggers with which unique indexes cover the moved rows, for an application that inserts single rows.

One pgbench client commits in turn to a guarded table and to an unguarded copy. The keys are added to the index by the
function that a move calls, without moving any row.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from functools import partial

from benchmarks.ground import BenchmarkContext, libpq_environment
from benchmarks.rows import Group, Row, at_most, higher
from tests.support.setups.installation import Installation
from tiering.context import open_current_stores
from tiering.embedded.binaries import find_postgres_bin
from tiering.lifecycle.key_recording import merge_keys

DATABASE = "bench_constraints"
FULL_ROWS = 10_000_000
SMALL_ROWS = 240_000
SECONDS = 6
BYTES_MAX = 16

COLUMNS = {
    "serial": "id bigserial PRIMARY KEY, ref text",
    "uuid": "id uuid PRIMARY KEY DEFAULT gen_random_uuid(), ref text UNIQUE",
}
MOVED_IDS = {"serial": "n::bigint", "uuid": "md5(n::text)::uuid"}
THROUGHPUT_MIN = {"serial": 0.95, "uuid": 0.85}
POLICY = "shop: {warm_to_cold: 3mo, retention: 20y}\ndatasets:\n" + "".join(
    f"  {name}: {{class: shop, table: public.{name}, time_column: at, key: [id], unit: 1mo}}\n" for name in COLUMNS
)


def add_keys(site: Installation, name: str, row_count: int, range_count: int) -> None:
    """Index the keys of some time ranges. The last tenth of them are merged one by one, as by monthly runs."""
    guards = site.sql("SELECT guard, own_key FROM tiering.list_keys(%s, %s::regclass)", (name, name))
    statement = f"""
        SELECT tiering.note_moved_rows(%(name)s, begins, begins + '1 month', '', %(guards)s, count(*), 2e9::int,
                                       array_agg(ARRAY[{", ".join(key for _, key in guards)}]))
        FROM (SELECT {MOVED_IDS[name]} AS id, 'r' || n AS ref FROM generate_series(%(first)s, %(last)s) n) moved,
             (SELECT timestamptz '2010-01-01Z' + %(month)s * interval '1 month') range (begins) GROUP BY begins"""
    for month in range(range_count):
        ids = {"first": month * row_count // range_count + 1, "last": (month + 1) * row_count // range_count}
        site.sql(statement, {"name": name, "guards": [guard for guard, _ in guards], "month": month, **ids})
        if month + 1 >= 0.9 * range_count:
            with site.entered(), open_current_stores() as stores:
                merge_keys(stores, name)


def measure_rates(site: Installation, name: str) -> tuple[float, float]:
    """Return the inserts per second into a guarded table and into its copy."""
    command: list[object] = [find_postgres_bin() / "pgbench", "--no-vacuum", f"--time={SECONDS}"]
    for table in (name, f"plain_{name}"):
        script = site.directory / f"{table}.sql"
        script.write_text(f"INSERT INTO {table} (ref, at) VALUES ('x' || random(), now());\n")
        command.append(f"--file={script}")
    environment = libpq_environment(site.setting("hot_pg_url"))
    report = subprocess.check_output(list(map(str, command)), env=environment, text=True)
    ours, plain = (1000 / float(ms) for ms in re.findall(r" - latency average = ([\d.]+)", report))
    return ours, plain


def inserts(range_count: int, context: BenchmarkContext) -> Iterator[Row]:
    """Insert into a table with a serial key, and into one with a UUID and a second unique index."""
    row_count = context.size(SMALL_ROWS, FULL_ROWS)
    site = Installation.configured(context.create(DATABASE), context.directory)
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
    for name, columns in COLUMNS.items():
        for table in (name, f"plain_{name}"):
            site.sql(f"CREATE TABLE {table} ({columns}, at timestamptz NOT NULL); CREATE INDEX ON {table} (at)")
    site.ok("install")
    for name in COLUMNS:
        add_keys(site, name, row_count, range_count)
    site.sql("SELECT setval('serial_id_seq', %s)", (row_count,))
    site.sql("VACUUM (ANALYZE)")
    context.settle()

    *rate_names, size_name = _names(range_count)
    note = f"{row_count:,} moved rows in {range_count} time ranges; each insert is a durable commit"
    for name, row_name in zip(COLUMNS, rate_names, strict=True):
        pairs = [measure_rates(site, name) for _ in range(context.repeats)]
        yield higher(row_name, "rows/s", pairs, "an unguarded table", THROUGHPUT_MIN[name], note)
    [(size,)] = site.sql("SELECT pg_total_relation_size('tiering.key_block') / sum(key_count) FROM tiering.key_run")
    yield at_most(size_name, "bytes", float(size), BYTES_MAX, "the index, with the space that merges freed", None, "")
    context.drop(DATABASE)


def _names(range_count: int) -> tuple[str, ...]:
    return tuple(f"constraints.{name}_{range_count}_ranges" for name in (*COLUMNS, "key_bytes"))


GROUPS = tuple(Group(_names(count), partial(inserts, count), full_only=_names(count)) for count in (12, 120))

"""The load of a move on the application's database, in WAL bytes, CPU seconds and disk space.

Each measurement begins with a checkpoint, in a new database. Imports are excluded, and so is the vacuum of the
application's table, which every way of deleting its rows needs.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.ground import BenchmarkContext
from benchmarks.moves.footprint_tables import create_table, policy_text
from benchmarks.released.compare import prepare_release, run_job
from benchmarks.rows import Group, Row, alternate, at_most, lower
from benchmarks.world import PROJECT
from tests.support.memory import PEAK_MB_MAX
from tests.support.setups.installation import NOW, Installation
from tiering.embedded.progress import measure_work

Cost = dict[str, float]

DATABASE = "bench_owner"
RELEASE = "0e131b9b"
"""Release 0.7.0, which indexed a returning partition row by row, and released memory after each row group."""
RELEASE_PAIRS = 3
"""Also at the small size, because one pair's CPU seconds vary by more than the margin of the targets."""

ROWS = {"narrow": 400_000, "events": 200_000, "reports": 10_000, "partitioned": 250_000}
MONTH_SECONDS = 29 * 86_400
DUE_ROWS = "FROM public.{} WHERE at < '2025-12-01Z'"

WAL_MAX = 2.0
SERVER_CPU_MAX = 2.8
EXTRA_DISK_MAX = 1.2
TEXTS_CPU_MAX = 0.7
UNTIER_MAX = 0.6

_COLUMNS = "id bigint, at timestamptz NOT NULL, account bigint NOT NULL, kind text NOT NULL, amount integer"
_ORDINARY = f"CREATE TABLE public.{{table}} ({_COLUMNS}, PRIMARY KEY (id));"
_PARTITIONED = f"""
CREATE TABLE public.{{table}} ({_COLUMNS}, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
CREATE TABLE public.{{table}}_old PARTITION OF public.{{table}} FOR VALUES FROM ('2024-01-01Z') TO ('2024-02-01Z');
CREATE TABLE public.{{table}}_rest PARTITION OF public.{{table}} DEFAULT;"""
_NARROW_ROWS = """
INSERT INTO public.{table}
SELECT n, timestamptz '2024-01-01Z' + interval '{seconds} s' / {rows} * n, hashint4(n) & 65535, 'k' || n % 7,
       hashint4(-n) & 1048575 FROM generate_series(1, {rows}) n;
INSERT INTO public.{table} VALUES (0, '{now}', 0, '');
CREATE INDEX ON public.{table} (at);
CREATE INDEX ON public.{table} (account)"""
_WARM_UP_DATASET = "  tiny: {class: telemetry, table: public.tiny, time_column: at, key: [id], unit: 1mo}\n"


@contextmanager
def _open_site(context: BenchmarkContext, table: str, factor: int = 1) -> Iterator[Installation]:
    """Create a table of old rows and one new row, and a tiny table to warm up with. `factor` multiplies the rows."""
    site = Installation.configured(context.create(DATABASE), context.directory)
    (site.directory / "deployments" / "policies.yaml").write_text(policy_text(table) + _WARM_UP_DATASET)
    rows = ROWS[table] * factor
    seconds = MONTH_SECONDS if table == "partitioned" else 2 * MONTH_SECONDS * factor
    narrow_table = (_PARTITIONED if table == "partitioned" else _ORDINARY) + _NARROW_ROWS
    site.sql(narrow_table.format(table="tiny", rows=100, seconds=MONTH_SECONDS, now=NOW))
    if table in ("events", "reports"):
        create_table(context, DATABASE, table, rows, seconds)
        site.sql(f"INSERT INTO public.{table} (at) VALUES (%s)", (NOW,))
    else:
        site.sql(narrow_table.format(table=table, rows=rows, seconds=seconds, now=NOW))
    if table != "partitioned":
        site.sql(f"ALTER TABLE public.{table} SET (autovacuum_enabled = off, toast.autovacuum_enabled = off)")
    site.sql("VACUUM (ANALYZE)")
    yield site
    context.drop(DATABASE)


def _postgres_pid(context: BenchmarkContext) -> int:
    return context.stack.state.processes()["postgres"].pid


def _measure_last(context: BenchmarkContext, site: Installation, project: Path, *commands: list[str]) -> Cost:
    """Install the policy and run commands with a checkout's code. Return the cost of the last command."""
    arguments = {"directory": str(site.directory), "postgres": _postgres_pid(context)}
    return run_job(context, project, "run_commands", DATABASE, commands=[["install"], *commands], **arguments)


def _to_lake(table: str) -> list[str]:
    return ["run", "to-cold", "--dataset", table, "--at", NOW.isoformat()]


def _move(context: BenchmarkContext, table: str, project: Path = PROJECT, factor: int = 1) -> Cost:
    with _open_site(context, table, factor) as site:
        cost = _measure_last(context, site, project, _to_lake("tiny"), _to_lake(table))
        lake = "SELECT sum(row_count), sum(size_bytes)::int8 FROM tiering.unit WHERE dataset = %s AND tier = 'cold'"
        [(row_count, cost["lake"])] = site.sql(lake, (table,))
        assert row_count == ROWS[table] * factor
        assert not site.sql(f"SELECT {DUE_ROWS.format(table)} LIMIT 1")
    return cost


def _copy_and_delete(context: BenchmarkContext, table: str) -> Cost:
    with (
        _open_site(context, table),
        context.stack.postgres.connect(DATABASE) as connection,
        connection.cursor() as cursor,
        Path(os.devnull).open("wb") as output,
    ):

        def read_counters() -> Cost:
            cursor.execute("SELECT (pg_current_wal_insert_lsn() - '0/0')::int8")
            return {"wal": cursor.fetchall()[0][0], "server": measure_work([_postgres_pid(context)])[0]}

        context.settle()
        before = read_counters()
        cursor.copy_expert(f"COPY (SELECT * {DUE_ROWS.format(table)}) TO STDOUT", output)
        cursor.execute(f"DELETE {DUE_ROWS.format(table)}")
        assert cursor.rowcount == ROWS[table]
        return {name: total - before[name] for name, total in read_counters().items()}


def _untier(context: BenchmarkContext, project: Path) -> Cost:
    table = "partitioned"
    with _open_site(context, table) as site:
        commands = _to_lake("tiny"), _to_lake(table), ["untier", "tiny"], ["untier", table]
        cost = _measure_last(context, site, project, *commands)
        assert site.sql(f"SELECT count(*) FROM public.{table}_old") == [(ROWS[table],)]
        assert site.sql("SELECT FROM tiering.audit WHERE dataset = %s AND action = 'warm-to-cold'", (table,))
    return cost


def _beside_release(measure: Callable[[Path], Cost]) -> list[tuple[Cost, Cost]]:
    return alternate(
        partial(measure, PROJECT), partial(measure, prepare_release(RELEASE)), RELEASE_PAIRS, warm_up=False
    )


def _select(pairs: list[tuple[Cost, Cost]], name: str, unit: float = 1) -> list[tuple[float, float]]:
    return [(ours[name] / unit, peer[name] / unit) for ours, peer in pairs]


def _names(table: str) -> tuple[str, ...]:
    return tuple(f"owner.{table}_{cost}" for cost in ("wal_mb", "server_cpu_s", "extra_disk_mb"))


def beside_copy(table: str, context: BenchmarkContext) -> Iterator[Row]:
    """Move an ordinary table directly to the lake, beside COPY with DELETE."""
    sides = partial(_move, context, table), partial(_copy_and_delete, context, table)
    pairs = alternate(*sides, context.repeats, warm_up=False)
    wal, server_cpu, extra_disk = _names(table)
    peer = "COPY with DELETE"
    note = f"{ROWS[table]:,} rows in two units; only ours are verified"
    yield lower(wal, "MB", _select(pairs, "wal", 1e6), peer, WAL_MAX, note)
    yield lower(server_cpu, "s", _select(pairs, "server"), peer, SERVER_CPU_MAX, note)
    sizes = [(ours["disk"] / 1e6, ours["lake"] / 1e6) for ours, _ in pairs]
    yield lower(extra_disk, "MB", sizes, "the lake files", EXTRA_DISK_MAX, "the database's growth, before the sweep")


def long_texts(context: BenchmarkContext) -> Iterator[Row]:
    """Move long texts to the lake, beside release 0.7.0."""
    pairs = _beside_release(partial(_move, context, "reports"))
    note = f"{ROWS['reports']:,} texts of 20 KB; Tiering's process, without the servers"
    yield lower(TEXTS, "s", _select(pairs, "client"), RELEASE, TEXTS_CPU_MAX, note)


def untier_partition(context: BenchmarkContext) -> Iterator[Row]:
    """Move a partition back from the lake, beside release 0.7.0."""
    pairs = _beside_release(partial(_untier, context))
    note = f"a partition of {ROWS['partitioned']:,} narrow rows with three indexes"
    yield lower(UNTIER[0], "MB", _select(pairs, "wal", 1e6), RELEASE, UNTIER_MAX, note)
    yield lower(UNTIER[1], "s", _select(pairs, "server"), RELEASE, UNTIER_MAX, note)


def memory_at_ten_times(table: str, context: BenchmarkContext) -> Iterator[Row]:
    """Move ten times the rows: the events in ten times as many units, and the texts in one unit."""
    note = f"the whole process, for {10 * ROWS[table]:,} rows"
    yield at_most(MEMORY[table], "MB", _move(context, table, factor=10)["rss_mb"], PEAK_MB_MAX, note, None, "")


TEXTS = "owner.texts_cpu_s"
UNTIER = ("owner.untier_wal_mb", "owner.untier_server_cpu_s")
MEMORY = {"events": "owner.tenfold_events_rss_mb", "reports": "owner.tenfold_texts_rss_mb"}
GROUPS = (
    Group(_names("narrow"), lambda context: beside_copy("narrow", context)),
    Group(_names("events"), lambda context: beside_copy("events", context)),
    Group((TEXTS,), long_texts),
    Group(UNTIER, untier_partition),
    Group((MEMORY["events"],), lambda context: memory_at_ten_times("events", context)),
    Group((MEMORY["reports"],), lambda context: memory_at_ten_times("reports", context)),
)

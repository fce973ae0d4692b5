"""The size of a compressed warm unit beside its heap: our compressed segments, and TimescaleDB's columnstore."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

import tiering.sql
from benchmarks.ground import BenchmarkContext, fill, lay_out
from benchmarks.moves import bars
from benchmarks.rows import Group, Row, alternate, lower
from benchmarks.world import DATASET, DAY, POLICIES, YEAR, begin, carry_out, opened
from tests.support.servers.timescale import Timescale, find_missing_program
from tiering.context.schemas import shipped_script
from tiering.embedded.errors import StackError
from tiering.lifecycle.plan.columns import plan_columns
from tiering.model import Dataset, Span, Tier, Transition, Unit
from tiering.policy.parser import parse_policies
from tiering.policy.spans import unit_bounds
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import SESSION_SETTINGS, execute, fetch_one, identifier
from tiering.stores.warm.native import NativeWarm
from tiering.stores.warm.segments import Segments, write_segments
from tiering.stores.warm.timescale import TimescaleWarm

FIRST = bars.day("2023-01-02")
"""Old enough to be compressed, too young for the lake."""

SEGMENTS_MAX = 0.45
COLUMNSTORE_MAX = 0.30
SEGMENTS_SHARE = 4
"""Segments are measured on a quarter of the bench's rows: the ratio does not depend on how many there are."""

READS = 200
INSERT_ROWS = 200


def segments(ground: BenchmarkContext) -> Iterator[Row]:
    """Compress one long unit and one of a single trading day by the real move."""
    day = bars.SYMBOLS * bars.SESSION_MINUTES
    rows = max(ground.rows // SEGMENTS_SHARE, day)
    yield from _segments(ground, YEAR, rows, ("segment_bytes", "segment_bytes_of_heap_alone"))
    yield next(_segments(ground, DAY, day, ("segment_bytes_day_unit", "")))


def _segments(ground: BenchmarkContext, length: Span, rows: int, names: tuple[str, str]) -> Iterator[Row]:
    name = f"bench_{names[0]}"
    settings = ground.create(name)
    ground.say(f"compressed segments of {rows:,} rows in one unit")
    with opened(settings, length) as (stores, dataset):
        lay_out(stores, dataset)
        fill(stores, dataset, Unit(DATASET, *unit_bounds(FIRST, length)), bars.sessions(FIRST, rows, ground.seed))
        carry_out(stores, begin(stores, dataset, Transition.HOT_TO_WARM))
        (warm,) = stores.ledger.units(DATASET)
        with stores.warm.transaction("measure", warm.location) as connection:
            whole, heap = _sizes(connection, warm.location)
        (receipt,) = carry_out(stores, begin(stores, dataset, Transition.COMPRESS))
    ground.drop(name)
    per_symbol = rows // bars.SYMBOLS
    note = f"pg_total_relation_size, indexes and TOAST on both sides; {per_symbol:,} bars per symbol and unit"
    yield _share(names[0], receipt.bytes_after, whole, "heap with its indexes", SEGMENTS_MAX, note)
    note = "segments with index and TOAST beside pg_relation_size of the heap, its indexes left out"
    yield _share(names[1], receipt.bytes_after, heap, "heap alone", None, note)


def columnstore(ground: BenchmarkContext) -> Iterator[Row]:
    """Compress one chunk of a hypertable; no row where there is no TimescaleDB, and it says why."""
    ground.say("TimescaleDB's columnstore")
    with _timescale(ground) as found:
        if isinstance(found, str):
            ground.say(f"no row columnstore_bytes: {found}")
            return
        connection, where = found
        minutes = ground.size(bars.SESSION_MINUTES // 2, bars.SESSION_MINUTES)
        after, before, relations = _pack_chunk(connection, ground.seed, minutes)
        ours = _sizes(connection, "segments")[0]
        reads = alternate(*(partial(_read_symbols, connection, one, minutes) for one in relations), ground.pairs)
        connection.close()
    note = f"{minutes * bars.SYMBOLS:,} rows, indexes included; {where}"
    yield _share("columnstore_bytes", after, before, "heap with its indexes", COLUMNSTORE_MAX, note)
    yield _share("columnstore_vs_segment_bytes", ours, after, "columnstore", None, note)
    note = f"one symbol's {minutes} bars from segments, on the same server; {where}"
    yield lower("columnstore_vs_segment_read", "ms", reads, "columnstore", None, note)


def _read_symbols(connection: Connection, relation: sql.Composable, minutes: int) -> float:
    """Return the milliseconds of reading one symbol."""
    statement = sql.SQL("SELECT ts, close FROM {} WHERE symbol = %s").format(relation).as_string(connection)
    began = time.perf_counter()
    for number in range(READS):
        assert execute(connection, statement, (f"{600_000 + number}.SH",)) == minutes
    return 1000 * (time.perf_counter() - began) / READS


@contextmanager
def _timescale(ground: BenchmarkContext) -> Iterator[tuple[Connection, str] | str]:
    """Connect to a TimescaleDB: the stack's own server if it has it, else the WebAssembly build; or say why none."""
    with ground.stack.postgres.connect("postgres") as connection:
        row = fetch_one(connection, "SELECT default_version FROM pg_available_extensions WHERE name = 'timescaledb'")
    if row:
        settings = ground.create("bench_timescale")
        yield _prepared(settings.warm_pg_url.get_secret_value()), f"TimescaleDB {row[0]}, native"
        ground.drop("bench_timescale")
        return
    missing = find_missing_program()
    if missing:
        yield f"this PostgreSQL has no TimescaleDB, and its WebAssembly build needs {missing}"
        return
    server = Timescale(ground.directory / "timescale")
    try:
        server.__enter__()
    except StackError as exc:
        yield f"its WebAssembly build did not start: {' '.join(str(exc).split())[:200]}"
        return
    try:
        yield _prepared(server.url), "TimescaleDB in WebAssembly"
    finally:
        server.__exit__(None, None, None)


def _prepared(url: str) -> Connection:
    connection = psycopg2.connect(url)
    with connection.cursor() as cursor:
        for name, value in SESSION_SETTINGS.items():
            cursor.execute("SELECT set_config(%s, %s, false)", (name, value))
        for statement in (
            "CREATE EXTENSION IF NOT EXISTS timescaledb",
            tiering.sql.read("schemas"),
            shipped_script("market_bars"),
        ):
            cursor.execute(statement)
    connection.commit()
    return connection


def _pack_chunk(connection: Connection, seed: int, minutes: int) -> tuple[int, int, list[sql.Composable]]:
    """Compress one unit as segments and as a chunk; return the chunk's bytes after and before, and both relations."""
    warm = TimescaleWarm()
    dataset = _dataset()
    unit = Unit(DATASET, *unit_bounds(FIRST, DAY))
    columns = plan_columns(partitions.described_columns(connection, partitions.hot_parent(dataset)))
    warm.install(connection, dataset, columns)
    table = partitions.hot_partition(unit)
    partitions.create_like(connection, table, partitions.hot_parent(dataset), unit, dataset)
    _insert(connection, table, seed, minutes)
    NativeWarm().install(connection, replace(dataset, name="native"), columns)
    execute(connection, "CREATE TABLE segments (LIKE warm.native_packed INCLUDING ALL)")
    write_segments(connection, dataset, unit, table, "segments", columns)
    connection.commit()
    record = UnitRecord(unit, Tier.WARM, warm.put(connection, dataset, unit, table), False, 0, 0)
    connection.commit()
    before = warm.size_bytes(connection, dataset, record.location)
    packed = warm.compress(connection, dataset, record, unit, columns)
    connection.commit()
    execute(connection, "ANALYZE")
    relations = [Segments("segments", dataset, columns), identifier(partitions.warm_parent(DATASET))]
    return warm.size_bytes(connection, dataset, packed), before, relations


def _dataset() -> Dataset:
    found = parse_policies(POLICIES.read_text(), str(POLICIES)).dataset(DATASET)
    assert found is not None
    return replace(found, unit=DAY)


def _insert(connection: Connection, table: str, seed: int, minutes: int) -> None:
    chunk = bars.Walk(seed).chunk(FIRST.replace(hour=1, minute=30), minutes)
    pattern = "(" + ", ".join(["%s"] * chunk.num_columns) + ")"
    with connection.cursor() as cursor:
        for part in chunk.to_batches(max_chunksize=INSERT_ROWS):
            values = [cursor.mogrify(pattern, tuple(row.values())) for row in part.to_pylist()]
            cursor.execute(b"INSERT INTO " + table.encode() + b" VALUES " + b",".join(values))


def _sizes(connection: Connection, table: str) -> tuple[int, int]:
    row = fetch_one(
        connection, "SELECT pg_total_relation_size(%s::regclass), pg_relation_size(%s::regclass)", [table] * 2
    )
    assert row is not None
    return int(row[0]), int(row[1])


def _share(name: str, after: int, before: int, peer_name: str, bar: float | None, note: str) -> Row:
    ratio = after / before
    return Row(name, "bytes", after, before, peer_name, ratio, bar, bar is None or ratio <= bar, note)


GROUPS = (
    Group(("segment_bytes", "segment_bytes_of_heap_alone", "segment_bytes_day_unit"), segments),
    Group(("columnstore_bytes", "columnstore_vs_segment_bytes", "columnstore_vs_segment_read"), columnstore),
)

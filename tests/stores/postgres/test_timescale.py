"""Warm units as TimescaleDB chunks, on the WebAssembly build and, if available, on a native server."""

from __future__ import annotations

import io
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import psycopg2
import pytest
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

import tiering.sql
from tests.support.builders import BAR_COLUMNS, bars, dataset, unit
from tests.support.servers.timescale import Timescale, find_missing_program
from tiering.context.schemas import shipped_script
from tiering.embedded import Stack
from tiering.lifecycle.plan.columns import plan_columns
from tiering.lifecycle.schema.table_layout import table_layout_of
from tiering.lifecycle.stores import table_space
from tiering.model import Dataset, Span, Tier, Unit
from tiering.stores.ledger.columns import WantedColumn, sync_columns
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import SESSION_SETTINGS, execute, fetch, fetch_one
from tiering.stores.postgres.hypertables.compressed_writes import prepare_write
from tiering.stores.warm.native import NativeWarm
from tiering.stores.warm.timescale import TimescaleWarm, choose_backend
from tiering.upgrade.steps.s2_frozen_chunks import unfreeze_chunks

pytestmark = pytest.mark.slow

WARM = TimescaleWarm()
BARS = dataset()
DAY = unit("2024-01-05")
DAY_ROWS = 5 * 1440
COLUMNSTORE_RATIO_MAX = 0.30
TORTURE = """
    ('a', 'x', '2024-01-05 00:00+00', 'NaN', 'NaN', '{}', NULL, '', E'\\\\x00ff'::bytea, '-infinity'),
    ('a', 'x', '2024-01-05 00:01+00', 'Infinity', '-0', '{{1,NULL},{3,4}}', '{"a": [1, null]}', NULL, ''::bytea, NULL),
    ('a', 'x', '2024-01-05 00:02+00', '-Infinity', 'Infinity', NULL, '"\\u00e9"', '😀', NULL, '0044-03-15 BC'),
    ('a', 'x', '2024-01-05 00:03+00', 1.10, 1e-300, '{1}', 'null', 'NULL', NULL, '294276-12-31'),
    ('b', 'x', '2024-01-05 23:59:59.999999+00', 123456789012345678901234567890.000, 0.1, NULL, '1', E'\\t', NULL, NULL)
"""


@pytest.fixture(scope="module")
def wasm_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    missing = find_missing_program()
    if missing:
        pytest.skip(f"{missing} is not on PATH: the WebAssembly build of TimescaleDB needs node and npm")
    with Timescale(tmp_path_factory.mktemp("timescale")) as server:
        yield server.url


@pytest.fixture(scope="module", params=["wasm", "native"])
def url(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "wasm":
        yield request.getfixturevalue("wasm_url")
        return
    request.getfixturevalue("native_timescale")
    stack: Stack = request.getfixturevalue("stack")
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("CREATE DATABASE timescale_units")
    yield stack.postgres.url("timescale_units")
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("DROP DATABASE timescale_units WITH (FORCE)")


@pytest.fixture
def connection(url: str) -> Iterator[Connection]:
    """The only connection, with empty schemas and a hot table of bars."""
    opened = psycopg2.connect(url)
    with opened.cursor() as cursor:
        for name, value in SESSION_SETTINGS.items():
            cursor.execute("SELECT set_config(%s, %s, false)", (name, value))
        cursor.execute("CREATE EXTENSION IF NOT EXISTS timescaledb")
        cursor.execute(tiering.sql.read("schemas"))
        cursor.execute(shipped_script("market_bars"))
    opened.commit()
    yield opened
    opened.rollback()
    with opened.cursor() as cursor:
        cursor.execute("DROP SCHEMA hot, warm, live, tiering, tiering_stage, tier_trash CASCADE")
    opened.commit()
    opened.close()


def install(connection: Connection, installed: Dataset = BARS) -> None:
    columns = plan_columns(partitions.described_columns(connection, partitions.hot_parent(installed)))
    WARM.install(connection, installed, columns)
    connection.commit()


def stage(connection: Connection, of: Unit = DAY, rows: int = DAY_ROWS, seed: int = 7) -> str:
    """Create a write-protected standalone table of bars, as sealing leaves it, and a plain copy for comparison."""
    print(f"seed {seed}")
    table = partitions.hot_partition(of)
    partitions.create_like(connection, table, f"hot.{of.dataset}", of, "ts")
    made = bars(rows, seed, begin=of.begin, symbols=5)
    with connection.cursor() as cursor:
        pattern = "(" + ", ".join(["%s"] * len(BAR_COLUMNS)) + ")"
        for start in range(0, len(made), 200):  # the WebAssembly server accepts only single-packet messages
            values = b",".join(cursor.mogrify(pattern, row) for row in made[start : start + 200])
            cursor.execute(b"INSERT INTO " + table.encode() + b" VALUES " + values)
    partitions.block_writes(connection, table)
    execute(connection, f"CREATE TABLE IF NOT EXISTS tiering_stage.expected AS TABLE {table}")
    connection.commit()
    return table


def put(connection: Connection, of: Unit = DAY, rows: int = DAY_ROWS) -> UnitRecord:
    location = WARM.put(connection, BARS, of, stage(connection, of, rows))
    connection.commit()
    return UnitRecord(of, Tier.WARM, location, False, rows, 0)


def compress(connection: Connection, record: UnitRecord, of: Dataset = BARS) -> None:
    assert WARM.compress(connection, of, record, record.unit, ()) == record.location
    connection.commit()


def differences(connection: Connection, one: str, other: str) -> int:
    """Count the rows that are in only one of two tables, including duplicates."""
    both = f"(TABLE {one} EXCEPT ALL TABLE {other}) UNION ALL (TABLE {other} EXCEPT ALL TABLE {one})"
    row = fetch_one(connection, f"SELECT count(*) FROM ({both}) d")
    assert row is not None
    return int(row[0])


def count(connection: Connection, table: str) -> int:
    row = fetch_one(connection, f"SELECT count(*) FROM {table}")
    assert row is not None
    return int(row[0])


@pytest.mark.parametrize(
    ("segmentby", "condition", "decompressed_max"),
    [
        ("symbol", "id IN (7, 5008)", 600),
        ("symbol", "symbol IN ('3%''', '4%''') OR symbol IS NULL", 900),
        ("venue, symbol", "symbol IN ('3%''', '4%''')", 600),
        ("", "id IN (7, 5998)", 2000),
    ],
)
def test_a_write_decompresses_only_the_batches_of_its_rows(connection, segmentby, condition, decompressed_max):
    execute(
        connection,
        f"""CREATE TABLE hot.ticks (id int, venue int, symbol varchar(9), at timestamptz NOT NULL);
            SELECT create_hypertable('hot.ticks', 'at');
            ALTER TABLE hot.ticks SET (timescaledb.compress, timescaledb.compress_segmentby = '{segmentby}');
            INSERT INTO hot.ticks SELECT n, n % 3, nullif(n % 20, 0) || '%''', to_timestamp(n)
            FROM generate_series(1, 6000) n;
            CREATE TABLE hot.chosen AS SELECT id FROM hot.ticks WHERE {condition};
            SELECT compress_chunk(show_chunks('hot.ticks'));
            SET LOCAL timescaledb.max_tuples_decompressed_per_dml_transaction = 1""",
    )
    kept_rows = fetch(connection, f"SELECT * FROM hot.ticks WHERE ({condition}) IS NOT TRUE ORDER BY id")
    count_query = "SELECT pg_stat_get_xact_tuples_inserted(show_chunks('hot.ticks'))"
    [(inserted_before,)] = fetch(connection, count_query)
    is_chosen = sql.SQL("id IN (TABLE hot.chosen)")
    for segments in prepare_write(connection, "hot.ticks", "t", is_chosen, ["id"]):
        execute(connection, sql.SQL("DELETE FROM hot.ticks t WHERE {} AND {} RETURNING id").format(is_chosen, segments))
    assert fetch(connection, "TABLE hot.ticks ORDER BY id") == kept_rows
    assert 0 < fetch(connection, count_query)[0][0] - inserted_before <= decompressed_max


def test_put_compress_and_take_keep_every_row(connection: Connection) -> None:
    install(connection)
    record = put(connection)
    heap = WARM.size_bytes(connection, BARS, record.location)
    assert differences(connection, "warm.market_bars", "tiering_stage.expected") == 0

    compress(connection, record)
    compress(connection, record)
    compressed = WARM.size_bytes(connection, BARS, record.location)
    print(f"heap {heap} columnstore {compressed} ratio {compressed / heap:.3f}")
    assert compressed <= COLUMNSTORE_RATIO_MAX * heap
    assert differences(connection, record.location, "tiering_stage.expected") == 0
    assert differences(connection, "warm.market_bars", "tiering_stage.expected") == 0

    trash = partitions.trash_table(DAY, 1, "warm")
    assert WARM.take(connection, BARS, record, trash) == trash
    connection.commit()
    assert count(connection, "warm.market_bars") == 0
    assert differences(connection, trash, "tiering_stage.expected") == 0
    partitions.drop(connection, trash)


def test_a_heap_unit_is_taken_by_detaching_it(connection: Connection) -> None:
    install(connection)
    record = put(connection, rows=100)
    before = fetch(connection, "SELECT %s::regclass::oid", (record.location,))
    trash = partitions.trash_table(DAY, 1, "warm")
    WARM.take(connection, BARS, record, trash)
    connection.commit()
    assert fetch(connection, "SELECT %s::regclass::oid", (trash,)) == before, "the same table, not a copy"
    assert count(connection, "warm.market_bars") == 0


@pytest.mark.parametrize("compressed", [False, True])
def test_a_taken_unit_can_be_put_back_compressed_and_taken_again(connection: Connection, compressed: bool) -> None:
    """As an undo does. The copy of a columnstore chunk has neither constraints nor indexes."""
    install(connection)
    record = put(connection, rows=500)
    if compressed:
        compress(connection, record)
    trash = WARM.take(connection, BARS, record, partitions.trash_table(DAY, 1, "warm"))
    again = unit("2024-01-05", generation=2)
    connection.commit()
    partitions.copy_not_null(connection, trash, "warm.market_bars")
    record = UnitRecord(again, Tier.WARM, WARM.put(connection, BARS, again, trash), False, 500, 0)
    connection.commit()
    assert differences(connection, "warm.market_bars", "tiering_stage.expected") == 0
    assert partitions.unique_key_covers(connection, record.location, BARS.key)
    compress(connection, record)
    trash = WARM.take(connection, BARS, record, partitions.trash_table(DAY, 2, "warm"))
    assert differences(connection, trash, "tiering_stage.expected") == 0


@pytest.mark.parametrize("compressed", [False, True])
def test_rolled_back_take_restores_every_row(connection: Connection, compressed: bool) -> None:
    install(connection)
    record = put(connection, rows=500)
    if compressed:
        compress(connection, record)
    WARM.take(connection, BARS, record, partitions.trash_table(DAY, 1, "warm"))
    assert count(connection, "warm.market_bars") == 0
    connection.rollback()
    assert differences(connection, "warm.market_bars", "tiering_stage.expected") == 0
    assert not partitions.relation_exists(connection, partitions.trash_table(DAY, 1, "warm"))


def test_rolled_back_put_and_compress_leave_nothing(connection: Connection) -> None:
    install(connection)
    table = stage(connection, rows=500)
    WARM.put(connection, BARS, DAY, table)
    connection.rollback()
    assert count(connection, "warm.market_bars") == 0
    assert count(connection, table) == 500
    WARM.put(connection, BARS, DAY, table)
    connection.commit()
    record = UnitRecord(DAY, Tier.WARM, partitions.warm_partition(DAY), False, 500, 0)
    heap = WARM.size_bytes(connection, BARS, record.location)
    WARM.compress(connection, BARS, record, DAY, ())
    connection.rollback()
    assert WARM.size_bytes(connection, BARS, record.location) == heap
    assert differences(connection, "warm.market_bars", "tiering_stage.expected") == 0


@pytest.mark.parametrize("compressed", [False, True])
def test_warm_unit_rejects_writes(connection: Connection, compressed: bool) -> None:
    install(connection)
    record = put(connection, rows=100)
    if compressed:
        compress(connection, record)
    for statement in (
        "INSERT INTO warm.market_bars VALUES ('Z','US','1m','2024-01-05',1,1,1,1,1,1,'late')",
        f"INSERT INTO {record.location} VALUES ('Z','US','1m','2024-01-05',1,1,1,1,1,1,'late')",
        "INSERT INTO warm.market_bars VALUES ('Z','US','1m','1999-01-05',1,1,1,1,1,1,'a range without a unit')",
        "UPDATE warm.market_bars SET volume = 0",
        "DELETE FROM warm.market_bars",
        "TRUNCATE warm.market_bars",
        f"TRUNCATE {record.location}",
        f"UPDATE {record.location} SET volume = 0",
        f"DELETE FROM {record.location}",
    ):
        with pytest.raises(psycopg2.Error, match=r"frozen|is sealed"):
            execute(connection, statement)
        connection.rollback()
    assert differences(connection, "warm.market_bars", "tiering_stage.expected") == 0


def test_next_generation_replaces_a_compressed_one_atomically(connection: Connection) -> None:
    install(connection)
    record = put(connection, rows=500)
    compress(connection, record)
    merged = unit("2024-01-05", generation=2)
    table = partitions.stage_table(merged, "rows")
    partitions.create_like(connection, table, "warm.market_bars", merged, "ts")
    execute(connection, f"INSERT INTO {table} SELECT * FROM {record.location}")
    execute(connection, f"INSERT INTO {table} VALUES ('Z','US','1m','2024-01-05',1,1,1,1,1,1,'late')")
    connection.commit()

    for end in (connection.rollback, connection.commit):
        WARM.take(connection, BARS, record, partitions.trash_table(DAY, 2, "old"))
        assert WARM.put(connection, BARS, merged, table) == partitions.warm_partition(merged)
        assert count(connection, "warm.market_bars") == 501
        end()
    assert count(connection, "warm.market_bars") == 501
    assert differences(connection, partitions.trash_table(DAY, 2, "old"), "tiering_stage.expected") == 0


@pytest.mark.parametrize(
    ("length", "name"), [(Span(months=1), "month"), (Span(months=12), "year"), (Span(hours=4), "hours")]
)
def test_units_of_any_length_are_one_chunk_each(connection: Connection, length: Span, name: str) -> None:
    of = replace(BARS, unit=length)
    install(connection, of)
    first = unit("2024-02-29", length=length)
    second = unit(first.end, length=length)
    for each in (first, second):
        execute(connection, "DROP TABLE IF EXISTS tiering_stage.expected")
        WARM.put(connection, of, each, stage(connection, each, rows=100))
        connection.commit()
    chunks = fetch(
        connection,
        """SELECT chunk_name, range_start, range_end FROM timescaledb_information.chunks
           WHERE hypertable_schema = 'warm' ORDER BY 2""",
    )
    assert chunks == [(partitions.warm_partition(u).removeprefix("warm."), u.begin, u.end) for u in (first, second)], (
        name
    )


def test_row_outside_the_unit_bounds_is_rejected(connection: Connection) -> None:
    install(connection)
    execute(connection, "CREATE TABLE tiering_stage.wrong (LIKE warm.market_bars INCLUDING ALL)")
    execute(connection, "INSERT INTO tiering_stage.wrong VALUES ('Z','US','1m','2024-01-06',1,1,1,1,1,1,'late')")
    connection.commit()
    with pytest.raises(psycopg2.Error, match="violated by some row"):
        WARM.put(connection, BARS, DAY, "tiering_stage.wrong")
    connection.rollback()
    assert partitions.relation_exists(connection, "tiering_stage.wrong")


def test_manually_created_chunk_is_not_overwritten(connection: Connection) -> None:
    install(connection)
    execute(connection, "DROP TRIGGER sealed_table ON warm.market_bars")
    execute(connection, "INSERT INTO warm.market_bars VALUES ('Z','US','1m','2024-01-05',1,1,1,1,1,1,'by hand')")
    table = stage(connection, rows=100)
    with pytest.raises(Exception, match="chunk"):
        WARM.put(connection, BARS, DAY, table)
    connection.rollback()
    assert count(connection, table) == 100


def test_new_hot_column_reaches_compressed_units(connection: Connection) -> None:
    install(connection)
    record = put(connection, rows=100)
    compress(connection, record)
    execute(connection, "ALTER TABLE hot.market_bars ADD COLUMN note text")
    install(connection)
    wanted = [WantedColumn(12, "note", "text"), WantedColumn(13, "fee", "numeric(18,2)", default="1.50")]
    sync_columns(connection, "warm.market_bars", wanted)
    connection.commit()
    assert fetch(connection, "SELECT count(*) FROM warm.market_bars WHERE note IS NULL") == [(100,)]
    again = unit("2024-01-06")
    WARM.put(connection, BARS, again, stage(connection, again, rows=100))
    assert fetch(connection, "SELECT fee::text, count(*) FROM warm.market_bars GROUP BY 1") == [("1.50", 200)]


def test_compression_preserves_difficult_values(connection: Connection) -> None:
    execute(
        connection,
        """CREATE TABLE hot.torture (symbol text NOT NULL, source text NOT NULL, ts timestamptz NOT NULL, n numeric,
           f float8, a int[], j jsonb, t text, b bytea, d timestamptz, PRIMARY KEY (symbol, ts, source))
           PARTITION BY RANGE (ts)""",
    )
    of = replace(BARS, name="torture", key=("symbol", "ts", "source"))
    install(connection, of)
    day = unit("2024-01-05", dataset="torture")
    table = partitions.hot_partition(day)
    partitions.create_like(connection, table, "hot.torture", day, "ts")
    execute(connection, f"INSERT INTO {table} VALUES {TORTURE}")
    execute(connection, f"CREATE TABLE tiering_stage.expected AS TABLE {table}")
    record = UnitRecord(day, Tier.WARM, WARM.put(connection, of, day, table), False, 5, 0)
    compress(connection, record, of)
    assert differences(connection, "warm.torture", "tiering_stage.expected") == 0
    same_text = "SELECT count(DISTINCT w::text) FROM (TABLE warm.torture UNION ALL TABLE tiering_stage.expected) w"
    assert fetch(connection, same_text) == [(5,)], "equal to the last digit of scale, not only equal"


def test_compressed_unit_is_copied_completely(connection: Connection) -> None:
    install(connection)
    record = put(connection, rows=1000)
    compress(connection, record)
    copies = []
    for table in (record.location, "tiering_stage.expected"):
        out = io.BytesIO()
        order = "symbol, market, timeframe, ts, source"
        with connection.cursor() as cursor:
            cursor.copy_expert(f"COPY (SELECT * FROM {table} ORDER BY {order}) TO STDOUT (FORMAT binary)", out)
        copies.append(out.getvalue())
    assert copies[0] == copies[1]


def test_timescale_is_chosen_except_for_existing_native_partitions(connection: Connection) -> None:
    assert isinstance(choose_backend(connection, BARS), TimescaleWarm)
    install(connection)
    assert isinstance(choose_backend(connection, BARS), TimescaleWarm)
    execute(connection, shipped_script("index_bars"))
    other = replace(BARS, name="index_bars")
    columns = plan_columns(partitions.described_columns(connection, "hot.index_bars"))
    NativeWarm().install(connection, other, columns)
    assert isinstance(choose_backend(connection, other), NativeWarm)


def test_plain_postgresql_gets_native_partitions(stack: Stack) -> None:
    with stack.postgres.connect("trading") as connection:
        present = fetch(connection, "SELECT 1 FROM pg_extension WHERE extname = 'timescaledb'")
        chosen = choose_backend(connection, replace(BARS, name="not_yet_there"))
    assert isinstance(chosen, TimescaleWarm if present else NativeWarm)


def test_the_server_leaves_nothing_behind(tmp_path: Path) -> None:
    missing = find_missing_program()
    if missing:
        pytest.skip(f"{missing} is not on PATH: the WebAssembly build of TimescaleDB needs node and npm")
    with Timescale(tmp_path) as server:
        opened = psycopg2.connect(server.url)
        assert fetch(opened, "SELECT count(*) FROM pg_extension WHERE extname = 'timescaledb'") == [(1,)]
        opened.close()
    with pytest.raises(psycopg2.OperationalError):
        psycopg2.connect(server.url)


def test_compressed_chunks_give_a_bounded_sample_and_are_not_rewritten(connection: Connection) -> None:
    install(connection)
    compressed = put(connection)
    plain = put(connection, unit("2024-01-06"), 100)
    row_bytes = table_space.sample_table(connection, compressed.location).table_bytes
    compress(connection, compressed)
    hypertable = partitions.warm_parent(BARS.name)
    for table in (hypertable, compressed.location):
        sample = table_space.sample_table(connection, table)
        [(count,)] = fetch(connection, sql.SQL("SELECT count(*) FROM {}").format(sample.rows))
        assert 0 < count < DAY_ROWS
        assert sample.table_bytes == pytest.approx(row_bytes, rel=0.3)
        assert table_space.measure_table(connection, table)[1] == 0
    assert table_space.list_leaf_tables(connection, hypertable) == [plain.location]


def test_chunks_are_no_obstacle_of_an_owners_hypertable(connection: Connection) -> None:
    execute(
        connection,
        """CREATE TABLE hot.readings (id int, ts timestamptz, PRIMARY KEY (id, ts));
           SELECT create_hypertable('hot.readings', 'ts');
           INSERT INTO hot.readings VALUES (1, '2024-01-05Z'), (2, '2024-03-05Z');
           ALTER TABLE hot.readings SET (timescaledb.compress);
           SELECT compress_chunk(chunk) FROM show_chunks('hot.readings') chunk LIMIT 1""",
    )
    layout = table_layout_of(connection, replace(BARS, table="hot.readings", key=("id", "ts")))
    (warning,) = layout.take_inventory(connection)  # of the policy: it has a warm age, and units shorter than a chunk
    assert not warning.is_blocking
    assert "Remove `hot_to_warm` from the dataset's class. Write `unit: 7d`." in warning.remedy
    execute(connection, "ALTER TABLE hot.readings ADD source regclass")
    assert [obstacle.name for obstacle in layout.take_inventory(connection) if obstacle != warning] == ["source"]


@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_a_compressed_chunk_can_be_dumped_but_not_dropped(connection: Connection, is_of_earlier_release: bool) -> None:
    install(connection)
    record = put(connection, rows=100)
    compress(connection, record)
    if is_of_earlier_release:
        execute(connection, "DROP FUNCTION IF EXISTS warm.keep_chunk")
        execute(connection, "SELECT _timescaledb_functions.freeze_chunk(%s)", (record.location,))
        unfreeze_chunks(connection, "market_bars")
    tables = "SELECT oid::regclass FROM pg_class WHERE relkind = 'r' AND relnamespace::regnamespace::text = ANY(%s)"
    for (table,) in fetch(connection, tables, (["warm", "_timescaledb_internal"],)):
        connection.cursor().copy_expert(f"COPY {table} TO STDOUT", io.BytesIO())  # as pg_dump does
    with pytest.raises(psycopg2.Error, match="depend on it"):
        execute(connection, "SELECT drop_chunks('warm.market_bars', older_than => %s)", (DAY.end,))

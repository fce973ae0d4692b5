"""Schema evolution on real tables: columns are added, dropped, renamed and widened, and every reader follows."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from typing import Any

import pyarrow as pa
import pytest

from tests.support.iceberg_reader import read_iceberg_table
from tests.support.setups.installation import OMIT_COLD_ROWS
from tests.support.setups.lake_table import outside_catalog
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago, open_world
from tests.support.wait import wait_until
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.schema import columns
from tiering.model import LakeColumn, State, Transition
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.ledger.columns import known_columns, put_columns
from tiering.stores.postgres.connection import execute, fetch, fetch_one, take_advisory_lock

OLD = 800
MIDDLE = 780
NEW = 760
NAMES = "open, high, low, close, volume, amount, source, fee, trades"
OLDER = "WHERE source <> 'now'"
ALL = (Transition.HOT_TO_WARM, Transition.MERGE, Transition.COMPRESS, Transition.WARM_TO_COLD)


@pytest.fixture(params=["one database", "two databases"])
def settings(request: pytest.FixtureRequest) -> Settings:
    name = "fresh_settings" if request.param == "one database" else "fresh_two_database_settings"
    found: Settings = request.getfixturevalue(name)
    return found


@pytest.fixture
def world(settings: Settings) -> Iterator[InstalledTable]:
    with open_world(settings) as opened:
        alter(
            opened,
            "ALTER TABLE hot.market_bars ADD COLUMN fee numeric(18, 2)",
            "ALTER TABLE hot.market_bars ADD COLUMN trades integer",
        )
        install.install_dataset(opened.stores, opened.dataset)
        insert(opened, days_ago(0), NAMES, "1, 9, 0.5, s, s, s, 'now', NULL, NULL")
        yield opened


def alter(world: InstalledTable, *statements: str) -> None:
    """Alter the hot table as a user would, dropping the view first where PostgreSQL requires it."""
    with world.stores.hot.transaction("alter", "by hand") as connection:
        for statement in statements:
            execute(connection, statement)


def insert(world: InstalledTable, day: datetime, names: str, values: str) -> None:
    """Insert three rows of a day with these columns besides the key."""
    with world.stores.hot.transaction("insert", str(day)) as connection:
        execute(
            connection,
            f"""INSERT INTO hot.market_bars (symbol, market, timeframe, ts, {names})
                SELECT 'S' || s, 'US', '1m', %s::timestamptz, {values} FROM generate_series(1, 3) s""",
            (day,),
        )


def settle_all(world: InstalledTable) -> None:
    install.install_dataset(world.stores, world.dataset)
    for transition in ALL:
        for receipt in world.run(transition):
            assert receipt.state is State.COMMITTED, receipt


def in_lake(world: InstalledTable, settings: Settings, column: str) -> dict[str, list[Any]]:
    """Read one column of the whole lake with our query engine, DuckDB's Iceberg reader and PyIceberg."""
    statement = f"SELECT ts, symbol, {column} AS v FROM %s ORDER BY ts, symbol"
    # With `_exact`, a query shows a NaN as the NULL that other engines see.
    ours = query(world.stores, statement % "(SELECT *, _exact FROM market_bars) WHERE ts < '2022-06-01 00:00:00Z'")
    location = world.stores.lake.metadata_location("market_bars")
    theirs = read_iceberg_table(world.stores.objects, statement % f"iceberg_scan('{location}')")
    table = outside_catalog(settings).load_table(("lake", "market_bars")).scan().to_arrow()
    table = table.sort_by([("ts", "ascending"), ("symbol", "ascending")])
    return {"query": values(ours, "v"), "duckdb": values(theirs, "v"), "pyiceberg": values(table, column)}


def values(table: pa.Table, column: str) -> list[Any]:
    return [str(value) if value is not None else None for value in table.column(column).to_pylist()]


def field_ids(world: InstalledTable) -> dict[str, int]:
    return {c.name: c.field_id for c in columns.read_layout(world.stores, world.dataset).stored}


@pytest.mark.slow
def test_columns_change_and_old_files_are_read_by_field_id(world: InstalledTable, settings: Settings) -> None:
    insert(world, days_ago(OLD), NAMES, "1, 9, 0.5, s, s, s, 'old', s + 0.25, 5")
    with world.stores.hot.transaction("special", "values") as connection:
        execute(connection, "UPDATE hot.market_bars SET fee = 'NaN' WHERE symbol = 'S3'")
    settle_all(world)
    before = field_ids(world)
    alter(
        world,
        "ALTER TABLE hot.market_bars RENAME COLUMN fee TO charge",
        "ALTER TABLE hot.market_bars ADD COLUMN venue text",
        "ALTER TABLE hot.market_bars DROP COLUMN trades CASCADE",
        "ALTER TABLE hot.market_bars ADD COLUMN trades text",
    )
    names = NAMES.replace("fee", "charge") + ", venue"
    insert(world, days_ago(MIDDLE), names, "1, 9, 0.5, s, s, s, 'mid', s + 0.5, 'many', 'X'")
    settle_all(world)
    now = field_ids(world)
    assert now["charge"] == before["fee"]
    assert now[f"trades_f{before['trades']}"] == before["trades"]
    assert min(now["trades"], now["venue"]) > max(before.values())
    expected = {
        "charge": ["1.25", "2.25", None, "1.50", "2.50", "3.50"],
        "venue": [None, None, None, "X", "X", "X"],
        "trades": [None, None, None, "many", "many", "many"],
    }
    for column, wanted in expected.items():
        for reader, found in in_lake(world, settings, column).items():
            assert found == wanted, (reader, column)
    retired = outside_catalog(settings).load_table(("lake", "market_bars")).scan().to_arrow()
    assert sorted(map(str, retired.column(f"trades_f{before['trades']}").to_pylist())) == ["5"] * 3 + ["None"] * 3
    assert run_fsck(world.stores, NOW, deep=True).findings == ()


@pytest.mark.slow
def test_late_rows_merge_into_a_file_with_old_column_names(world: InstalledTable) -> None:
    insert(world, days_ago(OLD), NAMES, "1, 9, 0.5, s, s, s, 'old', 'NaN', 5")
    settle_all(world)
    alter(
        world,
        "ALTER TABLE hot.market_bars RENAME COLUMN fee TO charge",
        "ALTER TABLE hot.market_bars ADD COLUMN venue text",
        "ALTER TABLE hot.market_bars DROP COLUMN trades CASCADE",
    )
    with world.stores.hot.transaction("late", "row") as connection:
        execute(
            connection,
            """INSERT INTO hot.market_bars (symbol, market, timeframe, ts, source, open, high, low, close, volume,
                   amount, charge, venue)
               VALUES ('S3', 'US', '1m', %s, 'old', 1, 9, 1, 8, 1, NULL, 4.5, 'X')""",
            (days_ago(OLD),),
        )
    settle_all(world)
    found = query(world.stores, f"SELECT symbol, close, charge, venue, _exact FROM market_bars {OLDER} ORDER BY symbol")
    assert [tuple(map(str, row.values())) for row in found.to_pylist()] == [
        ("S1", "1.00000000", "None", "None", '{"charge":"NaN"}'),
        ("S2", "2.00000000", "None", "None", '{"charge":"NaN"}'),
        ("S3", "8.00000000", "4.50", "X", "None"),
    ]
    assert world.stores.ledger.units("market_bars")[0].unit.generation == 2
    assert run_fsck(world.stores, NOW, deep=True).findings == ()


@pytest.mark.slow
def test_warm_units_follow_schema_changes_without_loss(world: InstalledTable) -> None:
    """Two columns swap names and one is added, while units are warm, compressed or in the middle of a move."""
    for age in (30, 40, 50):
        insert(world, days_ago(age), NAMES, "1, 9, 0.5, s, s, s, 'a', 2, 7")
    install.install_dataset(world.stores, world.dataset)
    world.run(Transition.HOT_TO_WARM)
    moves = world.begin(Transition.COMPRESS)
    assert len(moves) == 3
    lifecycle.run_move(world.stores, moves[0], NOW, "test")
    for step in (MoveStep.SEAL, MoveStep.COPY, MoveStep.VERIFY):
        lifecycle.run_moves(world.stores, [moves[1]], NOW, "test", [step])
    with world.stores.hot.transaction("grant", "view") as connection:
        execute(connection, "GRANT SELECT ON live.market_bars TO PUBLIC")
    alter(
        world,
        "ALTER TABLE hot.market_bars RENAME COLUMN amount TO other",
        "ALTER TABLE hot.market_bars RENAME COLUMN fee TO amount",
        "ALTER TABLE hot.market_bars RENAME COLUMN other TO fee",
        "ALTER TABLE hot.market_bars ADD COLUMN venue text",
    )
    statement = f"SELECT symbol, ts, amount, fee, venue FROM market_bars {OLDER} ORDER BY ALL"
    before = query(world.stores, statement).to_pylist()
    found = {(float(row["amount"]), float(row["fee"]), row["venue"]) for row in before}
    assert found == {(2.0, 1.0, None), (2.0, 2.0, None), (2.0, 3.0, None)}
    install.install_dataset(world.stores, world.dataset)
    assert query(world.stores, statement).to_pylist() == before
    for move in moves[1:]:
        assert lifecycle.run_move(world.stores, move, NOW, "test").state is State.COMMITTED
    assert query(world.stores, statement).to_pylist() == before
    with world.stores.warm.transaction("read", "view") as connection:
        connection.cursor().execute(OMIT_COLD_ROWS)
        seen = fetch(connection, f"SELECT symbol, ts, amount, fee, venue FROM live.market_bars {OLDER} ORDER BY 1, 2")
    assert len(seen) == len(before)
    assert {(float(row[2]), float(row[3])) for row in seen} == {(2.0, 1.0), (2.0, 2.0), (2.0, 3.0)}
    with world.stores.hot.transaction("look", "grants") as connection:
        row = fetch_one(connection, "SELECT relacl::text FROM pg_class WHERE oid = 'live.market_bars'::regclass")
    assert row is not None
    assert "=r/" in row[0], "the view's grants are kept"


@pytest.mark.slow
def test_open_moves_keep_the_default_of_a_column_that_is_added_meanwhile(world: InstalledTable) -> None:
    steps = (MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY, MoveStep.VERIFY)
    for age in (OLD, MIDDLE, 40, 30):
        insert(world, days_ago(age), NAMES, "1, 9, 0.5, s, s, s, 'old', 2, 7")
    for number, transition in enumerate((*ALL, Transition.MERGE)):
        for age in (OLD, MIDDLE) if transition is Transition.MERGE else ():
            insert(world, days_ago(age), NAMES, f"1, 9, 0.5, s, s, s, 'late {number}', 2, 7")
        moves = world.begin(transition)
        assert len(moves) >= 2, transition
        for move, done in zip(moves, (3, 4, 1), strict=False):
            lifecycle.run_moves(world.stores, [move], NOW, "test", steps[:done])
        alter(world, f"ALTER TABLE hot.market_bars ADD added_{number} integer NOT NULL DEFAULT {number}")
        install.install_dataset(world.stores, world.dataset)
        for move in moves:
            receipt = lifecycle.run_move(world.stores, move, NOW, "test")
            assert receipt.state is State.COMMITTED, (transition, receipt.problem)
    added = ", ".join(f"added_{number}" for number in range(5))
    found = query(world.stores, f"SELECT {added}, count(*) FROM market_bars GROUP BY ALL").to_pylist()
    assert [list(row.values()) for row in found] == [[0, 1, 2, 3, 4, 27]]
    assert run_fsck(world.stores, NOW, deep=True).findings == ()


@pytest.mark.slow
def test_wider_types_are_followed(world: InstalledTable, settings: Settings) -> None:
    insert(world, days_ago(OLD), NAMES, "1, 9, 0.5, s, s, s, 'a', s, 2147483647")
    install.install_dataset(world.stores, world.dataset)
    for transition in ALL:
        world.run(transition)
    for age in (30, 10):
        insert(world, days_ago(age), NAMES, "1, 9, 0.5, s, s, s, 'a', s, 5")
    for transition in (Transition.HOT_TO_WARM, Transition.COMPRESS):
        world.run(transition)
    alter(
        world,
        "DROP VIEW live.market_bars",
        "ALTER TABLE hot.market_bars ALTER COLUMN trades TYPE bigint",
        "ALTER TABLE hot.market_bars ALTER COLUMN fee TYPE numeric(30, 2)",
    )
    insert(world, days_ago(MIDDLE), NAMES, "1, 9, 0.5, s, s, s, 'a', 9999999999999999999999999.25, 3000000000")
    total = "SELECT sum(trades)::bigint AS n, max(fee)::varchar AS f FROM market_bars"
    expected = [{"n": 3 * (2147483647 + 5 + 5 + 3000000000), "f": "9999999999999999999999999.25"}]
    assert query(world.stores, total).to_pylist() == expected
    settle_all(world)
    assert query(world.stores, total).to_pylist() == expected
    for found in in_lake(world, settings, "trades").values():
        assert found == ["2147483647"] * 3 + ["3000000000"] * 3
    assert run_fsck(world.stores, NOW, deep=True).findings == ()


@pytest.mark.slow
def test_incompatible_type_change_quarantines_the_affected_units(world: InstalledTable) -> None:
    insert(world, days_ago(OLD), NAMES, "1, 9, 0.5, s, s, s, 'a', s, 5")
    install.install_dataset(world.stores, world.dataset)
    world.run(Transition.HOT_TO_WARM)
    alter(world, "DROP VIEW live.market_bars", "ALTER TABLE hot.market_bars ALTER COLUMN trades TYPE text")
    insert(world, days_ago(MIDDLE), NAMES, "1, 9, 0.5, s, s, s, 'a', s, '5'")
    install.install_dataset(world.stores, world.dataset)
    [receipt] = world.run(Transition.HOT_TO_WARM)
    assert receipt.state is State.QUARANTINED
    assert (
        "column trades has changed its type from integer to text. HINT: Run `tiering convert market_bars`"
        in receipt.problem
    )
    assert [r.state for r in world.run(Transition.WARM_TO_COLD)] == [State.COMMITTED], "the older unit still moves"
    # The hot database's view has been recreated and blocks the type change.
    drop = "DROP VIEW IF EXISTS live.market_bars"
    alter(world, drop, "ALTER TABLE hot.market_bars ALTER COLUMN trades TYPE integer USING trades::integer")
    install.install_dataset(world.stores, world.dataset)
    lifecycle.release_unit(world.stores, receipt.unit, "test")
    assert [r.state for r in world.run(Transition.HOT_TO_WARM)] == [State.COMMITTED]
    assert query(world.stores, f"SELECT count(*) AS n FROM market_bars {OLDER}").column("n").to_pylist() == [6]


@pytest.mark.slow
def test_recreated_table_with_other_attnums_keeps_its_field_ids(world: InstalledTable) -> None:
    settle_all(world)
    before = field_ids(world)
    alter(world, *recreate(swapped=True))
    install.install_dataset(world.stores, world.dataset)
    assert field_ids(world) == before


@pytest.mark.slow
def test_a_restored_table_that_lacks_a_column_is_refused(world: InstalledTable) -> None:
    settle_all(world)
    before = field_ids(world)
    alter(world, *recreate(swapped=False), "ALTER TABLE hot.market_bars RENAME COLUMN amount TO turnover")
    with pytest.raises(errors.SchemaMismatch, match="lacks amount.*HINT: .*give them their old names"):
        install.install_dataset(world.stores, world.dataset)
    alter(world, "ALTER TABLE hot.market_bars RENAME COLUMN turnover TO amount")
    install.install_dataset(world.stores, world.dataset)
    alter(world, "ALTER TABLE hot.market_bars RENAME COLUMN amount TO turnover")
    install.install_dataset(world.stores, world.dataset)
    assert field_ids(world)["turnover"] == before["amount"]


def recreate(swapped: bool) -> list[str]:
    """Recreate the hot table as a restore from a dump would: with other attnums, and optionally another order."""
    late = "source text NOT NULL, amount numeric(18, 2)" if swapped else "amount numeric(18, 2), source text NOT NULL"
    return [
        "DROP TABLE hot.market_bars CASCADE",
        f"""CREATE TABLE hot.market_bars (symbol text NOT NULL, market text NOT NULL, timeframe text NOT NULL,
            ts timestamptz NOT NULL, close numeric(18, 8), open numeric(18, 8), high numeric(18, 8),
            low numeric(18, 8), volume bigint, trades integer, fee numeric(18, 2), {late},
            PRIMARY KEY (symbol, market, timeframe, ts, source)) PARTITION BY RANGE (ts)""",
    ]


@pytest.mark.slow
def test_a_column_that_another_process_has_just_recorded_is_not_retired(world: InstalledTable) -> None:
    waiting = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
    alter(world, "ALTER TABLE hot.market_bars RENAME fee TO cost")
    with ThreadPoolExecutor(1) as pool, world.stores.warm.transaction("record", "by hand") as other:
        take_advisory_lock(other, "tiering.columns.market_bars")
        recording = pool.submit(columns.record_layout, world.stores, world.dataset)
        wait_until(lambda: fetch(other, waiting), "the wait for the lock")
        alter(world, "ALTER TABLE hot.market_bars ADD COLUMN venue text")
        source, (*_, last) = known_columns(other, "market_bars")
        put_columns(other, "market_bars", source, [LakeColumn(last.field_id + 1, "venue", "text", last.attnum + 1)])
    assert recording.result().retired == ()
    assert [column.name for column in recording.result().live[-3:]] == ["cost", "trades", "venue"]

"""A warm unit is validated during its export, and the Arrow precheck misses nothing that the SQL checkpoint finds."""

from __future__ import annotations

from collections.abc import Iterator

import psycopg2
import pytest
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from psycopg2.extras import execute_values

from tests.support.builders import bars, dataset, unit
from tests.support.pieces import split_in_session
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.table_dataset import InstalledTable, days_ago, open_world
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.checkpoints import CheckpointReport, run_checkpoint
from tiering.lifecycle.plan.columns import plan_columns
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.tables.warm_to_cold import ExportValidator
from tiering.model import Dataset, State, Transition
from tiering.settings import Settings
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute

SEED = 20240105
FRIDAY = unit("2024-01-05")
TABLE = sql.Identifier("pg_temp", "validated")
BARS = """symbol text, market text, timeframe text, ts timestamptz, open numeric(18, 8), high numeric(18, 8),
          low numeric(18, 8), close numeric(18, 8), volume bigint, amount numeric(18, 2), source text"""
ONE_BAR = "WHERE symbol = '600003' AND ts = '2024-01-05T00:07:00Z'"


@pytest.fixture
def connection(settings: Settings) -> Iterator[Connection]:
    opened = psycopg2.connect(settings.hot_pg_url.get_secret_value())
    yield opened
    opened.close()


def validate(connection: Connection, of: Dataset) -> tuple[CheckpointReport | None, bool]:
    """Return the precheck's report if it passes the table's rows, and whether they pass the SQL checkpoint."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_my_temp_schema()::regnamespace::text")
        (schema,) = cursor.fetchone() or ("",)
    columns = plan_columns(partitions.described_columns(connection, f"{schema}.validated"))
    precheck = ExportValidator(of, FRIDAY, columns)
    for _ in precheck.validate_batches(pgcopy.read_batches(connection, TABLE, columns, rows_per_batch=100)):
        pass
    return precheck.report(), run_checkpoint(
        split_in_session(connection, TABLE), of, FRIDAY, columns, None, True, "sealed"
    ).passed


def fill(connection: Connection) -> None:
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE TEMPORARY TABLE validated ({BARS})")
        execute_values(cursor, "INSERT INTO validated VALUES %s", bars(500, SEED))


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        "volume = 0, amount = 0",
        "open = NULL, volume = NULL, amount = NULL",
        "open = 0.00000001, low = 0.00000001",
        "ts = '2024-01-05T23:59:59.999999Z'",
        "ts = '2024-01-05T00:00:00Z'",
    ],
)
def test_valid_bars_pass_the_precheck(connection: Connection, change: str) -> None:
    fill(connection)
    precheck, passed = validate(connection, dataset())
    assert passed
    assert precheck
    assert precheck.passed
    assert dict(precheck.metrics)["row_count"] == 500
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE validated SET {change} {ONE_BAR}")
    precheck, passed = validate(connection, dataset())
    assert passed
    assert precheck


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        "open = 0, low = 0",
        "open = -1, low = -1",
        "low = 'NaN'",
        "low = high + 1",
        "open = high + 1",
        "open = NULL, close = high + 1",
        "close = low - 0.00000001",
        "volume = -1",
        "amount = -0.01",
        "amount = 'NaN'",
        "market = ''",
        "symbol = ''",
        "source = NULL",
        "ts = NULL",
        "ts = '2024-01-04T23:59:59.999999Z'",
        "ts = '2024-01-06T00:00:00Z'",
        "ts = '-infinity'",
        "ts = '0044-03-15T00:00:00Z BC'",
        "ts = '294276-12-31T00:00:00Z'",
    ],
)
def test_precheck_finds_one_bad_bar_among_500(connection: Connection, change: str) -> None:
    fill(connection)
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE validated SET {change} {ONE_BAR}")
    precheck, passed = validate(connection, dataset())
    assert not passed
    assert not precheck


AMOUNTS = "symbol text, report_type text, revenue {0}, net_income {0}, total_equity {0}, total_assets {0}, ts date"


KINDS = ("integer", "float8", "real", "numeric(18, 2)", "numeric(30, 2)", "numeric")
CASES = (((1, -2, -3, 0), True), ((1, -2, -3, -1), False), ((1, "NaN", 3, 1), False))


@pytest.mark.parametrize(
    ("kind", "amounts", "is_good"),
    [(kind, *validated) for kind in KINDS for validated in CASES if kind != "integer" or "NaN" not in validated[0]],
)
def test_the_precheck_agrees_with_the_full_check_for_each_numeric_type(
    connection: Connection, kind: str, amounts: tuple[object, ...], is_good: bool
) -> None:
    of = dataset(key=("symbol", "ts"), suite="financial_statements")
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE TEMPORARY TABLE validated ({AMOUNTS.format(kind)})")
        row = ("600000", "annual", *amounts, "2024-01-05")
        cursor.execute("INSERT INTO validated VALUES (%s, %s, %s, %s, %s, %s, %s)", row)
    precheck, passed = validate(connection, of)
    assert passed == is_good
    # Decimals wider than 64 bits always go to the SQL checkpoint, even if they are valid.
    assert bool(precheck) == (is_good and kind not in ("numeric(30, 2)", "numeric"))


@pytest.fixture
def world(fresh_settings: Settings) -> Iterator[InstalledTable]:
    with open_world(without_mongo(fresh_settings)) as opened:
        opened.insert_day(days_ago(900))
        opened.insert_day(days_ago(0))
        opened.run(Transition.HOT_TO_WARM)
        yield opened


def seal(world: InstalledTable) -> int:
    (move_id,) = world.begin(Transition.WARM_TO_COLD)
    lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.SEAL])
    return move_id


def spoil(world: InstalledTable, change: str) -> None:
    """Change a bar of the warm unit, bypassing its write fence."""
    (unit_record,) = world.stores.ledger.units(world.dataset.name)
    with world.stores.warm.transaction("spoil", unit_record.location) as connection:
        execute(connection, f"ALTER TABLE {unit_record.location} DISABLE TRIGGER USER")
        assert execute(connection, f"UPDATE {unit_record.location} SET {change} WHERE symbol = 'S1' AND volume = 300")


def stored(world: InstalledTable) -> list[str]:
    return [stat.key for stat in world.stores.objects.list("lake/market_bars/") if stat.key.endswith(".parquet")]


def test_check_step_writes_the_object_that_is_committed(world: InstalledTable) -> None:
    rows = world.rows()
    move_id = seal(world)
    (checked,) = lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.CHECK])
    record = checked.record
    report = checked.report
    assert report is not None
    assert report.passed
    assert (record.state, record.row_count) == (State.SEALED, 60)
    (key,) = stored(world)
    assert (
        lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.COPY])[0].record.lake_file.object_key
        == key
    )
    assert lifecycle.run_move(world.stores, move_id, world.now, "test").state is State.COMMITTED
    assert stored(world) == [key]
    assert world.rows() == rows


@pytest.mark.slow
@pytest.mark.parametrize("change", ["low = high + 1", "low = -low"])
def test_bad_unit_is_not_uploaded_until_it_is_forced(world: InstalledTable, change: str) -> None:
    spoil(world, change)
    rows = world.rows()
    move_id = seal(world)
    (checked,) = lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.CHECK])
    record = checked.record
    report = checked.report
    assert record.state is State.QUARANTINED
    assert report is not None
    assert report.failures[0].samples == (), "the report of a step reaches Prefect"
    assert stored(world) == []
    lifecycle.release_unit(world.stores, record.unit, "test", "prices checked against the exchange")
    assert lifecycle.run_move(world.stores, move_id, world.now, "test").state is State.COMMITTED
    assert world.rows() == rows


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("low = low - 0.00000001", "low"),
        ("close = -close", "close"),
        ("source = 'tesu'", "market"),
    ],
)
def test_source_change_after_the_check_fails_verification(world: InstalledTable, change: str, named: str) -> None:
    move_id = seal(world)
    lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.CHECK])
    lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.COPY])
    spoil(world, change)
    with pytest.raises(errors.FingerprintMismatch, match=named):
        lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.VERIFY])


@pytest.mark.slow
def test_move_checked_without_a_copy_is_resumed(world: InstalledTable) -> None:
    """Earlier versions, whose check step made no copy, left moves in this state."""
    rows = world.rows()
    move_id = seal(world)
    with world.stores.warm.transaction("note", "a check") as connection:
        assert execute(
            connection,
            """UPDATE tiering.move SET details = details || '{"checked": true}', checkpoints_passed = 1
               WHERE move_id = %s""",
            (move_id,),
        )
    assert stored(world) == []
    assert lifecycle.run_move(world.stores, move_id, world.now, "test").state is State.COMMITTED
    assert world.rows() == rows

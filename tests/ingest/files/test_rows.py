"""Loading files into the hot tier is lossless and atomic, and errors give the lines of bad rows."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pydantic import SecretStr

from tests.ingest.files.parsing import HEADER
from tests.support.servers.older_postgres import older_postgres
from tests.support.setups.table_dataset import InstalledTable, days_ago, open_world
from tiering import errors
from tiering.ingest.files.api import describe_target, load, load_file, validate_file
from tiering.ingest.files.plan.columns import ColumnOptions
from tiering.ingest.files.plan.values import Notation
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute

GOOD = "A,US,1d,2024-06-19T00:00:00Z,0.12345678,1.1,0.1,1,5,9999999999999999.99,file\n"


@pytest.fixture
def own_world(fresh_settings: Settings) -> Iterator[InstalledTable]:
    with open_world(fresh_settings) as opened:
        yield opened


@pytest.fixture(scope="module")
def shared_world(module_settings: Settings) -> Iterator[InstalledTable]:
    with open_world(module_settings) as opened:
        yield opened


@pytest.fixture
def world(shared_world: InstalledTable) -> InstalledTable:
    """An empty table, for a test that moves nothing."""
    with shared_world.stores.hot.transaction("empty", "bars") as connection:
        execute(connection, "DELETE FROM hot.market_bars")
    return shared_world


def write(directory: Path, text: str, name: str = "bars.csv") -> Path:
    path = directory / name
    path.write_text(text)
    return path


def test_csv_numbers_keep_every_digit(world: InstalledTable, tmp_path: Path) -> None:
    path = write(tmp_path, HEADER.upper() + GOOD + 'B,US,1d,2024-06-19,1,2,1,1.50000000,,,"fi""le"\n')
    loaded = load_file(world.stores, path, "market_bars")
    assert (loaded.rows, loaded.inserted, loaded.late) == (2, 2, 0)
    one, other = world.rows()
    assert one[4:6] == (Decimal("0.12345678"), Decimal("1.10000000"))
    assert one[9] == Decimal("9999999999999999.99")
    assert other[8:] == (None, None, 'fi"le')
    assert other[3] == datetime(2024, 6, 19, tzinfo=UTC)


@pytest.mark.slow
def test_no_digit_is_rounded_away_on_postgresql_15(fresh_settings: Settings, tmp_path: Path) -> None:
    path = write(tmp_path, HEADER + GOOD.replace("0.12345678", "0.123456789"))
    with older_postgres(15) as url:
        older = fresh_settings.model_copy(update=dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(url("bars"))))
        with (
            open_world(older) as world,
            pytest.raises(errors.TieringError, match="open '0.123456789' would be rounded"),
        ):
            load_file(world.stores, path, "market_bars")


def test_partition_creation_reports_progress(world: InstalledTable, tmp_path: Path) -> None:
    path = write(tmp_path, HEADER + GOOD.replace("06-19", "01-02") + GOOD.replace("06-19", "01-03"))
    reported = []
    ready = validate_file(path, describe_target(world.stores, "market_bars"), ColumnOptions({}), Notation())
    for _ in range(2):
        load(world.stores, ready, on_partition=reported.append)
    assert reported == ["partition 1 of 2", "partition 2 of 2"]


def test_loading_again_changes_nothing(world: InstalledTable, tmp_path: Path) -> None:
    path = write(tmp_path, HEADER + GOOD)
    load_file(world.stores, path, "market_bars")
    again = load_file(world.stores, path, "market_bars")
    assert (again.inserted, again.unchanged) == (0, 1)
    assert len(world.rows()) == 1


def test_parquet_decimals_floats_and_times_keep_their_values(world: InstalledTable, tmp_path: Path) -> None:
    count = 3
    table = pa.table(
        {
            "ts": pa.array(
                [datetime(2024, 6, 19, 1, i, tzinfo=UTC) for i in range(count)], pa.timestamp("ms", "Asia/Tokyo")
            ),
            "Symbol": pa.array(["A"] * count).dictionary_encode(),
            "open": pa.array([Decimal("1.00000001")] * count, pa.decimal128(18, 8)),
            "close": pa.array([0.1, 1229.22998, 1e-08]),
            "volume": pa.array([1, None, 3]),
        }
    )
    path = tmp_path / "bars.parquet"
    pq.write_table(table, path)
    constants = {"market": "US", "timeframe": "1m", "source": "pq"}
    assert load_file(world.stores, path, "market_bars", constants=constants).inserted == 3
    rows = world.rows()
    assert [row[7] for row in rows] == [Decimal("0.1"), Decimal("1229.22998"), Decimal("0.00000001")]
    assert rows[0][3] == datetime(2024, 6, 19, 1, 0, tzinfo=UTC)
    assert [row[8] for row in rows] == [1, None, 3]


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (GOOD + GOOD.replace(",5,", ",6,"), "line 3: same key as line 2, with other values"),
        (GOOD + GOOD.replace("0.12345678", "0.123456789"), "line 3: open '0.123456789' would be rounded"),
        (GOOD.replace("9999999999999999.99", "lots"), "line 2: amount 'lots' is not a valid numeric"),
        (GOOD.replace("2024-06-19T00:00:00Z", "2024-13-19"), "line 2: ts '2024-13-19' is not a valid timestamp"),
        (GOOD.replace("0.12345678", "12345678901"), "line 2: open '12345678901' is not a valid numeric"),
        (GOOD.replace("A,US", ",US"), "line 2: symbol is empty"),
        (GOOD + "A,US\n", "line 3: expected 11 fields, found 2"),
        (GOOD.replace(",5,", ",5.5,"), "line 2: volume '5.5' is not a valid bigint"),
        (GOOD.replace("0.12345678", "Infinity"), "line 2: open 'Infinity' is not a valid numeric"),
    ],
)
def test_bad_rows_are_reported_and_nothing_is_loaded(
    world: InstalledTable, tmp_path: Path, body: str, cause: str
) -> None:
    with pytest.raises(errors.SchemaMismatch, match=cause):
        load_file(world.stores, write(tmp_path, HEADER + body), "market_bars")
    assert world.rows() == []


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "the file is empty"),
        ("symbol,bid\nA,1\n", "unknown column: bid"),
        ("symbol,market,timeframe,ts\n", "missing column: source"),
        ("symbol,SYMBOL,market,timeframe,ts,source\n", "unknown|duplicate"),
    ],
)
def test_mismatched_header_is_rejected(world: InstalledTable, tmp_path: Path, text: str, cause: str) -> None:
    with pytest.raises(errors.SchemaMismatch, match=cause):
        load_file(world.stores, write(tmp_path, text), "market_bars")


def test_missing_and_mislabelled_files_are_rejected(world: InstalledTable, tmp_path: Path) -> None:
    with pytest.raises(errors.NotFound, match="no such file"):
        load_file(world.stores, tmp_path / "none.csv", "market_bars")
    with pytest.raises(errors.SchemaMismatch, match=r"bars\.parquet"):
        load_file(world.stores, write(tmp_path, HEADER + GOOD, "bars.parquet"), "market_bars")
    path = tmp_path / "latin.csv"
    path.write_bytes((HEADER + GOOD).replace("file", "fi\xe4le").encode("latin-1"))
    with pytest.raises(errors.SchemaMismatch, match="UTF8|UTF-8"):
        load_file(world.stores, path, "market_bars")
    assert world.rows() == []


def test_conflicting_row_is_refused_skipped_or_replaced(world: InstalledTable, tmp_path: Path) -> None:
    load_file(world.stores, write(tmp_path, HEADER + GOOD), "market_bars")
    other = write(tmp_path, HEADER + GOOD.replace(",5,", ",6,"))
    with pytest.raises(errors.SchemaMismatch, match="line 2: conflicts with a row in the hot tier"):
        load_file(world.stores, other, "market_bars")
    assert load_file(world.stores, other, "market_bars", on_conflict="skip").skipped == 1
    assert world.rows()[0][8] == 5
    assert load_file(world.stores, other, "market_bars", on_conflict="replace").replaced == 1
    assert [row[8] for row in world.rows()] == [6]


@pytest.mark.slow
def test_new_keys_are_loaded_into_units_that_have_moved(own_world: InstalledTable, tmp_path: Path) -> None:
    own_world.insert_day(days_ago(30))
    own_world.insert_day(days_ago(0))
    own_world.run()
    line = GOOD.replace("2024-06-19", f"{days_ago(30):%Y-%m-%d}")
    file = write(tmp_path, HEADER + line + GOOD)
    loaded = load_file(own_world.stores, file, "market_bars")
    assert (loaded.inserted, loaded.late) == (2, 1)
    assert [r.unit.generation for r in own_world.run() if r.transition == "merge"] == [2]
    assert len(own_world.rows()) == 122


def test_naive_timestamps_use_the_given_zone(world: InstalledTable, tmp_path: Path) -> None:
    path = write(tmp_path, HEADER + GOOD.replace("1d,2024-06-19T00:00:00Z", "1m,2024-06-19 09:30"))
    load_file(world.stores, path, "market_bars", zone="America/New_York")
    assert world.rows()[0][3] == datetime(2024, 6, 19, 13, 30, tzinfo=UTC)

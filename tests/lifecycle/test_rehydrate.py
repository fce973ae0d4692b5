"""Read copies of cold units are verified, never duplicate rows, are dropped on every change, and expire."""

from __future__ import annotations

import random
from collections.abc import Iterator
from datetime import datetime, timedelta
from multiprocessing.connection import Connection

import pytest

from tests.lifecycle.few_datasets import ONE, TWO, connect_bars, on, prepared_bars
from tests.support.children import GO, kill_after
from tests.support.seeds import choose_seed
from tests.support.setups.installation import OMIT_COLD_ROWS
from tests.support.setups.lake_table import outside_catalog
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago, open_world, with_retention
from tiering import errors
from tiering.lifecycle.api import survey_dataset
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.maintenance import rehydrate
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Form, Span, State, Tier, Transition
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.ledger.read_copies import list_copies
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, fetch_one

WEEK = Span(days=7)
FIRST = 803
SECOND = 802
THIRD = 801
COLD = (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD)


def make_cold_units(world: InstalledTable) -> None:
    for age in (FIRST, SECOND, THIRD, 0):
        world.insert_day(days_ago(age))
    for transition in COLD:
        for receipt in world.run(transition):
            assert receipt.state is State.COMMITTED


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request, make_cold_units) as opened:
        yield opened


def bring(
    world: InstalledTable, first: int, last: int, at: datetime = NOW, keep: Span = WEEK
) -> list[rehydrate.RehydrationResult]:
    """Rehydrate the days from `first` days ago up to, but not including, `last` days ago."""
    return rehydrate.rehydrate(world.stores, world.dataset, days_ago(first), days_ago(last), at, keep, "test")


def copies(world: InstalledTable) -> list[int]:
    with world.stores.warm.transaction("list", "copies") as connection:
        found = list_copies(connection, "market_bars")
        attached = partitions.child_tables(connection, partitions.warm_parent("market_bars"))
    assert sorted(copy.location for copy in found) == sorted(attached)
    return [(days_ago(0) - copy.unit.begin).days for copy in found]


def in_warm(world: InstalledTable) -> int:
    with world.stores.warm.transaction("count", "rows") as connection:
        count = "SELECT count(*), count(DISTINCT (symbol, ts)) FROM live.market_bars WHERE ts < %s"
        row = fetch_one(connection, OMIT_COLD_ROWS + count, (days_ago(700),))
    assert row is not None
    assert row[0] == row[1], "each row once"
    return int(row[0])


def everything(world: InstalledTable) -> list[dict[str, object]]:
    return query(world.stores, "SELECT * FROM market_bars ORDER BY ALL").to_pylist()


@on(ONE, TWO)
@pytest.mark.slow
def test_rehydrated_range_is_seen_once_by_every_reader(world: InstalledTable) -> None:
    before = everything(world)
    pointer = world.stores.lake.metadata_location("market_bars")
    done = bring(world, SECOND, THIRD - 1)
    assert [(b.state, b.row_count, b.until) for b in done] == [("copied", 60, NOW + timedelta(days=7))] * 2
    assert copies(world) == [SECOND, THIRD]
    assert in_warm(world) == 120
    seen: list[str] = []
    statement = "SELECT * FROM market_bars ORDER BY ALL"
    again = query(world.stores, statement, progress=lambda place, rows: seen.append(f"{place} {rows}")).to_pylist()
    assert again == before
    assert "cold files 1" in seen, "the two copies are read instead of their files"
    assert world.stores.lake.metadata_location("market_bars") == pointer
    assert outside_catalog(world.settings).load_table(("lake", "market_bars")).scan().to_arrow().num_rows == 180
    assert run_fsck(world.stores, NOW, deep=True).findings == ()
    residences, _ = survey_dataset(world.stores, world.dataset)
    assert [r.rehydrated_until for r in residences if r.tier is Tier.COLD] == [None] + [NOW + timedelta(days=7)] * 2


@pytest.mark.slow
def test_repeated_request_extends_and_never_shortens(world: InstalledTable) -> None:
    bring(world, SECOND, THIRD)
    assert [b.state for b in bring(world, FIRST, THIRD, at=NOW + timedelta(days=2))] == ["copied", "extended"]
    [short] = bring(world, SECOND, THIRD, keep=Span(hours=1))
    assert (short.state, short.until) == ("extended", NOW + timedelta(days=9))


@pytest.mark.slow
def test_read_copy_expires(world: InstalledTable) -> None:
    before = everything(world)
    bring(world, FIRST, THIRD - 1)
    run_sweep(world.stores, NOW + timedelta(days=6), "test")
    assert copies(world) == [FIRST, SECOND, THIRD]
    assert len(
        [s for s in run_sweep(world.stores, NOW + timedelta(days=7), "test", dry_run=True) if "read copy" in s.reason]
    )
    assert copies(world) == [FIRST, SECOND, THIRD]
    run_sweep(world.stores, NOW + timedelta(days=7), "test")
    assert copies(world) == []
    assert everything(world) == before
    assert in_warm(world) == 0


@pytest.mark.slow
@on(TWO)
def test_a_merge_drops_the_copy_of_the_old_generation_in_its_own_commit(world: InstalledTable) -> None:
    bring(world, FIRST, THIRD - 1)
    with world.stores.hot.transaction("late", "row") as connection:
        execute(
            connection,
            "INSERT INTO hot.market_bars VALUES ('S1', 'US', '1m', %s, 5, 6, 4, 5.5, 1, 1, 'test')",
            (days_ago(SECOND),),
        )
    late = f"SELECT close::double AS c FROM market_bars WHERE symbol = 'S1' AND ts = TIMESTAMPTZ '{days_ago(SECOND)}'"
    assert query(world.stores, late).to_pylist() == [{"c": 5.5}], (
        "a late row wins over the read copy, as it does over the file"
    )
    [receipt] = world.run(Transition.MERGE)
    assert receipt.state is State.COMMITTED
    assert copies(world) == [FIRST, THIRD]
    assert query(world.stores, late).to_pylist() == [{"c": 5.5}]
    assert [b.state for b in bring(world, FIRST, THIRD - 1)] == ["extended", "copied", "extended"]
    with world.stores.warm.transaction("read", "copy") as connection:
        statement = "SELECT close FROM warm.market_bars WHERE symbol = 'S1' AND ts = %s"
        row = fetch_one(connection, statement, (days_ago(SECOND),))
    assert row is not None
    assert float(row[0]) == 5.5
    assert run_fsck(world.stores, NOW, deep=True).findings == ()


@pytest.mark.slow
def test_an_expiry_drops_the_copy(world: InstalledTable) -> None:
    bring(world, FIRST, THIRD - 1)
    world.stores.ledger.place_hold("market_bars", days_ago(THIRD), "test", "test")
    for receipt in with_retention(world, Span(months=24)).run(Transition.EXPIRE):
        assert receipt.state is State.COMMITTED
    assert copies(world) == [THIRD]


@pytest.mark.slow
def test_a_damaged_object_is_refused_and_leaves_nothing(world: InstalledTable) -> None:
    record = world.stores.ledger.unit("market_bars", days_ago(SECOND))
    assert record is not None
    client = world.stores.objects._client
    key = world.stores.key(record.location)
    body = bytearray(client.get_object(Bucket=world.stores.lake_bucket, Key=key)["Body"].read())
    body[len(body) // 2] ^= 1
    client.put_object(Bucket=world.stores.lake_bucket, Key=key, Body=bytes(body))
    with pytest.raises(errors.CorruptCopy, match="sha256"):
        bring(world, SECOND, THIRD)
    assert copies(world) == []


@pytest.mark.slow
def test_empty_range_and_hot_range(world: InstalledTable) -> None:
    with pytest.raises(errors.PermanentError, match="the time range is empty"):
        bring(world, THIRD, SECOND)
    assert [b.state for b in bring(world, 0, -1)] == ["as it is"]


@pytest.mark.slow
def test_kill_leaves_no_partial_read_copy(world: InstalledTable) -> None:
    before = everything(world)
    seed = choose_seed()
    dice = random.Random(seed)
    for _ in range(2):
        assert not kill_after(dice.uniform(0, 1.5), loop_until_killed, world.settings)
        assert set(copies(world)) <= {FIRST, SECOND, THIRD}
        assert in_warm(world) == 60 * len(copies(world))
        assert everything(world) == before
    bring(world, FIRST, THIRD - 1)
    assert copies(world) == [FIRST, SECOND, THIRD]
    assert run_fsck(world.stores, NOW, deep=True).findings == ()


def loop_until_killed(line: Connection, settings: Settings) -> None:
    """Rehydrate and expire everything in a loop until the process is killed."""
    with connect_bars(settings) as world:
        line.send(GO)
        while True:
            bring(world, FIRST, THIRD - 1)
            rehydrate.expire_read_copies(world.stores, NOW + timedelta(days=30), "test")


@pytest.mark.slow
def test_a_sweep_needs_no_mongodb_where_no_documents_moved(fresh_settings: Settings) -> None:
    without = fresh_settings.model_copy(update={"hot_mongo_url": None, "warm_mongo_url": None})
    with open_world(without) as world:
        assert any(dataset.form is Form.DOCUMENTS for dataset in world.stores.policies.datasets)
        assert run_sweep(world.stores, days_ago(0), "test") == []

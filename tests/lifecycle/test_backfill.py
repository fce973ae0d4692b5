"""A backfill writes old rows to the lake immediately, as a first or next generation, atomically and idempotently."""

from __future__ import annotations

import multiprocessing
import random
from collections.abc import Iterator
from datetime import datetime, timedelta
from decimal import Decimal

import pytest

from tests.lifecycle.few_datasets import prepared_bars
from tests.support.fakes import Tripwire, wired
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tiering import errors
from tiering.lifecycle.maintenance.backfill import BackfillResult, backfill_rows
from tiering.model import Tier, Transition, Unit
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.opening import Stores, open_stores
from tiering.stores.postgres.copy_text import encode_rows

SEED = 20261217
KILLS = 2
COLUMNS = ("symbol", "market", "timeframe", "ts", "open", "high", "low", "close", "volume", "amount", "source")
TYPES = ("text", "text", "text", "timestamp with time zone", *["numeric"] * 4, "bigint", "numeric", "text")
OLD = days_ago(900)


def insert_newest_row(world: InstalledTable) -> None:
    world.insert_day(days_ago(1), symbols=1, minutes=1)


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request, insert_newest_row) as opened:
        yield opened


def lines(day: datetime, close: str = "10.5", minutes: int = 5) -> bytes:
    price = Decimal(close)
    bars = [
        (
            f"B{minute % 2}",
            "US",
            "1m",
            day + timedelta(minutes=minute),
            price,
            price,
            price,
            price,
            7,
            price * 7,
            "test",
        )
        for minute in range(minutes)
    ]
    return encode_rows(bars, TYPES)


def write(world: InstalledTable, *parts: bytes, stores: Stores | None = None) -> BackfillResult:
    return backfill_rows(stores or world.stores, world.dataset, COLUMNS, parts, NOW, "test")


def closes(world: InstalledTable, day: datetime) -> dict[str, int]:
    """Count one day's rows by closing price, across all tiers."""
    end = day + timedelta(days=1)
    statement = f"""SELECT close::VARCHAR AS close, count(*) AS count FROM market_bars
                    WHERE ts >= '{day.isoformat()}' AND ts < '{end.isoformat()}' GROUP BY 1"""
    return {str(Decimal(row["close"]).normalize()): row["count"] for row in query(world.stores, statement).to_pylist()}


def home(world: InstalledTable, day: datetime) -> tuple[Tier, int, int]:
    found = world.stores.ledger.unit(world.dataset.name, day)
    assert found is not None
    return found.tier, found.unit.generation, found.row_count


@pytest.mark.slow
def test_first_and_next_generation(world: InstalledTable) -> None:
    assert write(world, lines(OLD, "1"), lines(OLD, "10.5")) == BackfillResult(
        (Unit("market_bars", OLD, OLD + timedelta(days=1)),), 5
    )
    assert home(world, OLD) == (Tier.COLD, 1, 5)
    assert closes(world, OLD) == {"10.5": 5}, "the last row with a key wins"
    assert write(world, lines(OLD)).changed == 0
    assert home(world, OLD) == (Tier.COLD, 1, 5), "the same call changes nothing"
    assert write(world, lines(OLD, "11", minutes=2)).changed == 2
    assert home(world, OLD) == (Tier.COLD, 2, 5)
    assert closes(world, OLD) == {"10.5": 3, "11": 2}


@pytest.mark.slow
def test_units_in_any_tier_end_up_in_the_lake(world: InstalledTable) -> None:
    """Hot units, warm units and units with late rows all end up in the lake, with each row once."""
    hot = days_ago(901)
    warm = days_ago(902)
    late = days_ago(903)
    for day in (warm, late):
        world.insert_day(day, symbols=1, minutes=3)
    world.run(Transition.HOT_TO_WARM)
    world.insert_day(hot, symbols=1, minutes=3)
    world.insert_day(late, symbols=2, minutes=3)
    done = write(world, lines(hot), lines(warm), lines(late))
    assert done.changed == 15
    assert [home(world, day)[::2] for day in (hot, warm, late)] == [(Tier.COLD, 8), (Tier.COLD, 8), (Tier.COLD, 11)]
    assert [sum(closes(world, day).values()) for day in (hot, warm, late)] == [8, 8, 11]


@pytest.mark.slow
def test_invalid_backfill_is_rejected_before_any_write(world: InstalledTable) -> None:
    with pytest.raises(errors.PermanentError, match="is not due for the lake until"):
        write(world, lines(OLD), lines(days_ago(3)))
    with pytest.raises(errors.SchemaMismatch):
        backfill_rows(world.stores, world.dataset, (*COLUMNS[:-1], "sauce"), [lines(OLD)], NOW, "test")
    assert closes(world, OLD) == {}


@pytest.mark.slow
def test_rows_that_fail_the_checkpoint_are_visible_and_reported(world: InstalledTable) -> None:
    with pytest.raises(errors.VerificationError, match="tiering release"):
        write(world, lines(OLD, "-1"))
    assert closes(world, OLD) == {"-1": 5}


def _die(settings: Settings, world: InstalledTable, day: datetime, at: int, after: bool) -> None:
    with open_stores(settings, world.stores.policies) as stores:
        wire = Tripwire()
        wire.arm(at, after=after)
        write(world, lines(day), stores=wired(stores, wire))


@pytest.mark.slow
def test_kill_leaves_all_or_none_of_the_rows_visible(world: InstalledTable) -> None:
    write(world, lines(OLD + timedelta(days=1)))  # the first backfill makes calls that no later one does
    wire = Tripwire()
    wire.arm(None)
    write(world, lines(OLD), stores=wired(world.stores, wire))
    dice = random.Random(SEED)
    context = multiprocessing.get_context("fork")
    for kill in range(KILLS):
        day = OLD - timedelta(days=kill + 1)
        at = dice.randint(1, len(wire.calls))
        after = dice.random() < 0.5
        where = f"seed {SEED}, killed {'after' if after else 'before'} call {at}: {wire.names[at - 1]}"
        process = context.Process(target=_die, args=(world.settings, world, day, at, after))
        process.start()
        process.join()
        assert process.exitcode == -9, where
        assert closes(world, day) in ({}, {"10.5": 5}), where
        write(world, lines(day))
        assert (closes(world, day), home(world, day)) == ({"10.5": 5}, (Tier.COLD, 1, 5)), where


@pytest.mark.slow
def test_it_works_after_an_upgrade_before_the_late_guard_is_installed(world: InstalledTable) -> None:
    with world.stores.hot.transaction("drop", "the guard") as connection, connection.cursor() as cursor:
        cursor.execute(
            """DROP TABLE tiering.late_unit, tiering.late_rule CASCADE;
               DROP FUNCTION tiering.late_columns, tiering.guard_late_insert, tiering.guard_late_change CASCADE"""
        )
    write(world, lines(OLD))
    assert home(world, OLD) == (Tier.COLD, 1, 5)

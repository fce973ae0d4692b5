"""The three ways to write, into every tier: what is acknowledged is read, each row once, whatever its unit became."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr

from tests.access.world import TODAY, bar, client, installed, run
from tests.lifecycle.world import World, days_ago
from tiering import errors
from tiering.access import Access
from tiering.access.stores.journal.segments import read_segment
from tiering.model import Tier, Transition
from tiering.settings import Settings

Place = tuple[World, Settings]


@pytest.fixture
def place(fresh_settings: Settings, redis_url: SecretStr, tmp_path: Path) -> Iterator[Place]:
    with installed(fresh_settings, tmp_path / "journal", redis_url) as found:
        yield found


async def closes(access: Access, day: Any) -> list[Decimal]:
    """The prices of a day, from whichever tiers it is in."""
    rows = await access.read("market_bars", day, day + timedelta(days=1))
    return sorted(row["close"] for row in rows)


async def until_dropped(access: Access, key: dict[str, Any]) -> None:
    """Read a row until the cache no longer answers; then the database says where it is."""
    while await access.read_row("market_bars", **key):
        await asyncio.sleep(0.05)


def priced(row: dict[str, Any], price: int) -> dict[str, Any]:
    """The row at one price from its opening to its close, as a checkpoint lets it pass."""
    return {**row, **dict.fromkeys(("open", "high", "low", "close"), Decimal(price))}


def test_rows_of_sealed_units_become_late_generations(place: Place) -> None:
    world, settings = place
    warm, cold = days_ago(30), days_ago(900)
    for day in (warm, cold, days_ago(0)):
        world.insert_day(day, symbols=1, minutes=2)
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.WARM_TO_COLD)
    assert [home.tier for home in world.stores.ledger.units("market_bars")] == [Tier.COLD, Tier.WARM]

    async def work() -> None:
        async with client(settings) as access:
            expected = {}
            for day in (warm, cold):
                first, second = await access.read("market_bars", day, day + timedelta(days=1))
                first_key = {name: first[name] for name in world.dataset.key}
                new = [{**first, "ts": day + timedelta(hours=hour)} for hour in (20, 21)]
                await access.write("market_bars", [priced(first, 5), priced(new[0], 20)])
                await access.write("market_bars", [priced(second, 6), priced(new[1], 21)], mode="analytical")
                for mode in ("real_time", "analytical", "archival"):  # it would take the older row's place
                    with pytest.raises(errors.PermanentError, match="without open, .*left the hot tier"):
                        await access.write("market_bars", [{**first_key, "close": Decimal(7)}], mode=mode)
                expected[day] = [5, 6, 20, 21]
            assert await access.flush(60)
            # Seen at once, the new row instead of the old one of its key …
            assert {day: await closes(access, day) for day in expected} == expected
            # … and after the merge, when it is the next generation of its unit.
            await asyncio.to_thread(world.run, Transition.MERGE)
            assert {day: await closes(access, day) for day in expected} == expected

    run(work())
    assert [home.unit.generation for home in world.stores.ledger.units("market_bars")] == [2, 2]


def test_a_row_that_leaves_columns_out_is_refused_before_its_unit_is_on_its_way(place: Place) -> None:
    """From the seal to the commit the ledger still calls the unit hot; such a row would empty the other columns."""
    world, settings = place
    old, young = bar("P", 1, "1", ts=days_ago(30)), bar("P", 1, "1")
    key = {name: young[name] for name in world.dataset.key}

    async def work() -> None:
        async with client(settings) as access:
            await access.write("market_bars", [old, young])
            for mode in ("real_time", "analytical"):
                with pytest.raises(errors.PermanentError, match="may at any moment"):
                    await access.write("market_bars", [{**key, "ts": old["ts"], "close": Decimal(7)}], mode=mode)
            await access.write("market_bars", [{**key, "close": Decimal(7)}])
            assert await access.read_row("market_bars", **key) == {**young, "close": Decimal(7)}

    run(work())


def test_archival_rows_are_in_the_lake_when_it_returns(place: Place) -> None:
    world, settings = place
    day = days_ago(900)

    async def work() -> None:
        async with client(settings) as access:
            rows = [bar("A", minute, "7", ts=day + timedelta(minutes=minute)) for minute in range(3)]
            key = {name: rows[0][name] for name in world.dataset.key}
            assert await access.read_row("market_bars", **key) is None
            assert (await access.write("market_bars", rows, mode="archival")).is_durable
            assert await access.tier_of("market_bars", day) is Tier.COLD
            assert await closes(access, day) == [7, 7, 7]
            await access.write("market_bars", rows, mode="archival")
            with pytest.raises(errors.PermanentError, match="belongs into the lake from"):
                await access.write("market_bars", [bar("A", 1)], mode="archival")
            await access.write("market_bars", [priced(rows[0], 8)])
            with pytest.raises(errors.TimedOut, match="It goes on"):
                await access.write("market_bars", [priced(rows[0], 9)], mode="archival", budget=0.001)
            with pytest.raises(errors.NotFound, match="in the lake"):
                await until_dropped(access, key)

    run(work())
    (unit,) = world.stores.ledger.units("market_bars")
    assert (unit.tier, unit.unit.generation, unit.row_count) == (Tier.COLD, 3, 3), "the last call went on to its end"


def test_rows_may_name_their_columns_in_any_order(place: Place) -> None:
    async def work() -> None:
        async with client(place[1]) as access:
            one, other = bar("O", 1, "1"), bar("O", 2, "2")
            backwards = dict(reversed(other.items()))
            without = {name: value for name, value in bar("O", 3, "3").items() if name != "amount"}
            await access.write("market_bars", [one, backwards, without], mode="analytical")
            # The last write of a key wins, also where it gives fewer columns.
            later = {name: value for name, value in one.items() if name not in ("open", "high")}
            await asyncio.gather(access.write("market_bars", [{**later, "close": Decimal(4)}], mode="analytical"))
            await access.write("market_bars", [{**one, "close": Decimal(5)}], mode="analytical")
            assert await access.flush(60)
            rows = await access.read("market_bars", TODAY - timedelta(hours=2), TODAY + timedelta(hours=1))
            assert [row["close"] for row in sorted(rows, key=lambda row: row["ts"])] == [5, 2, 3]
            assert rows[1] == other

    run(work())


@pytest.mark.slow
def test_what_cannot_be_written_is_refused_to_its_caller_alone(place: Place) -> None:
    async def work() -> None:
        async with client(place[1]) as access:
            wrong = {**bar("W", 1), "symbol": 600519}
            calls = [access.write("market_bars", [row], mode="analytical") for row in (bar("W", 2), wrong, bar("W", 3))]
            answers = await asyncio.gather(*calls, return_exceptions=True)
            assert [type(answer).__name__ for answer in answers] == ["Written", "PermanentError", "Written"]
            for dataset, row, cause in (
                ("market_bars", {"symbol": "W"}, "a row without market"),
                ("market_bars", {**bar("W", 4), "colour": "red"}, "no such column"),
                ("news", {"symbol": "W"}, "_id"),
            ):
                with pytest.raises(errors.PermanentError, match=cause):
                    await access.write(dataset, [row], mode="analytical")
            with pytest.raises(errors.PermanentError, match="a date, not an instant"):
                await access.write("market_bars", [{**bar("W", 4), "ts": TODAY.date()}])
            assert await access.flush(60)
            rows = await access.read("market_bars", TODAY - timedelta(hours=2), TODAY + timedelta(hours=1))
            assert len(rows) == 2

    run(work())


@pytest.mark.slow
def test_a_call_with_very_many_rows_is_many_records_and_is_taken_whole_or_not_at_all(place: Place) -> None:
    async def work() -> None:
        async with client(place[1]) as access:
            rows = [bar("M", 0, ts=TODAY + timedelta(milliseconds=number)) for number in range(25_000)]
            with pytest.raises(errors.PermanentError):
                await access.write("market_bars", [*rows, {**rows[0], "symbol": 7}], mode="analytical")
            assert await access.flush(60)
            assert not await access.hot.fetch("SELECT 1 FROM hot.market_bars", seconds=10)
            # A column that one row names is NULL in all that do not, wherever they stand.
            rows[:-1] = [{name: value for name, value in row.items() if name != "amount"} for row in rows[:-1]]
            await access.write("market_bars", rows, mode="analytical")
            assert await access.flush(60)
            count = "SELECT count(*), count(DISTINCT ts), count(amount) FROM hot.market_bars"
            assert [tuple(row) for row in await access.hot.fetch(count, seconds=10)] == [(25_000, 25_000, 1)]
            (journal,) = place[1].journal_dir.glob("*/*.log")
            assert len(read_segment(journal.read_bytes()).records) == 25

    run(work())


def test_rows_of_no_day_and_documents_of_like_names_are_written_and_others_after_them(place: Place) -> None:
    async def work() -> None:
        async with client(place[1], drain=1.0) as access:
            ends = [bar("E", 1, ts=end.replace(tzinfo=UTC)) for end in (datetime.min, datetime.max)]
            await access.write("market_bars", ends, mode="analytical")
            news = [{"_id": name, "symbol": "E", "publish_time": TODAY} for name in (7, "7")]
            await access.write("news", news, mode="analytical")
            assert await access.flush(20)
            await access.write("market_bars", [bar("E", 2)], mode="analytical")
            assert await access.flush(20)
            assert len(await access.read("news", TODAY, TODAY + timedelta(hours=1))) == 2
            rows = await access.hot.fetch("SELECT isfinite(ts) FROM hot.market_bars ORDER BY ts", seconds=10)
            assert [row[0] for row in rows] == [False, True, False]

    run(work())

"""The warming plan: trading days, the keys of each mode, ordering by hits per byte, and the budget."""

from __future__ import annotations

import random
from datetime import UTC, date, datetime

import pytest

from tests.support.seeds import choose_seed
from tiering.access.plan.calendars import sessions_for
from tiering.access.plan.sessions import user_key
from tiering.access.plan.warming import (
    UNLIMITED,
    MarketInterest,
    Mode,
    WarmingCandidate,
    WarmingChoice,
    choose_candidates,
    closed_reason,
    days_to_warm,
    free_bytes,
    mean_sizes,
    mode_at,
    next_round,
    popular_symbols,
    read_probability,
    wanted_keys,
)


def at(text: str) -> datetime:
    return datetime.fromisoformat(text).astimezone(UTC)


@pytest.mark.parametrize(
    ("market", "local", "reason"),
    [
        ("CN", "2024-06-19T08:00+08:00", ""),
        (
            "US",
            "2024-06-19T08:00-04:00",
            "Wednesday, 2024-06-19 is not a trading day in US; the next one is 2024-06-20",
        ),
        ("CN", "2024-10-01T08:00+08:00", "Tuesday, 2024-10-01 is not a trading day in CN; the next one is 2024-10-08"),
        ("HK", "2024-06-15T08:00+08:00", "Saturday, 2024-06-15 is not a trading day in HK; the next one is 2024-06-17"),
        # Half days are trading days. It is still Thursday evening in New York when Friday starts in UTC.
        ("US", "2024-11-29T16:30-05:00", ""),
        ("US", "2024-11-28T20:00-05:00", "Thursday, 2024-11-28 is not a trading day in US; the next one is 2024-11-29"),
    ],
)
def test_non_trading_day_is_reported(market: str, local: str, reason: str) -> None:
    assert closed_reason(market, sessions_for(market, at(local)), at(local)) == reason


def test_a_market_without_a_calendar_is_always_open() -> None:
    assert closed_reason("CRYPTO", None, at("2024-06-15T08:00+00:00")) == ""


@pytest.mark.parametrize(
    ("market", "utc", "mode"),
    [
        # New York: daylight saving from 10 March 2024 on, so 08:00 there comes an hour earlier in UTC.
        ("US", "2024-03-08T13:00Z", Mode.PRE_MARKET),
        ("US", "2024-03-08T14:29Z", Mode.PRE_MARKET),
        ("US", "2024-03-11T13:29Z", Mode.PRE_MARKET),
        ("US", "2024-03-11T13:30Z", Mode.ACTIVE),
        ("US", "2024-03-11T16:00Z", Mode.POPULAR),
        ("US", "2024-11-04T21:29Z", Mode.POPULAR),
        ("US", "2024-11-04T21:30Z", Mode.SUMMARIES),
        ("CN", "2024-06-19T01:30Z", Mode.ACTIVE),
        # Before the first run of the day, the first mode applies.
        ("HK", "2024-06-18T17:00Z", Mode.PRE_MARKET),
    ],
)
def test_mode_follows_the_exchanges_local_time(market: str, utc: str, mode: Mode) -> None:
    assert mode_at(market, at(utc)) is mode


def test_a_calendar_that_has_ended_is_reported_and_no_trading_day_is_guessed() -> None:
    monday = at("2127-01-06T08:00+08:00")
    known = at("2024-06-17T08:00+08:00")
    sessions = sessions_for("CN", monday)
    assert "calendar of CN does not cover 2127-01-06" in sessions.coverage_warning(monday)
    assert days_to_warm(Mode.PRE_MARKET, "CN", sessions, monday) == (date(2127, 1, 6),)
    assert closed_reason("CN", sessions, monday) == ""
    assert sessions_for("CN", known).coverage_warning(known) == ""


def test_previous_day_is_a_trading_day() -> None:
    monday = at("2024-06-17T08:00+08:00")
    after_week = at("2024-10-08T08:00+08:00")
    assert days_to_warm(Mode.PRE_MARKET, "CN", sessions_for("CN", monday), monday) == (
        date(2024, 6, 14),
        date(2024, 6, 17),
    )
    assert days_to_warm(Mode.PRE_MARKET, "CN", sessions_for("CN", after_week), after_week)[0] == date(2024, 9, 30)
    assert days_to_warm(Mode.POPULAR, "CN", sessions_for("CN", monday), monday) == (date(2024, 6, 17),)


INTEREST = MarketInterest(
    reads={"600519": 90.0, "000001": 3.0},
    watchers={"600519": 4, "300750": 10},
    holders={"601318": 2},
    users={"u-1": 12.0},
    indicators=("macd", "rsi_14"),
    timeframes=("1m", "1d"),
)


def test_popular_symbols_are_read_watched_or_held() -> None:
    assert [symbol for symbol, _, _ in popular_symbols(INTEREST)] == ["600519", "300750", "601318", "000001"]
    assert [symbol for symbol, _, _ in popular_symbols(INTEREST, is_active_only=True)] == ["600519", "601318", "000001"]
    assert popular_symbols(INTEREST)[0][2] == "read 90 times a day, watched by 4"
    assert popular_symbols(MarketInterest()) == []


def test_each_mode_wants_its_own_keys() -> None:
    days = (date(2024, 6, 14), date(2024, 6, 17))

    def of(mode: Mode) -> set[tuple[str, ...]]:
        return {
            (one.kind, *one.parts)
            for one in wanted_keys(mode, "CN", days[-len(days_to_warm(mode, "CN", None, NOW)) :], INTEREST)
        }

    before = of(Mode.PRE_MARKET)
    assert {("ohlcv", "600519", "2024-06-14"), ("ohlcv", "600519", "2024-06-17"), ("quote", "300750", "CN")} <= before
    assert {("watchlist", "u-1"), ("prefs", "u-1"), ("tech", "600519", "macd"), ("sentiment", "600519", "1d")} <= before
    active = of(Mode.ACTIVE)
    assert {kind for kind, *_ in active} == {"price", "quote", "volume", "tech"}
    assert not any("300750" in parts for parts in active)
    assert ("volume", "300750") in of(Mode.POPULAR)
    ends = of(Mode.SUMMARIES)
    assert {("summary", "CN", "1m"), ("summary", "CN", "1d"), ("ohlcv", "600519", "2024-06-17")} <= ends
    assert ("ohlcv", "600519", "2024-06-14") not in ends


NOW = at("2024-06-17T08:00+08:00")


def test_a_report_names_no_user() -> None:
    key = user_key("prefs", "u-4711")
    assert "u-4711" in key
    assert WarmingCandidate(key, "prefs", 1.0, "").label == "prefs of a user"
    assert WarmingCandidate("price:S1:latest", "price", 1.0, "").label == "price:S1:latest"


def test_key_value_is_the_probability_of_a_read_within_its_ttl() -> None:
    assert read_probability(0, 300) == 0
    assert read_probability(96, 300) == pytest.approx(0.632, abs=0.001)  # one in five minutes of an eight-hour day
    assert read_probability(1e9, 300) == 1
    assert read_probability(1, 86400) == read_probability(1, 8 * 3600)  # there are no reads at night


def test_free_bytes_reserves_a_tenth_and_counts_half_of_idle_memory() -> None:
    assert free_bytes(10**9, 0, 0.0) == UNLIMITED
    assert free_bytes(400, 1000, 0.0) == 500
    assert free_bytes(950, 1000, 0.0) == 0
    assert free_bytes(950, 1000, 0.4) == 190


def test_best_hits_per_byte_come_first_and_a_renewal_adds_nothing() -> None:
    big = WarmingCandidate("ohlcv:A", "ohlcv", 0.9, "", "r1")
    small = WarmingCandidate("quote:A", "quote", 0.5, "", "r1")
    there = WarmingCandidate("quote:B", "quote", 0.1, "", "r1", size_bytes=400)
    other = WarmingCandidate("quote:C", "quote", 0.4, "", "r2")
    taken, left = choose_candidates(
        [big, small, there, other], {"r1": 500, "r2": 100}, 1000, {"ohlcv": 600, "quote": 400}
    )
    assert [one.candidate.key for one in taken] == ["quote:A", "quote:B"]
    assert {one.candidate.key: one.left_out for one in left} == {
        "quote:C": "no free memory on r2",
        "ohlcv:A": "no free memory on r1",
    }
    taken, left = choose_candidates([big, small], {"r1": UNLIMITED}, 999, {"ohlcv": 600, "quote": 400})
    assert [one.left_out for one in left] == ["the run's budget is used up"]


def test_batch_measures_first_and_takes_half_of_the_remaining_budget() -> None:
    taken = [
        WarmingChoice(WarmingCandidate(f"{kind}:{n}", kind, 0.5, ""), 100) for n in range(9) for kind in ("a", "b")
    ]
    assert [one.candidate.key for one in next_round(taken, 10_000, {"a": 100}, 5)] == ["b:0"]
    assert len(next_round(taken, 10_000, {"a": 100, "b": 100}, 5)) == 5
    assert len(next_round(taken, 600, {"a": 100, "b": 100}, 5)) == 3
    assert len(next_round(taken, 100, {"a": 100, "b": 100}, 5)) == 1
    assert next_round([], 100, {}, 5) == []


def test_budget_holds_and_no_better_key_is_skipped_despite_wrong_estimates() -> None:
    seed = choose_seed()
    dice = random.Random(seed)
    for _ in range(50):
        truth = {kind: dice.randint(50, 5000) for kind in ("price", "ohlcv", "news", "odd")}
        servers = [f"r{n}" for n in range(dice.randint(1, 4))]
        todo = {
            key: WarmingCandidate(key, dice.choice(list(truth)), dice.random(), "", dice.choice(servers))
            for key in map(str, range(dice.randint(0, 300)))
        }
        capacity = {server: dice.choice([UNLIMITED, dice.randint(0, 200_000)]) for server in servers}
        budget = left = dice.randint(0, 300_000)
        measured: dict[str, list[int]] = {}
        loaded: list[WarmingCandidate] = []
        while True:
            taken, others = choose_candidates(todo.values(), capacity, left, mean_sizes(measured))
            some = next_round(taken, left, mean_sizes(measured), 20)
            if not some:
                break
            for one in some:
                del todo[one.candidate.key]
                size = truth[one.candidate.kind]
                measured.setdefault(one.candidate.kind, []).append(size)
                left = left - size
                capacity[one.candidate.server] = capacity[one.candidate.server] - size
                loaded.append(one.candidate)
        # The first entry of an unmeasured kind may exceed its estimate, but only one entry per kind.
        assert left >= -sum(truth.values())
        assert all(free >= -sum(truth.values()) for free in capacity.values())
        assert len(others) == len(todo)
        for one in others:
            size = truth[one.candidate.kind]
            if one.candidate.kind in measured:
                assert size > left or size > capacity[one.candidate.server]
        assert budget - left == sum(truth[one.kind] for one in loaded)

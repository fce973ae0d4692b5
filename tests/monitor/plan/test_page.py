"""The page: small, without scripts, and users' text stays text."""

from tiering.model.watched import Series
from tiering.monitor.plan.alerts import judge
from tiering.monitor.plan.history import History, quantile_of
from tiering.monitor.plan.metrics import NUMBERS, shown
from tiering.monitor.plan.page import State, draw_page

EVIL = "<script>alert('x')</script>&"


def full_state():
    history, standings = History(looks_max=2000), {}
    for number in range(2500):
        values = {Series(one.name, EVIL if one.of else ""): 0.5 + number % 7 for one in NUMBERS}
        history.add(number * 15.0, values)
        standings = judge(standings, values, number * 15.0)
    return State(2499 * 15.0, values, standings, {}, {EVIL: 400.0}, tells=False), history


def test_text_of_others_stays_text_and_the_page_is_small():
    page = draw_page(*full_state())
    assert "<script" not in page
    assert "&lt;script&gt;" in page
    assert len(page.encode()) < 50_000
    assert "no data" in page
    assert "TIERING_NOTIFY_URLS" in page
    for number in NUMBERS:
        assert number.name == "silence" or number.name.replace("_", " ") in page


def test_what_nobody_told_is_named_and_not_zero():
    state = State(0.0, {Series("cache_hit_ratio"): 0.9}, {}, {}, {}, tells=True)
    page = draw_page(state, History())
    assert "all is well" in page
    assert "No data for: cache reads per second, response time p95" in page
    assert "90.0 %" in page


def test_history_forgets_the_oldest_and_keeps_gaps():
    history = History(looks_max=100)
    one, two = Series("a"), Series("b")
    for number in range(250):
        history.add(float(number), {one: float(number)} if number % 2 else {two: 1.0})
    assert len(history) <= 100
    assert history.since(one, 240.0) == [(number, number) for number in (241, 243, 245, 247, 249)]
    assert max(value for _, value in history.drawn(one, 10)) == 249
    assert quantile_of([(0, 1.0), (1, 3.0), (2, 2.0)], 0.95) == 3.0
    assert quantile_of([], 0.95) is None


def test_values_are_written_for_people():
    by_name = {number.name: number for number in NUMBERS}
    assert shown(by_name["cache_hit_ratio"], 0.8) == "80.0 %"
    assert shown(by_name["replication_lag"], 0.0021) == "2.1 ms"
    assert shown(by_name["data_freshness"], 200_000) == "2.31 days"
    assert shown(by_name["available_storage_space"], 3.2e9) == "3.2 GB"

"""The status page is small, has no scripts, and escapes untrusted text."""

from tiering.model.watched import Series
from tiering.monitor.plan.alerts import evaluate
from tiering.monitor.plan.history import History, quantile_of
from tiering.monitor.plan.metrics import METRICS, shown
from tiering.monitor.plan.page import State, render_page

EVIL = "<script>alert('x')</script>&"


def full_state():
    history, states = History(polls_max=2000), {}
    for number in range(2500):
        values = {Series(one.name, EVIL if one.of else ""): 0.5 + number % 7 for one in METRICS}
        history.add(number * 15.0, values)
        states = evaluate(states, values, number * 15.0)
    return State(2499 * 15.0, values, states, {}, {EVIL: 400.0}, has_channels=False), history


def test_page_escapes_untrusted_text_and_is_small():
    page = render_page(*full_state())
    assert "<script" not in page
    assert "&lt;script&gt;" in page
    assert len(page.encode()) < 50_000
    assert "no data" in page
    assert "TIERING_NOTIFY_URLS" in page
    for number in METRICS:
        assert number.name == "silence" or number.name.replace("_", " ") in page


def test_missing_metrics_are_listed_instead_of_shown_as_zero():
    state = State(0.0, {Series("cache_hit_ratio"): 0.9}, {}, {}, {}, has_channels=True)
    page = render_page(state, History())
    assert "no alerts" in page
    assert "No data for: cache reads per second, response time p95" in page
    assert "90.0 %" in page


def test_history_drops_the_oldest_polls_and_keeps_gaps():
    history = History(polls_max=100)
    one, two = Series("a"), Series("b")
    for number in range(250):
        history.add(float(number), {one: float(number)} if number % 2 else {two: 1.0})
    assert len(history) <= 100
    assert history.since(one, 240.0) == [(number, number) for number in (241, 243, 245, 247, 249)]
    assert max(value for _, value in history.downsample(one, 10)) == 249
    assert quantile_of([(0, 1.0), (1, 3.0), (2, 2.0)], 0.95) == 3.0
    assert quantile_of([], 0.95) is None


def test_values_are_formatted_with_units():
    by_name = {number.name: number for number in METRICS}
    assert shown(by_name["cache_hit_ratio"], 0.8) == "80.0 %"
    assert shown(by_name["replication_lag"], 0.0021) == "2.1 ms"
    assert shown(by_name["data_freshness"], 200_000) == "2.31 days"
    assert shown(by_name["available_storage_space"], 3.2e9) == "3.2 GB"

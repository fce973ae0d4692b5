"""An alert rings when its condition held for long enough, is told with what belongs to it, and is over once."""

from tiering.model.watched import Series
from tiering.monitor.plan.alerts import ALERTS, GAP_SECONDS, judge
from tiering.monitor.plan.metrics import BY_NAME, rates
from tiering.monitor.plan.notices import GATHER_SECONDS, Told, choose_news, written

POOL = Series("connection_pool_utilization", "postgresql/main")
KEY = ("ConnectionPoolFills", "postgresql/main")


def looks(*values, every=15.0, series=POOL):
    """Judge one look after the other; None: the store did not answer. Returns after each whether it rings."""
    standings, found = {}, []
    for number, value in enumerate(values):
        standings = judge(standings, {} if value is None else {series: value}, number * every)
        found.append(any(one.is_ringing for one in standings.values()))
    return found


def test_it_rings_after_its_time_and_not_for_a_moment():
    assert looks(*[0.9] * 21) == [False] * 20 + [True]
    assert not any(looks(*[0.9] * 15, 0.5, *[0.9] * 15))
    assert looks(*[0.9] * 21, 0.69)[-1] is False
    assert not any(looks(*[0.7] * 30)), "the limit itself is allowed"


def test_what_is_not_known_stands_for_a_while_and_is_never_zero():
    few = int(GAP_SECONDS // 15) - 1
    assert looks(*[0.9] * 21, *[None] * few)[-1]
    assert not looks(*[0.9] * 21, *[None] * (few + 2))[-1]


def test_a_ratio_of_little_traffic_says_nothing():
    for reads, rings in ((0.9, False), (1.0, True)):
        standings = {}
        values = {Series("cache_hit_ratio"): 0.1, Series("cache_reads_per_second"): reads}
        for number in range(30):
            standings = judge(standings, values, number * 15.0)
        assert any(one.is_ringing for one in standings.values()) == rings


def test_every_alert_is_of_a_number_and_says_what_to_do_first():
    for alert in ALERTS:
        assert alert.number in BY_NAME
        assert alert.first.endswith(".")
        assert alert.text.endswith(".")


def test_one_notice_for_what_belongs_together_one_more_and_one_when_it_is_over():
    told, notices = Told(), []
    standings = {}
    other = Series("silence", "redis")
    for number in range(4000):
        now = number * 15.0
        is_bad = 100 <= number < 3500
        standings = judge(standings, {POOL: 0.9 if is_bad else 0.1, other: 301.0 if is_bad else 0.0}, now)
        news, told = choose_news(standings, told, {}, now)
        if news:
            notices.append((now, news))
    firsts = [now for now, _ in notices]
    assert notices[0][1].ringing == (("StoreSilent", "redis"),)
    assert firsts[0] == 1500 + GATHER_SECONDS
    assert notices[1][1].ringing == (KEY,)
    assert notices[-1][1].over == (KEY, ("StoreSilent", "redis")), "both are over at once"
    again = [now for now, news in notices if ("StoreSilent", "redis") in news.ringing]
    assert {round(later - now) for now, later in zip(again, again[1:], strict=False)} == {4 * 3600 + 30}


def test_nobody_hears_of_what_is_silenced():
    standings = judge({}, {Series("silence", "redis"): 400.0}, 0.0)
    until = 1000.0
    news, told = None, Told()
    for now in range(0, 2000, 15):
        news, told = choose_news(standings, told, {"StoreSilent": until}, float(now))
        if news:
            break
    assert news is not None
    assert until <= now <= until + GATHER_SECONDS + 15
    title, body = written(news, standings)
    assert title == "StoreSilent"
    assert "(redis)" in body


def test_a_count_that_fell_began_anew():
    series = Series("evicted_keys", "redis-1")
    found = rates({series: 100.0}, {series: 30.0, Series("evicted_keys", "redis-2"): 7.0}, 10.0)
    assert found == {Series("eviction_rate"): 3.0}

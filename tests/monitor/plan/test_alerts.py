"""Alert evaluation and notifications: durations, gaps, grouping, repeats and silences."""

import re

from tiering.model.watched import Series
from tiering.monitor.plan.alerts import ALERTS, GAP_SECONDS, evaluate_rules
from tiering.monitor.plan.metrics import BY_NAME, counter_rates
from tiering.monitor.plan.notices import (
    GATHER_SECONDS,
    Notification,
    SentNotifications,
    choose_notification,
    format_notification,
)

POOL = Series("connection_pool_utilization", "postgresql/main")
KEY = ("ConnectionPoolFills", "postgresql/main")


def polls(*values, every=15.0, series=POOL):
    """Evaluate a series of polls (None: no response); return whether an alert fires after each."""
    states = {}
    found = []
    for number, value in enumerate(values):
        states = evaluate_rules(states, {} if value is None else {series: value}, number * every)
        found.append(any(one.is_firing for one in states.values()))
    return found


def test_alert_fires_only_after_its_duration():
    assert polls(*[0.9] * 21) == [False] * 20 + [True]
    assert not any(polls(*[0.9] * 15, 0.5, *[0.9] * 15))
    assert polls(*[0.9] * 21, 0.69)[-1] is False
    assert not any(polls(*[0.7] * 30)), "the limit itself is allowed"


def test_missing_value_keeps_the_alert_state_for_the_gap():
    few = int(GAP_SECONDS // 15) - 1
    assert polls(*[0.9] * 21, *[None] * few)[-1]
    assert not polls(*[0.9] * 21, *[None] * (few + 2))[-1]


def test_series_that_ends_while_every_store_responds_does_not_fire_later():
    """The archiver's slot is inactive until it connects, and then has no series."""
    states = evaluate_rules({}, {Series("replication_lag", "postgresql/main, slot tiering"): 70.0}, 0.0, True)
    assert states
    assert evaluate_rules(states, {}, 75.0, True) == {}


def test_ratio_alert_needs_minimum_traffic():
    for reads, fires in ((0.9, False), (1.0, True)):
        states = {}
        values = {Series("cache_hit_ratio"): 0.1, Series("cache_reads_per_second"): reads}
        for number in range(30):
            states = evaluate_rules(states, values, number * 15.0)
        assert any(one.is_firing for one in states.values()) == fires


def test_every_alert_has_a_metric_and_a_remedy():
    for alert in ALERTS:
        assert alert.metric in BY_NAME
        assert alert.remedy.endswith(".")
        assert alert.text.endswith(".")


def test_remedies_name_their_subject_and_repeat_nothing():
    crashed = Series("run_crashed", "sweep/all")
    others = (
        Series("run_failed", "expire/orders"),
        Series("backup_overdue", "mongodb/main"),
        Series("dataset_quarantines", "orders"),
    )
    states = evaluate_rules({}, dict.fromkeys((crashed, *others), 1.0), 0.0)
    _, body = format_notification(Notification(tuple(states)), states, {crashed: "The next run resumes its work."})
    assert set(re.findall("`((?:prefect|tiering) .*?)`", body)) == {
        "prefect deployment run sweep/all",
        "prefect deployment run expire/orders",
        "tiering backup mongodb",
        "tiering explain orders",
    }
    assert body.count("resumes") == 1


def test_notifications_are_grouped_repeated_and_resolved():
    sent = SentNotifications()
    notices = []
    states = {}
    other = Series("silence", "redis")
    for number in range(4000):
        now = number * 15.0
        is_bad = 100 <= number < 3500
        states = evaluate_rules(states, {POOL: 0.9 if is_bad else 0.1, other: 301.0 if is_bad else 0.0}, now)
        notification, sent = choose_notification(states, sent, {}, now)
        if notification:
            notices.append((now, notification))
    firsts = [now for now, _ in notices]
    assert notices[0][1].firing == (("StoreSilent", "redis"),)
    assert firsts[0] == 1500 + GATHER_SECONDS
    assert notices[1][1].firing == (KEY,)
    assert notices[-1][1].resolved == (KEY, ("StoreSilent", "redis")), "both resolve together"
    again = [now for now, notification in notices if ("StoreSilent", "redis") in notification.firing]
    assert {round(later - now) for now, later in zip(again, again[1:], strict=False)} == {4 * 3600 + 30}


def test_silenced_alert_is_notified_only_after_the_silence():
    states = evaluate_rules({}, {Series("silence", "redis"): 400.0}, 0.0)
    until = 1000.0
    notification = None
    sent = SentNotifications()
    for now in range(0, 2000, 15):
        notification, sent = choose_notification(states, sent, {"StoreSilent": until}, float(now))
        if notification:
            break
    assert notification is not None
    assert until <= now <= until + GATHER_SECONDS + 15
    title, body = format_notification(notification, states, {})
    assert title == "StoreSilent"
    assert "(redis)" in body


def test_counter_reset_counts_from_zero():
    series = Series("evicted_keys", "redis-1")
    found = counter_rates({series: 100.0}, {series: 30.0, Series("evicted_keys", "redis-2"): 7.0}, 10.0)
    assert found == {Series("eviction_rate"): 3.0}

"""Which expiries are unusual."""

from datetime import UTC, datetime, timedelta

import pytest

from tiering.lifecycle.plan.expiry import (
    ExpiryRun,
    arrived_overdue,
    expired_share,
    find_excess_expiries,
    update_retention,
)
from tiering.model import Policy, Unit
from tiering.model.recorded_retention import RecordedRetention
from tiering.policy.spans import parse_span

NOW = datetime(2026, 6, 15, tzinfo=UTC)
WEEKS = timedelta(weeks=2)


def runs(*units, every=1.0):
    """Runs that took these numbers of units, `every` days apart, the last one now."""
    return [
        ExpiryRun(NOW - timedelta(days=every * ago), n, 10 * n) for ago, n in reversed([*enumerate(reversed(units))])
    ]


@pytest.mark.parametrize(
    ("unit", "expiries"),
    [
        ("1d", runs(*[1] * 28)),
        ("4h", runs(*[6] * 28)),
        ("1y", runs(1)),
        ("1mo", runs(1, 1, every=28)),
        ("1d", runs(7, 7, 7, 7, every=7)),
        ("1d", runs(1, 4, every=4)),
        ("1d", runs(500, *[1] * 14)),
    ],
    ids=["daily", "hourly units", "one year", "monthly", "weekly runs", "after an outage", "two weeks after many"],
)
def test_units_that_expire_on_schedule_are_not_an_unusual_expiry(unit, expiries):
    assert not list(find_excess_expiries(expiries, parse_span(unit), WEEKS))


@pytest.mark.parametrize(
    ("unit", "expiries", "units"),
    [("1y", runs(2), 2), ("1y", runs(1, 1, 1, every=0.01), 3), ("1d", runs(*[2] * 10), 20), ("1d", runs(1, 1, 30), 32)],
)
def test_unusual_expiries_are_summed_over_the_runs_of_two_weeks(unit, expiries, units):
    found = next(find_excess_expiries(expiries, parse_span(unit), WEEKS))
    assert (found.at, found.units, found.row_count) == (expiries[0].at, units, 10 * units)


def test_the_expired_share_is_measured_in_rows_or_else_in_units():
    assert (
        expired_share(ExpiryRun(NOW, 1, 50), ExpiryRun(NOW, 9, 50))
        == expired_share(ExpiryRun(NOW, 5, 0), ExpiryRun(NOW, 5, 0))
        == 0.5
    )


def test_a_shorter_retention_becomes_the_usual_one_only_after_it_was_in_use():
    fifty, nine, five = map(parse_span, ("50y", "9y", "5y"))
    assert update_retention(None, five, NOW) == RecordedRetention(five), "the first run after an upgrade"
    assert update_retention(RecordedRetention(five), fifty, NOW) == RecordedRetention(fifty)
    assert update_retention(RecordedRetention(five), None, NOW) == RecordedRetention(None)
    for known in (
        RecordedRetention(None),
        RecordedRetention(fifty),
        RecordedRetention(fifty, five, NOW + timedelta(seconds=1)),
    ):
        assert update_retention(known, five, NOW) == known
    assert update_retention(RecordedRetention(fifty, five, NOW), five, NOW) == RecordedRetention(five)
    assert update_retention(RecordedRetention(fifty, nine, NOW), five, NOW) == RecordedRetention(nine)


@pytest.mark.parametrize(
    ("retention", "age_days", "is_overdue"),
    [("30d", 29, False), ("30d", 30, True), ("7d", 8, False), ("7d", 9, True), (None, 9000, False)],
)
def test_rows_arrived_overdue_if_they_left_the_hot_tier_past_their_retention_and_late(retention, age_days, is_overdue):
    policy = Policy("events", parse_span("7d"), None, None, retention and parse_span(retention))
    end = NOW - timedelta(days=age_days)
    assert arrived_overdue(policy, Unit("events", end - timedelta(days=1), end), NOW) == is_overdue

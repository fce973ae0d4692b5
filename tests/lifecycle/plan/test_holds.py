"""What a held range covers, at its exact bounds."""

from datetime import UTC, datetime, timedelta
from itertools import combinations

from tiering.lifecycle.plan.holds import DatasetHolds
from tiering.model import Span
from tiering.model.holds import Hold


def hour(number):
    return datetime(2020, 3, 1, tzinfo=UTC) + timedelta(hours=number)


def held(begin, end, unit_ends):
    return DatasetHolds((Hold("events", hour(begin), "a case", "counsel", hour(end)),), Span(days=1), unit_ends)


def test_a_unit_is_held_if_it_shares_an_hour_with_the_range():
    holds = held(2, 4, {})
    for begin, end in combinations(range(7), 2):
        shared_hours = set(range(begin, end)) & {2, 3}
        assert bool(holds.reason_between(hour(begin), hour(end))) == bool(shared_hours), (begin, end)


def test_a_copy_has_the_length_of_its_unit_even_if_its_key_lacks_the_minutes():
    holds = held(100, 101, {hour(18.5): hour(700)})
    assert holds.reason_for_copy(hour(18.5)) == "a case"
    assert holds.reason_for_copy(hour(18)) == "a case"
    assert holds.reason_for_copy(hour(0)) is None


def test_only_a_hold_on_the_dataset_covers_rows_without_a_time():
    assert held(0, 1, {}).reason_for_copy(None) is None
    whole = DatasetHolds((Hold("events", None, "a case", "counsel"),), Span(days=1), {})
    assert whole.reason_for_copy(None) == "a case"

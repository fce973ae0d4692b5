"""Units of existing partitions that are off the UTC grid, against a search through all of them."""

from datetime import UTC, datetime, timedelta
from itertools import combinations, pairwise

from hypothesis import given
from hypothesis import strategies as st

from tiering.lifecycle.plan.grid import UnitGrid, find_overlaps
from tiering.model import Span

INSTANTS = st.integers(0, 200).map(lambda n: datetime(2025, 1, 1, tzinfo=UTC) + n * timedelta(minutes=45))
RANGES = st.lists(INSTANTS, min_size=2, max_size=2, unique=True).map(lambda pair: tuple(sorted(pair)))


@given(st.sets(INSTANTS, max_size=8), INSTANTS)
def test_an_instant_is_in_the_unit_that_covers_it_or_in_one_that_begins_in_no_other(edges, instant):
    known = list(pairwise(sorted(edges)))[::2]
    begin, end = UnitGrid.of(Span(days=1), known).unit_at(instant)
    assert begin <= instant < end
    assert [one for one in known if one[0] <= instant < one[1] or one[0] <= begin < one[1]] in ([], [(begin, end)])


@given(st.sets(RANGES, max_size=6))
def test_every_range_that_overlaps_another_is_found(ranges):
    expected = {one for a, b in combinations(ranges, 2) if a[0] < b[1] and b[0] < a[1] for one in (a, b)}
    assert {one for pair in find_overlaps(ranges) for one in pair} == expected

"""Histogram percentiles are accurate to 5%, and the count of calls over one second is exact."""

import random

from hypothesis import given
from hypothesis import strategies as st

from tiering.access.plan.histogram import bucket_of, count_slower, quantile


@given(st.lists(st.floats(1e-5, 1e4), min_size=1, max_size=200), st.sampled_from([0.5, 0.95, 0.99]))
def test_percentile_is_accurate_to_five_percent(times, share):
    counts = {}
    for seconds in times:
        counts[bucket_of(seconds)] = counts.get(bucket_of(seconds), 0) + 1
    least = sorted(times)[max(0, -(-len(times) * share // 1).__int__() - 1)]
    found = quantile(counts, share)
    assert found is not None
    assert 0.95 < found / least < 1.051


def test_one_second_is_the_exact_slow_threshold():
    dice = random.Random(1)
    times = [dice.expovariate(1) for _ in range(10_000)] + [1.0, 0.9999999]
    counts = {}
    for seconds in times:
        counts[bucket_of(seconds)] = counts.get(bucket_of(seconds), 0) + 1
    assert count_slower(counts, 1.0) == sum(seconds >= 1 for seconds in times)
    assert quantile({}, 0.95) is None

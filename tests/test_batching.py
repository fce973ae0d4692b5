"""Batches keep every item in order, and stay within their limits."""

import random

import pytest

from tiering.model.batching import batched, batched_until, batched_within


@pytest.mark.parametrize("seed", range(20))
def test_batches_keep_all_values_in_order_and_within_their_limits(seed):
    dice = random.Random(seed)
    values = [dice.randbytes(dice.randrange(30)) for _ in range(dice.randrange(60))]

    by_count = list(batched(values, 7))
    within = list(batched_within(values, 25, 3))
    until = list(batched_until(values, 25, len))

    for batches in (by_count, within, until):
        assert all(batches)
        assert sum(batches, []) == values
    assert all(len(batch) == 7 for batch in by_count[:-1])
    assert all(len(batch) <= 3 for batch in within)
    assert all(len(b"".join(batch)) <= 25 for batch in within if len(batch) > 1)
    assert all(len(b"".join(batch)) >= 25 for batch in until[:-1])
    assert all(len(b"".join(batch[:-1])) < 25 for batch in until)

"""The search for a shared hash gives the same answer in memory and through two levels of files."""

import numpy as np
import pytest

from tests.support.seeds import choose_seed
from tiering.query.repeated_hashes import has_shared_hash


@pytest.mark.parametrize("chunk_rows", [50, 500, 50_000])
def test_only_a_hash_with_two_owners_is_found(tmp_path, chunk_rows):
    pairs = np.random.default_rng(choose_seed()).integers(2**64, size=(3000, 2), dtype=np.uint64)
    batches = [*np.array_split(pairs, 100), np.repeat(pairs[7:8], 1000, axis=0)]
    assert not has_shared_hash([], tmp_path, chunk_rows)
    assert not has_shared_hash(batches, tmp_path, chunk_rows)
    for row in (0, 7, 1500, 2999):
        other_owner = pairs[row : row + 1] ^ np.array([0, 1], np.uint64)
        assert has_shared_hash([*batches, other_owner], tmp_path, chunk_rows)

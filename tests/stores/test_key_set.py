"""A `KeySet` answers as a `set` does, wherever its keys are."""

import random

import pytest

from tests.support.seeds import choose_seed
from tiering.stores.key_set import MEMORY_BYTES, KeySet


@pytest.mark.parametrize("memory_bytes", [0, 100_000, MEMORY_BYTES])
def test_a_key_set_behaves_like_a_python_set_and_leaves_no_file(tmp_path, memory_bytes):
    dice = random.Random(choose_seed())
    key_set = KeySet(tmp_path, memory_bytes=memory_bytes)
    plain = set()
    assert not key_set
    for _ in range(5):
        keys = [dice.randbytes(dice.randrange(4)) for _ in range(700)]
        assert key_set & keys == plain.intersection(keys)
        key_set.update(keys)
        plain.update(keys)
    assert max(plain) in key_set
    assert len(key_set) == len(plain)
    assert sorted(key_set) == sorted(plain)
    assert set(key_set - KeySet(tmp_path, keys, memory_bytes)) == plain.difference(keys)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []

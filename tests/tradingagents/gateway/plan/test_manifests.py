"""The compact forms in a stub say exactly what they were made from."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta

import pytest
from bson import ObjectId

from tests.support.seeds import choose_seed
from tiering import errors
from tiering.tradingagents.gateway.plan.id_runs import entries_for, pack_ids, unpack_ids
from tiering.tradingagents.plan.originals import VersionReference
from tiering.tradingagents.stubs.plan.manifest import build_manifest, pack_manifest, unpack_manifest


def test_runs_of_ids_match_exactly_their_ids() -> None:
    chance = random.Random(choose_seed())
    for _ in range(30):
        first = chance.choice([0, 2**96 - 200, chance.getrandbits(90)])
        share = chance.choice([0.5, 0.99, 1])
        possible = [0, "a", *(ObjectId(f"{first + number:024x}") for number in range(200))]
        ids = [key for key in possible if chance.random() < share]
        entries = pack_ids(ids)
        assert list(unpack_ids(entries, ObjectId)) == ids
        assert [key for key in possible if set(entries) & set(entries_for([key]))] == ids


def test_a_manifest_comes_back_and_a_damaged_one_is_an_error() -> None:
    chance = random.Random(choose_seed())
    epoch = datetime(1970, 1, 1, tzinfo=UTC)
    for _ in range(50):
        refs = [
            VersionReference(
                chance.choice(["", "长", "1"]),
                epoch + timedelta(microseconds=chance.getrandbits(51)),
                chance.choice([""] * 9 + ["\n"]) + chance.randbytes(12).hex(),
                chance.randbytes(16).hex(),
                1,
                chance.choice([None, "somebody"]),
            )
            for _ in range(chance.randint(1, 9))
        ]
        saved = {ref: chance.getrandbits(51) for ref in refs[chance.randrange(2) :]}
        packed = pack_manifest(manifest := build_manifest(refs, saved))
        assert unpack_manifest(packed) == manifest
        assert manifest.without(refs[:3]) == build_manifest(refs[3:], saved)
        with pytest.raises(errors.CorruptCopy):
            unpack_manifest(packed[: chance.randrange(len(packed))])

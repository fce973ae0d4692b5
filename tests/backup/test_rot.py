"""Bit rot: a flipped byte in any kind of stored object fails a restore, and intact objects do not."""

from __future__ import annotations

import random
from pathlib import Path

from pydantic import SecretStr

from tests.suites.faults.recovery.rot import flip_steps
from tests.suites.faults.recovery.rot_world import open_rot_world
from tiering.embedded import Stack

SEED = 20261123
FLIPS = 40


def test_a_flipped_byte_of_every_kind_is_found_and_nothing_else(
    stack: Stack, redis_url: SecretStr, tmp_path: Path
) -> None:
    print(f"seed {SEED}")
    with open_rot_world(stack, tmp_path, SEED, redis=redis_url, is_small=True) as world:
        found = flip_steps(world, world.steps(), random.Random(SEED), FLIPS, print)
    assert found.flips == FLIPS
    assert len(found.kinds) > 20
    assert found.controls > FLIPS / 2
    assert not found.missed
    assert not found.alarms

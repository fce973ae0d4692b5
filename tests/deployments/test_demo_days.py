"""`python -m tests.deployments.test_demo_days DAYS SEED`: simulate the full demo on DAYS days out of three years.

Each day uses one of the critical times of day. `make faults` runs all days, and the test a random sample.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from random import Random

from tests.deployments.demo_simulation import DAYS, FIRST, check_story, instants
from tests.support.seeds import choose_seed


def play(days: int, seed: int) -> None:
    """Simulate the demo on this many different days."""
    dice = Random(seed)
    for number in sorted(dice.sample(range(DAYS), days)):
        now = dice.choice(instants(FIRST + timedelta(days=number)))
        try:
            check_story(now)
        except Exception as exc:
            exc.add_note(f"at {now:%F %H:%M}Z")
            raise


def test_demo_works_on_random_days() -> None:
    seed = choose_seed()
    play(10, seed)


if __name__ == "__main__":
    play(min(DAYS, int(sys.argv[1])), int(sys.argv[2]))
    print({"days": min(DAYS, int(sys.argv[1]))})

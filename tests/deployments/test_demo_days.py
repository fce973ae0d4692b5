"""`python -m tests.deployments.test_demo_days DAYS SEED`: the demo's story on so many different days of three years.

Each is played at one of the times of day that may matter. `make faults` plays all; a test a fifth, drawn anew.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from random import Random

import pytest

from tests.deployments.test_demo import DAYS, FIRST, check_story, instants
from tests.seeds import choose_seed

pytestmark = pytest.mark.slow


def play(days: int, seed: int) -> None:
    """Play the story on so many different days."""
    dice = Random(seed)
    for number in sorted(dice.sample(range(DAYS), days)):
        now = dice.choice(instants(FIRST + timedelta(days=number)))
        try:
            check_story(now)
        except Exception as exc:
            exc.add_note(f"at {now:%F %H:%M}Z")
            raise


def test_the_story_works_every_day() -> None:
    seed = choose_seed()
    play(DAYS // 5, seed)


if __name__ == "__main__":
    play(min(DAYS, int(sys.argv[1])), int(sys.argv[2]))
    print({"days": min(DAYS, int(sys.argv[1]))})

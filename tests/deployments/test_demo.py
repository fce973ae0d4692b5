"""The full demo works on any date: on the seeded units, the planner produces what the demo expects.

Tests the calendar's edge cases in three years; `test_demo_days.py` covers the other days.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta
from random import Random

import pytest

from deployments.demo import expectations
from deployments.demo.expectations import BARS, compute_expectations
from tests.deployments.demo_simulation import DAYS, FIRST, check_story, instants, policies

SEED = 20261218


def odd_days() -> list[datetime]:
    """The ends and beginnings of months, and the leap day with its neighbours."""
    days = [FIRST + timedelta(days=number) for number in range(DAYS)]
    return [day for day in days if 1 in (day.day, (day + timedelta(days=1)).day) or (day.month, day.day) == (2, 28)]


@pytest.mark.slow
def test_demo_works_on_calendar_edge_cases() -> None:
    dice = Random(SEED)
    for day in odd_days():
        check_story(dice.choice(instants(day)))


def test_policies_without_a_suitable_unit_are_reported() -> None:
    whole = policies()
    bars = whole.dataset(BARS)
    assert bars is not None
    never_cold = replace(bars, policy=replace(bars.policy, warm_to_cold=None, retention=None))
    changed = replace(whole, datasets=tuple(never_cold if d.name == BARS else d for d in whole.datasets))
    with pytest.raises(expectations.Impossible, match="market_bars become expired"):
        compute_expectations(changed, FIRST)

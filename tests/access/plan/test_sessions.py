"""User ranges have one slot each, are ordered and evenly filled, and move when the masters' load is uneven."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiering.access.plan.sessions import RANGES, group_ranges, hash_tags, plan_rebalance, range_of, user_key
from tiering.access.stores.cache.servers import slot_of as slot_of_key
from tiering.model.hash_slots import SLOTS, slot_of

MASTERS = ("a", "b", "c")


def test_the_mapping_never_changes() -> None:
    """Running systems depend on it to find their sessions."""
    assert (hash_tags()[0], hash_tags()[1], hash_tags()[255]) == ("021", "05x", "01b")
    assert user_key("session", "u-4711") == "session:{007}:u-4711"


def test_every_range_has_its_slot_in_order() -> None:
    slots = [slot_of(tag) for tag in hash_tags()]
    assert [slot * RANGES // SLOTS for slot in slots] == list(range(RANGES))
    assert slot_of_key(user_key("prefs", "u-1")) == slots[range_of("u-1")]


@pytest.mark.parametrize("form", ["{}", "u-{}", "user_{:08d}", "{:024x}"])
def test_users_fill_the_ranges_evenly(form: str) -> None:
    counts = Counter(range_of(form.format(number)) for number in range(50_000))
    assert len(counts) == RANGES
    assert max(counts.values()) < 1.5 * 50_000 / RANGES


def homes_of_three() -> list[str]:
    return [MASTERS[number * 3 // RANGES] for number in range(RANGES)]


def test_balanced_load_moves_nothing() -> None:
    assert plan_rebalance(homes_of_three(), [1.0] * RANGES, dict.fromkeys(MASTERS, 50.0)) == ()
    assert plan_rebalance(homes_of_three(), [0.0] * RANGES, dict.fromkeys(MASTERS, 0.0)) == ()
    assert plan_rebalance(["only"] * RANGES, [1.0] * RANGES, {"only": 5.0}) == ()


def test_new_master_gets_one_run_of_ranges_from_each() -> None:
    homes = homes_of_three()
    shifts = plan_rebalance(homes, [1.0] * RANGES, dict.fromkeys([*MASTERS, "d"], 0.0), 0.02)
    assert {shift.target for shift in shifts} == {"d"}
    assert 60 <= len(shifts) <= 66
    for shift in shifts:
        homes[shift.number] = shift.target
    assert len(group_ranges(homes)) <= 7


def test_new_master_is_preferred_among_idle_ones() -> None:
    loads = [10.0 if home == "c" else 0.0 for home in homes_of_three()]
    shifts = plan_rebalance(homes_of_three(), loads, dict.fromkeys([*MASTERS, "d"], 0.0))
    assert max(shifts, key=lambda shift: shift.number).target == "d"


@given(st.integers(0, 2**32))
def test_peak_load_never_increases(seed: int) -> None:
    dice = Random(seed)
    homes = dice.choices(MASTERS, weights=[dice.random() + 0.01 for _ in MASTERS], k=RANGES)
    loads = [dice.paretovariate(1) * dice.choice((0, 1)) for _ in range(RANGES)]
    others = {name: dice.choice((0, 100, 10_000)) * dice.random() for name in MASTERS}

    def totals(places: list[str]) -> dict[str, float]:
        found = dict(others)
        for place, load in zip(places, loads, strict=True):
            found[place] += load
        return found

    before = totals(homes)
    now = list(homes)
    for shift in plan_rebalance(homes, loads, others):
        assert homes[shift.number] == shift.source != shift.target
        now[shift.number] = shift.target
    after = totals(now)
    mean = sum(before.values()) / 3
    assert max(after.values()) <= max(before.values()) + 1e-6
    # If a master is still over the limit, no single move would help.
    busiest = max(after, key=after.__getitem__)
    idlest = min(after, key=after.__getitem__)
    if after[busiest] > mean * 1.1 + 1e-6:
        gap = after[busiest] - after[idlest]
        assert not any(now[n] == busiest and 1e-6 < loads[n] < gap - 1e-6 for n in range(RANGES))

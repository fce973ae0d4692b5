"""A key's features reflect all reads before a slot, and none after its start."""

from __future__ import annotations

import numpy as np
import pytest

from tiering.access.preload.plan.habits import FEATURES, SLOTS, Floats, ReadHabits

KEYS = 30
READERS = 5
LIFE = np.array([0, 1, 3, 48, 1] * 6)


def live(habits: ReadHabits, seed: int, days: int, slots: int = SLOTS) -> None:
    """Simulate random reads, plus keys 0 and 1 every day at 10:00. The last day stops after `slots` slots."""
    dice = np.random.default_rng(seed)
    for day in range(days):
        for slot in range(SLOTS if day < days - 1 else slots):
            count = dice.integers(6) if 54 <= slot < 90 else 0
            key = dice.integers(2, KEYS, count)
            reader = dice.integers(READERS, size=count)
            if slot == 60:
                key = np.append(key, [0, 1])
                reader = np.append(reader, [0, 0])
            habits.record_slot(slot, key, reader)
        if day < days - 1:
            habits.end_day(True)


def seen(habits: ReadHabits, slot: int, name: str) -> Floats:
    return habits.features(slot, True, LIFE)[:, FEATURES.index(name)]


@pytest.fixture
def habits() -> ReadHabits:
    made = ReadHabits(np.arange(KEYS) // 3, READERS)
    live(made, seed=1, days=8, slots=60)
    return made


def test_daily_habit_shows_before_its_slot(habits: ReadHabits) -> None:
    usual = seen(habits, 60, "same_slot")
    assert usual[0] == pytest.approx(1.0)
    assert usual[2:].max() < 0.8
    assert seen(habits, 59, "next_slot")[0] == pytest.approx(1.0)
    assert seen(habits, 100, "same_slot").max() == 0.0


def test_features_are_finite_in_every_slot(habits: ReadHabits) -> None:
    for slot in range(SLOTS):
        for is_open in (True, False):
            found = habits.features(slot, is_open, LIFE)
            assert found.shape == (KEYS, len(FEATURES))
            assert np.isfinite(found).all()


def test_features_have_no_side_effects_and_restored_state_is_equivalent() -> None:
    one, other = (ReadHabits(np.arange(KEYS) // 3, READERS) for _ in range(2))
    for habits in (one, other):
        live(habits, seed=2, days=4)
        habits.end_day(True)
    one.features(60, True, LIFE)
    restored = ReadHabits.from_arrays({name: array.copy() for name, array in one.arrays().items()})
    for habits in (restored, other):
        live(habits, seed=3, days=1, slots=70)
    assert (restored.features(70, True, LIFE) == other.features(70, True, LIFE)).all()

"""The monitor's state survives a restart, and a missing or corrupt file is ignored."""

import math
import random

import pytest

from tiering.model.watched import Series
from tiering.monitor.plan.alerts import GAP_SECONDS, evaluate_rules
from tiering.monitor.plan.history import DAY_SECONDS, PollHistory
from tiering.monitor.plan.notices import SentNotifications
from tiering.monitor.record import load_state, save_state

FULL = ("StorageFills", "/data 盘")
NOW = 2_000_000.0


@pytest.fixture
def file(tmp_path):
    """A saved state: 25 hours of polls with gaps, and one alert that was notified."""
    dice = random.Random(3)
    history = PollHistory(polls_max=8000)
    states = {}
    for number in range(6000):
        at = NOW - (5999 - number) * 15.0
        values = {Series("storage_utilization", FULL[1]): 0.9} | ({Series("late_runs"): 2.0} if number % 7 else {})
        history.add(at, {series: value + dice.random() / 100 for series, value in values.items()})
        states = evaluate_rules(states, values, at)
    save_state(tmp_path / "day.npz", history, states, SentNotifications({FULL: NOW - 60, ("NoLongerThere", ""): 1.0}))
    return tmp_path / "day.npz", history, states


def test_last_day_is_restored(file):
    path, before, states = file
    after = PollHistory()
    assert load_state(path, after, NOW + 30) == (states, SentNotifications({FULL: NOW - 60}))
    assert states[FULL].is_firing
    for series in before:
        assert after.values_since(series, 0) == before.values_since(series, NOW + 30 - DAY_SECONDS)
    after.add(NOW + 45, {Series("late_runs"): 1.0})
    assert after.values_since(Series("late_runs"), NOW + 40) == [(NOW + 45, 1.0)]
    assert not math.isnan(after.downsample(Series("storage_utilization", FULL[1]), 10)[-1][1])


def test_alert_state_is_dropped_after_a_long_pause(file):
    assert load_state(file[0], PollHistory(), NOW + GAP_SECONDS + 1)[0] == {}


def test_unreadable_file_is_ignored(file):
    path = file[0]
    whole = file[0].read_bytes()
    dice = random.Random(5)
    for _ in range(60):
        torn = bytearray(whole[: dice.randrange(len(whole))])
        for _ in range(dice.randrange(4) if torn else 0):
            torn[dice.randrange(min(len(torn), 2000))] = dice.randrange(256)
        path.write_bytes(torn)
        history = PollHistory()
        assert load_state(path, history, NOW) == ({}, SentNotifications())
        assert len(history) == 0
    path.unlink()
    assert load_state(path, PollHistory(), NOW) == ({}, SentNotifications())
    save_state(path / "no" / "such" / "place", PollHistory(), {}, SentNotifications())

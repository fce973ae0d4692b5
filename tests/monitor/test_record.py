"""What the monitor knows goes on after a restart; a file that is lost, torn or of others costs only the pictures."""

import math
import random

import pytest

from tiering.model.watched import Series
from tiering.monitor.plan.alerts import GAP_SECONDS, judge
from tiering.monitor.plan.history import DAY_SECONDS, History
from tiering.monitor.plan.notices import Told
from tiering.monitor.record import keep, recall

FULL = ("StorageFills", "/data 盘")
NOW = 2_000_000.0


@pytest.fixture
def file(tmp_path):
    """A day and an hour of looks with gaps, and an alert that people were told of."""
    dice, history, standings = random.Random(3), History(looks_max=8000), {}
    for number in range(6000):
        at = NOW - (5999 - number) * 15.0
        values = {Series("storage_utilization", FULL[1]): 0.9} | ({Series("late_runs"): 2.0} if number % 7 else {})
        history.add(at, {series: value + dice.random() / 100 for series, value in values.items()})
        standings = judge(standings, values, at)
    keep(tmp_path / "day.npz", history, standings, Told({FULL: NOW - 60, ("NoLongerThere", ""): 1.0}))
    return tmp_path / "day.npz", history, standings


def test_all_of_the_last_day_is_known_again(file):
    path, before, standings = file
    after = History()
    assert recall(path, after, NOW + 30) == (standings, Told({FULL: NOW - 60}))
    assert standings[FULL].is_ringing
    for series in before:
        assert after.since(series, 0) == before.since(series, NOW + 30 - DAY_SECONDS)
    after.add(NOW + 45, {Series("late_runs"): 1.0})
    assert after.since(Series("late_runs"), NOW + 40) == [(NOW + 45, 1.0)]
    assert not math.isnan(after.drawn(Series("storage_utilization", FULL[1]), 10)[-1][1])


def test_after_a_long_pause_an_alert_has_to_hold_anew(file):
    assert recall(file[0], History(), NOW + GAP_SECONDS + 1)[0] == {}


def test_a_file_that_cannot_be_read_is_no_trouble(file):
    path, whole = file[0], file[0].read_bytes()
    dice = random.Random(5)
    for _ in range(60):
        torn = bytearray(whole[: dice.randrange(len(whole))])
        for _ in range(dice.randrange(4) if torn else 0):
            torn[dice.randrange(min(len(torn), 2000))] = dice.randrange(256)
        path.write_bytes(torn)
        history = History()
        assert recall(path, history, NOW) == ({}, Told())
        assert len(history) == 0
    path.unlink()
    assert recall(path, History(), NOW) == ({}, Told())
    keep(path / "no" / "such" / "place", History(), {}, Told())

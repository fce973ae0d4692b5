"""Train a model of what is read next, with scikit-learn, and hold it against days that it has not seen.

The days are gone through once, in order: each key's features are what was known then, its label is whether it was read.
Does not: read a log or keep a model (access/preload/model.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import date

import numpy as np
from numpy.typing import NDArray

from tiering import errors
from tiering.access.preload.plan.habits import SLOTS, DayReads, Flags, Floats, Habits, Ints
from tiering.access.preload.plan.model import PROBABILITY_MIN, Model, Scores, is_absent, may_be_read, simple_rules

Lives = Callable[[date, int], Ints]
"""How many slots an entry of each key lives that is loaded on a day as a slot begins."""

LEARNING_DAYS = 5
"""Open days at the beginning that only form habits."""

HELD_OUT_DAYS = 2
DAYS_MIN = LEARNING_DAYS + 2 + 1 + HELD_OUT_DAYS
"""To form habits, to train, to calibrate, to judge."""

ROWS_MAX = 800_000
"""Keys at instants; about half of them are worth a look, and learned from."""

TREES, LEAVES, DEPTH = 80, 31, 8


class NothingToLearn(errors.PermanentError):
    """The log is too short, or nothing in it can be foreseen."""


def described(habits: Habits, day: DayReads, lives: Lives, slots: Sequence[int]) -> Iterator[tuple[Floats, Flags]]:
    """Go through a day; of some slots yield what was known of each key, and whether it was read while it lived."""
    following = _next_reads(day, len(habits.symbol_of))
    wanted = set(slots)
    for slot in range(SLOTS):
        if slot in wanted:
            life = lives(day.day, slot)
            features = habits.features(slot, day.is_open, life)
            chosen = may_be_read(features)
            yield features[chosen], (following[slot] < slot + life)[chosen]
        habits.note(slot, *day.within(slot))
    habits.end_day(day.is_open)


def _next_reads(day: DayReads, keys: int) -> NDArray[np.int16]:
    """For each slot and key, the slot of that day in which it is read next; a large number where it is not."""
    next_slots = np.full((SLOTS + 1, keys), 10 * SLOTS, np.int16)
    for slot in range(SLOTS - 1, -1, -1):
        next_slots[slot] = next_slots[slot + 1]
        next_slots[slot, day.within(slot)[0]] = slot
    return next_slots


def busy_slots(day: DayReads) -> list[int]:
    """The slots from the first to the last read of a day."""
    return list(range(int(day.slot[0]), int(day.slot[-1]) + 1)) if len(day.slot) else []


def fit(habits: Habits, days: Sequence[DayReads], lives: Lives, seed: int) -> tuple[Model, Scores]:
    """Train on all but the last open days, calibrate on the next, judge on the rest. `habits` has seen all days then.

    Raises:
        NothingToLearn: there are too few days on which the exchange was open, or nothing is read that lives.
    """
    opened = [day.day for day in days if day.is_open and len(day.slot)]
    if len(opened) < DAYS_MIN:
        cause = f"{len(opened)} trading days with reads are known, {DAYS_MIN} are needed"
        raise NothingToLearn("train", "preload", cause, "Let applications read through tiering.access for some days.")
    dice = np.random.default_rng(seed)
    begin, calibration, judged = opened[LEARNING_DAYS], opened[-HELD_OUT_DAYS - 1], opened[-HELD_OUT_DAYS]
    training: list[tuple[Floats, Flags]] = []
    calibrating: list[tuple[Floats, Flags]] = []
    judging: list[tuple[Floats, Flags]] = []
    rows = len(habits.symbol_of) * sum(len(busy_slots(day)) for day in days if begin <= day.day < calibration) / 2
    share = min(1.0, ROWS_MAX / max(rows, 1))
    for day in days:
        is_used = day.is_open and day.day >= begin
        slots = busy_slots(day) if is_used else []
        if day.day < calibration:
            slots = [slot for slot in slots if dice.random() < 0.5]
        for features, was_read in described(habits, day, lives, slots):
            if day.day < calibration:
                sample = dice.random(len(features)) < share
                training.append((features[sample], was_read[sample]))
            else:
                (calibrating if day.day < judged else judging).append((features, was_read))
    model = _trained(_joined(training), _joined(calibrating), seed)
    return model, compare(model, judging)


def _joined(parts: Sequence[tuple[Floats, Flags]]) -> tuple[Floats, Flags]:
    return np.concatenate([features for features, _ in parts]), np.concatenate([was_read for _, was_read in parts])


def _trained(training: tuple[Floats, Flags], calibrating: tuple[Floats, Flags], seed: int) -> Model:
    from sklearn.ensemble import HistGradientBoostingClassifier  # a second, paid by those who train
    from sklearn.isotonic import IsotonicRegression
    from threadpoolctl import threadpool_limits

    features, was_read = training
    if not 0 < was_read.mean() < 1 or not len(calibrating[0]):
        raise NothingToLearn("train", "preload", "no key was read again while it lived")
    with threadpool_limits(1):  # its threads wait for each other in a loop: on a busy machine that costs minutes
        trees = HistGradientBoostingClassifier(
            max_iter=TREES, learning_rate=0.15, max_leaf_nodes=LEAVES, max_depth=DEPTH, min_samples_leaf=100,
            early_stopping=False, random_state=seed,
        ).fit(features, was_read)  # fmt: skip
        sums = trees.decision_function(calibrating[0])
    rising = IsotonicRegression(y_min=0.0, y_max=1.0, out_of_bounds="clip").fit(sums, calibrating[1])
    arrays = {"scores": rising.X_thresholds_, "probabilities": rising.y_thresholds_}
    return Model.restored(exported(trees).arrays() | arrays)


def exported(trees: object) -> Model:
    """Write a fitted HistGradientBoostingClassifier as arrays; not yet calibrated."""
    nodes = [predictor[0].nodes for predictor in trees._predictors]  # type: ignore[attr-defined]
    width = max(map(len, nodes))
    shape = (len(nodes), width)
    own = np.tile(np.arange(width, dtype=np.int16), (len(nodes), 1))
    feature, threshold, value = np.zeros(shape, np.int16), np.zeros(shape), np.zeros(shape)
    left, right = own.copy(), own.copy()
    for place, tree in enumerate(nodes):
        split = np.flatnonzero(tree["is_leaf"] == 0)
        feature[place, split], threshold[place, split] = tree["feature_idx"][split], tree["num_threshold"][split]
        left[place, split], right[place, split] = tree["left"][split], tree["right"][split]
        value[place, : len(tree)] = tree["value"]
    base = np.array([float(trees._baseline_prediction.item())])  # type: ignore[attr-defined]
    line = np.linspace(-8.0, 8.0, 65)
    return Model(feature, threshold, left, right, value, base, line, 1 / (1 + np.exp(-line)))


def compare(model: Model, judging: Sequence[tuple[Floats, Flags]]) -> Scores:
    """Let the model and the two simple rules choose as many keys each, slot by slot, among those that are not there."""
    loads, hits = 0, np.zeros(3)
    for features, was_read in judging:
        absent = is_absent(features)
        features, was_read = features[absent], was_read[absent]
        sure = model.predict(features) > PROBABILITY_MIN
        count = int(sure.sum())
        loads += count
        hits[0] += was_read[sure].sum()
        for place, rule in enumerate(simple_rules(features), 1):
            hits[place] += was_read[np.argsort(-rule, kind="stable")[:count]].sum()
    return Scores(loads, *(float(hit / max(loads, 1)) for hit in hits))

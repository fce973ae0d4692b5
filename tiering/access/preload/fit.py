"""Train the preload model with scikit-learn, and evaluate it on held-out days.

The days are replayed once, in order. A key's features are what was known at the time; its label is whether it was read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import date

import numpy as np
from numpy.typing import NDArray

from tiering import errors
from tiering.access.preload.plan.habits import SLOTS, DayReads, Flags, Floats, Ints, ReadHabits
from tiering.access.preload.plan.model import (
    PROBABILITY_MIN,
    ModelScores,
    PreloadModel,
    is_absent,
    may_be_read,
    simple_rules,
)
from tiering.model.text import plural

Lives = Callable[[date, int], Ints]
"""(day, slot) → for each key, the TTL in slots of an entry loaded at the start of that slot."""

LEARNING_DAYS = 5
"""The first trading days, which only initialize the features."""

HELD_OUT_DAYS = 2
DAYS_MIN = LEARNING_DAYS + 2 + 1 + HELD_OUT_DAYS
"""The days needed to initialize, train, calibrate and evaluate."""

ROWS_MAX = 800_000
"""The limit on (key, slot) rows. About half of them pass `may_be_read` and are used for training."""

TREES, LEAVES, DEPTH = 80, 31, 8


class NothingToLearn(errors.PermanentError):
    """The read log is too short, or has nothing predictable."""


def described(habits: ReadHabits, day: DayReads, lives: Lives, slots: Sequence[int]) -> Iterator[tuple[Floats, Flags]]:
    """Replay a day. For the given slots, yield each key's features and whether it was read within its TTL."""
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
    """For each slot and key, return the slot of its next read that day, or a large number if there is none."""
    next_slots = np.full((SLOTS + 1, keys), 10 * SLOTS, np.int16)
    for slot in range(SLOTS - 1, -1, -1):
        next_slots[slot] = next_slots[slot + 1]
        next_slots[slot, day.within(slot)[0]] = slot
    return next_slots


def busy_slots(day: DayReads) -> list[int]:
    """Return the slots from a day's first read to its last."""
    return list(range(int(day.slot[0]), int(day.slot[-1]) + 1)) if len(day.slot) else []


def fit(habits: ReadHabits, days: Sequence[DayReads], lives: Lives, seed: int) -> tuple[PreloadModel, ModelScores]:
    """Train, calibrate and evaluate on consecutive periods of trading days. Updates `habits` with all days.

    Raises:
        NothingToLearn: there are too few trading days, or no key is read again within its TTL.
    """
    opened = [day.day for day in days if day.is_open and len(day.slot)]
    if len(opened) < DAYS_MIN:
        cause = f"the read log covers {plural(len(opened), 'trading day')}, and {DAYS_MIN} are needed"
        raise NothingToLearn("train", "preload", cause, "Let applications read through tiering.access for some days.")
    rng = np.random.default_rng(seed)
    begin, calibration, held_out = opened[LEARNING_DAYS], opened[-HELD_OUT_DAYS - 1], opened[-HELD_OUT_DAYS]
    training: list[tuple[Floats, Flags]] = []
    calibrating: list[tuple[Floats, Flags]] = []
    evaluating: list[tuple[Floats, Flags]] = []
    rows = len(habits.symbol_of) * sum(len(busy_slots(day)) for day in days if begin <= day.day < calibration) / 2
    share = min(1.0, ROWS_MAX / max(rows, 1))
    for day in days:
        is_used = day.is_open and day.day >= begin
        slots = busy_slots(day) if is_used else []
        if day.day < calibration:
            slots = [slot for slot in slots if rng.random() < 0.5]
        for features, was_read in described(habits, day, lives, slots):
            if day.day < calibration:
                sample = rng.random(len(features)) < share
                training.append((features[sample], was_read[sample]))
            else:
                (calibrating if day.day < held_out else evaluating).append((features, was_read))
    model = _trained(_joined(training), _joined(calibrating), seed)
    return model, compare(model, evaluating)


def _joined(parts: Sequence[tuple[Floats, Flags]]) -> tuple[Floats, Flags]:
    return np.concatenate([features for features, _ in parts]), np.concatenate([was_read for _, was_read in parts])


def _trained(training: tuple[Floats, Flags], calibrating: tuple[Floats, Flags], seed: int) -> PreloadModel:
    from sklearn.ensemble import HistGradientBoostingClassifier  # deferred: the import takes a second
    from sklearn.isotonic import IsotonicRegression
    from threadpoolctl import threadpool_limits

    features, was_read = training
    if not 0 < was_read.mean() < 1 or not len(calibrating[0]):
        raise NothingToLearn("train", "preload", "no key was read again within its TTL")
    with threadpool_limits(1):  # its threads spin-wait for each other, which costs minutes on a busy machine
        trees = HistGradientBoostingClassifier(
            max_iter=TREES, learning_rate=0.15, max_leaf_nodes=LEAVES, max_depth=DEPTH, min_samples_leaf=100,
            early_stopping=False, random_state=seed,
        ).fit(features, was_read)  # fmt: skip
        sums = trees.decision_function(calibrating[0])
    rising = IsotonicRegression(y_min=0.0, y_max=1.0, out_of_bounds="clip").fit(sums, calibrating[1])
    arrays = {"scores": rising.X_thresholds_, "probabilities": rising.y_thresholds_}
    return PreloadModel.restored(exported(trees).arrays() | arrays)


def exported(trees: object) -> PreloadModel:
    """Convert a fitted HistGradientBoostingClassifier into an uncalibrated Model."""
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
    return PreloadModel(feature, threshold, left, right, value, base, line, 1 / (1 + np.exp(-line)))


def compare(model: PreloadModel, evaluating: Sequence[tuple[Floats, Flags]]) -> ModelScores:
    """Score the model against two baselines. In each slot, all three pick the same number of uncached keys."""
    loads, hits = 0, np.zeros(3)
    for features, was_read in evaluating:
        absent = is_absent(features)
        features, was_read = features[absent], was_read[absent]
        sure = model.predict(features) > PROBABILITY_MIN
        count = int(sure.sum())
        loads += count
        hits[0] += was_read[sure].sum()
        for place, rule in enumerate(simple_rules(features), 1):
            hits[place] += was_read[np.argsort(-rule, kind="stable")[:count]].sum()
    return ModelScores(loads, *(float(hit / max(loads, 1)) for hit in hits))

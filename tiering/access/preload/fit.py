"""Train the model that predicts which cache keys will be read, and evaluate it on days that it was not trained on.

The log of cache reads is replayed once, day by day. A key's features describe what was known at the time, and its label
is whether the key was then read. A scikit-learn gradient boosting model is trained on all but three days, calibrated on
one day, and evaluated on two.

The model is put to use only if 70% of the uncached keys that it predicted were read. Its predictions must also be
better than choosing the most frequently or most recently read keys.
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
    baseline_scores,
    is_likely_expired,
    may_be_read,
)
from tiering.model.text import plural

Lives = Callable[[date, int], Ints]
"""A function that returns each cache key's TTL if it were loaded on a given day, in a given ten-minute slot.

The TTLs are in ten-minute slots.
"""

LEARNING_DAYS = 5
"""The number of initial trading days that are used only to initialize the features."""

HELD_OUT_DAYS = 2
DAYS_MIN = LEARNING_DAYS + 2 + 1 + HELD_OUT_DAYS
"""The fewest trading days of logged reads needed to initialize, train, calibrate and evaluate a model."""

ROWS_MAX = 800_000
"""The limit on (key, slot) rows. About half of them pass `may_be_read` and are used for training."""

TREES = 80
LEAVES = 31
DEPTH = 8


class NothingToLearn(errors.PermanentError):
    """The log of cache reads is too short to train a preload model, or shows no predictable pattern."""


def replay_day(habits: ReadHabits, day: DayReads, lives: Lives, slots: Sequence[int]) -> Iterator[tuple[Floats, Flags]]:
    """Feed one day's logged reads into `habits`, and yield training samples for the ten-minute `slots`.

    Each sample is a candidate key's features, and whether the key was then read within its TTL.
    """
    next_reads = _next_reads(day, len(habits.symbol_of))
    wanted_slots = set(slots)
    for slot in range(SLOTS):
        if slot in wanted_slots:
            ttl_slots = lives(day.day, slot)
            features = habits.features(slot, day.is_open, ttl_slots)
            is_candidate = may_be_read(features)
            yield features[is_candidate], (next_reads[slot] < slot + ttl_slots)[is_candidate]
        habits.record_slot(slot, *day.reads_in_slot(slot))
    habits.end_day(day.is_open)


def _next_reads(day: DayReads, keys: int) -> NDArray[np.int16]:
    """For each slot and key, return the slot of its next read that day, or a large number if there is none."""
    next_slots = np.full((SLOTS + 1, keys), 10 * SLOTS, np.int16)
    for slot in range(SLOTS - 1, -1, -1):
        next_slots[slot] = next_slots[slot + 1]
        next_slots[slot, day.reads_in_slot(slot)[0]] = slot
    return next_slots


def busy_slots(day: DayReads) -> list[int]:
    """Return the slots from a day's first read to its last."""
    return list(range(int(day.slot[0]), int(day.slot[-1]) + 1)) if len(day.slot) else []


def fit(habits: ReadHabits, days: Sequence[DayReads], lives: Lives, seed: int) -> tuple[PreloadModel, ModelScores]:
    """Train, calibrate and evaluate on consecutive periods of trading days. Updates `habits` with all days.

    Raises:
        NothingToLearn: there are too few trading days, or no key is read again within its TTL.
    """
    open_days = [day.day for day in days if day.is_open and len(day.slot)]
    if len(open_days) < DAYS_MIN:
        cause = f"the read log covers {plural(len(open_days), 'trading day')}, and {DAYS_MIN} are needed"
        raise NothingToLearn("train", "preload", cause, "Let applications read through tiering.access for some days.")
    rng = np.random.default_rng(seed)
    begin = open_days[LEARNING_DAYS]
    calibration = open_days[-HELD_OUT_DAYS - 1]
    held_out = open_days[-HELD_OUT_DAYS]
    training_set: list[tuple[Floats, Flags]] = []
    calibration_set: list[tuple[Floats, Flags]] = []
    test_set: list[tuple[Floats, Flags]] = []
    rows = len(habits.symbol_of) * sum(len(busy_slots(day)) for day in days if begin <= day.day < calibration) / 2
    share = min(1.0, ROWS_MAX / max(rows, 1))
    for day in days:
        is_used = day.is_open and day.day >= begin
        slots = busy_slots(day) if is_used else []
        if day.day < calibration:
            slots = [slot for slot in slots if rng.random() < 0.5]
        for features, was_read in replay_day(habits, day, lives, slots):
            if day.day < calibration:
                sample = rng.random(len(features)) < share
                training_set.append((features[sample], was_read[sample]))
            else:
                (calibration_set if day.day < held_out else test_set).append((features, was_read))
    model = _train_model(_concat_samples(training_set), _concat_samples(calibration_set), seed)
    return model, score_model(model, test_set)


def _concat_samples(parts: Sequence[tuple[Floats, Flags]]) -> tuple[Floats, Flags]:
    return np.concatenate([features for features, _ in parts]), np.concatenate([was_read for _, was_read in parts])


def _train_model(training_set: tuple[Floats, Flags], calibration_set: tuple[Floats, Flags], seed: int) -> PreloadModel:
    from sklearn.ensemble import HistGradientBoostingClassifier  # deferred: the import takes a second
    from sklearn.isotonic import IsotonicRegression
    from threadpoolctl import threadpool_limits

    features, was_read = training_set
    if not 0 < was_read.mean() < 1 or not len(calibration_set[0]):
        raise NothingToLearn(
            "train", "preload", "no key was read again within its TTL, so the model has nothing to learn from"
        )
    with threadpool_limits(1):  # its threads spin-wait for each other, which costs minutes on a busy machine
        trees = HistGradientBoostingClassifier(
            max_iter=TREES, learning_rate=0.15, max_leaf_nodes=LEAVES, max_depth=DEPTH, min_samples_leaf=100,
            early_stopping=False, random_state=seed,
        ).fit(features, was_read)  # fmt: skip
        sums = trees.decision_function(calibration_set[0])
    calibrator = IsotonicRegression(y_min=0.0, y_max=1.0, out_of_bounds="clip").fit(sums, calibration_set[1])
    arrays = {"scores": calibrator.X_thresholds_, "probabilities": calibrator.y_thresholds_}
    return PreloadModel.from_arrays(export_trees(trees).arrays() | arrays)


def export_trees(trees: object) -> PreloadModel:
    """Convert a fitted HistGradientBoostingClassifier into an uncalibrated Model."""
    nodes = [predictor[0].nodes for predictor in trees._predictors]  # type: ignore[attr-defined]
    width = max(map(len, nodes))
    shape = (len(nodes), width)
    node_ids = np.tile(np.arange(width, dtype=np.int16), (len(nodes), 1))
    feature = np.zeros(shape, np.int16)
    threshold = np.zeros(shape)
    value = np.zeros(shape)
    left = node_ids.copy()
    right = node_ids.copy()
    for index, tree in enumerate(nodes):
        split = np.flatnonzero(tree["is_leaf"] == 0)
        feature[index, split] = tree["feature_idx"][split]
        threshold[index, split] = tree["num_threshold"][split]
        left[index, split] = tree["left"][split]
        right[index, split] = tree["right"][split]
        value[index, : len(tree)] = tree["value"]
    base = np.array([float(trees._baseline_prediction.item())])  # type: ignore[attr-defined]
    line = np.linspace(-8.0, 8.0, 65)
    return PreloadModel(feature, threshold, left, right, value, base, line, 1 / (1 + np.exp(-line)))


def score_model(model: PreloadModel, test_set: Sequence[tuple[Floats, Flags]]) -> ModelScores:
    """Score the model against two baselines. In each slot, all three pick the same number of uncached keys."""
    loads = 0
    hits = np.zeros(3)
    for features, was_read in test_set:
        absent = is_likely_expired(features)
        features = features[absent]
        was_read = was_read[absent]
        is_predicted = model.predict(features) > PROBABILITY_MIN
        count = int(is_predicted.sum())
        loads += count
        hits[0] += was_read[is_predicted].sum()
        for index, rule in enumerate(baseline_scores(features), 1):
            hits[index] += was_read[np.argsort(-rule, kind="stable")[:count]].sum()
    return ModelScores(loads, *(float(hit / max(loads, 1)) for hit in hits))

"""Which keys will be read next: what a prediction is, how a trained model makes it, and whether a model may be used.

A model is a few arrays: decision trees whose leaves add up, and the steps that turn the sum into a probability. So it
can be kept without anything that would have to be unpickled, and used without what trained it.
Does not: train (access/preload/fit.py), or remember what was read (access/preload/plan/habits.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tiering.access.preload.plan.habits import FEATURES, FREQUENCY, LIFE, RECENCY, Flags, Floats

PROBABILITY_MIN = 0.7
"""A key is loaded before anybody asks only when it is this likely to be read."""

LOADS_MIN = 100
"""Fewer keys than this, over all held-out days, tell nothing about a model."""


@dataclass(frozen=True, slots=True)
class Prediction:
    """A key of the cache that will probably be read while it lives, were it loaded now.

    Attributes:
        key: its text, as in Redis: `tech:600519:rsi`.
        probability: calibrated: of ten predictions with 0.8, eight come true.
    """

    key: str
    probability: float


@dataclass(frozen=True, slots=True)
class Model:
    """Trees as arrays, one row each; a node that is its own left child is a leaf.

    Attributes:
        feature, threshold: a node sends rows with `feature <= threshold` to the left.
        left, right: the numbers of its children.
        value: of a leaf.
        base: that all leaves are added to.
        scores, probabilities: of the sum, and what it means, in rising order; in between a straight line.
    """

    feature: NDArray[np.int16]
    threshold: NDArray[np.float64]
    left: NDArray[np.int16]
    right: NDArray[np.int16]
    value: NDArray[np.float64]
    base: NDArray[np.float64]
    scores: NDArray[np.float64]
    probabilities: NDArray[np.float64]

    def score(self, features: Floats) -> NDArray[np.float64]:
        """Add up the leaves that each row falls into."""
        flat, begins = features.ravel(), np.arange(len(features)) * features.shape[1]
        total = np.full(len(features), float(self.base[0]))
        for feature, threshold, left, right, value in zip(
            self.feature, self.threshold, self.left, self.right, self.value, strict=True
        ):
            node = np.zeros(len(features), np.int16)
            while True:
                below = flat.take(begins + feature.take(node)) <= threshold.take(node)
                following = np.where(below, left.take(node), right.take(node))
                if np.array_equal(following, node):
                    break
                node = following
            total += value.take(node)
        return total

    def predict(self, features: Floats) -> NDArray[np.float64]:
        """The probability that each row's key is read while it lives."""
        return np.interp(self.score(features), self.scores, self.probabilities)

    def arrays(self) -> dict[str, NDArray[Any]]:
        """What is to be kept of it."""
        return {field.name: getattr(self, field.name) for field in fields(self)}

    @classmethod
    def restored(cls, arrays: Mapping[str, NDArray[Any]]) -> Model:
        """Make a model from what `arrays` gave.

        Raises:
            ValueError: these are no trees over FEATURES: a node would lead nowhere.
        """
        made = cls(**{field.name: arrays[field.name] for field in fields(cls)})
        trees = (made.feature, made.threshold, made.left, made.right, made.value)
        nodes = made.feature.shape
        if len(nodes) != 2 or any(tree.shape != nodes for tree in trees) or len(made.scores) != len(made.probabilities):
            raise ValueError("arrays of different shapes")
        # Children come after their parents: so every row arrives somewhere.
        own = np.arange(nodes[1])
        is_leaf = (made.left == own) & (made.right == own)
        is_split = (made.left > own) & (made.right > own) & (made.left < nodes[1]) & (made.right < nodes[1])
        if not (is_leaf | is_split).all() or not ((made.feature >= 0) & (made.feature < len(FEATURES))).all():
            raise ValueError("nodes that lead nowhere")
        return made


def may_be_read(features: Floats) -> Flags:
    """Choose the rows whose keys may be read at all: most of what was ever read is forgotten."""
    week, since = features[:, FEATURES.index("read_270")], features[:, RECENCY]
    comes = features[:, FEATURES.index("who_returns")] + features[:, FEATURES.index("who_just_came")]
    is_promising: Flags = (week > 0.004) | (since < 60) | (comes > 0.05)
    return is_promising


def is_absent(features: Floats) -> Flags:
    """Choose the rows whose keys are probably no longer in the cache: to load one that is there gains nothing."""
    is_gone: Flags = features[:, RECENCY] > features[:, LIFE]
    return is_gone


@dataclass(frozen=True, slots=True)
class Scores:
    """How a model did on days that it was not trained on, beside the two simple rules, each choosing as many keys.

    Attributes:
        loads: keys that the model would have loaded, of those that were not there.
        model, frequency, recency: the share of the chosen keys that was then read.
    """

    loads: int
    model: float
    frequency: float
    recency: float


def simple_rules(features: Floats) -> tuple[Floats, Floats]:
    """Score rows by frequency (reads to be expected while the key lives), and by recency."""
    return features[:, FREQUENCY] * features[:, LIFE], -features[:, RECENCY]


def judge(scores: Scores) -> str:
    """Say why a model may not be used; empty: it may."""
    if scores.loads < LOADS_MIN:
        return f"it is sure of {scores.loads} keys only, where {LOADS_MIN} are the least to judge by"
    if scores.model < PROBABILITY_MIN:
        return f"of the keys that it is sure of, {scores.model:.0%} were read, not {PROBABILITY_MIN:.0%}"
    best, name = max((scores.frequency, "frequency"), (scores.recency, "recency"))
    if scores.model <= best:
        return f"{scores.model:.1%} of its keys were read, and {best:.1%} of as many chosen by {name}"
    return ""

"""The preload model: inference, and the rules for deploying a newly trained model.

A model is a few arrays: boosted decision trees, and a calibration curve from their sum to a probability. It can be
stored without pickle and evaluated without scikit-learn.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tiering.access.preload.plan.habits import FEATURES, FREQUENCY, LIFE, RECENCY, Flags, Floats
from tiering.model.text import plural

PROBABILITY_MIN = 0.7
"""A key is preloaded only if it is at least this likely to be read."""

LOADS_MIN = 100
"""The fewest predictions, over all held-out days, that are enough to evaluate a model."""


@dataclass(frozen=True, slots=True)
class KeyPrediction:
    """A cache key that is likely to be read within its TTL if it is loaded now.

    Attributes:
        key: The key's text in Redis, such as `tech:600519:rsi`.
        probability: The calibrated probability of a read, so that eight of ten predictions with 0.8 come true.
    """

    key: str
    probability: float


@dataclass(frozen=True, slots=True)
class PreloadModel:
    """Decision trees as arrays, one row per tree. A node that is its own left child is a leaf.

    Attributes:
        feature, threshold: a node sends rows with `feature <= threshold` to the left.
        left, right: the child node numbers.
        value, base: the leaf values, and the constant they are added to.
        scores, probabilities: the ascending points of the piecewise linear calibration curve.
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
        """Sum the leaf values of each row."""
        flat = features.ravel()
        begins = np.arange(len(features)) * features.shape[1]
        total = np.full(len(features), float(self.base[0]))
        for feature, threshold, left, right, value in zip(
            self.feature, self.threshold, self.left, self.right, self.value, strict=True
        ):
            node = np.zeros(len(features), np.int16)
            while True:
                below = flat.take(begins + feature.take(node)) <= threshold.take(node)
                next_node = np.where(below, left.take(node), right.take(node))
                if np.array_equal(next_node, node):
                    break
                node = next_node
            total += value.take(node)
        return total

    def predict(self, features: Floats) -> NDArray[np.float64]:
        """Return the probability that each row's key is read within its TTL."""
        return np.interp(self.score(features), self.scores, self.probabilities)

    def arrays(self) -> dict[str, NDArray[Any]]:
        """Return the arrays to persist."""
        return {field.name: getattr(self, field.name) for field in fields(self)}

    @classmethod
    def from_arrays(cls, arrays: Mapping[str, NDArray[Any]]) -> PreloadModel:
        """Rebuild a model from the result of `arrays`.

        Raises:
            ValueError: the arrays are not valid trees over FEATURES.
        """
        model = cls(**{field.name: arrays[field.name] for field in fields(cls)})
        trees = (model.feature, model.threshold, model.left, model.right, model.value)
        nodes = model.feature.shape
        if (
            len(nodes) != 2
            or any(tree.shape != nodes for tree in trees)
            or len(model.scores) != len(model.probabilities)
        ):
            raise ValueError("arrays of different shapes")
        # Children must follow their parents, so that every traversal ends.
        node_ids = np.arange(nodes[1])
        is_leaf = (model.left == node_ids) & (model.right == node_ids)
        is_split = (
            (model.left > node_ids) & (model.right > node_ids) & (model.left < nodes[1]) & (model.right < nodes[1])
        )
        if not (is_leaf | is_split).all() or not ((model.feature >= 0) & (model.feature < len(FEATURES))).all():
            raise ValueError("invalid tree nodes")
        return model


def may_be_read(features: Floats) -> Flags:
    """Return a mask of the keys with a realistic chance of being read. This excludes most keys ever seen."""
    week = features[:, FEATURES.index("read_270")]
    since = features[:, RECENCY]
    arrivals = features[:, FEATURES.index("who_returns")] + features[:, FEATURES.index("who_just_came")]
    is_promising: Flags = (week > 0.004) | (since < 60) | (arrivals > 0.05)
    return is_promising


def is_likely_expired(features: Floats) -> Flags:
    """Select the rows of `features` whose cache keys have probably expired. Only those keys are worth preloading."""
    is_expired: Flags = features[:, RECENCY] > features[:, LIFE]
    return is_expired


@dataclass(frozen=True, slots=True)
class ModelScores:
    """The precision of a model and of two baselines on held-out days, each choosing the same number of keys.

    Attributes:
        loads: how many uncached keys the model would have loaded.
        model, frequency, recency: the fraction of the chosen keys that was then read.
    """

    loads: int
    model: float
    frequency: float
    recency: float


def baseline_scores(features: Floats) -> tuple[Floats, Floats]:
    """Score rows by the two baselines: frequency (expected reads within the TTL) and recency."""
    return features[:, FREQUENCY] * features[:, LIFE], -features[:, RECENCY]


def rejection_reason(scores: ModelScores) -> str:
    """Return why a model must not be deployed, or an empty string."""
    if scores.loads < LOADS_MIN:
        return f"it predicted only {plural(scores.loads, 'key')}, and {LOADS_MIN} are needed to evaluate it"
    if scores.model < PROBABILITY_MIN:
        return f"{scores.model:.0%} of its predicted keys were read, below the required {PROBABILITY_MIN:.0%}"
    best, name = max((scores.frequency, "frequency"), (scores.recency, "recency"))
    if scores.model <= best:
        return f"{scores.model:.1%} of its predicted keys were read, against {best:.1%} of those chosen by {name}"
    return ""

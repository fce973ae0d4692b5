"""Tell which rows a checkpoint would hold later, by the rules of `policy/suites.py`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from tiering.policy.suites import Must, Rule

JUDGED = (Must.POSITIVE, Must.NON_NEGATIVE, Must.FINITE, Must.SHARE, Must.SCORE, Must.BETWEEN)
"""What one row alone can break, by its numbers."""


def broken(rules: Sequence[Rule], numbers: Mapping[str, Any]) -> list[tuple[Rule, Any]]:
    """List the rules that rows break, with the mask of those rows; `numbers` are arrays of floats, NaN for NULL."""
    found = []
    for rule in rules:
        columns = [numbers[name] for name in rule.columns if name in numbers]
        needed = rule.columns[:2] if rule.must is Must.BETWEEN else ()
        if rule.must in JUDGED and columns and numbers.keys() >= set(needed):
            mask = _breaks(rule.must, columns)
            if mask.any():
                found.append((rule, mask))
    return found


def _breaks(must: Must, columns: list[Any]) -> Any:
    with np.errstate(invalid="ignore"):
        if must is Must.BETWEEN:
            low, high, *others = columns
            tests = [low > high, *(one < low for one in others), *(one > high for one in others)]
        else:
            tests_of: dict[Must, Callable[[Any], Any]] = {
                Must.POSITIVE: lambda one: one <= 0,
                Must.NON_NEGATIVE: lambda one: one < 0,
                Must.FINITE: np.isinf,
                Must.SHARE: lambda one: (one < 0) | (one > 1),
                Must.SCORE: lambda one: (one < -1) | (one > 1),
            }
            tests = [tests_of[must](one) for one in columns]
    return np.logical_or.reduce(tests)

"""Count how long things took, in steps of a tenth: a percentile is right to 5 %, and counts of two clients add up."""

from __future__ import annotations

import math
from collections.abc import Mapping

RATIO = 1.1
STEP_MIN, STEP_MAX = -145, 145
"""From a microsecond to eleven days."""

_LOG = math.log(RATIO)


def step_of(seconds: float) -> int:
    """The step that a time belongs to; step 0 begins at one second."""
    if seconds <= 0:
        return STEP_MIN
    return min(max(math.floor(math.log(seconds) / _LOG + 1e-9), STEP_MIN), STEP_MAX)


def quantile(counts: Mapping[int, int], share: float) -> float | None:
    """Return the time that this share of all did not exceed; None where nothing was counted."""
    wanted = share * sum(counts.values())
    for step in sorted(counts):
        wanted -= counts[step]
        if wanted <= 0 < counts[step]:
            return float(RATIO ** (step + 0.5))
    return None


def count_slower(counts: Mapping[int, int], seconds: float) -> int:
    """Count what took at least so long; exact for one second."""
    return sum(count for step, count in counts.items() if step >= step_of(seconds))

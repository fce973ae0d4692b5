"""Estimate what a copy of a platform's database takes, from its sizes and from how fast it was just read."""

from __future__ import annotations

from dataclasses import dataclass

COPY_PER_SURVEY = 1.0
"""A copy takes about as long as a survey: most of both is reading. Measured: 76 s and 82 s for 60,000 bars."""

ROOM_PER_BYTE = 1.0
"""Bytes here for each byte of a document there. Measured: 0.7 for bars with their indexes, 1 for documents."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """What a copy will probably take.

    Attributes:
        seconds: on this machine, as busy as it is.
        size_bytes: in the hot tier.
    """

    seconds: float
    size_bytes: int


def estimate_copy(size_bytes: int, survey_seconds: float) -> Estimate:
    """Estimate a copy of so many bytes, which took so long to survey."""
    return Estimate(survey_seconds * COPY_PER_SURVEY, int(size_bytes * ROOM_PER_BYTE))

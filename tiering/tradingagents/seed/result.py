"""A data class that reports how much sample data `tiering seed` added to a dataset.

The class is kept apart from api.py so that it can be imported without loading any database driver.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SeedResult:
    """What seeding added to one dataset."""

    dataset: str
    units: int
    units_left_alone: int
    rows: int

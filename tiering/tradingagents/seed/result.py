"""The result of seeding. Unlike api.py, it imports no driver."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SeedResult:
    """What seeding added to one dataset."""

    dataset: str
    units: int
    units_left_alone: int
    rows: int

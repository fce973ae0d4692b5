"""Count the old rows that stay in the hot tier because they do not meet the dataset's `move_when` condition."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from tiering.model import Dataset, Reason, Residence, Span, Tier
from tiering.model.text import plural
from tiering.policy.spans import subtract_span


def describe_waiting(count: int) -> Reason:
    """Return the reason that `tiering plan` and `tiering explain` show for rows that wait."""
    return Reason("move_when", f"{plural(count, 'old row waits', 'old rows wait')} in the hot tier for `move_when`")


def summarize_waiting(
    dataset: Dataset, residences: Sequence[Residence], reference: datetime | None
) -> tuple[Reason, ...]:
    """Return a note with the number of rows that only `move_when` keeps from moving, if there are any.

    `reference` is the time up to which ages are measured.
    """
    count = sum(
        residence.waiting_count
        for residence in residences
        if residence.tier is not Tier.HOT or _has_age(residence, dataset.policy.hot_age, reference)
    )
    return (describe_waiting(count),) if count else ()


def count_waiting_past_retention(dataset: Dataset, residences: Sequence[Residence], reference: datetime | None) -> int:
    """Count the waiting rows that would have expired if they had moved. Rows under a legal hold would not have."""
    return sum(
        residence.waiting_count
        for residence in residences
        if _has_age(residence, dataset.policy.retention, reference) and not (residence.hold or residence.is_kept)
    )


def _has_age(residence: Residence, age: Span | None, reference: datetime | None) -> bool:
    return age is not None and reference is not None and residence.unit.end <= subtract_span(reference, age)

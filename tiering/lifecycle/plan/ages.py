"""Decide up to which time the age of a dataset's rows is measured."""

from __future__ import annotations

from datetime import datetime

from tiering.model import Dataset
from tiering.model.table_time import on_clock
from tiering.policy.spans import in_utc


def age_reference(dataset: Dataset, newest_row_at: datetime | None, now: datetime) -> datetime | None:
    """Return the time, on the dataset's clock, up to which ages are measured for moves.

    Without calendar ages, that is the time of the newest row unless it is in the future, and None without rows.
    """
    if dataset.ages_by_calendar:
        return on_clock(dataset, now)
    return _newest_row_reference(dataset, newest_row_at, now)


def expiry_reference(dataset: Dataset, newest_row_at: datetime | None, now: datetime) -> datetime | None:
    """Return the time, on the dataset's clock, up to which ages are measured for expiry."""
    return _newest_row_reference(dataset, newest_row_at, now)


def _newest_row_reference(dataset: Dataset, newest_row_at: datetime | None, now: datetime) -> datetime | None:
    return None if newest_row_at is None else min(on_clock(dataset, now), in_utc(newest_row_at))

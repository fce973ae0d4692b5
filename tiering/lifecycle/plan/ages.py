"""Decide up to which time the age of a dataset's rows is measured.

Moves can be undone, so with calendar ages they simply follow the clock. Expiry follows it only as far as the date is
*confirmed*, so that one wrong clock cannot delete rows. docs/decisions/0084-confirmed-date.md has the reasons.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from tiering.model import Dataset, Residence, Tier, Unit
from tiering.model.table_time import off_clock, on_clock
from tiering.model.text import format_time, plural
from tiering.policy.spans import in_utc, subtract_span

RELEASED_AT = datetime(2027, 1, 8, tzinfo=UTC)
"""A time at which this release existed. The present is no earlier, whatever a clock says."""

STEP_MAX = timedelta(days=35)
"""How far the database's clock may be past the confirmed time, and still be believed. A monthly run stays within it."""

SKEW_MAX = timedelta(hours=1)
"""How far the time of a run may be past the confirmed time, because two correct clocks differ slightly."""


_cutoff = lru_cache(maxsize=64)(subtract_span)  # thousands of time ranges share one cutoff


def age_reference(dataset: Dataset, newest_row_at: datetime | None, now: datetime) -> datetime | None:
    """Return the time, on the dataset's clock, up to which ages are measured for moves."""
    if dataset.ages_by_calendar:
        return on_clock(dataset, now)
    return newest_row_reference(dataset, newest_row_at, now)


def newest_row_reference(dataset: Dataset, newest_row_at: datetime | None, now: datetime) -> datetime | None:
    """Return the time of the newest row, or `now` on the dataset's clock if that is earlier. None without rows."""
    return None if newest_row_at is None else min(on_clock(dataset, now), in_utc(newest_row_at))


def is_past_retention(dataset: Dataset, unit: Unit, expiry_reference: datetime | None) -> bool:
    """Return whether the policy no longer keeps a time range. The reference is from `read_expiry_reference`."""
    retention = dataset.policy.retention
    return retention is not None and expiry_reference is not None and unit.end <= _cutoff(expiry_reference, retention)


def confirm_time(server_now: datetime, known_at: datetime) -> datetime:
    """Return the database's time if it is plausible, and otherwise `known_at`, a time that is known to have come."""
    return server_now if server_now <= known_at + STEP_MAX else known_at


def limit_to_confirmed(now: datetime, confirmed_at: datetime) -> datetime:
    """Return the time up to which a run at `now` may expire rows."""
    return now if now <= confirmed_at + SKEW_MAX else confirmed_at


def find_first_witness(
    dataset: Dataset, residences: Sequence[Residence], newest_row_at: datetime | None, server_now: datetime
) -> datetime:
    """Return the latest time that is known to have come, for an installation that has not confirmed any time yet.

    A row that is dated in the future proves nothing. Nor does the end of a time range, which a survey reports as the
    newest time once all rows have been moved.
    """
    times = [residence.unit.begin for residence in residences]
    if newest_row_at and all(newest_row_at != residence.unit.end for residence in residences):
        times.append(newest_row_at)
    instants = [off_clock(dataset, time) for time in times]
    return max([RELEASED_AT, *(instant for instant in instants if instant <= server_now)])


def list_overdue_units(
    dataset: Dataset, residences: Sequence[Residence], expiry_reference: datetime | None, calendar_time: datetime
) -> list[Residence]:
    """List the time ranges that would expire if ages were measured up to `calendar_time`, but otherwise do not."""
    retention = dataset.policy.retention
    if retention is None or expiry_reference is None or expiry_reference >= calendar_time:
        return []
    if not dataset.is_tiered or (dataset.has_rows and dataset.policy.hot_age is None):  # hot rows never expire
        return []
    expiring_until = subtract_span(expiry_reference, retention)
    overdue_until = subtract_span(calendar_time, retention)
    return [
        residence
        for residence in residences
        if expiring_until < residence.unit.end <= overdue_until
        and (residence.late_count or (residence.row_count and residence.tier is not Tier.EXPIRED))
        and not (residence.hold or residence.is_kept or residence.dropped_table)
    ]


def describe_held_back(
    dataset: Dataset, residences: Sequence[Residence], expiry_reference: datetime | None, now: datetime
) -> str:
    """Say which expiry an unconfirmed date holds back, and how to go on. Return "" if it holds back none."""
    reference = on_clock(dataset, now)
    if not dataset.ages_by_calendar or expiry_reference is None or expiry_reference >= reference:
        return ""
    units = list_overdue_units(dataset, residences, expiry_reference, reference)
    if not units and not dataset.tenant_retention:
        return ""
    subject = plural(len(units), "unit") if units else "rows by tenant"
    return (
        f"Cannot expire {subject} of {dataset.name}: the time {format_time(now)} is not confirmed, so ages count only "
        f"up to {format_time(off_clock(dataset, expiry_reference))}. HINT: If the later time is not the present, "
        "correct the clock or `--at`. Otherwise run `tiering confirm-date TODAY`, with today's date as YYYY-MM-DD."
    )

"""Decide which tenants have rows past their retention period, and which time ranges must be searched for those rows.

A tenant is identified by a hash of its ID, so that the ID never appears in a SQL statement, a log or Tiering's tables.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from hashlib import sha256
from itertools import pairwise
from math import ceil

from tiering.errors import PolicyError
from tiering.lifecycle.plan import SHARE_MAX
from tiering.model import Dataset, Residence, Span, Tier, Unit
from tiering.model.tenants import TenantIndex
from tiering.policy.spans import EARLIEST, merge_ranges, overlaps_any, parse_span, subtract_span

HASH_LENGTH = 24

SMALL_HOT_ROWS_MAX = 20_000
HOT_SEARCH_INTERVAL = timedelta(days=8)
"""How often a large hot table is searched again for expired rows. A small hot table is searched in every run.

Only a new search can find a row that the application has inserted with an old time.
"""

PIECE_ROWS = 5_000_000
PIECE_DUE_ROWS = 1_000_000
"""The maximum number of expired rows per delete. Their keys are held in memory, so larger sets are split by time."""


@dataclass(frozen=True, slots=True)
class TenantCutoffs:
    """For each tenant, the time before which its rows have expired.

    Attributes:
        ends: The cutoff of each tenant whose retention is shorter than the dataset's. Time ranges that end by then
            expire.
        invalid_count: The number of rows in the table of tenants that have no valid retention.
        longer_count: The number of rows there whose retention is longer than the dataset's.
    """

    ends: Mapping[str, datetime]
    invalid_count: int
    longer_count: int

    def select_due(self, tenants: Iterable[str], end: datetime) -> list[str]:
        """Return the tenants whose rows have expired in a time range that ends at `end`."""
        return [tenant for tenant in tenants if end <= self.ends.get(tenant, EARLIEST)]


@dataclass(frozen=True, slots=True)
class DueUnit:
    """A time range that contains rows past their tenant's retention period.

    Attributes:
        sudden_count: The number of rows that expire because a tenant's retention was shortened or because they arrived
            late, and not because time has passed.
    """

    unit: Unit
    row_count: int
    due_count: int
    sudden_count: int
    has_late_rows: bool = False

    def split(self) -> list[tuple[datetime, datetime]]:
        """Split the time range into equal parts that are each small enough for one delete."""
        count = ceil(max(self.row_count / PIECE_ROWS, self.due_count / PIECE_DUE_ROWS))
        length = self.unit.end - self.unit.begin
        return list(pairwise(self.unit.begin + length * number // count for number in range(count + 1)))


def hash_tenant(value: str) -> str:
    """Return the hash that identifies a tenant ID. search.py computes the same hash in SQL."""
    return sha256(value.encode()).hexdigest()[:HASH_LENGTH]


def dataset_cutoff(dataset: Dataset, reference: datetime) -> datetime:
    """Return the time before which all rows of the dataset expire, whichever tenant they belong to."""
    return subtract_span(reference, dataset.policy.retention) if dataset.policy.retention else EARLIEST


def find_cutoffs(dataset: Dataset, plans: Iterable[tuple[str, str | None]], reference: datetime) -> TenantCutoffs:
    """Compute each tenant's expiry cutoff from (tenant, plan or retention) pairs.

    If a tenant has several pairs, or in any other doubt, the longer retention applies.
    """
    assert dataset.tenant_retention is not None
    keep = dict(dataset.tenant_retention.keep)
    default_end = dataset_cutoff(dataset, reference)

    @cache
    def end_of(plan: str | None) -> datetime | None:
        if plan is None or (keep and plan not in keep):
            return default_end
        try:
            retention = keep[plan] if keep else parse_span(plan)
        except PolicyError:
            return None
        # Many applications write zero for "forever".
        return None if retention == Span() else subtract_span(reference, retention)

    ends: dict[str, datetime] = {}
    invalid_count = 0
    longer_count = 0
    for value, plan in plans:
        end = end_of(plan)
        if end is None:
            invalid_count += 1
            end = default_end
        elif end < default_end:
            longer_count += 1
        ends[value] = min(end, ends.get(value, end))
    shorter_ends = {hash_tenant(value): end for value, end in ends.items() if end > default_end}
    return TenantCutoffs(shorter_ends, invalid_count, longer_count)


def list_versions(residences: Sequence[Residence], now: datetime) -> dict[datetime, str]:
    """Return a version string for each time range, by its start. The string changes whenever rows may have been
    added.
    """
    hot_count = sum(residence.row_count for residence in residences if residence.tier is Tier.HOT)
    versions = {}
    for residence in residences:
        unit = residence.unit
        if residence.tier is not Tier.HOT:
            state = f"{residence.location} {unit.generation} {residence.row_count} {residence.late_count}"
        elif hot_count <= SMALL_HOT_ROWS_MAX:
            state = f"{now} {residence.row_count}"
        else:
            state = str((now - unit.end) // HOT_SEARCH_INTERVAL)
        versions[unit.begin] = f"{residence.tier} {unit.end:%F %H} {state}"
    return versions


def forget_stale_units(
    index: TenantIndex, units: Sequence[Unit], versions: Mapping[datetime, str], cutoffs: TenantCutoffs
) -> None:
    """Remove time ranges from the index of earlier searches if they have changed, or may now contain expired rows."""
    unit_ends = [EARLIEST, *sorted(unit.end for unit in units)]
    due_ranges = set()
    for tenant, (begin, end) in list(index.ranges.items()):
        due_end = unit_ends[bisect_right(unit_ends, cutoffs.ends.get(tenant, EARLIEST)) - 1]
        if begin < due_end:
            due_ranges.add((begin, min(end, due_end)))
            index.ranges[tenant] = due_end, end
        if not units or end <= max(due_end, units[0].begin):
            del index.ranges[tenant]
    merged_ranges = merge_ranges(due_ranges)
    index.versions = {
        unit.begin: versions[unit.begin]
        for unit in units
        if index.versions.get(unit.begin) == versions[unit.begin]
        and not overlaps_any(unit.begin, unit.end, merged_ranges)
    }


def has_only_lost_rows(before: Residence, after: Residence, due: DueUnit) -> bool:
    """Return whether the only change to a moved time range since it was searched is the deletion of its expired
    rows.
    """
    if Tier.HOT in (before.tier, after.tier) or before.late_count or after.late_count:
        return False
    was_merged = after.unit.generation > before.unit.generation + len(due.split())
    return not was_merged and after.row_count == due.row_count - due.due_count


def index_tenants(index: TenantIndex, unit: Unit, tenants: Iterable[str]) -> None:
    """Record in the index that these tenants have rows in the time range `unit`."""
    for tenant in tenants:
        begin, end = index.ranges.get(tenant, (unit.begin, unit.end))
        index.ranges[tenant] = min(begin, unit.begin), max(end, unit.end)


def explain_wait(dataset: Dataset, residence: Residence) -> str | None:
    """Return why no tenant's rows may be deleted from a time range yet, such as a legal hold. Return None if they may.

    The same reasons would also prevent the whole time range from expiring.
    """
    if residence.hold:
        return f"under legal hold: {residence.hold}"
    if residence.is_kept:
        return "`tiering untier` keeps it"
    if residence.quarantine:
        return "in quarantine"
    if dataset.wait_for_backup and (residence.backed_up_at or EARLIEST) < (residence.written_at or residence.unit.end):
        return "no backup contains it yet"
    return None


def explain_unusual(due_units: Sequence[DueUnit], residences: Sequence[Residence]) -> str | None:
    """Return a warning if too large a share of the dataset is suddenly due to expire, or None."""
    row_counts = {residence.unit.begin: residence.row_count for residence in residences}
    row_counts |= {due.unit.begin: due.row_count for due in due_units}  # counted, where the survey estimates
    share = sum(due.sudden_count for due in due_units) / max(1, sum(row_counts.values()))
    return f"the retention of tenants suddenly takes {share:.0%} of the dataset" if share > SHARE_MAX else None

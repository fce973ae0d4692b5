"""Check whether a missing row would have expired under its tenant's retention period.

`tiering repair` uses this to avoid restoring rows that were deleted on purpose.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime

from tiering.corrections.tenants import plan, search
from tiering.lifecycle import list_kept_ranges, read_holds
from tiering.lifecycle.plan import UnitGrid
from tiering.lifecycle.planning import read_expiry_reference, survey_dataset
from tiering.model import Dataset
from tiering.policy.spans import EARLIEST, overlaps_any
from tiering.stores.opening import Stores


def read_tenant_due_test(stores: Stores, dataset: Dataset, now: datetime) -> Callable[[str, datetime], bool]:
    """Return a function `is_due(tenant, time)` that says whether a row of that tenant and time is past its retention.

    The tenant is passed as text. Raises PermanentError if the table that lists the tenants cannot be used.
    """
    assert dataset.tenant_retention is not None
    residences, newest = survey_dataset(stores, dataset, is_routine=True)
    reference = read_expiry_reference(stores, dataset, residences, newest, now)
    if reference is None:
        return lambda _tenant, _at: False
    plans = search.read_plans(stores, dataset, dataset.tenant_retention)
    cutoffs = plan.find_cutoffs(dataset, plans, reference)
    grid = UnitGrid.of(dataset.unit, [(residence.unit.begin, residence.unit.end) for residence in residences])
    # Not from the residences: a unit that has lost all its rows has none.
    holds = read_holds(stores, dataset)
    kept_ranges = list_kept_ranges(stores, dataset)

    def is_due(tenant: str, at: datetime) -> bool:
        cutoff = cutoffs.ends.get(plan.hash_tenant(tenant), EARLIEST)
        if at >= cutoff:
            return False
        begin, end = grid.unit_at(at)
        return end <= cutoff and not holds.reason_between(begin, end) and not overlaps_any(begin, end, kept_ranges)

    return is_due

"""Check whether legal holds protect the rows that an erasure is about to delete.

An erasure counts rows per time range, so holds are compared with whole time ranges and not with single rows.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle import lock_dataset_holds
from tiering.lifecycle.plan import DatasetHolds, UnitGrid
from tiering.model import Dataset, Form
from tiering.policy.spans import unit_bounds
from tiering.stores.opening import Stores


def find_hold_reason(
    holds: DatasetHolds, dataset: Dataset, begin: datetime | None, grid: UnitGrid | None
) -> str | None:
    """Return the reason for the legal hold on the time range that starts at `begin`, or None if there is no hold.

    `grid` supplies the boundaries of the dataset's time ranges. It can be None for rows that have already been moved.
    """
    if begin is None or grid is None:
        return holds.reason_for_copy(begin)
    unit_begin, unit_end = grid.unit_at(begin)
    if dataset.form is Form.DOCUMENTS:  # they are counted by the policy's grid, whatever their units are
        unit_end = max(unit_end, unit_bounds(begin, dataset.unit)[1])
    return holds.reason_between(unit_begin, unit_end)


def require_no_hold(
    stores: Stores,
    ledger: Connection,
    dataset: Dataset,
    begins: Iterable[datetime | None],
    grid: UnitGrid | None = None,
) -> None:
    """Raise HeldError if a legal hold now protects any of the time ranges that start at `begins`.

    This catches holds that were placed after the erasure's search. No new hold can be placed until the transaction
    ends.
    """
    holds = lock_dataset_holds(stores, ledger, dataset)
    for begin in begins:
        if reason := find_hold_reason(holds, dataset, begin, grid):
            raise errors.HeldError(
                "erase",
                dataset.name,
                f"some of the person's rows have just been placed under legal hold: {reason}",
                "The erasure stopped at this point. To see the hold, run `tiering hold list`.",
            )

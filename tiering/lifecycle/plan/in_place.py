"""The limits within which a time range of an ordinary table is exported in place, instead of being moved in batches.

An export in place deletes all rows of the range in one transaction. That transaction holds their locks, and it cannot
pause for replicas, so its size is limited.
"""

from __future__ import annotations

from enum import StrEnum

from tiering.model import Dataset, Move
from tiering.model.text import format_bytes

ROWS_MAX = 500_000
WAITING_ROWS_MAX = 50_000
"""The most rows of a time range that may be waiting for `move_when`. The export's statements list these rows."""

WAL_BYTES_MAX = 600_000_000
WAL_PER_PLANNED_BYTE = 3
"""About what `estimate_worst_wal` gives for each byte of a time range, unless its rows are scattered over the table."""

SIZE_BYTES_MIN = 1 << 20
"""By default, smaller time ranges move in batches, which then cost almost nothing and cannot be spoiled by writes."""

DELETE_RECORD_BYTES = 64


class Route(StrEnum):
    """How the rows of an ordinary table leave it."""

    IN_PLACE = "in place"
    BATCHES = "batches"


def limit_wal(wal_budget: int | None) -> int:
    """Return the most WAL that the commit of an export in place may write."""
    return min(WAL_BYTES_MAX, wal_budget or WAL_BYTES_MAX)


def is_expected_to_fit(row_count: float, size_bytes: float, wal_budget: int | None) -> bool:
    """Return whether a time range is small enough to be exported in place, according to the table's statistics."""
    return row_count <= ROWS_MAX and size_bytes * WAL_PER_PLANNED_BYTE <= limit_wal(wal_budget)


def find_policy_obstacle(dataset: Dataset, *, is_one_database: bool) -> str:
    """Return why the policy or the settings keep a table's rows from being exported in place, or "" if they do not."""
    if dataset.route == "batches":
        return "the dataset sets `route: batches`"
    if not dataset.policy.skips_warm:
        return "the rows move to the warm tier, because the policy sets `hot_to_warm`"
    if not is_one_database:
        return "the ledger is in another database than the table"
    if dataset.children:
        return "the table has child tables"
    # The backup that lets rows leave the table may lack the newest. In the warm tier, they wait for another one.
    return "the dataset sets `wait_for_backup`" if dataset.wait_for_backup else ""


def find_size_obstacle(dataset: Dataset, move: Move, wal_budget: int | None) -> str:
    """Return why a time range is too small or too large to be exported in place, or "" if it is neither."""
    if move.size_bytes < SIZE_BYTES_MIN and dataset.route != "prefer_in_place":
        return f"the time range is smaller than {format_bytes(SIZE_BYTES_MIN)}"
    if move.row_count > ROWS_MAX:
        return f"the time range has more than {ROWS_MAX:,} rows"
    if not is_expected_to_fit(move.row_count, move.size_bytes, wal_budget):
        return f"one transaction might write more than {format_bytes(limit_wal(wal_budget))} of WAL"
    return ""


def estimate_worst_wal(row_count: int, value_bytes: int, page_bytes: int) -> int:
    """Return an upper estimate of the WAL that the commit of an export in place writes.

    Besides one record per row, it may log an image of each page. The values count twice: for the images of TOAST pages
    or for REPLICA IDENTITY FULL, and for the saved Parquet file.
    """
    return row_count * DELETE_RECORD_BYTES + page_bytes + 2 * value_bytes

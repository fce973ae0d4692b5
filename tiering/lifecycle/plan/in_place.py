"""The limits within which a time range of an ordinary table is exported in place, instead of being moved in batches.

An export in place deletes all rows of the range in one transaction. That transaction holds their locks, and it cannot
pause for replicas, so its size is limited.
"""

from __future__ import annotations

from enum import StrEnum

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


def estimate_worst_wal(row_count: int, value_bytes: int, page_bytes: int) -> int:
    """Return an upper estimate of the WAL that the commit of an export in place writes.

    Besides one record per row, it may log an image of each page. The values count twice: for the images of TOAST pages
    or for REPLICA IDENTITY FULL, and for the saved Parquet file.
    """
    return row_count * DELETE_RECORD_BYTES + page_bytes + 2 * value_bytes

"""Choose which Parquet files the scheduled integrity check of the files on S3 (the scrub) reads."""

from __future__ import annotations

from collections.abc import Sequence

from tiering.model import StorageClass

ARCHIVE_CLASSES = (StorageClass.GLACIER_IR, StorageClass.DEEP_ARCHIVE)
"""The S3 storage classes that are slow or expensive to read. Only the presence and size of their files is checked."""


def count_within_budget(sizes: Sequence[int], budget_bytes: float) -> int:
    """Return how many of the first files in `sizes` can be read without exceeding `budget_bytes`.

    The first file always counts, because a file larger than the budget would otherwise block all files after it.
    """
    total_bytes = 0
    for count, size in enumerate(sizes):
        total_bytes += size
        if count and total_bytes > budget_bytes:
            return count
    return len(sizes)

"""Choose an S3 storage class by age, and estimate how long a restore takes."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from tiering.model import Dataset, Span, StorageClass, Tier
from tiering.policy.spans import due_time, subtract_span

Ladder = Sequence[tuple[StorageClass, Span]]

CLASS_RANKS = {name: rank for rank, name in enumerate(StorageClass)}
"""The rank of each S3 storage class, from 0 for STANDARD up to the coldest class."""

RESTORE_HOURS = {"Standard": 12, "Bulk": 48}
"""The maximum duration of a restore from DEEP_ARCHIVE. Source: Amazon S3 User Guide, archive retrieval options."""

RESTORE_DAYS = 7
"""How long a restored object stays readable by default."""


def next_class(
    ladder: Ladder, current: StorageClass, end: datetime, reference: datetime | None
) -> tuple[StorageClass, datetime] | None:
    """Return the next S3 storage class for some objects and its due date, or None if there is no colder class.

    If several classes are due, the coldest is chosen, because each change costs one request per object.

    Args:
        ladder: The (class, age) pairs of the dataset's `storage` setting, in order.
        current: The objects' current class.
        end: The end of the objects' time range, from which their age is counted.
        reference: The time up to which ages are measured. If None, nothing is due.
    """
    colder_steps = [(name, span) for name, span in ladder if CLASS_RANKS[name] > CLASS_RANKS[current]]
    if not colder_steps:
        return None
    due_steps = [
        (name, span) for name, span in colder_steps if reference is not None and end <= subtract_span(reference, span)
    ]
    if due_steps:
        name, span = max(due_steps, key=lambda step: CLASS_RANKS[step[0]])
    else:
        name, span = min(colder_steps, key=lambda step: CLASS_RANKS[step[0]])
    return name, due_time(end, span)


def first_class(dataset: Dataset, end: datetime, now: datetime) -> StorageClass:
    """Return the S3 storage class in which a new Parquet file is uploaded.

    Changing the class creates a new version, and under Object Lock the old version cannot be deleted. A locked file
    therefore starts in the coldest class that is due and can be read immediately.
    """
    due_classes = [name for name, age in dataset.storage if dataset.lock and end <= subtract_span(now, age)]
    readable_classes = [name for name in due_classes if name is not StorageClass.DEEP_ARCHIVE]
    return readable_classes[-1] if readable_classes else StorageClass.STANDARD


def tier_of(storage_class: StorageClass) -> Tier:
    """Return the tier of files in a storage class: STANDARD is hot, STANDARD_IA is warm, the rest are cold."""
    return {StorageClass.STANDARD: Tier.HOT, StorageClass.STANDARD_IA: Tier.WARM}.get(storage_class, Tier.COLD)


def nearest_class(name: str) -> StorageClass:
    """Map an S3 storage class name to the nearest supported class.

    Other tools may have stored objects as INTELLIGENT_TIERING, ONEZONE_IA or GLACIER.
    """
    aliases = {"GLACIER": StorageClass.DEEP_ARCHIVE, "ONEZONE_IA": StorageClass.STANDARD_IA}
    return StorageClass(name) if name in CLASS_RANKS else aliases.get(name, StorageClass.STANDARD)


def restore_ready_at(asked_at: datetime, speed: str) -> datetime:
    """Return the time by which S3 promises to finish a restore from deep archive."""
    return asked_at + timedelta(hours=RESTORE_HOURS[speed])

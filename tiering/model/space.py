"""Data classes for the disk space that moving rows may use, is estimated to need, and has freed."""

from __future__ import annotations

from dataclasses import dataclass

from tiering.model.text import format_bytes

OPLOG_ENTRY_BYTES = 120
"""The estimated overhead in MongoDB's oplog for inserting or deleting one document.

It covers the `_id`, the collection's name and UUID, and a hash in Tiering's journal.
"""


@dataclass(frozen=True, slots=True)
class SpaceBudget:
    """Limits on the disk space and WAL that the moves of all datasets may use together. None means no limit.

    Attributes:
        disk_bytes: The limit for the extra copies of rows that moves create in the databases.
        wal_bytes: The limit for WAL or oplog that an archive or replica has not received yet. The default is half of
            the `max_slot_wal_keep_size` that `tiering doctor` recommends, so that no replication slot is invalidated.
    """

    disk_bytes: int | None = None
    wal_bytes: int | None = 4 * 10**9


@dataclass(frozen=True, slots=True)
class SpaceCost:
    """The bytes that moving rows adds to the databases (until the daily cleanup), to the WAL or oplog, and to S3."""

    extra_bytes: int = 0
    wal_bytes: int = 0
    lake_bytes: int = 0

    def __add__(self, other: SpaceCost) -> SpaceCost:
        return SpaceCost(
            self.extra_bytes + other.extra_bytes, self.wal_bytes + other.wal_bytes, self.lake_bytes + other.lake_bytes
        )


@dataclass(frozen=True, slots=True)
class ChildEstimate:
    """The estimated number and size of the child rows that will be moved with the planned parent rows."""

    dataset: str
    row_count: int
    size_bytes: int
    lake_bytes: int


@dataclass(frozen=True, slots=True)
class BudgetWait:
    """The reason why Tiering is postponing the moves that are due for a dataset.

    If `is_stalled` is true, the moves will not resume until an operator intervenes.
    """

    dataset: str
    unit_count: int
    text: str
    is_stalled: bool = False


@dataclass(frozen=True, slots=True)
class SpaceUsage:
    """What has happened to the database disk space that a dataset's moved rows used to occupy.

    Attributes:
        trash_bytes: The space still used by old copies, which are kept for undo until the cleanup job runs.
        reusable_bytes: The estimated space that is free for new rows, but still part of the database's files.
        returned_bytes: The space returned to the file system, by dropping partitions or by `tiering shrink`.
    """

    trash_bytes: int = 0
    reusable_bytes: int = 0
    returned_bytes: int = 0

    def __str__(self) -> str:
        trash, reusable, returned = map(format_bytes, (self.trash_bytes, self.reusable_bytes, self.returned_bytes))
        return f"{trash} in the trash, {reusable} reusable, {returned} returned"


@dataclass(frozen=True, slots=True)
class ShrinkStep:
    """A rewrite of one table or collection that returns its free space to the file system.

    Attributes:
        store: The database, "hot" or "warm".
        method: "pg_repack", "VACUUM FULL" or "compact".
        lock: A description of which operations are blocked during the rewrite.
        needed_bytes: The free disk space that the rewrite needs temporarily, not counting WAL.
    """

    store: str
    location: str
    method: str
    lock: str
    size_bytes: int
    reusable_bytes: int
    needed_bytes: int

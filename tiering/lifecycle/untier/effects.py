"""The interface through which `tiering untier` moves a time range of a table or a collection back to the hot tier.

The methods that make changes are called in the order in which they are defined.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import datetime
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.move_context import MoveContext
from tiering.model import Dataset, Fingerprint, Unit
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores

CopyToHot = Callable[[MoveContext, Connection, UnitRecord], AbstractContextManager[None]]
"""A context manager that puts a verified copy of a time range into the hot database.

Inside the `with` block, the caller removes the time range's Parquet file from the Iceberg table.
"""
CommitRecall = Callable[[CopyToHot], None]
"""A function that runs a `CopyToHot` in the transaction that removes the time range from Tiering's metadata.

It raises CommitConflict if the time range has changed since it was read.
"""


@dataclass(frozen=True, slots=True)
class Handover:
    """What `tiering untier` did with those rows of a time range that it could not put back.

    Attributes:
        withheld_count: The number of rows left behind because the table rejects them, their parent or their child.
    """

    problem: str = ""
    withheld_count: int = 0


class DocumentsWithheld(errors.PermanentError):
    """Raised when indexes of the hot collection reject `withheld_count` of the documents that are being moved back.

    The other documents are hot again, and the time range's warm or cold copy is kept.
    """

    withheld_count = 0


class UntierEffects(Protocol):
    """The database-specific steps of moving one time range back to the hot tier, implemented for PostgreSQL and
    MongoDB.

    In each method, `connection` is the open transaction in Tiering's metadata database.
    """

    def is_half_copied(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        """Return whether an interrupted `tiering untier` has copied only some of a time range's rows to the hot
        database.
        """

    def prepare_hot_store(self, stores: Stores, dataset: Dataset) -> None:
        """Prepare the hot database for the returning rows, or raise an error that says why it cannot take them."""

    def recall(self, stores: Stores, dataset: Dataset, old_copy: UnitRecord, actor: str, commit: CommitRecall) -> None:
        """Copy a warm or cold time range to the hot database. Do the work that needs no lock first, and pass the rest
        to `commit`.
        """

    def retire_warm_copy(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> None:
        """Take the time range's warm copy out of use, and keep it until the cleanup job deletes it."""

    def hand_over_rows(
        self, stores: Stores, dataset: Dataset, unit: Unit, now: datetime, actor: str
    ) -> dict[str, Handover]:
        """Make the returned rows visible to the application. Return the counts of rejected, removed and changed rows by
        dataset.
        """


def require_same_copy(old_copy: UnitRecord, present_copy: UnitRecord | None) -> None:
    """Raise CommitConflict if a delete or an erasure has replaced the stored copy that `tiering untier` is reading."""
    if present_copy != old_copy:
        raise errors.CommitConflict(
            "untier",
            old_copy.unit.name,
            "a delete or an erasure changed this time range while it was being read",
            RUN_AGAIN_HINT,
        )


def verify_returned_rows(unit: Unit, row_count: int, expected: Fingerprint, actual: Fingerprint) -> None:
    """Raise FingerprintMismatch unless the rows being moved back have the expected checksum and row count."""
    differences = list(expected.differences(actual))
    if actual.row_count != row_count:
        differences.append(f"the stored copy has {actual.row_count:,} rows, but Tiering recorded {row_count:,}")
    if differences:
        hint = (
            "Nothing was changed. Run `tiering fsck --deep`, and restore the stored copy of this time range from a "
            "backup."
        )
        cause = f"the rows that were read differ from the rows that were stored ({'; '.join(differences[:5])})"
        raise errors.FingerprintMismatch("untier", unit.name, cause, hint)

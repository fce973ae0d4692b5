"""Decide whether a buffered write that a crashed process left in its on-disk journal can still be applied.

Before a write is acknowledged, the journal records the *version* of the row that the write replaces. The version is
`xmin` in PostgreSQL, and a hash of the document in MongoDB. After a crash, the write is applied only if the row still
has that version (compare-and-swap). This detects changes made by any program, and needs no trigger or extra column.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.lifecycle.plan import keyed_hash

ABSENT = 0
OWN_ROW = -1
"""Special row versions.

ABSENT means that the row did not exist in the hot tier. OWN_ROW means that an earlier record of the same journal has
written the row since.
"""

CHANGED = "the row was changed after this write"
UNVERIFIED = "the row exists, and the journal does not show whether it is older than this write"
DELETED = "the row was deleted, or left the hot tier, after this write"
MOVED = "rows of its unit were moved or deleted after this write, and a later version may have been among them"
ERASED = "the person was erased after this write"
MAYBE_ERASED = "the row names no person, and one was erased after this write, so only its key is kept"


@dataclass(frozen=True, slots=True)
class WriteOrigin:
    """The state at the time a row was written to the journal, used to detect conflicts during a replay.

    Attributes:
        written_at: The Unix time of the write, by this host's clock.
        flushed: The number of the journal's last record that had reached the database by then.
        version: The version that the row had in the database. It is None if it is unknown, because the database
            did not respond.
    """

    written_at: float
    flushed: int = 0
    version: int | None = None


@dataclass(frozen=True, slots=True)
class PastErasure:
    """A past erasure of a person's data. `at` is its time on this host's clock."""

    at: float
    salt: bytes
    subject_hash: str


@dataclass(frozen=True, slots=True)
class PastRemoval:
    """A past move or delete that removed rows from the time range `[begin, end)`.

    `trash`, if not empty, says where the deleted rows are kept for undo.
    """

    at: float
    begin: datetime
    end: datetime
    trash: str


def find_conflict(origin: WriteOrigin, version: int, *, is_own: bool, is_old: bool) -> str:
    """Return why a buffered write from a crashed process must not be applied, or an empty string if it is safe.

    `version` is the row's current version. `is_own` means that an earlier journaled write created this version, and
    `is_old` means that the version is older than the journal's last flush.
    """
    if version == ABSENT:
        return DELETED if origin.version else ""
    if version == origin.version or is_own:
        return ""
    if origin.version is None:
        return "" if is_old else UNVERIFIED
    return CHANGED


def is_xid_before(xid: int, horizon: int) -> bool:
    """Return whether transaction `xid` is at or before `horizon`, modulo 2**32; False if `horizon` is 0 (unknown)."""
    return bool(horizon) and (horizon - xid) % 2**32 < 2**31


class ErasedPeople:
    """Detects journaled writes about people who were erased afterwards.

    Writes made after an erasure are not affected, because an ID may be used again.
    """

    def __init__(self, erasures: Sequence[PastErasure]) -> None:
        self.last_at = max((erasure.at for erasure in erasures), default=float("-inf"))
        self._salts = {erasure.salt for erasure in erasures}
        self._times = {erasure.subject_hash: erasure.at for erasure in sorted(erasures, key=lambda e: e.at)}

    def covers(self, names: Iterable[str], written_at: float) -> bool:
        """Return whether any person in `names` was erased at or after `written_at`."""
        return any(self._times.get(keyed_hash(salt, name), -1) >= written_at for name in names for salt in self._salts)

"""Decide whether a journaled write may still be applied, after its process has died.

Before a write is acknowledged, the journal records the *version* of the row that it replaces: `xmin` in PostgreSQL, and
a hash of the document in MongoDB. A replay is a compare-and-swap on it. That notices changes by any program, and needs
no trigger and no column.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.lifecycle.plan import keyed_hash

ABSENT = 0
OWN_ROW = -1
"""Versions: the hot tier had no such row; an earlier record of the same journal has written it since."""

CHANGED = "the row was changed after this write"
UNVERIFIED = "the row exists, and the journal does not show whether it is older than this write"
DELETED = "the row was deleted, or left the hot tier, after this write"
MOVED = "rows of its unit were moved or deleted after this write, and a later version may have been among them"
ERASED = "the person was erased after this write"
MAYBE_ERASED = "the row names no person, and one was erased after this write, so only its key is kept"


@dataclass(frozen=True, slots=True)
class WriteOrigin:
    """What was known when a row was accepted.

    Attributes:
        written_at: in seconds since 1970, on this host's clock.
        flushed: the journal's last record that was in the database by then.
        version: None if the database did not respond, or an earlier release wrote the record.
    """

    written_at: float
    flushed: int = 0
    version: int | None = None


@dataclass(frozen=True, slots=True)
class PastErasure:
    """An erasure, with its time on this host's clock."""

    at: float
    salt: bytes
    subject_hash: str


@dataclass(frozen=True, slots=True)
class PastRemoval:
    """A move or a delete that took rows out of a unit. `trash` has the deleted rows, unless it is empty."""

    at: float
    begin: datetime
    end: datetime
    trash: str


def find_conflict(origin: WriteOrigin, version: int, *, is_own: bool, is_old: bool) -> str:
    """Return why a write must be held back from a row that has this version now; empty if it may be applied.

    `is_own`: an earlier journaled write made the version. `is_old`: it is older than the journal's last flush.
    """
    if version == ABSENT:
        return DELETED if origin.version else ""
    if version == origin.version or is_own:
        return ""
    if origin.version is None:
        return "" if is_old else UNVERIFIED
    return CHANGED


def is_xid_before(xid: int, horizon: int) -> bool:
    """Return whether a transaction ID is not after another, modulo 2**32. A horizon of 0 is unknown."""
    return bool(horizon) and (horizon - xid) % 2**32 < 2**31


class ErasedPeople:
    """Recognizes the writes that an erasure covers: those before it, since an ID may be used again."""

    def __init__(self, erasures: Sequence[PastErasure]) -> None:
        self.last_at = max((erasure.at for erasure in erasures), default=float("-inf"))
        self._salts = {erasure.salt for erasure in erasures}
        self._times = {erasure.subject_hash: erasure.at for erasure in sorted(erasures, key=lambda e: e.at)}

    def covers(self, names: Iterable[str], written_at: float) -> bool:
        """Return whether one of these people was erased after a time."""
        return any(self._times.get(keyed_hash(salt, name), -1) >= written_at for name in names for salt in self._salts)

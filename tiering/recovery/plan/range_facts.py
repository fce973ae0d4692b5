"""What `tiering reconcile` knows about one time range, and the plan that it makes for it. See ranges.py."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from tiering.model.versions import Place, RangeHistory, Version


@dataclass(frozen=True, slots=True)
class Positions:
    """Where the databases of a dataset stand relative to the ledger, in numbers of high-water marks.

    Attributes:
        seen_below: The mark of a database that is ahead of the ledger, or else None. The versions before this mark
            have happened, although the ledger lacks them.
        hot_mark: The mark of the hot database if it lacks later changes, or else None.
        warm_mark: The same for the warm MongoDB database.
        ended_terms: The terms that this ledger has been through, and has reconciled since. A version of such a term
            that the ledger lacks was written by a replaced primary.
        is_complete: Whether every version before `seen_below` is known.
        is_rebuilding: Whether the ledger is new and no database has survived, so that the bucket is all there is.
    """

    seen_below: int | None = None
    hot_mark: int | None = None
    warm_mark: int | None = None
    ended_terms: range = range(0)
    is_complete: bool = False
    is_rebuilding: bool = False


class Rescue(Enum):
    """What the copies that were kept for undo can make of a time range whose current copy is missing."""

    NOTHING = auto()
    OLDER_ROWS = auto()
    SAME_ROWS = auto()


@dataclass(frozen=True, slots=True)
class RangeFacts:
    """The history of one time range, and the copies of its rows that exist.

    Attributes:
        history: The versions from the ledger, the bucket and the high-water marks.
        recorded: The tokens of the versions that the ledger has.
        files: The keys of the range's readable Parquet files.
        unknown_files: The key and move ID of each file that is neither in use nor in the trash, newest first.
        certified_rewrite: The key of the file that has exactly the other rows of the current file after erasures,
            according to their certificates. It is "" if no rows remained, and None if there is no such file.
        is_compacted: Whether a compacted file has the rows of the current file.
        saved_move_ids: The moves whose saved source rows exist. For a table, only those that the ledger does not know.
        saved_correction_ids: The deletes and updates whose saved rows exist, and that the ledger does not know.
        hot_rows: How many rows of the range the databases have outside its recorded copy.
        has_expired: Whether the range's retention is over, and no hold protects it.
        is_changing: Whether a correction was about to commit at the last mark, and its outcome is not recorded.
        was_hot_at_baseline: Whether the hot database is from before the range's first move, judging by its mark alone.
        may_substitute: False if a backup that cannot be reached now may have the current file.
    """

    positions: Positions
    history: RangeHistory
    recorded: frozenset[str]
    is_table: bool = True
    files: frozenset[str] = frozenset()
    unknown_files: tuple[tuple[str, int], ...] = ()
    certified_rewrite: str | None = None
    is_compacted: bool = False
    rescue: Rescue = Rescue.NOTHING
    saved_move_ids: frozenset[int] = frozenset()
    saved_correction_ids: frozenset[int] = frozenset()
    hot_rows: int = 0
    has_expired: bool = False
    is_changing: bool = False
    was_hot_at_baseline: bool = False
    may_substitute: bool = True

    @property
    def head(self) -> Version | None:
        """The ledger's newest version, which says where the range is now."""
        return next((version for version in reversed(self.history.versions) if version.token in self.recorded), None)


class Step(Enum):
    """What to do with the moved copy of a time range."""

    KEEP = auto()
    TAKE_FILE = auto()
    FROM_COMPACTED = auto()
    RESCUE = auto()
    """Undo moves until a complete old copy is reached. If that fails, fall back."""
    FALL_BACK = auto()
    """Use what the databases still have of the missing copy, and count the rows that they lack."""
    USE_WARM = auto()
    """Record the documents in the warm collection as the copy."""
    DROP = auto()
    """Record that the range has no moved rows."""
    EXPIRE = auto()
    REVERT_UNTIER = auto()


class Doubt(Enum):
    """Why the rows of a time range may be wrong after its plan has been applied."""

    MISSING = auto()
    """Rows were moved, and no copy of them is left."""
    OUTDATED = auto()
    """The copy lacks later changes."""
    SUBSTITUTE = auto()
    """The copy has later changes."""
    LATER_ROWS = auto()
    """All rows of the range are from after the restored time."""
    WAS_HOT = auto()
    """The rows were back in a hot tier that is lost, and the copy is from before that."""
    WAS_EXPIRED = auto()
    """The rows had expired or were discarded, but the policy keeps them."""
    UNRECORDED = auto()
    """The range has changed, and how is not recorded."""
    STALE = auto()
    """The restored warm collection has documents that were outdated even at its time."""
    RETURN_LOST = auto()
    """The hot database has lost rows that were given back to it, and they cannot be given back again."""
    RETURN_MOVED = auto()
    """Rows were given back to the hot tier and moved again, both after the restored time."""
    RETURN_INEXACT = auto()
    """Rows that are given back again may include some from after the restored time."""


@dataclass(frozen=True, slots=True)
class RangePlan:
    """How to bring one time range to the right version.

    Attributes:
        key: The Parquet file for TAKE_FILE.
        is_same_rows: Whether that file has the rows of the ledger's version.
        place: Where the right version is, or None if the history does not say.
        returned_move_ids: The moves whose saved rows go back, into the hot table or the warm collection.
        is_inexact: Whether the rows that this gives may be wrong even if their number is right.
        overrides_warm: Whether the saved rows and the file are newer than the documents in the warm collection.
        has_stale_warm: Whether the warm collection may have documents that were outdated even at its time.
        salvages_files: Whether documents that no tier has are taken from the unknown files.
        repeats: The undos, reopenings and untiers whose rows the hot database has lost.
        was_hot: Whether the hot database is from a time when the range had no moved rows, and so has its own rows.
        doubt, doubt_rows: What to report, and how many rows it concerns at least.
    """

    step: Step = Step.KEEP
    key: str = ""
    is_same_rows: bool = False
    place: Place | None = None
    returned_move_ids: frozenset[int] = frozenset()
    is_inexact: bool = False
    overrides_warm: bool = False
    has_stale_warm: bool = False
    salvages_files: bool = False
    repeats: tuple[Version, ...] = ()
    was_hot: bool = False
    doubt: Doubt | None = None
    doubt_rows: int = 1

    @property
    def needs_own_file(self) -> bool:
        """Whether a missing current file is worth fetching from a backup. A file that an erasure rewrote is not."""
        return self.doubt is not None or self.step not in (Step.TAKE_FILE, Step.DROP, Step.EXPIRE, Step.USE_WARM)

"""Describe operations that stopped partway through a dataset, and tell the user how to finish them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date, datetime
from enum import Enum, StrEnum, auto

from tiering.model.time_settings import TimeSettings

TimeSpan = tuple[datetime | None, datetime | None]
"""A half-open range of time. None means unbounded."""

ALL_TIME: TimeSpan = (None, None)


def enclose_spans(*spans: TimeSpan) -> TimeSpan:
    """Return the smallest range of time that contains all of these."""
    begins = [begin for begin, _ in spans if begin]
    ends = [end for _, end in spans if end]
    begin = min(begins, default=None) if len(begins) == len(spans) else None
    end = max(ends, default=None) if len(ends) == len(spans) else None
    return begin, end


class Staleness(Enum):
    """Why moved rows are out of step with their table, so that a read of them fails."""

    DELETE = auto()
    """A delete, a discard, an erasure or an undo of one has not finished."""
    UPDATE = auto()
    """An update or its undo has not finished."""
    MIGRATION = auto()
    """The table was migrated, and `tiering convert` has not finished."""
    DROP = auto()
    """The table was dropped."""
    CASCADE = auto()
    """They refer to a deleted row, and wait for the next run. A read leaves them out instead of failing."""


class WorkKind(StrEnum):
    """The operations that change a dataset one time range at a time, and that the user must resume if they are
    interrupted.
    """

    UPDATE = "update"
    UNDO_UPDATE = "undo"
    DELETE = "delete"
    CONVERSION = "conversion"
    ERASURE = "erasure"
    UNTIER = "untier"
    DISCARD = "discard"
    UNDO_DELETE = "undo_delete"
    UNDO_EXPIRY = "undo_expiry"
    UNDO_MOVE = "undo_move"
    CASCADE = "cascade"
    KEYS = "keys"


UNDO_KINDS = (WorkKind.UNDO_DELETE, WorkKind.UNDO_EXPIRY, WorkKind.UNDO_MOVE)
"""The undos that are identified by their command's arguments. The undo of an update shares the update's record."""


@dataclass(frozen=True, slots=True)
class UnfinishedWork:
    """An operation on a dataset, such as an update or a delete, that has started but not finished.

    Attributes:
        dataset: The dataset that the command named. For an erasure, this is a dataset that contains personal data.
        number: The ID of the update, delete, conversion or erasure. It is 0 if the operation has none.
        is_running: Whether a process is still working on it. If not, it was killed or cancelled, or has failed.
        digest: A hash that identifies the condition of a delete.
        begin, end: The date range of `tiering untier`. None means unbounded.
        arguments: The arguments of `tiering undo` that select the changes.
        move_ids: The moves that the undo of one time range has selected.
        times: The time zone and date style with which a delete began.
        span: The times of the rows that the operation adds, removes or changes. None if reads are right meanwhile.
        is_open_update: Whether this is the update or undo that the table's migration state describes.
    """

    kind: WorkKind
    dataset: str
    number: int = 0
    is_running: bool = False
    digest: str = ""
    begin: date | None = None
    end: date | None = None
    arguments: str = ""
    move_ids: tuple[int, ...] = ()
    times: TimeSettings | None = None
    span: TimeSpan | None = ALL_TIME
    is_open_update: bool = False

    @property
    def cause(self) -> str:
        """A message that says which operation was interrupted, and what state the rows may be in."""
        name = self.dataset
        number = self.number
        return {
            WorkKind.UPDATE: f"update {number} of {name} stopped halfway, so only some rows may have the new values",
            WorkKind.UNDO_UPDATE: f"the undo of update {number} of {name} has not restored all rows",
            WorkKind.DELETE: f"delete {number} from {name} stopped halfway, so only some of its rows may be gone",
            WorkKind.CONVERSION: f"only some moved rows of {name} are converted",
            WorkKind.ERASURE: f"erasure {number} has not finished, so {name} may still have rows of that person",
            WorkKind.UNTIER: f"an untier of {name} stopped halfway, so your application sees only some of its rows",
            WorkKind.DISCARD: f"a discard of {name} stopped halfway, so only some of its rows may be gone",
            WorkKind.UNDO_DELETE: f"the undo of a delete from {name} stopped halfway, so only some rows may be back",
            WorkKind.UNDO_EXPIRY: f"the undo of an expiry of {name} stopped halfway, so only some rows may be back",
            WorkKind.CASCADE: f"moved rows of {name} refer to a row that was deleted, and have yet to be deleted too",
            WorkKind.KEYS: f"some moved rows of {name} could not be read, so its constraints may not cover them",
            WorkKind.UNDO_MOVE: f"an undo of {name} stopped halfway, so only some of its changes may be undone",
        }[self.kind]

    @property
    def remedy(self) -> str:
        """A message that tells the user how to finish the interrupted operation, or how to abandon it if that is
        possible.
        """
        if self.kind in UNDO_KINDS:
            return f"To finish it, run `tiering undo {self.arguments}` before the undo window ends."
        bounds = ""
        if self.begin:
            bounds += f" --from {self.begin}"
        if self.end:
            bounds += f" --to {self.end}"
        untier = f"tiering untier {self.dataset}{bounds}"
        return {
            WorkKind.UPDATE: (
                "To finish it, run the update again with the same --set, --where, --reason and other options. "
                f"To abandon it, run `tiering undo --update {self.number}`."
            ),
            WorkKind.UNDO_UPDATE: f"To finish it, run `tiering undo --update {self.number}`.",
            WorkKind.DELETE: (
                "To finish it, run the delete again with exactly the same condition. "
                f"To abandon it, run `tiering undo --delete {self.number}`."
            ),
            WorkKind.CASCADE: (
                "The next run deletes them, unless they are under a legal hold. To do that now, run "
                f"`tiering run --dataset {self.dataset}`."
            ),
            WorkKind.KEYS: "Run `tiering install`, which tries again and says why a time range cannot be read.",
            WorkKind.CONVERSION: f"Run `tiering convert {self.dataset}` to finish the conversion.",
            WorkKind.ERASURE: (
                "To finish it, run `tiering erase --user ID --reason REASON` for the same person. "
                "An erasure cannot be abandoned."
            ),
            WorkKind.DISCARD: (
                f"To finish it, run `tiering discard {self.dataset} --reason REASON`. "
                f"To abandon it, run `tiering undo {self.dataset} --expired`."
            ),
            WorkKind.UNTIER: (
                f"To finish it, run `{untier}`. To abandon it, run `{untier} --resume-tiering`. That command "
                "tells you if a time range is only partly back, and must be finished first."
            ),
        }[self.kind]

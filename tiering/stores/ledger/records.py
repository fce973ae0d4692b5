"""Python classes for the rows of Tiering's metadata tables: moves, moved time ranges and old copies kept for undo.

`tiering/sql/ledger.sql` documents the columns.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any, TypedDict

from tiering.model import ColumnPrint, Fingerprint, State, StorageClass, Tier, Transition, Unit
from tiering.model.document_location import DocumentLocation, Side
from tiering.model.versions import Cause, Change
from tiering.stores.ledger import move_details
from tiering.stores.ledger.move_details import DetailsRecord, MoveDetails, Remedy, SupersededCopy
from tiering.upgrade.readers.fingerprints import read_fingerprint_version

OPEN_STATES = (State.PLANNED, State.SEALED, State.COPIED, State.VERIFIED, State.QUARANTINED)
STEPS = (State.PLANNED, State.SEALED, State.COPIED, State.VERIFIED, State.COMMITTED, State.RECLAIMED)

UNUSUAL_KEEP = timedelta(weeks=2)
"""How long to keep removed rows that an operator should review, such as those of an unusually large expiry."""


class TrashStore(StrEnum):
    """The system that holds an old copy of data. HOT and WARM are the PostgreSQL databases."""

    HOT = "hot"
    WARM = "warm"
    LAKE = "lake"
    DOCUMENTS = "documents"
    FILES = "files"


class MoveKind(StrEnum):
    """What a recorded move does. The value is stored in the column `kind` of `tiering.move`.

    A move from the hot tier is recorded as HOT_TO_WARM. It becomes HOT_TO_COLD when a lake file is recorded as its
    target.
    """

    HOT_TO_WARM = "hot-to-warm"
    HOT_TO_COLD = "hot-to-cold"
    WARM_TO_COLD = "warm-to-cold"
    MERGE = "merge"
    COMPRESS = "compress"
    ARCHIVE = "archive"
    EXPIRE = "expire"
    UNTIER = "untier"
    DELETE = "delete"
    UPDATE = "update"
    CONVERT = "convert"
    REOPEN = "reopen"

    @property
    def transition(self) -> Transition:
        """The broader type of move under which this kind is planned and reported."""
        return _TRANSITIONS[self]


_TRANSITIONS = {
    **{MoveKind(transition): transition for transition in Transition},
    MoveKind.HOT_TO_COLD: Transition.HOT_TO_WARM,
    MoveKind.UPDATE: Transition.CORRECTION,
    MoveKind.CONVERT: Transition.CORRECTION,
    MoveKind.REOPEN: Transition.CORRECTION,
}

_CAUSES = {
    MoveKind.HOT_TO_WARM: Cause.MOVE,
    MoveKind.HOT_TO_COLD: Cause.MOVE,
    MoveKind.WARM_TO_COLD: Cause.STORE,
    MoveKind.COMPRESS: Cause.STORE,
    MoveKind.ARCHIVE: Cause.STORE,
    MoveKind.EXPIRE: Cause.EXPIRE,
    MoveKind.UNTIER: Cause.UNTIER,
    MoveKind.DELETE: Cause.DELETE,
    MoveKind.UPDATE: Cause.UPDATE,
    MoveKind.CONVERT: Cause.CONVERT,
    MoveKind.REOPEN: Cause.REOPEN,
}


class _DetailsView[Record: DetailsRecord]:
    """An attribute of `MoveRecord` that parses one record from the move's JSON details when it is read."""

    def __init__(self, record_class: type[Record]) -> None:
        self._record_class = record_class

    def __get__(self, move: MoveRecord, owner: type) -> Record:
        return self._record_class.from_json(move.details.model_extra or {})


@dataclass(frozen=True, slots=True)
class MoveRecord:
    """One row of the table `tiering.move`: a piece of work on one time range of a dataset, and how far it has come."""

    move_id: int
    unit: Unit
    kind: MoveKind
    state: State
    source: str
    target: str
    details: MoveDetails
    row_count: int
    bytes_before: int
    bytes_after: int
    checkpoints_passed: int
    stage_seconds: Mapping[str, float]
    problem: str
    forced_because: str
    lease_epoch: int

    lake_file = _DetailsView(move_details.LakeFileDetails)
    partition = _DetailsView(move_details.PartitionDetails)
    merge = _DetailsView(move_details.MergeDetails)
    compression = _DetailsView(move_details.CompressionDetails)
    direct_export = _DetailsView(move_details.DirectExportDetails)
    documents = _DetailsView(move_details.DocumentDetails)
    class_change = _DetailsView(move_details.StorageClassDetails)
    expiry = _DetailsView(move_details.ExpiryDetails)
    correction = _DetailsView(move_details.CorrectionDetails)
    update = _DetailsView(move_details.UpdateDetails)
    reopen = _DetailsView(move_details.ReopenDetails)
    untier = _DetailsView(move_details.UntierDetails)

    def __str__(self) -> str:
        return f"{self.transition} {self.unit}"

    @property
    def transition(self) -> Transition:
        """The broader type of move under which this move is planned and reported."""
        return self.kind.transition

    @property
    def is_correction(self) -> bool:
        """Whether the move deletes, updates or converts rows on request, instead of moving them to another place."""
        return self.transition is Transition.CORRECTION

    @property
    def is_in_effect(self) -> bool:
        """Whether the move has changed its time range's stored copy, and has not been undone."""
        is_hot_only = self.is_correction and self.details.superseded is None
        return not (self.details.undone_generation or is_hot_only or self.state in OPEN_STATES)

    @property
    def final_transition(self) -> Transition:
        """The type of move under which this move is reported and undone. Every move to S3 counts as warm-to-cold."""
        return Transition.WARM_TO_COLD if self.kind is MoveKind.HOT_TO_COLD else self.transition

    @property
    def change(self) -> Change:
        """What the commit of this move records in the history of its time range."""
        kind = self.kind
        child_rows = tuple(self.direct_export.child_rows.items())
        if kind is MoveKind.MERGE:
            return Change(Cause.MERGE, self.move_id, added_count=self.details.checked_count, child_rows=child_rows)
        hot_mark = self.reopen.hot_mark_number if kind is MoveKind.REOPEN else 0
        return Change(_CAUSES[kind], self.move_id, hot_mark=hot_mark, child_rows=child_rows)

    def awaits(self, remedy: Remedy) -> bool:
        """Return whether this move is blocked by a problem that the `remedy` command may fix."""
        return self.details.remedy is remedy

    def has_reached(self, state: State) -> bool:
        """Return whether the move is at or past `state`; always False for a quarantined move."""
        return self.state in STEPS and STEPS.index(self.state) >= STEPS.index(state)


class MoveUpdate(TypedDict, total=False):
    """The fields of a move's record that a step may update, besides the state. `details` is merged into the stored
    JSON.
    """

    source: str
    target: str
    row_count: int
    bytes_before: int
    bytes_after: int
    checkpoints_passed: int
    problem: str
    details: DetailsRecord


@dataclass(frozen=True, slots=True)
class UnitRecord:
    """Says where the rows of one time range (a unit) are stored after leaving the hot tier. One row of
    `tiering.unit`.
    """

    unit: Unit
    tier: Tier
    location: str
    is_compressed: bool
    row_count: int
    size_bytes: int
    fingerprint: Fingerprint | None = None
    sha256: str = ""
    storage_class: StorageClass = StorageClass.STANDARD
    changed_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class TrashRecord:
    """An old copy of data that is kept for a while so that a change can be undone. One row of `tiering.trash`.

    Attributes:
        move_id: The move that replaced the copy, or 0 if no known move did.
        keep_until: If set, the cleanup job keeps the copy at least until this time, by the database server's clock.
    """

    trash_id: int
    move_id: int
    dataset: str
    begin: datetime
    store: TrashStore
    location: str
    size_bytes: int
    trashed_at: datetime
    keep_until: datetime | None = None

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> TrashRecord:
        """Convert a row of `tiering.trash` whose columns are in the order of the fields."""
        return cls(row[0], row[1], row[2], row[3], TrashStore(row[4]), *row[5:])

    @property
    def document_location(self) -> DocumentLocation | None:
        """The parsed location; None unless the copy is in MongoDB."""
        return DocumentLocation.parse(self.location) if self.store == TrashStore.DOCUMENTS else None

    @property
    def is_in_hot_mongo(self) -> bool:
        """Whether the copy is in the hot tier's MongoDB database."""
        location = self.document_location
        return location is not None and location.side is Side.HOT

    @property
    def is_warm_range(self) -> bool:
        """Whether this old copy consists of documents that are still in the warm MongoDB collection."""
        location = self.document_location
        return location is not None and location.is_warm_range(self.dataset)


def fingerprint_to_json(fingerprint: Fingerprint) -> dict[str, Any]:
    """Convert a row count and column checksums (a fingerprint) to JSON.

    The checksums are written in hex, because many JSON parsers read numbers as doubles.
    """
    columns = [[c.name, c.value_count, f"{c.hash_sum:016x}"] for c in fingerprint.columns]
    return {"version": fingerprint.version, "rows": fingerprint.row_count, "columns": columns}


def fingerprint_from_json(value: Mapping[str, Any] | None) -> Fingerprint | None:
    """Parse a row count and column checksums (a fingerprint) from JSON."""
    if value is None:
        return None
    columns = tuple(ColumnPrint(name, count, int(digits, 16)) for name, count, digits in value["columns"])
    return Fingerprint(value["rows"], columns, read_fingerprint_version(value))


def is_same_copy(record: UnitRecord | None, other: UnitRecord | None) -> bool:
    """Return whether two records of a time range refer to the same version in the same place. None means hot."""
    if record is None or other is None:
        return record is other
    return (record.unit, record.tier, record.location) == (other.unit, other.tier, other.location)


def superseding_details(record: UnitRecord) -> MoveDetails:
    """Return move details that describe the copy that the move replaces, so that an undo can restore its record."""
    fingerprint = fingerprint_to_json(record.fingerprint) if record.fingerprint else None
    copy = SupersededCopy(tier=record.tier, row_count=record.row_count, sha256=record.sha256, fingerprint=fingerprint)
    return MoveDetails(superseded=copy)

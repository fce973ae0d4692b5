"""Plan how to undo a unit's latest moves, using its move history and the old copies in the trash."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from tiering.model import Form, Tier, Transition
from tiering.model.buckets import is_object_url
from tiering.model.document_location import DocumentLocation, without_range
from tiering.model.trash_name import SHORT_TAG
from tiering.stores.ledger.records import OPEN_STATES, MoveKind, MoveRecord, TrashRecord, UnitRecord


class TrashRole(Enum):
    """What a trash item holds."""

    COPY = auto()
    """The whole unit as it was before the move."""
    LATE = auto()
    """Rows that the move took from the hot tier, or late documents that it took from the warm collection."""
    REPLACED = auto()
    """The older versions of documents that the move replaced."""
    RESULT = auto()
    """The whole unit as it was after the move: the table from which releases up to 0.4 rewrote a lake file."""
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class UndoPlan:
    """The moves of one unit to undo, and the trash from which its earlier state is restored.

    Attributes:
        present: the unit as the ledger has it now.
        moves: the moves that are undone, newest first.
        tier: where the unit is afterwards.
        copy: becomes the unit's copy. None if the unit becomes hot, stays expired, or keeps its warm documents.
        late: the trash items whose rows become late rows again, newest first.
        replaced: documents that return to the warm collection.
        is_missing: the present copy is missing or incomplete, and so is not relied on.
        lacks_late: the late rows of one of the merges have been swept, so their changes are lost.
    """

    present: UnitRecord
    moves: tuple[MoveRecord, ...] = ()
    tier: Tier = Tier.EXPIRED
    copy: TrashRecord | None = None
    late: tuple[TrashRecord, ...] = ()
    replaced: TrashRecord | None = None
    is_missing: bool = False
    lacks_late: bool = False

    @property
    def move(self) -> MoveRecord:
        """The oldest move that is undone: the one whose superseded copy returns."""
        return self.moves[-1]

    @property
    def items(self) -> list[TrashRecord]:
        """Every trash item that is needed."""
        return [item for item in (self.copy, *self.late, self.replaced) if item]

    @property
    def passes_delete(self) -> bool:
        """Whether the undo goes back past a delete, so that the restored copy predates it."""
        return any(move.is_correction for move in self.moves)

    def revived_deletes(self, form: Form) -> list[int]:
        """List the numbers of the deletes whose rows may reappear when the old copy is restored."""
        # Deleted documents in a returning lake file are hidden from readers.
        if form is Form.DOCUMENTS and self.tier is Tier.COLD:
            return []
        moves = self.moves
        # The result of a move already includes that move's changes.
        if self.copy and trash_role(self.copy, self.move) is TrashRole.RESULT:
            moves = moves[:-1]
        corrections = (move.correction for move in moves if move.is_correction)
        return sorted({correction.number for correction in corrections if not correction.is_undone})


def has_deleted_rows(location: str) -> bool:
    """Return whether a trash location is the table or collection in which a delete keeps the rows that it removed."""
    return bool(re.search(rf"_(m?\d+|{SHORT_TAG})_deleted$", without_range(location)))


def has_updated_rows(location: str) -> bool:
    """Return whether a trash location is the table in which an update keeps the old and the new values."""
    return bool(re.search(rf"^tier_trash\..*_(m\d+|{SHORT_TAG})_updated$", location))


def trash_role(item: TrashRecord, move: MoveRecord) -> TrashRole:
    """Classify one of a move's trash items, by the names that its transition gives them."""
    if item.store in ("lake", "files"):
        return TrashRole.COPY
    if has_deleted_rows(item.location) or has_updated_rows(item.location):
        return TrashRole.OTHER
    if item.store == "hot" or item.is_in_hot_mongo:
        return TrashRole.COPY if move.kind is MoveKind.HOT_TO_COLD else TrashRole.LATE
    if item.store == "warm":
        purpose = item.location.rpartition("_")[2]
        return {"stage": TrashRole.RESULT, "late": TrashRole.OTHER}.get(purpose, TrashRole.COPY)
    # What remains is in warm MongoDB. A location without a time range is a collection of replaced versions.
    if DocumentLocation.parse(item.location).span is None:
        return TrashRole.REPLACED
    if move.transition is Transition.MERGE:
        return TrashRole.LATE
    return TrashRole.OTHER if is_object_url(move.source) else TrashRole.COPY


def plan_undo(
    form: Form, record: UnitRecord, moves: Sequence[MoveRecord], trash: Sequence[TrashRecord]
) -> UndoPlan | None:
    """Plan the undo of a unit's last move, or of every expiry of an expired unit.

    Return None if the undo would lose rows or change nothing.

    A change of storage class, and a compression that left no copy, are undone together with the move before them. So
    is a delete whose rows have been given back. Any other delete ends the search: earlier copies still have its rows.

    Args:
        form: of the dataset.
        record: the unit's record.
        moves: all its moves.
        trash: those of its trash items that can be used.
    """
    plan = UndoPlan(record)
    for move in _move_history(record, moves):
        by_role = _trash_by_role(move, trash)
        if record.tier is Tier.EXPIRED and move.transition is not Transition.EXPIRE:
            break
        plan = replace(plan, moves=(*plan.moves, move), late=(*plan.late, *by_role[TrashRole.LATE]))
        if move.is_correction:
            if not move.correction.is_undone:
                return None
            continue

        # The copy from before a merge lacks the merged rows, so it can only return together with all of them.
        if by_role[TrashRole.COPY] and (
            move.transition is not Transition.MERGE or _has_all_late_rows(form, move, by_role)
        ):
            return _with_returning_copy(plan, by_role[TrashRole.COPY][0])
        if move.transition is Transition.HOT_TO_WARM:
            return replace(plan, tier=Tier.HOT) if plan.late else None
        if move.transition is Transition.MERGE:
            return _plan_merge_undo(form, plan, by_role)
        # The warm copy has been swept, and the trash of earlier moves is not used in its place.
        if move.transition is Transition.WARM_TO_COLD:
            return None
    return plan if plan.late else None


def _plan_merge_undo(form: Form, plan: UndoPlan, by_role: dict[TrashRole, list[TrashRecord]]) -> UndoPlan | None:
    """Plan the undo of a merge that replaced no whole copy: a merge into an expired unit or warm documents."""
    move = plan.move
    if not _has_all_late_rows(form, move, by_role):
        return None
    if _superseded_tier(move) is Tier.EXPIRED:
        return plan
    is_complete = bool(by_role[TrashRole.REPLACED]) or not move.merge.has_replaced_documents
    if form is Form.DOCUMENTS and plan.present.tier is Tier.WARM and is_complete:
        return replace(plan, tier=Tier.WARM, replaced=next(iter(by_role[TrashRole.REPLACED]), None))
    return None


def plan_rescue(
    form: Form, record: UnitRecord, moves: Sequence[MoveRecord], trash: Sequence[TrashRecord]
) -> UndoPlan | None:
    """Plan how to recover a unit whose current copy is missing, from the newest complete copy in the trash.

    Late rows from later moves are included if they are still in the trash. Return None if there is no complete copy.
    """
    plan = UndoPlan(record, is_missing=True)
    for move in _move_history(record, moves):
        if move.transition is Transition.EXPIRE:
            break
        by_role = _trash_by_role(move, trash)
        plan = replace(plan, moves=(*plan.moves, move))
        if by_role[TrashRole.RESULT]:
            return _with_returning_copy(plan, by_role[TrashRole.RESULT][0])
        plan = replace(plan, late=(*plan.late, *by_role[TrashRole.LATE]))
        if move.transition is Transition.MERGE and not by_role[TrashRole.LATE]:
            plan = replace(plan, lacks_late=True)
        if by_role[TrashRole.COPY]:
            return _with_returning_copy(plan, by_role[TrashRole.COPY][0])
        is_revival = _superseded_tier(move) is Tier.EXPIRED
        if by_role[TrashRole.LATE] and (move.transition is Transition.HOT_TO_WARM or is_revival):
            return replace(plan, tier=Tier.EXPIRED if is_revival else Tier.HOT)
    # A warm collection that went back in time still has the unit as it was before its merges.
    return replace(plan, tier=Tier.WARM) if plan.late and form is Form.DOCUMENTS and record.tier is Tier.WARM else None


def _superseded_tier(move: MoveRecord) -> Tier | None:
    return move.details.superseded.tier if move.details.superseded else None


def _move_history(record: UnitRecord, moves: Sequence[MoveRecord]) -> list[MoveRecord]:
    """List the committed moves that led to the present copy, newest first; none if something else has replaced it."""
    history: list[MoveRecord] = []
    generations = set()
    for move in sorted(moves, key=lambda move: -move.move_id):
        if generation := move.details.undone_generation:
            generations.add(generation)
            if move.kind is MoveKind.HOT_TO_COLD:
                break
        elif move.is_correction and move.details.superseded is None:
            continue  # it changed only the hot tier
        elif move.state not in OPEN_STATES:
            history.append(move)
            if move.transition is Transition.HOT_TO_WARM:
                break

    # If the last move or undo does not explain the unit's generation and tier, a reconciliation or another repair has
    # replaced the copy, and the trash of these moves does not lead back from it.
    if not history or record.unit.generation not in {history[0].unit.generation, *generations}:
        return []
    return history if _tier_after(history[0]) is record.tier else []


def _tier_after(move: MoveRecord) -> Tier:
    if move.transition is Transition.EXPIRE:
        return Tier.EXPIRED
    return Tier.COLD if is_object_url(move.target) else Tier.WARM


def _trash_by_role(move: MoveRecord, trash: Sequence[TrashRecord]) -> dict[TrashRole, list[TrashRecord]]:
    items = [item for item in trash if item.move_id == move.move_id]
    by_role = {}
    for role in TrashRole:
        by_role[role] = [item for item in items if trash_role(item, move) is role]
    return by_role


def _has_all_late_rows(form: Form, move: MoveRecord, by_role: dict[TrashRole, list[TrashRecord]]) -> bool:
    """Return whether the trash still has every late row of a merge."""
    if form is Form.TABLE:
        return bool(by_role[TrashRole.LATE])
    collections = move.documents.trash_collections
    return collections is not None and len(by_role[TrashRole.LATE]) == len(collections)


def _with_returning_copy(plan: UndoPlan, copy: TrashRecord) -> UndoPlan:
    return replace(plan, copy=copy, tier=Tier.COLD if copy.store == "lake" else Tier.WARM)

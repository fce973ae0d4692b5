"""Plan how to undo the latest moves of a time range, from its history and the old copies that were kept (the trash)."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from tiering.model import Form, Tier, Transition
from tiering.model.buckets import is_object_url
from tiering.model.document_location import DocumentLocation, without_range
from tiering.model.trash_name import SHORT_TAG
from tiering.model.versions import Cause, Place, Version
from tiering.stores.ledger.records import MoveKind, MoveRecord, TrashRecord, TrashStore, UnitRecord
from tiering.upgrade.readers.released_history import infer_move_history, is_result_table


class TrashRole(Enum):
    """What an old copy that was kept for undo contains, relative to the move that left it behind."""

    COPY = auto()
    """All rows of the time range as they were before the move."""
    LATE = auto()
    """Rows that the move took from the hot tier, or late documents that it took from the warm collection."""
    REPLACED = auto()
    """The older versions of documents that the move replaced."""
    RESULT = auto()
    """All rows of the time range as they were after the move."""
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class UndoPlan:
    """The moves of one time range to undo, and the saved old copies from which its earlier state is restored.

    Attributes:
        present: The record of where the time range is stored now.
        moves: The moves to undo, newest first.
        tier: The tier that the range will be in afterwards.
        copy: The old copy that becomes current. None if the range becomes hot, stays expired, or keeps its warm
            documents.
        late: The saved rows that had been merged, and will wait to be merged again, newest first.
        replaced: The older document versions that return to the warm collection.
        is_missing: Whether the current copy is missing or incomplete, and must not be relied on.
        lacks_late: Whether the saved rows of one of the merges have already been deleted, so that their changes are
            lost.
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
        """The oldest of the moves to undo. The time range returns to its state before this move."""
        return self.moves[-1]

    @property
    def items(self) -> list[TrashRecord]:
        """All saved old copies that the undo needs."""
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
    """Return whether `location` names a table or collection in which `tiering delete` saves deleted rows for undo."""
    return bool(re.search(rf"_(m?\d+|{SHORT_TAG})_deleted$", without_range(location)))


def has_updated_rows(location: str) -> bool:
    """Return whether `location` names a table in which `tiering update` saves old and new values for undo."""
    return bool(re.search(rf"^tier_trash\..*_(m\d+|{SHORT_TAG})_updated$", location))


def trash_role(item: TrashRecord, move: MoveRecord) -> TrashRole:
    """Determine from its name and location what an old copy that a move left behind contains."""
    if item.store in (TrashStore.LAKE, TrashStore.FILES):
        return TrashRole.COPY
    if has_deleted_rows(item.location) or has_updated_rows(item.location):
        return TrashRole.OTHER
    if item.store == TrashStore.HOT or item.is_in_hot_mongo:
        return TrashRole.COPY if move.kind is MoveKind.HOT_TO_COLD else TrashRole.LATE
    if item.store == TrashStore.WARM:
        if is_result_table(item.location):
            return TrashRole.RESULT
        return TrashRole.OTHER if item.location.endswith("_late") else TrashRole.COPY
    # What remains is in warm MongoDB. A location without a time range is a collection of replaced versions.
    if DocumentLocation.parse(item.location).span is None:
        return TrashRole.REPLACED
    if move.transition is Transition.MERGE:
        return TrashRole.LATE
    return TrashRole.OTHER if is_object_url(move.source) else TrashRole.COPY


def plan_undo(
    form: Form,
    record: UnitRecord,
    moves: Sequence[MoveRecord],
    trash: Sequence[TrashRecord],
    versions: Sequence[Version] = (),
) -> UndoPlan | None:
    """Plan the undo of a time range's last move or, if the range has expired, of all its expiries.

    Return None if the undo would lose rows or change nothing.

    A change of storage class, a compression that left no old copy, and an already undone delete are undone together
    with the move before them. Any other delete prevents the undo, because older copies still contain the deleted rows.

    Args:
        form: Whether the dataset is a table, a collection or a set of files.
        record: Where the time range is stored now.
        moves: All moves of the time range.
        trash: The range's saved old copies that can still be used.
        versions: The range's recorded history, oldest first.
    """
    plan = UndoPlan(record)
    for move in _move_history(record, moves, versions):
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
    """Plan the undo of a merge that left no complete old copy, because it merged into warm documents or an expired
    range.
    """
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
    form: Form,
    record: UnitRecord,
    moves: Sequence[MoveRecord],
    trash: Sequence[TrashRecord],
    versions: Sequence[Version] = (),
) -> UndoPlan | None:
    """Plan how to recover a time range whose data is missing, from the newest complete old copy that was kept for undo.

    Rows that later moves merged are included if they are still saved. Return None if there is no complete copy.
    """
    plan = UndoPlan(record, is_missing=True)
    for move in _move_history(record, moves, versions):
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


def _move_history(record: UnitRecord, moves: Sequence[MoveRecord], versions: Sequence[Version]) -> list[MoveRecord]:
    """List the committed moves that produced a time range's current copy, newest first.

    The list ends where a reconciliation replaced the copy, because the trash of earlier moves does not lead back from
    there.
    """
    moves_by_id = {move.move_id: move for move in moves}
    history: dict[int, MoveRecord] = {}
    for version in reversed(versions):
        if version.cause is Cause.BASELINE:
            break
        is_replaced = version.cause in (Cause.REPLACE, Cause.LOSS) and not version.undone_move_ids
        if is_replaced or (version.place in (Place.HOT, Place.EMPTY) and version.cause is not Cause.UNDO_DELETE):
            return list(history.values())
        move = moves_by_id.get(version.move_id)
        if move and move.is_in_effect and version.cause is not Cause.UNDO_DELETE:
            history[move.move_id] = move
            if move.transition is Transition.HOT_TO_WARM:
                return list(history.values())
    if not history:
        return infer_move_history(record, moves)
    earlier_moves = [move for move in moves if move.move_id < min(history)]
    return [*history.values(), *infer_move_history(None, earlier_moves)]


def _trash_by_role(move: MoveRecord, trash: Sequence[TrashRecord]) -> dict[TrashRole, list[TrashRecord]]:
    items = [item for item in trash if item.move_id == move.move_id]
    by_role = {}
    for role in TrashRole:
        by_role[role] = [item for item in items if trash_role(item, move) is role]
    return by_role


def _has_all_late_rows(form: Form, move: MoveRecord, by_role: dict[TrashRole, list[TrashRecord]]) -> bool:
    """Return whether all rows that a merge added are still saved for undo."""
    if form is Form.TABLE:
        return bool(by_role[TrashRole.LATE])
    collections = move.documents.trash_collections
    return collections is not None and len(by_role[TrashRole.LATE]) == len(collections)


def _with_returning_copy(plan: UndoPlan, copy: TrashRecord) -> UndoPlan:
    return replace(plan, copy=copy, tier=Tier.COLD if copy.store == TrashStore.LAKE else Tier.WARM)

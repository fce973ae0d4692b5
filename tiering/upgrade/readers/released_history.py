"""Infer what earlier releases did to a time range, where they did not record it. Everything here is pure.

Releases before 0.9.0 kept no history of time ranges. The ledger's migration gave each range a baseline instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime

from tiering.model import Tier, Transition
from tiering.model.buckets import is_object_url
from tiering.stores.ledger.move_details import SupersededCopy
from tiering.stores.ledger.records import MoveKind, MoveRecord, UnitRecord

Bounds = tuple[datetime, datetime]


def infer_move_history(record: UnitRecord | None, moves: Sequence[MoveRecord]) -> list[MoveRecord]:
    """List the committed moves that produced a time range's baseline, newest first.

    `record` is the range's current copy, or None if later, recorded moves explain that copy.
    """
    history: list[MoveRecord] = []
    generations = set()
    for move in sorted(moves, key=lambda move: -move.move_id):
        if generation := move.details.undone_generation:
            generations.add(generation)
            if move.kind is MoveKind.HOT_TO_COLD:
                break
        elif move.is_in_effect:
            history.append(move)
            if move.transition is Transition.HOT_TO_WARM:
                break

    if record is None:
        return history
    # If the last move or undo does not explain the unit's generation and tier, a reconciliation or another repair has
    # replaced the copy, and the trash of these moves does not lead back from it.
    if not history or record.unit.generation not in {history[0].unit.generation, *generations}:
        return []
    return history if _tier_after(history[0]) is record.tier else []


def _tier_after(move: MoveRecord) -> Tier:
    if move.transition is Transition.EXPIRE:
        return Tier.EXPIRED
    return Tier.COLD if is_object_url(move.target) else Tier.WARM


def is_result_table(location: str) -> bool:
    """Return whether a table in the warm trash has all rows of a time range as they were after a move.

    Releases up to 0.4 rewrote Parquet files from such a table.
    """
    return location.endswith("_stage")


def describe_written_copies(moves: Sequence[MoveRecord], location: str) -> list[SupersededCopy]:
    """Describe a lake file by each move that wrote it. The first releases did not describe a replaced copy."""
    return [
        SupersededCopy(
            tier=Tier.COLD,
            row_count=move.row_count,
            sha256=move.lake_file.sha256,
            fingerprint=move.lake_file.fingerprint,
        )
        for move in moves
        if move.target == location and move.lake_file.sha256
    ]


def select_late_ranges(
    overlaps: Iterable[tuple[Bounds, Bounds]], utc_bounds: Callable[[datetime], Bounds]
) -> list[Bounds]:
    """Return those of the overlapping moved ranges that were created for late rows, oldest first.

    Earlier releases put rows that arrived after a move into a range on the UTC grid, even if the existing ranges had
    other bounds. `utc_bounds` returns the range of that grid which contains a time.
    """
    return sorted({bounds for pair in overlaps for bounds in pair if bounds == utc_bounds(bounds[0])})

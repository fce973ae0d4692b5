"""Find out what is given up if the undo window of a table and its child tables ends now. This module only reads."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.lifecycle.files import backed_up_at
from tiering.lifecycle.held_ranges import read_holds
from tiering.model import Dataset, Tier, Transition
from tiering.stores.ledger.catalogue import newest_backup_times
from tiering.stores.ledger.records import MoveRecord, TrashRecord
from tiering.stores.ledger.survey import list_unit_records
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class UndoEnd:
    """The old copies whose undo window would end, and the consequences.

    Attributes:
        operations: The number of time ranges for each operation that can no longer be undone, such as `delete`.
        lake_units: The time ranges whose current copy is in the lake.
        unprotected_units: Those of them that no backup of the lake and no mirror has.
        protected_count: The number of further copies, which stay for a legal hold or until a later date.
    """

    trash_ids: tuple[int, ...]
    size_bytes: int
    operations: dict[str, int]
    lake_units: tuple[str, ...]
    unprotected_units: tuple[str, ...]
    protected_count: int


def plan_undo_end(stores: Stores, datasets: Sequence[Dataset], now: datetime) -> UndoEnd:
    """List the old copies of these datasets. The sweep may still keep some, for example if a new copy is damaged."""
    with stores.warm.transaction("list the units of", datasets[0].name, read_only=True) as connection:
        backup_times = newest_backup_times(connection)
        records = {dataset.name: list_unit_records(connection, dataset.name) for dataset in datasets}
    has_mirror = bool(stores.open_mirrors())  # the sweep keeps a copy until every mirror has its successor
    items: list[TrashRecord] = []
    lake_units = []
    unprotected_units = []
    protected_count = 0
    for dataset in datasets:
        holds = read_holds(stores, dataset)
        begins = set()
        for item in stores.ledger.trash(dataset.name):
            if holds.reason_for_copy(item.begin) or (item.keep_until and item.keep_until > now):
                protected_count += 1
            else:
                items.append(item)
                begins.add(item.begin)
        backup_at = backed_up_at(dataset, Tier.COLD, backup_times)
        for record in records[dataset.name]:
            if record.tier is Tier.COLD and record.unit.begin in begins:
                lake_units.append(record.unit.name)
                is_backed_up = backup_at and record.changed_at and backup_at >= record.changed_at
                if not (has_mirror or is_backed_up):
                    unprotected_units.append(record.unit.name)
    moves = stores.ledger.read_moves(sorted({item.move_id for item in items if item.move_id}))
    changed_units = dict.fromkeys((_name_operation(move), move.unit.name) for move in moves)
    return UndoEnd(
        trash_ids=tuple(item.trash_id for item in items),
        size_bytes=sum(item.size_bytes for item in items),
        operations=dict(Counter(operation for operation, _ in changed_units)),
        lake_units=tuple(lake_units),
        unprotected_units=tuple(unprotected_units),
        protected_count=protected_count,
    )


def _name_operation(move: MoveRecord) -> str:
    if move.is_correction:
        return "update" if move.update.update_digest else "delete"
    names = {Transition.EXPIRE: "expiry", Transition.MERGE: "merge", Transition.UNTIER: "untier"}
    return names.get(move.transition, "move")

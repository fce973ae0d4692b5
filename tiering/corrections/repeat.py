"""Repeat a delete after a table's unit was reverted to an older copy, using the keys in the trash."""

from __future__ import annotations

from datetime import datetime
from functools import cache, partial

from tiering.corrections.api import draw_correction_number
from tiering.corrections.tables import TableDeletion, open_unit_rows
from tiering.corrections.unit import delete_from_unit
from tiering.lifecycle import CorrectionRequest, MoveContext, UnitSelection
from tiering.lifecycle.schema import record_layout
from tiering.model import Dataset
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions


def repeat_delete(
    stores: Stores, dataset: Dataset, move: MoveRecord, now: datetime, actor: str, *, has_older_hot_rows: bool
) -> bool:
    """Remove a delete's keys from the unit's warm or cold copy, and return whether its rows are gone. Idempotent.

    Hot rows stay, because they may have been written since. So if rows from before the delete have returned to the hot
    table too (`has_older_hot_rows`), one with a deleted key makes the result False.
    """
    effects = TableDeletion()
    _, trash_table = effects.locate_trash(MoveContext(stores, dataset, move, now, actor))
    read_layout = cache(partial(record_layout, stores, actor=actor))
    with stores.hot.transaction("read", trash_table, read_only=True) as connection:
        if not partitions.relation_exists(connection, trash_table):
            return False
    effects.prepare(stores, dataset, read_layout)
    with stores.hot.transaction("read", trash_table, read_only=True) as connection:
        keys = open_unit_rows(connection, dataset, move.unit, read_layout(dataset).live).read_keys(trash_table)
    number = draw_correction_number(stores)
    reason = f"repeats delete {move.correction.number}"
    request = CorrectionRequest(stores, dataset, number, now, actor, reason, read_layout)
    if record := stores.ledger.unit(dataset.name, move.unit.begin):
        delete_from_unit(request, UnitSelection(move.unit, keys, record, versions=frozenset()))
    return not (has_older_hot_rows and effects.hash_row_versions(request, move.unit, keys))

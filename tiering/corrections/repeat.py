"""Apply a delete again after an older copy of a table's time range has been restored.

`tiering reconcile` calls this. The keys come from the deleted rows that were saved for an undo.
"""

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
    """Remove the rows of an earlier delete from a warm or cold time range again. Return whether they are all gone.

    It is safe to call this twice. Hot rows are left alone, because they may have been written after the delete. Pass
    `has_older_hot_rows` if the restore also put old rows into the hot table. The result is then False if such a row has
    a deleted key.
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

"""Delete the moved rows that refer to a row which the application has deleted (`cascade` in the policy).

The trigger on the referenced table only records the deleted key, and reads then leave those rows out. Each run
deletes them like `tiering delete`, before any other row moves.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from itertools import batched

from psycopg2 import sql

from tiering import errors
from tiering.corrections.api import delete, select_rows
from tiering.corrections.condition import build_condition, span_condition
from tiering.corrections.tables import open_unit_rows
from tiering.lifecycle import read_holds
from tiering.lifecycle.schema import read_layout
from tiering.model import Dataset
from tiering.model.text import plural
from tiering.model.unfinished import Staleness, UnfinishedWork, WorkKind
from tiering.query import quote_identifier, quote_literal
from tiering.stores.ledger.unfinished import close_work
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import identifier
from tiering.stores.postgres.moved_keys.cascades import Cascade, list_cascades, remove_cascades

CASCADES_PER_DELETE = 500


def apply_cascades(stores: Stores, dataset: Dataset, now: datetime, actor: str) -> list[str]:
    """Delete the moved rows of a dataset that refer to deleted rows. Return a message for each delete.

    Rows under a legal hold or an object lock, or in deep archive, stay until a later run.
    """
    with stores.hot.transaction("list the cascades of", dataset.name, read_only=True) as connection:
        cascades = list_cascades(connection, dataset)
    stores = stores.tolerating(dataset, Staleness.CASCADE)
    messages = []
    for batch in batched(cascades, CASCADES_PER_DELETE, strict=False):
        try:
            messages += _delete_rows(stores, dataset, batch, now, actor)
        except (errors.HeldError, errors.ObjectLocked, errors.InDeepArchive, errors.LeaseHeld) as exc:
            messages.append(f"Moved rows of {dataset.name} that refer to deleted rows have to wait: {exc.cause}.")
    return messages


def _delete_rows(stores: Stores, dataset: Dataset, cascades: Sequence[Cascade], now: datetime, actor: str) -> list[str]:
    text = " OR ".join(_describe_rows(dataset, cascade) for cascade in cascades)
    selection = select_rows(stores, dataset, build_condition(stores, dataset, text, now).find_keys)
    holds = read_holds(stores, dataset)
    held_units = [unit for unit in selection.keys if holds.reason_for(unit)]
    columns = read_layout(stores, dataset).live
    keys = {}
    with stores.hot.transaction("delete from", dataset.name, read_only=True) as connection:
        for unit in selection.keys.keys() - held_units:
            # A row that is still in the table refers to a new row with the deleted one's key.
            hot_rows = sql.SQL("(SELECT * FROM {} {} WHERE {})").format(
                identifier(dataset.hot_table), sql.Identifier(dataset.name), sql.SQL(text)
            )
            hot_keys = open_unit_rows(connection, dataset, unit, columns).read_keys(hot_rows)
            if moved_keys := selection.keys[unit] - hot_keys:
                keys[unit] = moved_keys
    deleted = delete(stores, replace(selection, keys=keys), now, actor, "the referenced rows were deleted")

    finished = [c.number for c in cascades if not any(u.begin < c.end and c.begin < u.end for u in held_units)]
    with stores.hot.transaction("finish the cascades of", dataset.name) as connection:
        remove_cascades(connection, finished)
        for number in finished:
            close_work(connection, UnfinishedWork(WorkKind.CASCADE, dataset.name, number))
    messages = []
    if deleted.number:
        rows = plural(deleted.row_count, "moved row")
        messages.append(f"Delete {deleted.number} removed {rows} of {dataset.name} that referred to deleted rows.")
    if held_units:
        messages.append(f"Moved rows of {dataset.name} that refer to deleted rows wait for the end of a legal hold.")
    return messages


def _describe_rows(dataset: Dataset, cascade: Cascade) -> str:
    pairs = zip(cascade.columns, cascade.values, strict=True)
    tests = [f"{quote_identifier(name)} = {quote_literal(value)}" for name, value in pairs]
    return f"({' AND '.join(tests)} AND {span_condition(dataset, (cascade.begin, cascade.end))})"

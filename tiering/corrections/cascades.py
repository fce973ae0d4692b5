"""Delete the moved rows that refer to a row which the application has deleted (`cascade` in the policy).

The trigger on the referenced table only records the deleted key, and reads then leave those rows out. Each run
deletes them like `tiering delete`, before any other row moves.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import batched

from psycopg2 import sql

from tiering import errors
from tiering.corrections.api import delete, select_rows
from tiering.corrections.condition import build_condition, span_condition
from tiering.corrections.plan import KeyFinder, Span
from tiering.corrections.tables import TableDeletion, open_unit_rows
from tiering.lifecycle import read_holds
from tiering.lifecycle.schema import read_layout
from tiering.lifecycle.tables import open_stored_unit
from tiering.model import Column, Dataset, Tier, Unit
from tiering.model.text import format_time, plural
from tiering.model.unfinished import Staleness, UnfinishedWork, WorkKind
from tiering.query import quote_identifier, quote_literal
from tiering.stores.ledger.unfinished import close_work
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute_format, identifier
from tiering.stores.postgres.moved_keys.cascades import Cascade, list_cascades, remove_cascades

CASCADES_PER_DELETE = 500
_LOADED = "pg_temp.tiering_cascade_rows"
_REASONS_TO_WAIT = (
    errors.HeldError,
    errors.ObjectLocked,
    errors.InDeepArchive,
    errors.LeaseHeld,
    errors.IncompatibleColumns,
)


def apply_cascades(stores: Stores, dataset: Dataset, now: datetime, actor: str) -> list[str]:
    """Delete the moved rows of a dataset that refer to deleted rows. Return a message for each delete.

    Rows under a legal hold or an object lock, in deep archive, or awaiting a conversion stay until a later run.
    """
    with stores.hot.transaction("list the cascades of", dataset.name, read_only=True) as connection:
        cascades = list_cascades(connection, dataset)
    stores = stores.tolerating(dataset, Staleness.CASCADE)
    messages = []
    for batch in batched(cascades, CASCADES_PER_DELETE, strict=False):
        try:
            messages += _delete_rows(stores, dataset, batch, now, actor)
        except _REASONS_TO_WAIT as exc:
            messages.append(f"Moved rows of {dataset.name} that refer to deleted rows have to wait: {exc.cause}.")
    return messages


def _delete_rows(stores: Stores, dataset: Dataset, cascades: Sequence[Cascade], now: datetime, actor: str) -> list[str]:
    layout = read_layout(stores, dataset)
    stored = {column.field_id: column for column in layout.stored}
    text = " OR ".join(_describe_rows(dataset, stored, cascade) for cascade in cascades)
    tested_columns = {stored[field_id] for cascade in cascades for field_id in cascade.field_ids}
    has_dropped_column = not tested_columns.isdisjoint(layout.retired)
    if has_dropped_column:
        find: KeyFinder = partial(_search_stored_rows, stores, dataset, cascades, tested_columns, text)
    else:
        find = build_condition(stores, dataset, text, now).find_keys
    selection = select_rows(stores, dataset, find)
    holds = read_holds(stores, dataset)
    held_units = [unit for unit in selection.keys if holds.reason_for(unit)]
    keys = {}
    with stores.hot.transaction("delete from", dataset.name, read_only=True) as connection:
        for unit in selection.keys.keys() - held_units:
            # A row that is still in the table refers to a new row with the deleted one's key.
            condition = partitions.unit_condition(unit, dataset) if has_dropped_column else sql.SQL(text)
            hot_rows = _select_where(dataset, dataset.hot_table, condition)
            hot_keys = open_unit_rows(connection, dataset, unit, layout.live).read_keys(hot_rows)
            if moved_keys := selection.keys[unit] - hot_keys:
                keys[unit] = moved_keys
    deleted = delete(stores, replace(selection, keys=keys), now, actor, "the referenced rows were deleted")

    finished = [c.number for c in cascades if not any(u.begin < c.end and c.begin < u.end for u in held_units)]
    with stores.hot.transaction("finish the cascades of", dataset.name) as connection:
        remove_cascades(connection, finished)
        for number in finished:
            close_work(connection, UnfinishedWork(WorkKind.CASCADE, dataset.name, number))
    messages = []
    if deleted.undo_until:
        rows = plural(deleted.row_count, "moved row")
        messages.append(
            f"Deleted {rows} of {dataset.name} that referred to deleted rows. To bring them back, insert the "
            f"referenced rows again, and run `tiering undo --delete {deleted.number}` before "
            f"{format_time(deleted.undo_until)}."
        )
    if held_units:
        messages.append(f"Moved rows of {dataset.name} that refer to deleted rows wait for the end of a legal hold.")
    return messages


def _describe_rows(dataset: Dataset, stored: Mapping[int, Column], cascade: Cascade) -> str:
    pairs = zip(cascade.field_ids, cascade.values, strict=True)
    tests = [f"{quote_identifier(stored[field_id].name)} = {quote_literal(value)}" for field_id, value in pairs]
    return f"({' AND '.join(tests)} AND {span_condition(dataset, (cascade.begin, cascade.end))})"


def _search_stored_rows(
    stores: Stores,
    dataset: Dataset,
    cascades: Sequence[Cascade],
    tested_columns: Collection[Column],
    condition: str,
    _span: Span | None,
) -> Iterator[tuple[bytes, datetime]]:
    """Find rows by a column that was dropped since. Only the moved rows still have it, so no query can name it."""
    layout = read_layout(stores, dataset)
    names = {column.name for column in layout.live} if dataset.append_only else dataset.key
    columns = tuple(column for column in layout.stored if column.name in names or column in tested_columns)
    sealed_table = partitions.sealed_parent(dataset.name)
    records = {r.unit.begin: r for r in stores.ledger.units(dataset.name) if r.tier is not Tier.EXPIRED}
    ends = TableDeletion().hot_bounds(stores, dataset) | {begin: record.unit.end for begin, record in records.items()}
    for unit in (Unit(dataset.name, begin, end) for begin, end in ends.items()):
        if not any(unit.begin < cascade.end and cascade.begin < unit.end for cascade in cascades):
            continue
        with stores.hot.transaction("search", unit.name) as connection:
            create = "CREATE TEMP TABLE {} ON COMMIT DROP AS SELECT {} FROM {} WHERE {}"
            select_list = column_list([column.name for column in columns])
            in_unit = partitions.unit_condition(unit, dataset)
            execute_format(connection, create, _LOADED, select_list, sealed_table, in_unit)
            if record := records.get(unit.begin):
                with open_stored_unit(stores, dataset, record, columns, lock_parent=True) as copy:
                    copy.load_part(connection, _LOADED)
            rows = open_unit_rows(connection, dataset, unit, layout.live)
            keys = rows.read_keys(_select_where(dataset, _LOADED, sql.SQL(condition)))
        yield from ((key, unit.begin) for key in keys)


def _select_where(dataset: Dataset, table: str, condition: sql.Composable) -> sql.Composed:
    return sql.SQL("(SELECT * FROM {} {} WHERE {})").format(identifier(table), sql.Identifier(dataset.name), condition)

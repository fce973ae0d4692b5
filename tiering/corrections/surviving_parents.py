"""Refuse a delete that would take the child rows of a row that survives it.

An application can write a moved row again with another time. Both versions are then kept, and the moved child rows stay
with the older one. Deleting that version would leave the newer one without its children.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Set
from datetime import datetime

from psycopg2 import sql

from tiering import errors
from tiering.corrections.children import find_child_keys
from tiering.corrections.condition import encode_keys, key_expressions
from tiering.model import Dataset, StorageClass, Unit
from tiering.model.batching import batched
from tiering.model.table_time import time_literal
from tiering.query import QueryOptions, quote_identifier
from tiering.query.postgres.api import CHUNK_TABLE, query_by_chunks
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.copy_text import decode_columns, select_fields
from tiering.stores.postgres.rows.transfer import same_row_hint

log = logging.getLogger(__name__)

KEYS_PER_QUERY = 100_000


def require_no_surviving_parent(
    stores: Stores, root: Dataset, selected_keys: Mapping[Unit, Set[bytes]], now: datetime
) -> None:
    """Raise PermanentError if a row to delete has child rows, and shares its key with a row that is not deleted."""
    if not root.children:
        return
    # While a row is in the application's table, a foreign key proves that its children are its own.
    moved_begins = {begin for begin, _ in stores.ledger.unit_bounds(root.name)}
    with stores.hot.transaction("delete from", root.name, read_only=True) as connection:
        sealed_parts = partitions.list_partitions(connection, root, partitions.sealed_parent(root.name))
    moved_begins.update(part.begin for part in sealed_parts if part.begin)
    if moved_begins.isdisjoint(unit.begin for unit in selected_keys):
        return
    for parent in (member for member in root.family if member.children):
        keys = dict(selected_keys)
        if parent is not root:
            for unit, root_keys in selected_keys.items():
                keys[unit] = find_child_keys(stores, root, parent, root_keys, (unit.begin, unit.end), now)
        shared_keys = _find_shared_keys(stores, parent, set[bytes]().union(*keys.values()), now)
        for unit, unit_keys in keys.items():
            if unit.begin in moved_begins and not shared_keys.isdisjoint(unit_keys):
                _require_childless(stores, parent, unit, shared_keys, now)


def _find_shared_keys(stores: Stores, dataset: Dataset, keys: Set[bytes], now: datetime) -> set[bytes]:
    """Return those of `keys` that differ only in their time from the key of another row, which is not in `keys`."""
    places = [place for place, name in enumerate(dataset.key) if name != dataset.time_column]
    names = [dataset.key[place] for place in places]
    with stores.hot.transaction("delete from", dataset.name, read_only=True) as connection:
        if not (keys and names and partitions.unique_key_covers(connection, dataset.table, names)):
            return set()
        # Each column is compared alone, because only such a filter lets the engine skip files.
        columns = decode_columns(b"\n".join(sorted(keys)) + b"\n")
        conditions = []
        for rows in batched(zip(*(columns[place] for place in places), strict=True), KEYS_PER_QUERY):
            value_lists = [sql.Literal(tuple(set(values))) for values in zip(*rows, strict=True)]
            tests = map(sql.SQL("{} IN {}").format, map(sql.Identifier, names), value_lists, strict=False)
            conditions.append(sql.SQL(" AND ").join(tests).as_string(connection))

    select_list = ", ".join(key_expressions(stores, dataset))
    select = f"SELECT {select_list} FROM {CHUNK_TABLE} AS {quote_identifier(dataset.name)}"
    is_readable = _readable_condition(stores, dataset)
    other_keys = set[bytes]()
    for condition in conditions:
        statement = f"{select} WHERE {is_readable} AND {condition}"
        for chunk in query_by_chunks(stores, dataset, statement, QueryOptions(now, log.warning)):
            for batch in chunk.to_batches():
                other_keys.update(key for key in encode_keys(batch.columns) if key not in keys)
    surviving = {select_fields(key, places) for key in other_keys}
    return {key for key in keys if select_fields(key, places) in surviving}


def _readable_condition(stores: Stores, dataset: Dataset) -> str:
    """Return a SQL condition that leaves out deep archive, whose files a delete of newer rows must not restore."""
    records = stores.ledger.units(dataset.name, fingerprints=False)
    ends = [record.unit.end for record in records if record.storage_class is StorageClass.DEEP_ARCHIVE]
    return f"{quote_identifier(dataset.time_column)} >= {time_literal(dataset, max(ends))}" if ends else "true"


def _require_childless(stores: Stores, parent: Dataset, unit: Unit, keys: Set[bytes], now: datetime) -> None:
    for child in parent.children:
        if not find_child_keys(stores, parent, child, keys, (unit.begin, unit.end), now):
            continue
        cause = (
            f"a row of {parent.name} has the same key as a row that is not selected, which would lose its child rows "
            f"in {child.name}"
        )
        repair = "" if parent.parent else f"{same_row_hint(parent)} "
        hint = (
            f"Nothing was deleted. To see such keys, run `tiering fsck --deep`. {repair}If the child rows belong only "
            "to the selected row, add `--with-children`. See docs/runbooks/quarantine.md#repeated-unique-values."
        )
        raise errors.PermanentError("delete from", unit.name, cause, hint)

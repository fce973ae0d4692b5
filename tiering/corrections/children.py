"""Delete the moved rows of child tables, such as order items, before their parent rows are deleted.

A child row can be found only through its parent row. Deleting the children first lets an interrupted delete find the
remaining rows again.

Child rows that are still in the application's tables are deleted in the same statement as their parents
(stores/postgres.py). For those rows, this module only records where they are saved for an undo.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Set
from dataclasses import replace
from datetime import datetime

from tiering import errors
from tiering.corrections import plan
from tiering.corrections.condition import encode_keys, key_expressions, number_duplicates, span_condition
from tiering.corrections.tables import open_unit_rows
from tiering.corrections.unit import delete_from_unit, deletion_effects_of
from tiering.lifecycle import CorrectionRequest, UnitSelection
from tiering.lifecycle.schema import find_dropped_relative
from tiering.model import Dataset, Unit
from tiering.policy.spans import overlaps_any
from tiering.query import QueryOptions, quote_identifier
from tiering.query.postgres.api import CHUNK_TABLE, query_by_chunks
from tiering.stores.ledger.records import is_same_copy
from tiering.stores.opening import Stores
from tiering.stores.postgres.rows.children import columns_equal, foreign_key

log = logging.getLogger(__name__)


def require_whole_family(stores: Stores, root: Dataset, units: Collection[Unit]) -> None:
    """Raise PermanentError unless all child rows of the given time ranges can be found, deleted, and restored by an
    undo.

    For example, the delete is refused if one of the related tables has been dropped.
    """
    if dropped := find_dropped_relative(stores, root):
        cause = (
            f"the related table {dropped.hot_table} was dropped, so Tiering cannot tell which child rows belong to "
            "which parent rows"
        )
        raise errors.PermanentError(
            "delete from",
            root.name,
            cause,
            "To restore the table or to discard its moved rows, see docs/runbooks/dropped-tables.md.",
        )
    if any(map(plan.is_undated, units)):
        hint = (
            "Such rows and their child rows have never been moved. Delete them with SQL first, and then run the "
            "command again."
        )
        raise errors.PermanentError(
            "delete from", root.name, "some of the selected rows have no time in their time column", hint
        )
    ranges = sorted((unit.begin, unit.end) for unit in units)
    for child in root.family[1:]:
        for begin, end in set(stores.ledger.unit_bounds(child.name)).difference(ranges):
            if overlaps_any(begin, end, ranges):
                cause = (
                    f"the child rows in {Unit(child.name, begin, end).name} are grouped into other time ranges "
                    "than their parent rows, so they cannot be deleted together"
                )
                hint = (
                    f"To bring the rows back into your tables, run `tiering untier {root.name}` for that time range "
                    "first."
                )
                raise errors.PermanentError("delete from", root.name, cause, hint)


def delete_children(request: CorrectionRequest, parents: UnitSelection, span: plan.Span) -> bool:
    """Delete the children, grandchildren and so on of the selected parent rows in one time range.

    The parent rows must lie within `span`. Return False if any rows have moved or changed meanwhile.
    """
    span = max(span[0], parents.unit.begin), min(span[1], parents.unit.end)
    for child in reversed(request.dataset.family[1:]):
        child_request = replace(request, dataset=child)
        unit = replace(parents.unit, dataset=child.name)
        hot_count = _count_unmoved_children(request, child, parents)
        keys = set[bytes]()
        if hot_count is None:
            keys = find_child_keys(request.stores, request.dataset, child, parents.keys, span, request.now)
        record = request.stores.ledger.unit(child.name, unit.begin)
        versions = deletion_effects_of(child).hash_row_versions(child_request, unit, keys)
        # The parents may have been selected hours ago. One that was corrected since stays, and so must its children.
        if (record or versions) and not _are_unchanged(request, parents):
            return False
        _, is_complete = delete_from_unit(child_request, UnitSelection(unit, keys, record, versions, hot_count or 0))
        if not is_complete:
            return False
    return True


def _count_unmoved_children(request: CorrectionRequest, child: Dataset, parents: UnitSelection) -> int | None:
    """Count the rows of a child table that belong to the selected parent rows, using only the application's tables.

    Return None if any rows of that time range have been moved, because the count would then be incomplete.
    """
    if parents.record:
        return None
    unit = replace(parents.unit, dataset=child.name)
    columns = request.read_layout(request.dataset).require_compatible()
    with request.stores.hot.transaction("delete from", unit.name) as connection:
        child_rows = open_unit_rows(connection, child, unit, ())
        # In the order in which rows move: the late table, the sealed one, and at the end the ledger.
        if child_rows.has_hot_rows() or child_rows.sealed_table():
            return None
        rows = open_unit_rows(connection, request.dataset, parents.unit, columns)
        rows.load_keys(rows.hot_table, parents.keys)
        count = rows.count_hot_children(child)
    return None if request.stores.ledger.unit(child.name, unit.begin) else count


def _are_unchanged(request: CorrectionRequest, parents: UnitSelection) -> bool:
    versions = deletion_effects_of(request.dataset).hash_row_versions(request, parents.unit, parents.keys)
    record = request.stores.ledger.unit(request.dataset.name, parents.unit.begin)
    return versions == parents.versions and is_same_copy(record, parents.record)


def find_child_keys(
    stores: Stores, ancestor: Dataset, child: Dataset, ancestor_keys: Set[bytes], span: plan.Span, now: datetime
) -> set[bytes]:
    """Return the keys of the child rows that belong to `ancestor_keys`, by joining the tables across all tiers."""
    joins = f"{CHUNK_TABLE} AS {quote_identifier(child.name)}"
    bounds = [span_condition(child, span)]
    same_times = []
    parents = {}
    member = child
    with stores.hot.transaction("find parent of", child.name, read_only=True) as connection:
        while member.name != ancestor.name and (parent := member.parent):
            key = foreign_key(connection, member)
            refers = columns_equal(member.name, key.columns, parent.name, key.referenced)
            joins += f" JOIN {quote_identifier(parent.name)} ON {refers.as_string(connection)}"
            same_time = columns_equal(member.name, [member.time_column], parent.name, [parent.time_column])
            same_times.append(same_time.as_string(connection))
            bounds.append(span_condition(parent, span))
            parents[parent.name] = parent
            member = parent
    ancestor_values = key_expressions(stores, ancestor)
    # The times tell apart parents whose key was used again. In the join, they would mislead the planner's estimates.
    values = [" AND ".join(same_times), *ancestor_values, *key_expressions(stores, child)]
    statement = f"SELECT {', '.join(values)} FROM {joins} WHERE {' AND '.join(bounds)}"
    keys = []
    for chunk in query_by_chunks(stores, child, statement, QueryOptions(now, log.warning, aliases=parents)):
        for batch in chunk.to_batches():
            has_same_time, *columns = batch.columns
            ancestor_lines = encode_keys(columns[: len(ancestor_values)])
            child_lines = encode_keys(columns[len(ancestor_values) :])
            are_own = has_same_time.to_pylist()
            for is_own, ancestor_key, child_key in zip(are_own, ancestor_lines, child_lines, strict=True):
                if is_own == "t" and ancestor_key in ancestor_keys:
                    keys.append(child_key)
    return set(number_duplicates(keys) if child.append_only else keys)

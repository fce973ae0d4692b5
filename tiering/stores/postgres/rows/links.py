"""Find the rows that must be moved together because additional foreign keys connect them.

This applies to a table that is moved together with its child tables. A *link* is any foreign key among these tables
other than a child table's key to its parent, for example a self-reference or a cycle. A *group* is a set of rows of the
topmost table that are connected by links, either directly or through their child rows.

A group is moved out, and moved back, in a single statement, so no foreign key cascades or fails. A group is not moved
if some of its rows are outside the time range being moved. The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset
from tiering.stores.postgres.connection import column_list, fetch, identifier
from tiering.stores.postgres.partitions import quote_name, regclass
from tiering.stores.postgres.rows.catalog import ForeignKey, referencing_keys
from tiering.stores.postgres.rows.children import foreign_key, join_ancestors


@dataclass(frozen=True, slots=True)
class Link:
    """A foreign key from the table of the dataset `source` to the table of the dataset `target`."""

    source: Dataset
    target: Dataset
    key: ForeignKey


@dataclass(slots=True)
class LinkedRows:
    """The selected rows that foreign keys connect to other rows, identified by their `ctid`.

    Attributes:
        groups: The sets of connected rows in which every row is selected, so that they can be moved together.
        tied: The selected rows that are connected to an unselected row.
        tying_keys: The foreign keys that connect selected rows to unselected rows.
    """

    groups: list[list[str]] = field(default_factory=list)
    tied: list[str] = field(default_factory=list)
    tying_keys: list[ForeignKey] = field(default_factory=list)


def list_links(connection: Connection, dataset: Dataset) -> list[Link]:
    """List the foreign keys among a table and its child tables, other than each child's key to its parent.

    The list is empty for a child dataset, because its own moves do not touch the application's tables.
    """
    members = {} if dataset.parent else {member.table: member for member in dataset.family}
    links = []
    for target in members.values():
        for key in referencing_keys(connection, target.table):
            source = members.get(key.table)
            if source and not (source in target.children and key == foreign_key(connection, source)):
                links.append(Link(source, target, key))
    return links


def drop_constraints_hint(keys: Sequence[ForeignKey]) -> str:
    """Return `ALTER TABLE … DROP CONSTRAINT` statements for these foreign keys, to show as advice in a message."""
    statements = (f"ALTER TABLE {regclass(key.table)} DROP CONSTRAINT {quote_name(key.name)}" for key in keys)
    return f"`{'; '.join(statements)}`"


def find_linked_rows(
    connection: Connection,
    dataset: Dataset,
    where: sql.Composable,
    *,
    tables: Mapping[str, str] | None = None,
    pairs_max: int | None = None,
) -> LinkedRows:
    """Group the rows that match `where` by the foreign keys that connect them.

    `tables` maps dataset names to tables to read instead of the application's tables.

    Raises:
        SchemaMismatch: a link connects `pairs_max` pairs of rows or more.
    """
    tables = tables or {member.name: member.table for member in dataset.family}
    neighbours: dict[str, list[str]] = defaultdict(list)
    far_rows: dict[ForeignKey, set[str]] = {}
    for link in list_links(connection, dataset):
        select = sql.SQL(" UNION ").join(_select_pairs(connection, link, tables, where))
        pairs = fetch(connection, sql.SQL("{} LIMIT {}").format(select, sql.Literal(pairs_max)))
        if len(pairs) == pairs_max:
            cause = (
                f"the foreign key {link.key.name} connects too many rows of one time range to move them in small groups"
            )
            hint = f"To drop the foreign key, run {drop_constraints_hint([link.key])}. You can keep its columns."
            raise errors.SchemaMismatch("move rows of", dataset.name, cause, hint)
        for near, far in pairs:
            neighbours[near].append(far)
        far_rows[link.key] = {far for _, far in pairs}

    # Pairs are read in both directions, so every chosen row that occurs in one has neighbours.
    result = LinkedRows(tying_keys=[key for key, rows in far_rows.items() if not rows <= neighbours.keys()])
    for group in _connected_groups(neighbours):
        if all(far in neighbours for row in group for far in neighbours[row]):
            result.groups.append(group)
        else:
            result.tied += group
    return result


def find_keys_from_other_rows(connection: Connection, dataset: Dataset, where: sql.Composable) -> list[ForeignKey]:
    """List the foreign keys through which other rows refer to the rows that match `where`, or to their child rows."""
    tables = {member.name: member.table for member in dataset.family}
    statement = sql.SQL("SELECT far FROM ({}) pairs (near, far) EXCEPT SELECT ctid::text FROM {} WHERE {} LIMIT 1")
    keys = []
    for link in list_links(connection, dataset):
        _, incoming_pairs = _select_pairs(connection, link, tables, where)
        if fetch(connection, statement.format(incoming_pairs, identifier(dataset.table), where)):
            keys.append(link.key)
    return keys


def find_needed_rows(
    connection: Connection, dataset: Dataset, ctids: Set[str], where: sql.Composable
) -> dict[str, ForeignKey]:
    """Find the selected rows that unselected rows refer to, directly or through other selected rows.

    Return a dict from each such row's `ctid` to the foreign key that refers to it. `where` must select exactly the rows
    in `ctids`.
    """
    tables = {member.name: member.table for member in dataset.family}
    targets: dict[str, list[tuple[str, ForeignKey]]] = defaultdict(list)
    for link in list_links(connection, dataset):
        _, incoming_pairs = _select_pairs(connection, link, tables, where)
        for near, far in fetch(connection, incoming_pairs):
            targets[far].append((near, link.key))
    needed_rows = {}
    staying_rows = [row for row in targets if row not in ctids]
    while staying_rows:
        for row, key in targets.pop(staying_rows.pop(), ()):
            needed_rows[row] = key
            staying_rows.append(row)
    return needed_rows


def _select_pairs(
    connection: Connection, link: Link, tables: Mapping[str, str], where: sql.Composable
) -> Iterator[sql.Composable]:
    """Yield two queries, one for each direction of a foreign key, that pair the selected rows with the rows they link
    to.

    Both rows are given as a `ctid` in the topmost parent table. The second is '' for a child row without a parent.
    """
    top = link.source.root.name
    all_rows: dict[str, sql.Composable] = {name: identifier(table) for name, table in tables.items()}
    chosen_rows = {**all_rows, top: sql.SQL("(SELECT ctid, * FROM {} WHERE {})").format(all_rows[top], where)}
    ends = [(link.source, link.key.columns), (link.target, link.key.referenced)]
    for (near, near_columns), (far, far_columns) in (ends, ends[::-1]):
        yield sql.SQL(
            """SELECT near.top::text, coalesce(far.top::text, '')
               FROM (SELECT {top}.ctid, {} FROM {}) near (top, {names})
               JOIN (SELECT {top}.ctid, {} FROM {}) far (top, {names}) USING ({names})
               WHERE near.top IS DISTINCT FROM far.top"""
        ).format(
            column_list(near_columns, near.name),
            join_ancestors(connection, near, "JOIN", chosen_rows),
            column_list(far_columns, far.name),
            join_ancestors(connection, far, "LEFT JOIN", all_rows),
            top=sql.Identifier(top),
            names=column_list([f"value_{number}" for number in range(len(near_columns))]),
        )


def _connected_groups(neighbours: Mapping[str, Sequence[str]]) -> Iterator[list[str]]:
    unvisited = set(neighbours)
    while unvisited:
        group = []
        pending = [unvisited.pop()]
        while pending:
            row = pending.pop()
            group.append(row)
            pending += unvisited.intersection(neighbours[row])
            unvisited.difference_update(neighbours[row])
        yield group

"""Support child tables, whose rows are moved together with the parent row that their foreign key refers to.

A child row has no time of its own, so it gets the time of its topmost parent row as an extra column. When the parent
row moves, the child row is transferred to the holding table `hot.<child>_late`. The child dataset's own moves later
take the row from that table to the warm and cold tiers.

Each child table therefore becomes an ordinary Iceberg table, and expiry and erasure work as usual. The cost is that
child rows are written once more, and may briefly be in a different tier than their parent. Parent rows are locked
first. Otherwise, a cascading delete could remove a child row that was committed after the move took its snapshot.

Rejected alternatives:

- Storing child rows in a JSON column of the parent row. The child rows would lose their types and their schema
  evolution.
- Using one move for the parent table and all child tables. Every step of a move, every undo and every correction after
  a restore would have to handle several copies at once.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch_value, identifier
from tiering.stores.postgres.rows.catalog import ForeignKey, has_index, referencing_keys

_INHERITED_ATTNUM = 2000
"""The base attnum for columns that a child inherits. It is above PostgreSQL's limit of 1,600 real columns."""


def foreign_key(connection: Connection, child: Dataset) -> ForeignKey:
    """Return the foreign key that links a child table to its parent table. Raise SchemaMismatch if there is none.

    If there are several, prefer the key for which Tiering's holding table for the child is indexed, so that a migration
    does not change the choice.
    """
    assert child.parent is not None
    keys = [key for key in referencing_keys(connection, child.parent.table) if key.table == child.table]
    if not keys:
        cause = f"{child.table} has no foreign key to {child.parent.table}, which is its `parent` in the policy file"
        raise errors.SchemaMismatch(
            "find parent of", child.name, cause, "To see how to fix this, run `tiering doctor`."
        )
    if len(keys) > 1:
        late_table = partitions.late_partition(connection, child)
        keys = [key for key in keys if has_index(connection, late_table, key.columns[:1])] or keys
    return min(keys, key=lambda key: (key.is_optional, key.outlives))


def columns_equal(left: str, columns: Sequence[str], right: str, right_columns: Sequence[str] = ()) -> sql.Composed:
    """Return an SQL condition such as `left.a = right.a AND left.b = right.b`.

    Pass `right_columns` if the columns have different names on the right side.
    """
    pairs = zip(columns, right_columns or columns, strict=True)
    tests = [sql.SQL("{} = {}").format(sql.Identifier(left, a), sql.Identifier(right, b)) for a, b in pairs]
    return sql.SQL(" AND ").join(tests)


def join_ancestors(
    connection: Connection, dataset: Dataset, join: str = "JOIN", relations: Mapping[str, sql.Composable] | None = None
) -> sql.Composed:
    """Return SQL that joins a dataset's table to the tables of its ancestors, each aliased by its dataset's name.

    `relations` can supply relations to use in place of the tables.
    """

    def relation_of(member: Dataset) -> sql.Composable:
        return relations[member.name] if relations else identifier(member.table)

    joins = sql.SQL("{} {}").format(relation_of(dataset), sql.Identifier(dataset.name))
    while parent := dataset.parent:
        key = foreign_key(connection, dataset)
        condition = columns_equal(dataset.name, key.columns, parent.name, key.referenced)
        joins += sql.SQL(" {} {} {} ON {}").format(
            sql.SQL(join), relation_of(parent), sql.Identifier(parent.name), condition
        )
        dataset = parent
    return joins


def has_ancestors(connection: Connection, dataset: Dataset) -> bool:
    """Return whether the tables of a child dataset's parent, grandparent and so on all exist."""
    if dataset.parent is None:
        return True
    return partitions.relation_exists(connection, dataset.parent.table) and has_ancestors(connection, dataset.parent)


def hot_columns(connection: Connection, dataset: Dataset) -> list[tuple[int, str, str, bool]]:
    """Return (attnum, name, type, NOT NULL) for each column of the application's table.

    For a child table, the columns that Tiering copies from its topmost parent, such as the time, are appended.
    """
    return with_inherited_columns(connection, dataset, partitions.numbered_columns(connection, dataset.hot_table))


def with_inherited_columns(
    connection: Connection, dataset: Dataset, own_columns: list[tuple[int, str, str, bool]]
) -> list[tuple[int, str, str, bool]]:
    """Return `own_columns` followed by the columns that a child dataset inherits from its topmost parent."""
    columns = list(own_columns)
    if not columns or not dataset.parent:
        return columns
    types = {name: pg_type for name, pg_type, _ in partitions.described_columns(connection, dataset.root.table)}
    for number, (name, source) in enumerate(dataset.inherited.items(), _INHERITED_ATTNUM):
        if source not in types:
            cause = f"the policy file refers to a column that {dataset.root.table} lacks: {source}"
            raise errors.SchemaMismatch("describe", dataset.name, cause, "Correct the policy file.")
        if any(column[1] == name for column in columns):
            cause = (
                f"{dataset.table} has a column {name}, but Tiering needs that name to store the parent table's "
                f"{source} with each moved row"
            )
            raise errors.SchemaMismatch(
                "describe",
                dataset.name,
                cause,
                f"Rename the dataset {dataset.root.name} in the policy file. The name of the added column is derived "
                "from the dataset's name.",
            )
        columns.append((number, name, types[source], False))
    return columns


def hot_relation(connection: Connection, dataset: Dataset) -> sql.Composable:
    """Return SQL for a dataset's hot rows. For a child, this is a subquery that adds the inherited columns."""
    if not dataset.parent:
        return identifier(dataset.hot_table)
    parent_columns = [
        sql.SQL("{} AS {}").format(sql.Identifier(dataset.root.name, source), sql.Identifier(name))
        for name, source in dataset.inherited.items()
    ]
    columns_sql = sql.SQL(", ").join(parent_columns)
    joins = join_ancestors(connection, dataset, "LEFT JOIN")
    return sql.SQL("(SELECT {}.*, {} FROM {}) AS dated").format(sql.Identifier(dataset.name), columns_sql, joins)


def count_child_rows(connection: Connection, child: Dataset, where: sql.Composable | None) -> int:
    """Count the matching rows of a child table, including rows in Tiering's holding table that are waiting to be
    moved.
    """
    late_tables = map(
        identifier, partitions.existing_relations(connection, [partitions.late_partition(connection, child)])
    )
    count = sql.SQL("SELECT count(*) FROM {} WHERE {}")
    condition = where or sql.SQL("true")
    return sum(
        fetch_value(connection, count.format(table, condition))
        for table in (hot_relation(connection, child), *late_tables)
    )

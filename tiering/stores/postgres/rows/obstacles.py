"""Check that the keys and indexes of a table and its children allow moving rows in batches. Read-only."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.policy.obstacles import Obstacle
from tiering.stores.postgres import partitions
from tiering.stores.postgres.partitions import quote_name, regclass
from tiering.stores.postgres.rows import catalog
from tiering.stores.postgres.rows.links import drop_constraints_hint, list_links
from tiering.stores.postgres.rows.random_keys import find_random_key_obstacles

UNINDEXED_KEY = "unindexed_key"


def find_key_obstacles(connection: Connection, dataset: Dataset) -> Iterator[Obstacle]:
    """Yield the problems with one table's keys and indexes that affect moving its rows.

    Foreign keys that refer to child tables are reported for the topmost table.
    """
    if not dataset.parent:
        yield from _reference_obstacles(connection, dataset)
        yield from find_random_key_obstacles(connection, dataset)
    yield from _index_obstacles(connection, dataset)


def _reference_obstacles(connection: Connection, dataset: Dataset) -> Iterator[Obstacle]:
    tables = {member.table for member in dataset.family}
    for member in dataset.family:
        keys = catalog.referencing_keys(connection, member.table)
        for child in member.children:
            if not any(key.table == child.table for key in keys):
                cause = f"{child.table} has no foreign key to {member.table}"
                yield Obstacle(
                    cause,
                    "Add a foreign key, so that Tiering can find the parent of each row. The key may be NOT VALID.",
                )
        for key in keys:
            if key.table in tables:
                yield from _inner_key_obstacles(connection, member.table, key)
            else:
                yield _outer_key_obstacle(connection, member, key, dataset.family)
    if keys := [link.key for link in list_links(connection, dataset)]:
        names = ", ".join(key.name for key in keys)
        cause = (
            f"rows of {dataset.table} that are connected by {names} are not moved unless they are all in one time range"
        )
        yield Obstacle(cause, "If that keeps rows from moving, `tiering doctor` names the constraints to drop.", False)


def _inner_key_obstacles(connection: Connection, table: str, key: catalog.ForeignKey) -> Iterator[Obstacle]:
    if not catalog.is_heap(connection, table) or not catalog.is_heap(connection, key.table):
        cause = f"rows of {key.table} cannot move with those of {table}, because a table has partitions or chunks"
        yield Obstacle(cause, f"Run {drop_constraints_hint([key])}, and tier each table by its own time column.")
    elif not catalog.has_index(connection, key.table, key.columns):
        cause = (
            f"{key.table} has no index for {key.name}, so PostgreSQL scans it for every row that is moved out of "
            f"{table}"
        )
        yield Obstacle(cause, _create_index_hint(key.table, key.columns), False)


def _outer_key_obstacle(
    connection: Connection, dataset: Dataset, key: catalog.ForeignKey, family: Sequence[Dataset]
) -> Obstacle:
    cause = f"foreign keys refer to {dataset.table}, whose rows will move to other tiers: {key.table}: {key.name}"
    drop = drop_constraints_hint([key])
    if key.outlives:
        remedy = (
            f"Rows of {key.table} are meant to outlive the row that they refer to, so they cannot move with it. To "
            f"drop the foreign key, run {drop}."
        )
    elif not catalog.is_heap(connection, dataset.table) or not catalog.is_heap(connection, key.table):
        remedy = f"Tables with partitions or chunks cannot move together, so run {drop}."
    else:
        remedy = (
            f"If the rows of {key.table} should be moved too, and that table has no other parent, give it "
            f"`parent: {dataset.name}` in the policy. Otherwise run {drop}."
        )
    remedy += f" To keep the constraint, run `tiering untier {dataset.root.name}` if rows have moved, and "
    leaves = [member.table for member in family if not catalog.referencing_keys(connection, member.table)]
    if dated := [table for table in leaves if catalog.has_time_column(connection, table)]:
        largest = max(dated, key=lambda table: catalog.count_pages(connection, table))
        remedy += f"tier only a table that nothing refers to, such as {largest}, by its own time column."
    else:
        remedy += f"leave {dataset.root.name} out of the policy."
    return Obstacle(cause, remedy)


def _index_obstacles(connection: Connection, dataset: Dataset) -> Iterator[Obstacle]:
    table = dataset.table
    time_column = dataset.time_column
    if not dataset.parent and not catalog.has_index(connection, table, [time_column]):
        cause = f"no index of {table} begins with {time_column}, so every move scans the table"
        if catalog.has_brin(connection, table, time_column):
            cause = f"{table} has only BRIN on {time_column}, so moves read more of it as its free space is reused"
        cause += ". Once the table is large, a row that arrives late can wait nine days before it is moved"
        yield Obstacle(cause, _create_index_hint(table, [time_column]), False)
    key = [name for name in dataset.key if name not in dataset.inherited]
    if dataset.append_only or partitions.unique_key_covers(connection, table, key):
        return
    if not dataset.parent and partitions.unique_key_covers(connection, table, key, ignores_nulls=True):
        columns = partitions.described_columns(connection, table)
        names = [name for name, _, is_not_null in columns if name in key and not is_not_null]
        cause = f"the key of {table} allows NULL in {', '.join(names)}, and a time range with such a row is quarantined"
        clauses = ", ".join(f"ALTER {quote_name(name)} SET NOT NULL" for name in names)
        yield Obstacle(cause, f"Run `ALTER TABLE {regclass(table)} {clauses}`.", False)
    else:
        cause = f"no unique index on NOT NULL columns of {table} guarantees the key ({', '.join(key)})"
        if not dataset.parent:
            cause += (
                ", so a time range with a duplicate is quarantined, and a duplicate that arrives later replaces the "
                "moved row"
            )
        remedy = (
            "Set `key` to the primary key in the policy file, create such an index, or write `append_only: true` "
            "instead of `key`."
        )
        if dataset.parent:
            yield Obstacle(cause, remedy)
        elif UNINDEXED_KEY not in dataset.acknowledge:
            remedy += f" If no key ever repeats, add `acknowledge: [{UNINDEXED_KEY}]` to the dataset {dataset.name}."
            yield Obstacle(cause, remedy, name=UNINDEXED_KEY)


def _create_index_hint(table: str, columns: Sequence[str]) -> str:
    columns_sql = ", ".join(map(quote_name, columns))
    return f"Run `CREATE INDEX CONCURRENTLY ON {regclass(table)} ({columns_sql})`."

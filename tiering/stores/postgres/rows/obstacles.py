"""What prevents a table from moving by rows, and what its owner should know first. Read-only."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.policy.obstacles import Obstacle, unacknowledged
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch, fetch_value
from tiering.stores.postgres.late_guard import TRIGGER_PREFIX
from tiering.stores.postgres.partitions import quote_name, regclass
from tiering.stores.postgres.rows import catalog
from tiering.stores.postgres.rows.links import drop_constraints_hint, list_links

SKIP_TRIGGER = "WHEN (current_setting('tiering.moving', true) IS DISTINCT FROM 'on')"
"""The clause with which an owner's trigger ignores our batches."""

_FACTS = f"""{catalog.TREE}
    SELECT relkind IN ('r', 'p'), relpersistence = 'u', row_security_active(oid), quote_ident(current_user),
           ARRAY(SELECT p FROM unnest('{{SELECT,INSERT,UPDATE,DELETE}}'::text[]) p
                 WHERE NOT has_table_privilege(oid, p)),
           ARRAY(SELECT rulename::text FROM pg_rewrite WHERE ev_class = c.oid AND ev_type IN ('3', '4') ORDER BY 1),
           ARRAY(SELECT DISTINCT attrelid::regclass::text FROM pg_attribute WHERE attrelid IN (TABLE tree)
                   AND attrelid <> c.oid AND attnum > 0 AND attinhcount = 0 AND NOT attisdropped)
    FROM pg_class c WHERE oid = to_regclass(%(table)s)"""

# The bits of tgtype are 4 for INSERT and 8 for DELETE. TimescaleDB's ts_insert_blocker never sees a row.
_TRIGGERS = f"""{catalog.TREE}
    SELECT DISTINCT tgname, tgtype & 8 <> 0 FROM pg_trigger t WHERE tgrelid IN (TABLE tree) AND NOT tgisinternal
      AND tgenabled IN ('O', 'A') AND tgtype & 12 <> 0 AND tgname <> 'ts_insert_blocker'
      AND NOT starts_with(tgname, '{TRIGGER_PREFIX}')
      AND strpos(pg_get_triggerdef(t.oid), '''tiering.moving''') = 0 ORDER BY 1"""

_PUBLICATIONS = f"""{catalog.TREE}
    SELECT DISTINCT pubname FROM pg_publication JOIN pg_publication_tables USING (pubname)
    WHERE pubdelete AND (schemaname, tablename) IN (
        SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE c.oid IN (TABLE tree UNION SELECT pg_partition_ancestors(to_regclass(%(table)s)))) ORDER BY 1"""


def find_obstacles(connection: Connection, dataset: Dataset) -> list[Obstacle]:
    """List the obstacles of an existing table, the blocking ones first.

    Each child needs a call of its own, but the foreign keys to all of them are obstacles of the topmost table.
    """
    obstacles = [
        *_definition_obstacles(connection, dataset.table),
        *(() if dataset.parent else _reference_obstacles(connection, dataset)),
        *_listener_obstacles(connection, dataset.table),
        *_index_obstacles(connection, dataset),
    ]
    return unacknowledged(obstacles, dataset.acknowledge)


def _definition_obstacles(connection: Connection, table: str) -> Iterator[Obstacle]:
    [(is_table, is_unlogged, is_limited, role, rights, rules, wider_tables)] = fetch(
        connection, _FACTS, {"table": regclass(table)}
    )
    if not is_table:
        yield Obstacle(f"{table} is a view or a foreign table", "Name the table that stores the rows.")
    if is_unlogged:
        yield Obstacle(f"{table} is unlogged, so a crash loses the rows that return to it", "Make it LOGGED.", False)
    if privileges := ", ".join(rights):
        grant = f"GRANT {privileges} ON {regclass(table)} TO {role}"
        yield Obstacle(f"the role {role} lacks {privileges} on {table}", f"Run `{grant}`.")
    if is_limited:
        cause = f"row-level security on {table} hides rows from the role {role}"
        yield Obstacle(cause, f"Run `ALTER ROLE {role} BYPASSRLS`.")
    if rules:
        cause = f"rules rewrite DELETE or INSERT on {table}: {', '.join(rules)}"
        yield Obstacle(cause, "Replace them with triggers.")
    if wider_tables:
        cause = f"tables that inherit from {table} have columns that it lacks: {', '.join(wider_tables)}"
        yield Obstacle(cause, "Make each of those tables a dataset instead.")
    if virtual_names := partitions.virtual_columns(connection, table):
        cause = f"{table} has virtual generated columns, which cannot be copied: {', '.join(virtual_names)}"
        yield Obstacle(cause, "Make it GENERATED ALWAYS AS (…) STORED, or compute it in a view.")


def _reference_obstacles(connection: Connection, dataset: Dataset) -> Iterator[Obstacle]:
    tables = {member.table for member in dataset.family}
    for member in dataset.family:
        keys = catalog.referencing_keys(connection, member.table)
        for child in member.children:
            if not any(key.table == child.table for key in keys):
                cause = f"{child.table} has no foreign key to {member.table}"
                yield Obstacle(cause, "Add one that says which row is the parent. It may be NOT VALID.")
        for key in keys:
            if key.table in tables:
                yield from _inner_key_obstacles(connection, member.table, key)
            else:
                yield _outer_key_obstacle(connection, member, key)
    if keys := [link.key for link in list_links(connection, dataset)]:
        names = ", ".join(key.name for key in keys)
        cause = f"rows of {dataset.table} that are connected by {names} stay unless they are all in one unit"
        yield Obstacle(cause, f"To move those too, run {drop_constraints_hint(keys)}.", False)


def _inner_key_obstacles(connection: Connection, table: str, key: catalog.ForeignKey) -> Iterator[Obstacle]:
    if not catalog.is_heap(connection, table) or not catalog.is_heap(connection, key.table):
        cause = f"rows of {key.table} cannot move with those of {table}, because a table has partitions or chunks"
        yield Obstacle(cause, f"Run {drop_constraints_hint([key])}, and tier each table by a time of its own.")
    elif not catalog.has_index(connection, key.table, key.columns):
        cause = f"{key.table} has no index for {key.name}, so PostgreSQL scans it for every row that leaves {table}"
        yield Obstacle(cause, _create_index_hint(key.table, key.columns), False)


def _outer_key_obstacle(connection: Connection, dataset: Dataset, key: catalog.ForeignKey) -> Obstacle:
    cause = f"foreign keys refer to {dataset.table}, whose rows will move to other tiers: {key.table}: {key.name}"
    drop = drop_constraints_hint([key])
    if key.outlives:
        return Obstacle(cause, f"Rows of {key.table} outlive the row that they refer to, so run {drop}.")
    if not catalog.is_heap(connection, dataset.table) or not catalog.is_heap(connection, key.table):
        return Obstacle(cause, f"Tables with partitions or chunks cannot move together, so run {drop}.")
    remedy = (
        f"If the rows of {key.table} should leave too, and it has no other parent, give it `parent: {dataset.name}`"
    )
    return Obstacle(cause, f"{remedy} in the policy. Otherwise run {drop}.")


def _listener_obstacles(connection: Connection, table: str) -> Iterator[Obstacle]:
    arguments = {"table": regclass(table)}
    for name, is_on_delete in fetch(connection, _TRIGGERS, arguments):
        rows = "leave it, as if they were deleted" if is_on_delete else "return to it, as if they were new"
        remedy = f"Give it the clause `{SKIP_TRIGGER}`, or add `acknowledge: [{name}]` to the dataset."
        yield Obstacle(f"the trigger {name} on {table} fires for rows that {rows}", remedy, is_on_delete, name)
    for (name,) in fetch(connection, _PUBLICATIONS, arguments):
        cause = f"subscribers of the publication {name} will delete the rows that leave {table}"
        remedy = f"Stop publishing its deletes, or add `acknowledge: [{name}]` to the dataset."
        yield Obstacle(cause, remedy, name=name)
    if role := fetch_value(connection, "SELECT quote_ident(current_user) FROM pg_stat_replication WHERE state IS NULL"):
        cause = f"the role {role} cannot see replica lag, so moves from {table} do not wait for replicas"
        yield Obstacle(cause, f"Run `GRANT pg_read_all_stats TO {role}`.", False)


def _index_obstacles(connection: Connection, dataset: Dataset) -> Iterator[Obstacle]:
    table, time_column = dataset.table, dataset.time_column
    if not dataset.parent and not catalog.has_index(connection, table, [time_column]):
        cause = f"no index of {table} begins with {time_column}, so each unit's move scans the table"
        if catalog.has_brin(connection, table, time_column):
            cause = f"{table} has only BRIN on {time_column}, so moves read more of it as its free space is reused"
        cause += ", and once it is large, a late row can wait nine days for its merge"
        yield Obstacle(cause, _create_index_hint(table, [time_column]), False)
    key = [name for name in dataset.key if name not in dataset.inherited]
    if dataset.append_only or partitions.unique_key_covers(connection, table, key):
        return
    if not dataset.parent and partitions.unique_key_covers(connection, table, key, ignores_nulls=True):
        columns = partitions.described_columns(connection, table)
        names = [name for name, _, is_not_null in columns if name in key and not is_not_null]
        cause = f"the key of {table} allows NULL in {', '.join(names)}, and a unit with such a row is quarantined"
        clauses = ", ".join(f"ALTER {quote_name(name)} SET NOT NULL" for name in names)
        yield Obstacle(cause, f"Run `ALTER TABLE {regclass(table)} {clauses}`.", False)
    else:
        cause = f"no unique index on NOT NULL columns of {table} guarantees the key ({', '.join(key)})"
        if not dataset.parent:
            cause += ", so a unit with a duplicate is quarantined, and a late duplicate replaces the moved row"
        remedy = "Name the primary key as `key`, create such an index, or write `append_only: true` instead of `key`."
        yield Obstacle(cause, remedy, bool(dataset.parent))


def _create_index_hint(table: str, columns: Sequence[str]) -> str:
    columns_sql = ", ".join(map(quote_name, columns))
    return f"Run `CREATE INDEX CONCURRENTLY ON {regclass(table)} ({columns_sql})`."

"""What prevents a table from moving by rows, and what its owner should know first. Read-only."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch, fetch_value
from tiering.stores.postgres.late_guard import TRIGGER_PREFIX
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.rows import catalog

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


@dataclass(frozen=True, slots=True)
class TableObstacle:
    """A finding about a table. If it has a `name`, listing that under `acknowledge` in the policy removes it."""

    cause: str
    remedy: str
    is_blocking: bool = True
    name: str = ""


def find_obstacles(
    connection: Connection,
    table: str,
    time_column: str,
    key: Sequence[str],
    children: Collection[str] = (),
    acknowledged: Collection[str] = (),
) -> list[TableObstacle]:
    """List the obstacles of an existing table, the blocking ones first.

    `children` are the tables that move with it. Each needs a call of its own, with an empty `time_column`.
    """
    obstacles = [
        *_definition_obstacles(connection, table),
        *_reference_obstacles(connection, table, children),
        *_listener_obstacles(connection, table),
        *_index_obstacles(connection, table, time_column, key),
    ]
    return sorted(
        (obstacle for obstacle in obstacles if obstacle.name not in acknowledged),
        key=lambda obstacle: not obstacle.is_blocking,
    )


def _definition_obstacles(connection: Connection, table: str) -> Iterator[TableObstacle]:
    [(is_table, is_unlogged, is_limited, role, rights, rules, wider_tables)] = fetch(
        connection, _FACTS, {"table": regclass(table)}
    )
    if not is_table:
        yield TableObstacle(f"{table} is a view or a foreign table", "Name the table that stores the rows.")
    if is_unlogged:
        yield TableObstacle(
            f"{table} is unlogged, so a crash loses the rows that return to it", "Make it LOGGED.", False
        )
    if privileges := ", ".join(rights):
        grant = f"GRANT {privileges} ON {regclass(table)} TO {role}"
        yield TableObstacle(f"the role {role} lacks {privileges} on {table}", f"Run `{grant}`.")
    if is_limited:
        cause = f"row-level security on {table} hides rows from the role {role}"
        yield TableObstacle(cause, f"Run `ALTER ROLE {role} BYPASSRLS`.")
    if rules:
        cause = f"rules rewrite DELETE or INSERT on {table}: {', '.join(rules)}"
        yield TableObstacle(cause, "Replace them with triggers.")
    if wider_tables:
        cause = f"tables that inherit from {table} have columns that it lacks: {', '.join(wider_tables)}"
        yield TableObstacle(cause, "Make each of those tables a dataset instead.")
    if virtual_names := partitions.virtual_columns(connection, table):
        cause = f"{table} has virtual generated columns, which cannot be copied: {', '.join(virtual_names)}"
        yield TableObstacle(cause, "Make it GENERATED ALWAYS AS (…) STORED, or compute it in a view.")


def _reference_obstacles(connection: Connection, table: str, children: Collection[str]) -> Iterator[TableObstacle]:
    keys = catalog.referencing_keys(connection, table)
    if foreign_keys := [f"{key.table}: {key.name}" for key in keys if key.table not in children]:
        yield TableObstacle(
            f"foreign keys refer to {table}, whose rows will move to other tiers: {', '.join(foreign_keys)}",
            "Add each of those tables to the policy with `parent:`, so that its rows move too, or drop its constraint.",
        )
    for child in children:
        child_keys = [key for key in keys if key.table == child]
        if len(child_keys) != 1:
            key_names = ", ".join(key.name for key in child_keys) or "none"
            cause = f"{child} needs one foreign key to {table}, and has {key_names}"
            yield TableObstacle(cause, "Keep or add the one that says which row is the parent. It may be NOT VALID.")
        elif not catalog.is_heap(connection, table) or not catalog.is_heap(connection, child):
            cause = f"{child} cannot move with {table}, because one of them has partitions or chunks"
            yield TableObstacle(
                cause, f"Drop the constraint {child_keys[0].name}, and tier each table by a time of its own."
            )
        elif not catalog.has_index(connection, child, child_keys[0].columns):
            key_name = child_keys[0].name
            cause = f"{child} has no index for {key_name}, so PostgreSQL scans it for every row that leaves {table}"
            yield TableObstacle(cause, _create_index_hint(child, child_keys[0].columns), False)


def _listener_obstacles(connection: Connection, table: str) -> Iterator[TableObstacle]:
    arguments = {"table": regclass(table)}
    for name, is_on_delete in fetch(connection, _TRIGGERS, arguments):
        rows = "leave it, as if they were deleted" if is_on_delete else "return to it, as if they were new"
        remedy = f"Give it the clause `{SKIP_TRIGGER}`, or add `acknowledge: [{name}]` to the dataset."
        yield TableObstacle(f"the trigger {name} on {table} fires for rows that {rows}", remedy, is_on_delete, name)
    for (name,) in fetch(connection, _PUBLICATIONS, arguments):
        cause = f"subscribers of the publication {name} will delete the rows that leave {table}"
        remedy = f"Stop publishing its deletes, or add `acknowledge: [{name}]` to the dataset."
        yield TableObstacle(cause, remedy, name=name)
    if role := fetch_value(connection, "SELECT quote_ident(current_user) FROM pg_stat_replication WHERE state IS NULL"):
        cause = f"the role {role} cannot see replica lag, so moves from {table} do not wait for replicas"
        yield TableObstacle(cause, f"Run `GRANT pg_read_all_stats TO {role}`.", False)


def _index_obstacles(
    connection: Connection, table: str, time_column: str, key: Sequence[str]
) -> Iterator[TableObstacle]:
    if time_column and not catalog.has_index(connection, table, [time_column]):
        cause = f"no index of {table} begins with {time_column}, so each plan and each unit's move scans the table"
        yield TableObstacle(cause, _create_index_hint(table, [time_column]), False)
    if not partitions.unique_key_covers(connection, table, [*key, time_column]):
        cause = f"no unique index on NOT NULL columns of {table} guarantees the key ({', '.join(key)})"
        effect = ", so a unit with a duplicate is quarantined" if time_column else ""
        yield TableObstacle(cause + effect, "Name the primary key as `key`, or create such an index.", not time_column)


def _create_index_hint(table: str, columns: Sequence[str]) -> str:
    columns_sql = ", ".join('"' + name.replace('"', '""') + '"' for name in columns)
    return f"Run `CREATE INDEX CONCURRENTLY ON {regclass(table)} ({columns_sql})`."

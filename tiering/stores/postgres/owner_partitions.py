"""Inspect and alter an application's own partitioned table or hypertable.

Functions join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from psycopg2 import IntegrityError, sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute_format, fetch, fetch_value
from tiering.stores.postgres.locks import lock_briefly
from tiering.stores.postgres.partitions import regclass


def is_constraint_violation(error: Exception) -> bool:
    """Return whether a mapped error says that a constraint refused a row."""
    return isinstance(error.__cause__, IntegrityError)


def foreign_keys(connection: Connection, table: str) -> list[tuple[str, str, str]]:
    """List the name, the referenced table and the definition of each of a table's foreign keys."""
    statement = """SELECT conname, nspname || '.' || relname, pg_get_constraintdef(k.oid) FROM pg_constraint k
                   JOIN pg_class c ON c.oid = confrelid JOIN pg_namespace n ON n.oid = relnamespace
                   WHERE conrelid = to_regclass(%s) AND contype = 'f' AND NOT EXISTS (
                       SELECT FROM pg_constraint p WHERE (p.oid, p.conrelid) = (k.conparentid, k.conrelid))
                   ORDER BY 2"""
    return fetch(connection, statement, (regclass(table),))


def referenced_tables(connection: Connection, table: str) -> list[str]:
    """List the tables that a table's foreign keys refer to, omitting any that this role may not lock.

    PostgreSQL locks these tables when the foreign keys are changed.
    """
    statement = "SELECT has_table_privilege(%s, 'UPDATE, DELETE, TRUNCATE')"
    targets = dict.fromkeys(target for _, target, _ in foreign_keys(connection, table))
    return [target for target in targets if fetch_value(connection, statement, (regclass(target),))]


def fence_version(connection: Connection, table: str) -> str | None:
    """Return the version (`xmin`) of the trigger that makes a table read-only during a move, or None if there is none.

    The version changes whenever the trigger is lifted temporarily for a deletion.
    """
    statement = "SELECT xmin::text FROM pg_trigger WHERE tgrelid = to_regclass(%s) AND tgname = 'sealed_rows'"
    version: str | None = fetch_value(connection, statement, (regclass(table),))
    return version


def drop_owner_dependencies(connection: Connection, table: str, key: Sequence[str]) -> None:
    """Drop a detached partition's defaults, triggers and policies, which tie it to the application's objects.

    Its primary key is dropped too if it differs from `key`, because it would prevent attaching the partition to the
    warm table.
    """
    changes = fetch(
        connection,
        """SELECT format('ALTER %%I DROP DEFAULT', attname) FROM pg_attribute
           WHERE attrelid = %(table)s::regclass AND atthasdef AND attgenerated = '' AND NOT attisdropped
           UNION ALL
           SELECT format('DROP CONSTRAINT %%I, REPLICA IDENTITY FULL', conname) FROM pg_constraint
           WHERE conrelid = %(table)s::regclass AND contype = 'p' AND pg_get_constraintdef(oid) <> (
               SELECT format('PRIMARY KEY (%%s)', string_agg(quote_ident(k), ', ')) FROM unnest(%(key)s::text[]) k)""",
        {"table": regclass(table), "key": list(key)},
    )
    for (change,) in changes:
        execute_format(connection, "ALTER TABLE {} {}", table, sql.SQL(change))
    triggers = "SELECT tgname FROM pg_trigger WHERE tgrelid = %s::regclass AND NOT tgisinternal"
    for (name,) in fetch(connection, triggers, (regclass(table),)):
        execute_format(connection, "DROP TRIGGER {} ON {}", sql.Identifier(name), table)
    # Row-level security stays enabled, so the partition's grants show no row.
    for (name,) in fetch(connection, "SELECT polname FROM pg_policy WHERE polrelid = %s::regclass", (regclass(table),)):
        execute_format(connection, "DROP POLICY {} ON {}", sql.Identifier(name), table)


def copy_owner(connection: Connection, table: str, like: str) -> None:
    """Set the owner of `table` to the role that owns the table `like`."""
    owner = "SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = %s::regclass"
    role = sql.Identifier(fetch_value(connection, owner, (regclass(like),)))
    execute_format(connection, "ALTER TABLE {} OWNER TO {}", table, role)


def create_default_partition(connection: Connection, table: str, parent: str) -> None:
    """Create a default partition in the schema `hot`.

    The partition gets the same owner as its parent, so that the application's migrations can alter it.
    """
    execute_format(connection, "CREATE TABLE {} PARTITION OF {} DEFAULT", table, parent)
    statement = """SELECT pg_get_userbyid(relowner), has_schema_privilege(relowner, 'hot', 'CREATE')
                   FROM pg_class WHERE oid = %s::regclass"""
    [(owner, can_create)] = fetch(connection, statement, (regclass(parent),))
    # Only a superuser can give a table to a role that could not have created it. No other session sees this grant.
    if not can_create:
        execute_format(connection, "GRANT CREATE ON SCHEMA hot TO {}", sql.Identifier(owner))
    copy_owner(connection, table, parent)
    if not can_create:
        execute_format(connection, "REVOKE CREATE ON SCHEMA hot FROM {}", sql.Identifier(owner))


def conflicting_jobs(connection: Connection, table: str) -> Iterator[tuple[str, str]]:
    """Yield (cause, remedy) for each pg_partman setting that could drop rows before Tiering has moved them."""
    configuration = fetch_value(
        connection,
        """SELECT c.oid::regclass::text FROM pg_extension JOIN pg_class c ON relnamespace = extnamespace
           WHERE extname = 'pg_partman' AND relname = 'part_config' AND has_table_privilege(c.oid, 'SELECT')
             AND has_schema_privilege(extnamespace, 'USAGE')""",
    )
    retention = sql.SQL("SELECT retention FROM {} WHERE parent_table = %s")
    if configuration and (age := fetch_value(connection, retention.format(sql.SQL(configuration)), (table,))):
        yield (
            f"pg_partman removes partitions after {age}, even if Tiering has not moved their rows",
            f"Set retention to NULL in {configuration}.",
        )


def is_hypertable(connection: Connection, table: str) -> bool:
    """Return whether a table is a TimescaleDB hypertable."""
    return bool(_query_timescale_view(connection, table, "1", "hypertables"))


def list_chunks(connection: Connection, table: str) -> list[tuple[str, object, object]]:
    """List a hypertable's chunks with their bounds, as timestamps or numbers. Other tables have none."""
    columns = "chunk_schema || '.' || chunk_name, range_start, range_end, range_start_integer, range_end_integer"
    rows = _query_timescale_view(connection, table, columns, "chunks")
    return [(str(name), begin or first, end or after) for name, begin, end, first, after in rows]


def drop_empty_chunk(connection: Connection, table: str, chunk: str) -> bool:
    """Drop a hypertable's chunk unless it has a row, and return whether it did."""
    lock_briefly(connection, table, chunk)
    if is_empty := not partitions.has_rows(connection, chunk):
        partitions.drop(connection, chunk)
    return is_empty


def _query_timescale_view(
    connection: Connection, table: str, columns: str, view: str, test: str = "true"
) -> list[tuple[object, ...]]:
    if not partitions.relation_exists(connection, view := f"timescaledb_information.{view}"):
        return []
    statement = f"SELECT {columns} FROM {view} WHERE (hypertable_schema, hypertable_name) = (%s, %s) AND {test}"
    return fetch(connection, statement, tuple(table.split(".", 1)))

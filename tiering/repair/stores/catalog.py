"""Read table definitions from PostgreSQL's catalog, and recreate dropped tables as they are in the backup."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing

from psycopg2 import sql

from tiering import errors
from tiering.backup import dump_definitions, find_dump_tools
from tiering.repair.plan import TableColumn
from tiering.repair.stores.condition import without_reader_grants
from tiering.stores.postgres.catalog_sql import COLUMN_NAMES, TREE
from tiering.stores.postgres.connection import (
    LOCK_TIMEOUT_MS,
    Postgres,
    execute,
    execute_format,
    fetch,
    fetch_value,
    map_errors,
    qualified_names,
)
from tiering.stores.postgres.partitions import existing_relations, regclass
from tiering.stores.postgres.rows.catalog import ForeignKey
from tiering.stores.postgres.sequences import read_last_values

_CREATE_HINT = "Create the objects that the table needs, or create the empty table yourself. Then repeat the repair."
_UNVALIDATED = "tiering repair has yet to validate it"
"""The comment that marks a recreated foreign key, to be validated once the referenced rows are restored."""


def find_table(database: Postgres, name: str) -> str | None:
    """Return `schema.name` of a table, or of its partitioned table if it is a partition; None if not found."""
    statement = """SELECT nspname || '.' || relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                   WHERE c.oid = coalesce(pg_partition_root(to_regclass(%(name)s)), to_regclass(%(name)s))
                     AND relkind IN ('r', 'p')"""
    with database.transaction("find", name) as connection:
        table: str | None = fetch_value(connection, statement, {"name": regclass(name)})
    return table


def has_schema(database: Postgres, schema: str) -> bool:
    """Return whether a schema exists."""
    with database.transaction("find", schema) as connection:
        return bool(fetch(connection, "SELECT FROM pg_namespace WHERE nspname = %s", (schema,)))


def read_columns(database: Postgres, table: str) -> list[TableColumn]:
    """Return a table's columns; none if it does not exist."""
    statement = """SELECT attname, format_type(atttypid, atttypmod), attgenerated <> '', attidentity = 'a'
                   FROM pg_attribute WHERE attrelid = to_regclass(%s) AND attnum > 0 AND NOT attisdropped
                   ORDER BY attnum"""
    with database.transaction("describe", table) as connection, qualified_names(connection):
        return [TableColumn(*row) for row in fetch(connection, statement, (regclass(table),))]


def has_dropped_columns(database: Postgres, table: str) -> bool:
    """Return whether a table has ever lost a column."""
    statement = "SELECT FROM pg_attribute WHERE attrelid = to_regclass(%s) AND attisdropped"
    with database.transaction("describe", table) as connection:
        return bool(fetch(connection, statement, (regclass(table),)))


def is_readable(database: Postgres, table: str) -> bool:
    """Return whether a table exists, and our role sees all its rows."""
    statement = """SELECT has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
                          AND NOT row_security_active(c.oid)
                   FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = %s AND relname = %s"""
    with database.transaction("describe", table) as connection:
        return bool(fetch_value(connection, statement, table.split(".", 1)))


def read_foreign_keys(database: Postgres) -> list[tuple[str, ForeignKey]]:
    """List all foreign keys as (referenced table, key) pairs. Keys of a partition are attributed to its table."""
    root = """(SELECT nspname || '.' || relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
               WHERE c.oid = coalesce(pg_partition_root({0}), {0}))"""
    statement = f"""SELECT DISTINCT ON (1, 2, 3, 4) {root.format("conrelid")}, {root.format("confrelid")},
                           {COLUMN_NAMES.format("conkey", "conrelid")}, {COLUMN_NAMES.format("confkey", "confrelid")},
                           conname, confdeltype IN ('n', 'd')
                    FROM pg_constraint WHERE contype = 'f' AND conparentid = 0
                     AND connamespace::regnamespace::text !~ '^(_timescaledb|pg_temp)' ORDER BY 1, 2, 3, 4, 5"""
    with database.transaction("list", "foreign keys") as connection:
        return [
            (parent, ForeignKey(name, child, tuple(columns), tuple(referenced), outlives=outlives))
            for child, parent, columns, referenced, name, outlives in fetch(connection, statement)
        ]


def read_sequence_positions(database: Postgres, table: str) -> dict[str, int]:
    """Return, for each of a table's columns that has a sequence, the last value that the sequence has issued."""
    with database.transaction("describe", table) as connection:
        return read_last_values(connection, table)


def read_unique_keys(database: Postgres, table: str) -> list[list[str]]:
    """Return the columns of each unique index on NOT NULL columns, the primary key first."""
    statement = f"""SELECT {COLUMN_NAMES.format("indkey[0:indnkeyatts - 1]", "indrelid")} FROM pg_index
                    WHERE indrelid = to_regclass(%s) AND indisunique AND indisvalid AND indpred IS NULL
                      AND indkey[0:indnkeyatts - 1] <@ ARRAY(SELECT attnum FROM pg_attribute
                                                             WHERE attrelid = indrelid AND attnotnull)
                    ORDER BY NOT indisprimary, indexrelid"""
    with database.transaction("describe", table) as connection:
        return [columns for (columns,) in fetch(connection, statement, (regclass(table),))]


def script_dropped_tables(side: Postgres, hot: Postgres, tables: Sequence[str]) -> str:
    """Return the SQL that recreates dropped tables, and the foreign keys that other tables lost with them.

    Raises:
        Unsupported: A dropped table was a hypertable, or other tables inherited from it.
    """
    members_query = f"""{TREE} SELECT nspname || '.' || relname, relispartition
                        FROM tree JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = relnamespace"""
    keys_query = """
        SELECT nspname || '.' || relname, format(
                   'ALTER TABLE %%1$s ADD CONSTRAINT %%2$I %%3$s NOT VALID; '
                   'COMMENT ON CONSTRAINT %%2$I ON %%1$s IS %%4$L;',
                   conrelid::regclass, conname, pg_get_constraintdef(k.oid), CASE WHEN convalidated THEN %s END)
        FROM pg_constraint k JOIN pg_class c ON c.oid = conrelid JOIN pg_namespace n ON n.oid = relnamespace
        WHERE confrelid = ANY(%s::regclass[]) AND conparentid = 0"""
    members = []
    with side.transaction("describe", tables[0]) as connection, qualified_names(connection):
        for table in tables:
            for member, is_partition in fetch(connection, members_query, {"table": regclass(table)}):
                if member != table and not is_partition:
                    raise errors.Unsupported(
                        "create",
                        table,
                        "the dropped table had chunks or inheriting tables, which Tiering cannot create again",
                        _CREATE_HINT,
                    )
                members.append(member)
        keys = fetch(connection, keys_query, (_UNVALIDATED, list(map(regclass, tables))))
        tools = find_dump_tools(connection.server_version // 10_000)
        # A dump is restored for a role of the scratch server, which then owns everything.
        has_owners = not connection.info.dbname.startswith("tiering_scratch_")
    with hot.transaction("describe", tables[0]) as connection:
        existing = existing_relations(connection, [*members, *dict(keys)])
    dropped = [regclass(member) for member in members if member not in existing]
    script = without_reader_grants(dump_definitions(tools, side.url, dropped, has_owners=has_owners))
    return script + "\n".join(statement for table, statement in keys if table in existing)


def create_tables(hot: Postgres, subject: str, script: str) -> None:
    """Recreate dropped tables in production, by running the SQL of `script_dropped_tables` in one transaction."""
    try:
        # Not a pooled connection, because the script changes the session's settings.
        with closing(hot.connect("repair")) as connection, map_errors("create", subject), connection:
            execute(connection, f"SET lock_timeout = {LOCK_TIMEOUT_MS}")
            execute(connection, script)
    except errors.PermanentError as exc:
        raise errors.PermanentError("create", subject, exc.cause, _CREATE_HINT) from exc


def validate_foreign_keys(hot: Postgres, table: str) -> list[str]:
    """Validate the foreign keys to `table` that this repair or an interrupted one has recreated as NOT VALID.

    Return a warning for each foreign key that fails validation.
    """
    listing = """SELECT conrelid::regclass::text, conname FROM pg_constraint
                 WHERE confrelid = to_regclass(%s) AND obj_description(oid, 'pg_constraint') = %s"""
    validate = "ALTER TABLE {0} VALIDATE CONSTRAINT {1}; COMMENT ON CONSTRAINT {1} ON {0} IS NULL"
    with hot.transaction("describe", table) as connection:
        keys = fetch(connection, listing, (regclass(table), _UNVALIDATED))
    warnings = []
    for child, name in keys:
        try:
            with hot.transaction("validate", name) as connection:
                execute_format(connection, validate, sql.SQL(child), sql.Identifier(name))
        except errors.PermanentError:  # its message quotes a row
            warnings.append(f"The foreign key {name} of {child} stays NOT VALID. VALIDATE CONSTRAINT shows why.")
    return warnings

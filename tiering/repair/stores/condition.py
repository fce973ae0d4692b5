"""Evaluate a user's condition on the side copy: as one expression, read-only, and without superuser rights."""

from __future__ import annotations

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value, identifier

# A condition could undo SET ROLE with set_config(), but cannot leave the role of a SECURITY DEFINER function.
_CREATE_READER = """
    CREATE FUNCTION tiering_repair.read_rows(statement text) RETURNS SETOF {} SECURITY DEFINER LANGUAGE plpgsql AS $$
    DECLARE
        selected record;
    BEGIN
        SET LOCAL transaction_read_only = on;
        FOR selected IN EXECUTE statement LOOP  -- a cursor, which refuses several statements
            RETURN NEXT selected;
        END LOOP;
        RAISE SQLSTATE 'TR000';  -- rolls back our setting and any of the condition's, but keeps the returned rows
    EXCEPTION WHEN SQLSTATE 'TR000' THEN
        RETURN;
    END $$"""
_READER_ROLE = "pg_database_owner"
"""It is predefined, so no role is left on a shared scratch server. Unlike pg_read_all_data, it reads no passwords."""


def filter_relation(connection: Connection, relation: str, alias: str, condition: str) -> sql.Composed:
    """Return a FROM item with the rows of a relation that satisfy a condition. Call it once per side copy."""
    execute_format(connection, _CREATE_READER, relation)
    if fetch_value(connection, "SELECT current_setting('is_superuser')::boolean"):
        _assign_reader_role(connection)

    def read_rows(where: str) -> sql.Composed:
        select = sql.SQL("SELECT * FROM {} {} WHERE ").format(identifier(relation), sql.Identifier(alias))
        return sql.SQL("tiering_repair.read_rows({})").format(sql.Literal(select.as_string(connection) + where))

    # A text that is valid in both kinds of brackets closes neither, so it cannot add rows of its own by a UNION.
    execute(connection, sql.SQL("SELECT FROM ") + read_rows(f"ARRAY[\n{condition}\n] IS NULL LIMIT 0"))
    return read_rows(f"(\n{condition}\n)")


def _assign_reader_role(connection: Connection) -> None:
    role = sql.Identifier(_READER_ROLE)
    grant = "GRANT USAGE ON SCHEMA {0} TO {1}; GRANT SELECT ON ALL TABLES IN SCHEMA {0} TO {1}"
    schemas = fetch(connection, "SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'")
    for (schema,) in schemas:
        execute_format(connection, grant, sql.Identifier(schema), role)
    execute_format(connection, "ALTER FUNCTION tiering_repair.read_rows OWNER TO {}", role)

"""Evaluate a user's `--where` condition on the restored backup: read-only, and without superuser rights.

The condition must be a single SQL expression.
"""

from __future__ import annotations

import re

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model.time_settings import TimeSettings
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value, identifier, owner_settings
from tiering.stores.postgres.time_settings import use_times

CONDITION_HINT = (
    "Write the condition as you would after WHERE in SQL. The condition may read tables, but must not change anything."
)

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
"""The PostgreSQL role that evaluates the user's `--where` condition.

The role is predefined, so no role is left behind on a shared temporary server. Unlike pg_read_all_data, it cannot read
passwords.
"""

# The server analyzes all statements of a cursor before it refuses to have two. So nothing is planned or executed.
_PARSE = """
    DO $$ DECLARE
        selected refcursor;
    BEGIN
        OPEN selected FOR EXECUTE 'SELECT; ' || current_setting('tiering.statement');
    EXCEPTION WHEN invalid_cursor_definition THEN
        PERFORM set_config('tiering.statement', '', true);
    WHEN OTHERS THEN  -- caught, to keep the condition out of the server's log
        PERFORM set_config('tiering.statement', SQLSTATE || ' ' || SQLERRM, true);
    END $$;
    SELECT current_setting('tiering.statement')"""


def build_select(connection: Connection, relation: sql.Composable, alias: str, condition: str) -> str:
    """Return the text of a SELECT from `relation` that has the user's `condition` as its WHERE clause."""
    select = sql.SQL("SELECT FROM (SELECT * FROM {}) {} WHERE ").format(relation, sql.Identifier(alias))
    return f"{select.as_string(connection)}(\n{condition}\n)"


def parse_select(connection: Connection, statement: str, times: TimeSettings) -> tuple[str, str]:
    """Parse a SELECT without running it, which is safe in production.

    Return the SQLSTATE and message of its error, or two empty strings if it is valid.
    """
    with owner_settings(connection), use_times(connection, times):
        execute(connection, "SELECT set_config('tiering.statement', %s, true)", (statement,))
        code, _, message = fetch_value(connection, _PARSE).partition(" ")
    return code, message


def without_reader_grants(script: str) -> str:
    """Remove from a dump of table definitions the GRANT statements that `filter_relation` has caused."""
    return re.sub(rf'^GRANT SELECT ON TABLE .* TO "?{_READER_ROLE}"?;$', "", script, flags=re.MULTILINE)


def filter_relation(connection: Connection, relation: str, alias: str, condition: str) -> sql.Composed:
    """Return a FROM item with the rows of a relation that satisfy a condition. Call it once per comparison."""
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

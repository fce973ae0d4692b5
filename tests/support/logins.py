"""Cheap logins to a test's PostgreSQL, because moving a unit logs in a dozen times."""

from __future__ import annotations

from psycopg2 import sql

from tiering.embedded import Stack


def make_logins_cheap(stack: Stack) -> None:
    """Use one SCRAM iteration instead of 4,096, which account for most of a login's cost."""
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("SET scram_iterations = 1")
        password = sql.Literal(stack.state.secret("postgres"))
        cursor.execute(sql.SQL("ALTER ROLE CURRENT_USER PASSWORD {}").format(password))

"""Cheap logins to a test's servers, because moving a unit logs in a dozen times."""

from __future__ import annotations

from psycopg2 import sql

from tiering.embedded import Stack
from tiering.embedded.mongo import USER


def make_logins_cheap(stack: Stack) -> None:
    """Use the fewest SCRAM iterations that each server allows; they account for most of a login's cost."""
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("SET scram_iterations = 1")
        password = sql.Literal(stack.state.secret("postgres"))
        cursor.execute(sql.SQL("ALTER ROLE CURRENT_USER PASSWORD {}").format(password))
    if stack.pids("mongo"):
        with stack.mongo.connect_as_member() as client:
            client.admin.command("setParameter", scramSHA256IterationCount=5000)
            client.admin.command("updateUser", USER, pwd=stack.state.secret("mongo"))

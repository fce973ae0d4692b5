"""Make small tables consist of many pieces."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import Postgres, execute, map_errors
from tiering.stores.postgres.pieces import SplitRelation, split_relation


def shorten_pieces(*databases: Postgres, piece_bytes: int = 8192) -> None:
    """Set the piece size for all later sessions of the databases, also those of other processes."""
    for database in databases:
        with database.transaction("shorten", "pieces") as connection:
            statement = sql.SQL("ALTER DATABASE {} SET tiering.piece_bytes = {}")
            execute(connection, statement.format(sql.Identifier(connection.info.dbname), sql.Literal(piece_bytes)))
        database.close()


class _OneSession(Postgres):
    """A database whose transactions are savepoints of one open transaction."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    @contextmanager
    def transaction(self, operation: str, subject: str, **_: object) -> Iterator[Connection]:
        with map_errors(operation, subject):
            execute(self._connection, "SAVEPOINT piece")
            try:
                yield self._connection
            finally:
                execute(self._connection, "ROLLBACK TO piece; RELEASE piece")


def split_in_session(connection: Connection, relation: sql.Composable, subject: str = "test") -> SplitRelation:
    """Return a small relation that may be temporary or not committed, as one piece."""
    return split_relation(_OneSession(connection), relation, subject).whole()

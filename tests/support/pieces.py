"""Make small tables consist of many pieces."""

from __future__ import annotations

from psycopg2 import sql

from tiering.stores.postgres.connection import Postgres, execute


def shorten_pieces(*databases: Postgres, piece_bytes: int = 8192) -> None:
    """Set the piece size for all later sessions of the databases, also those of other processes."""
    for database in databases:
        with database.transaction("shorten", "pieces") as connection:
            statement = sql.SQL("ALTER DATABASE {} SET tiering.piece_bytes = {}")
            execute(connection, statement.format(sql.Identifier(connection.info.dbname), sql.Literal(piece_bytes)))
        database.close()

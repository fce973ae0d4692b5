"""Record whether a user's SQL is evaluated with the database's time zone and date style, or in UTC.

Releases up to 0.7 always used UTC, so an installation without this record keeps using UTC. The record is stored as a
comment on the table `tiering.schema_version`, for two reasons. Every role can read a comment. A comment also needs no
schema migration, which would lock out older clients.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.model.time_settings import TIERING_TIMES, SqlSettings, TimeSettings
from tiering.stores.ledger.units import append_audit
from tiering.stores.postgres.connection import Postgres, execute, fetch_value
from tiering.stores.postgres.time_settings import read_database_times

_USES_DATABASE = "sql-settings: database"
_READ_COMMENT = """SELECT obj_description(c.oid, 'pg_class') FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                   WHERE nspname = 'tiering' AND relname = 'schema_version'"""


def put_sql_choice(connection: Connection, *, uses_database: bool) -> None:
    """Record, in the caller's transaction, whether users' SQL uses the database's time settings or UTC."""
    execute(connection, "COMMENT ON TABLE tiering.schema_version IS %s", (_USES_DATABASE if uses_database else None,))


def choose_sql_settings(hot: Postgres, warm: Postgres, actor: str, *, uses_database: bool) -> TimeSettings:
    """Set whether users' SQL uses the database's time settings or UTC, and return the settings now in effect.

    The choice is also written to the audit trail.
    """
    with warm.transaction("choose the SQL settings of", "the installation") as connection:
        put_sql_choice(connection, uses_database=uses_database)
        append_audit(connection, actor, "sql-settings", "", None, {"uses_database": uses_database})
    return read_sql_settings(hot, warm).used


def read_sql_settings(hot: Postgres, warm: Postgres) -> SqlSettings:
    """Return the time zone and date style that apply to users' SQL, together with the database's own settings."""
    with hot.transaction("read the settings of", hot.name, read_only=True) as connection:
        database_times = read_database_times(connection)
    with warm.transaction("read the settings of", warm.name, read_only=True) as connection:
        uses_database = fetch_value(connection, _READ_COMMENT) == _USES_DATABASE
    return SqlSettings(database_times if uses_database else TIERING_TIMES, database_times)

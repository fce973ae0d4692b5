"""Run a user's SQL, or a table's constraints, with the database's own time zone and date style.

Tiering's sessions normally use UTC, so that a value is printed the same way everywhere. The context managers in this
module switch the settings temporarily.

Put only the statement that needs the database's settings inside such a `with` block. Do not fetch dates or object
definitions there, because their text can be ambiguous. For example, under the date style `SQL, DMY`, the server prints
Shanghai's time zone as `CST`, which it may read back as Chicago's time zone.

The functions that take a connection run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from psycopg2.extensions import TRANSACTION_STATUS_INTRANS
from psycopg2.extensions import connection as Connection

from tiering.model.time_settings import TIERING_TIMES, TimeSettings
from tiering.stores.postgres.connection import Postgres, execute, fetch

_DATABASE_ZONE = "current_setting('tiering.owner_zone', true)"
_DATABASE_STYLE = "current_setting('tiering.owner_date_style', true)"
_SET_TIMES = "set_config('TimeZone', {}, true), set_config('DateStyle', {}, true)"
SET_DATABASE_TIMES = _SET_TIMES.format(_DATABASE_ZONE, _DATABASE_STYLE)
"""An SQL select list that switches to the database's own time zone and date style until the transaction ends."""

FIXED_TEXT = "pg_temp.tiering_text"
"""The name of the temporary SQL function that `create_fixed_text_function` creates."""


def read_database_times(connection: Connection) -> TimeSettings:
    """Return the time zone and date style that this session had at login, before Tiering changed them."""
    [(time_zone, date_style)] = fetch(connection, f"SELECT {_DATABASE_ZONE}, {_DATABASE_STYLE}")
    return TimeSettings(time_zone, date_style)


def fetch_database_times(database: Postgres) -> TimeSettings:
    """Return the time zone and date style with which a user's SQL is evaluated, in a transaction of its own."""
    with database.transaction("read the settings of", database.name, read_only=True) as connection:
        return read_database_times(connection)


def set_database_times(connection: Connection) -> None:
    """Switch to the database's own time zone and date style until the transaction ends."""
    execute(connection, f"SELECT {SET_DATABASE_TIMES}")


@contextmanager
def database_times(connection: Connection) -> Iterator[None]:
    """Use the database's own time zone and date style in the block, instead of Tiering's.

    The application's constraints, defaults and triggers must always run with these settings.
    """
    with _restoring_times(connection):
        set_database_times(connection)
        yield


@contextmanager
def use_times(connection: Connection, times: TimeSettings) -> Iterator[None]:
    """Use the given time zone and date style in the block."""
    if times == _present_times(connection):
        yield
        return
    with _restoring_times(connection):
        _set_times(connection, times)
        yield


def _present_times(connection: Connection) -> TimeSettings:
    """Return the session's time zone and date style. No query is needed, because the server reports each change."""
    time_zone = connection.get_parameter_status("TimeZone") or TIERING_TIMES.time_zone
    return TimeSettings(time_zone, connection.get_parameter_status("DateStyle") or TIERING_TIMES.date_style)


def _set_times(connection: Connection, times: TimeSettings) -> None:
    execute(connection, "SELECT " + _SET_TIMES.format("%s", "%s"), (times.time_zone, times.date_style))


@contextmanager
def _restoring_times(connection: Connection) -> Iterator[None]:
    earlier_times = _present_times(connection)
    try:
        yield
    finally:
        # After a failed statement, the caller's rollback restores the settings.
        is_usable = connection.get_transaction_status() == TRANSACTION_STATUS_INTRANS
        if is_usable and _present_times(connection) != earlier_times:
            _set_times(connection, earlier_times)


def create_fixed_text_function(connection: Connection) -> None:
    """Create a temporary SQL function that prints any value in Tiering's time zone and date style.

    The function's name is `FIXED_TEXT`. Its result does not depend on the session's time zone or date style.
    """
    statement = f"""CREATE FUNCTION {FIXED_TEXT}(anyelement) RETURNS text STRICT STABLE LANGUAGE plpgsql
                    SET TimeZone = %s SET DateStyle = %s AS 'BEGIN RETURN pg_catalog.concat($1); END'"""
    execute(connection, statement, (TIERING_TIMES.time_zone, TIERING_TIMES.date_style))

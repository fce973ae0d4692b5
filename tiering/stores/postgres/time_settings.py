"""Run a user's SQL, or a table's constraints, with the database's own time zone and date style.

Tiering's sessions normally use UTC, so that a value is printed the same way everywhere. The context managers in this
module switch the settings temporarily.

Put only the statement that needs the database's settings inside such a `with` block. Do not fetch dates or object
definitions there, because their text can be ambiguous. For example, under the date style `SQL, DMY`, the server prints
Shanghai's time zone as `CST`, which it may read back as Chicago's time zone.

The functions run in the caller's transaction.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg2
import psycopg2.errors
from psycopg2.extensions import TRANSACTION_STATUS_INTRANS
from psycopg2.extensions import connection as Connection

from tiering.model.time_settings import TIERING_TIMES, SqlSettings, TimeSettings
from tiering.stores.postgres.connection import execute, fetch, fetch_value, owner_settings

_DATABASE_ZONE = "current_setting('tiering.owner_zone', true)"
_DATABASE_STYLE = "current_setting('tiering.owner_date_style', true)"
_SET_TIMES = "set_config('TimeZone', {}, true), set_config('DateStyle', {}, true)"
SET_DATABASE_TIMES = _SET_TIMES.format(_DATABASE_ZONE, _DATABASE_STYLE)
"""An SQL select list that switches to the database's own time zone and date style until the transaction ends."""

FIXED_TEXT = "pg_temp.tiering_text"
"""The name of the temporary SQL function that `create_fixed_text_function` creates."""

# Each function whose result depends on a setting is STABLE. Of the built-in ones, these only read the clock.
_USES_OF_SETTINGS = r"""
    WITH functions AS (
        SELECT p.* FROM regexp_matches(%(tree)s, ':(?:funcid|opfuncid|aggfnoid|winfnoid) (\d+)', 'g') found
        JOIN pg_proc p ON p.oid = found[1]::oid
        WHERE provolatile <> 'i' AND proname !~ '^(now|(transaction|statement|clock)_timestamp|random)$'),
    types AS (
        SELECT t.* FROM regexp_matches(%(tree)s, ':(?:var|const|funcresult|result)type (\d+)', 'g') found
        JOIN pg_type t ON t.oid = found[1]::oid)
    SELECT EXISTS (SELECT FROM functions WHERE pronamespace <> 'pg_catalog'::regnamespace)
               OR EXISTS (SELECT FROM pg_depend JOIN pg_rewrite r ON (r.tableoid, r.oid) = (classid, objid)
                          JOIN pg_class c ON (c.tableoid, c.oid) = (refclassid, refobjid)
                          WHERE ev_class = 'pg_temp.tiering_probe'::regclass AND c.oid <> ev_class AND relkind = 'v'),
           EXISTS (TABLE functions),
           EXISTS (SELECT FROM types WHERE typcategory IN ('C', 'R') OR typname ~ '^_?time(stamp)?tz$'
                                        OR typcategory = 'D' AND typtype = 'd'),
           EXISTS (SELECT FROM types WHERE typcategory IN ('C', 'D', 'R') OR typname ~ '^_(date|time)')"""
_DATE_FROM_TEXT = re.compile(r":resulttype (1082|1114|1184) :resultcollid 0 :coerceformat")
"""Matches a cast through text to `date`, `timestamp` or `timestamptz` in PostgreSQL's parse tree of a statement."""
_AT_ABBREVIATION = re.compile(r"zone[\s(]*'(?!UTC|GMT)[A-Z]{3,5}'", re.IGNORECASE)
"""Matches a time zone abbreviation in SQL, such as `AT TIME ZONE 'CST'`.

The expression is IMMUTABLE, but it depends on the session: PostgreSQL 18 first looks the abbreviation up in the
session's time zone.
"""


def read_database_times(connection: Connection) -> TimeSettings:
    """Return the time zone and date style that this session had at login, before Tiering changed them."""
    [(time_zone, date_style)] = fetch(connection, f"SELECT {_DATABASE_ZONE}, {_DATABASE_STYLE}")
    return TimeSettings(time_zone, date_style)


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


def may_differ_in_psql(connection: Connection, select: str, settings: SqlSettings) -> bool:
    """Return whether a valid SELECT may give different results under the database's time settings and Tiering's.

    The SELECT is parsed under both `settings.database` and `settings.used`, but not run. False positives are possible,
    for example if it reads any of the application's views.
    """
    if not (settings.has_other_zone or settings.has_other_style):
        return False
    try:
        constants, tree, uses = _parse_select(connection, select, settings.used)
    except psycopg2.errors.InsufficientPrivilege, psycopg2.errors.ReadOnlySqlTransaction:
        return settings.has_other_zone  # the role cannot create the temporary view that would show it
    except psycopg2.DataError, psycopg2.ProgrammingError, psycopg2.NotSupportedError:
        return False  # running the statement reports this error
    try:
        if _parse_select(connection, select, settings.database)[0] != constants:
            return True
    except psycopg2.DataError:
        return True
    has_hidden_sql, has_stable_functions, has_instants, has_dates = uses
    converts = has_stable_functions or "{COERCEVIAIO" in tree
    # The operations 3 and 4 are CURRENT_TIMESTAMP. Those from 9 on return names, such as CURRENT_USER.
    reads_wall_clock = re.search(r"{SQLVALUEFUNCTION :op [0125678] ", tree) is not None
    if settings.has_other_zone and (reads_wall_clock or (has_instants and converts) or _AT_ABBREVIATION.search(select)):
        return True
    if not settings.database.prints_iso and has_dates and converts:
        return True
    return bool(has_hidden_sql or _DATE_FROM_TEXT.search(tree))


def _parse_select(connection: Connection, select: str, times: TimeSettings) -> tuple[list[str], str, tuple[bool, ...]]:
    """Have the server parse a SELECT under the given time settings, without running it.

    Returns the values of its constants, its parse tree, and the flags that the query `_USES_OF_SETTINGS` finds for it.
    """
    execute(connection, "SAVEPOINT probe")
    try:
        with owner_settings(connection), use_times(connection, times):
            # A cursor refuses several statements, so the text cannot run anything after the view's definition.
            open_cursor = """SAVEPOINT single; SET TRANSACTION READ ONLY;
                             SELECT set_config('tiering.statement', %s, true);
                             DO $$ DECLARE probe refcursor;
                                   BEGIN OPEN probe FOR EXECUTE current_setting('tiering.statement'); END $$;
                             ROLLBACK TO single"""
            statement = f"SELECT FROM (\n{select}\n) probe"
            execute(connection, open_cursor, (statement,))
            execute(connection, f"CREATE TEMP VIEW tiering_probe AS {statement}")
        describe = "SELECT ev_action::text FROM pg_rewrite WHERE ev_class = 'pg_temp.tiering_probe'::regclass"
        tree = fetch_value(connection, describe)
        [uses] = fetch(connection, _USES_OF_SETTINGS, {"tree": tree})
    finally:
        if not connection.closed:
            execute(connection, "ROLLBACK TO probe; RELEASE probe")
    return re.findall(r":constvalue \d+ \[[^]]*\]", tree), tree, uses

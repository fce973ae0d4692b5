"""Find the PostgreSQL roles that read a dataset's view of all tiers with JIT compilation turned on."""

from __future__ import annotations

from contextlib import closing

from pydantic import SecretStr

from tiering.stores.postgres.connection import fetch, fetch_value, map_errors
from tiering.stores.postgres.sessions import track_session
from tiering.stores.postgres.startup import open_session
from tiering.stores.postgres.urls import parse_url

ANY_READER = "<reporting role>"

# A setting of our own role or URL hides the default of the others, which is then taken to be on.
_IS_ON_BY_DEFAULT = """SELECT setting::boolean OR source IN ('user', 'database user', 'client', 'session')
                       FROM pg_settings WHERE name = 'jit'"""
_READERS = """
    WITH own AS (
        SELECT DISTINCT ON (setrole, option_name) setrole, option_name, option_value, datname
        FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase, pg_options_to_table(setconfig)
        WHERE setrole <> 0 AND (setdatabase = 0 OR datname = current_database())
        ORDER BY setrole, option_name, setdatabase DESC)
    SELECT concat(path.setrole::regrole, ' IN DATABASE ' || quote_ident(jit.datname)),
           coalesce(jit.option_value::boolean, %s)
    FROM own path LEFT JOIN own jit ON jit.setrole = path.setrole AND jit.option_name = 'jit'
    WHERE path.option_name = 'search_path' AND quote_ident(%s) = ANY (regexp_split_to_array(path.option_value, ', *'))
    ORDER BY 1"""


def list_roles_with_jit(url: SecretStr, schema: str) -> list[str]:
    """List the roles that have `schema` in their search path and JIT enabled, formatted for ALTER ROLE.

    If no role has the schema in its search path, the placeholder ANY_READER is listed when JIT is on by default.
    """
    parameters = parse_url(url, "PostgreSQL") | {"connect_timeout": 10}
    with (
        map_errors("read the settings of", "PostgreSQL"),
        # Tiering's usual session settings turn JIT off, and would hide the server's own.
        closing(open_session(parameters, {}, lambda connection: track_session(connection, url))) as connection,
    ):
        is_on_by_default = fetch_value(connection, _IS_ON_BY_DEFAULT)
        if not fetch_value(connection, "SET LOCAL jit = on; SELECT pg_jit_available()"):
            return []
        readers = fetch(connection, _READERS, (is_on_by_default, schema)) or [(ANY_READER, is_on_by_default)]
    return [role for role, is_on in readers if is_on]

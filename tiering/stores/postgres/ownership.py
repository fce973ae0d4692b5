"""Distinguish Tiering's schemas, tables and views from application objects with the same names.

The evidence is on the object itself, so it survives dumps and copies. A Tiering table has field ids in its column
comments. A Tiering view uses such a table or a Tiering function. A Tiering schema has a comment. Functions join the
caller's transaction.
"""

from __future__ import annotations

import re
from importlib.resources import files

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

import tiering.sql
from tiering.stores.postgres.connection import execute_format, fetch, fetch_value

SHARED_SCHEMAS = ("live", "warm", "hot")
"""The schemas that Tiering uses but that may also contain the application's objects."""
LIVE_FUNCTIONS = tuple(re.findall(r"REPLACE FUNCTION live\.(\w+)", tiering.sql.read("live")))

_STAGE_SCHEMA = "tiering_stage"
_SCHEMA_COMMENT = "Created by `tiering install`."

_TAGGED = """SELECT objoid FROM pg_description
             WHERE classoid = 'pg_class'::regclass AND objsubid > 0 AND description ^@ 'tiering field '"""
_RELATIONS = f"""
    SELECT nspname || '.' || relname, EXISTS ({_TAGGED} AND objoid = c.oid),
           relkind = 'v' AND (obj_description(c.oid, 'pg_class') ~ '`tiering query`' OR EXISTS (
               SELECT FROM pg_rewrite w JOIN pg_depend ON (classid, objid) = (w.tableoid, w.oid)
               WHERE ev_class = c.oid AND (EXISTS ({_TAGGED} AND objoid = refobjid) OR EXISTS (
                   SELECT FROM pg_proc p WHERE (p.oid, pronamespace) = (refobjid, n.oid) AND proname = ANY(%s)))))
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relname = ANY(%s::name[]) AND nspname || '.' || relname = ANY(%s) AND NOT relispartition ORDER BY 1"""
_NAMESAKES = """
    SELECT name FROM (SELECT relnamespace, relname FROM pg_class WHERE NOT relispartition AND relkind NOT IN ('i', 'I')
                      UNION SELECT pronamespace, proname FROM pg_proc) o
    JOIN pg_namespace n ON n.oid = relnamespace, concat(nspname, '.', relname) name
    WHERE nspname <> 'pg_catalog' AND name ~ %s ORDER BY 1"""


def find_foreign_names(connection: Connection, dataset: str, *, is_installed: bool) -> list[str]:
    """List the application's objects whose names clash with the objects that Tiering creates for a dataset."""
    parents = {f"hot.{dataset}_sealed", f"warm.{dataset}"}
    names = [*parents, f"hot.{dataset}_late", f"warm.{dataset}_packed", f"live.{dataset}"]
    relations = fetch(connection, _RELATIONS, (list(LIVE_FUNCTIONS), [name.split(".")[1] for name in names], names))
    foreign_names = [name for name, is_tagged, is_own_view in relations if not (is_tagged or is_own_view)]
    if any(is_tagged for _, is_tagged, _ in relations):
        return foreign_names
    if is_installed or len(foreign_names) < len(
        relations
    ):  # then parents without tags are from a dump without comments
        return foreign_names if parents.isdisjoint(foreign_names) else []
    pattern = rf"^((hot|warm)\.{dataset}_\d{{8}}(t\d\d)?(_g\d+)?|live\.{dataset}_within)$"
    return foreign_names + [name for (name,) in fetch(connection, _NAMESAKES, (pattern,))]


def find_reserved_names(connection: Connection) -> list[str]:
    """List the application's objects that a first installation of Tiering would replace, use or delete."""
    if _is_recorded(connection, _STAGE_SCHEMA) or fetch(connection, f"{_TAGGED} LIMIT 1"):
        return []  # an installation that is in progress, or has lost its ledger
    scripts = " ".join(file.read_text("utf-8") for file in files(tiering.sql).iterdir() if file.name.endswith(".sql"))
    tables = "|".join(re.findall(r"CREATE TABLE IF NOT EXISTS tiering\.(\w+)", scripts))
    functions = "|".join(LIVE_FUNCTIONS)
    pattern = rf"^(({_STAGE_SCHEMA}|tiering_cold|tier_trash)\..*|tiering\.({tables})|live\.({functions}))$"
    return [name for (name,) in fetch(connection, _NAMESAKES, (pattern,))]


def create_schemas(connection: Connection) -> None:
    """Create the schemas `live`, `warm`, `hot` and `tiering_stage` if missing, with a comment that marks them as
    Tiering's.

    The comment on `tiering_stage` also shows that this installation is recent enough to mark its schemas.
    """
    for schema in (*SHARED_SCHEMAS, _STAGE_SCHEMA):
        if not fetch(connection, "SELECT FROM pg_namespace WHERE nspname = %s", (schema,)):
            create = "CREATE SCHEMA {0}; COMMENT ON SCHEMA {0} IS {1}"
            execute_format(connection, create, schema, sql.Literal(_SCHEMA_COMMENT))


def list_foreign_schemas(connection: Connection) -> list[str]:
    """List which of the schemas `live`, `warm` and `hot` existed before Tiering was installed.

    The list is empty if the schemas' comments are missing, as after a restore with `--no-comments`.
    """
    if not _is_recorded(connection, _STAGE_SCHEMA):
        return []
    return [schema for schema in SHARED_SCHEMAS if not _is_recorded(connection, schema)]


def _is_recorded(connection: Connection, schema: str) -> bool:
    statement = "SELECT obj_description(oid, 'pg_namespace') FROM pg_namespace WHERE nspname = %s"
    return bool(fetch_value(connection, statement, (schema,)) == _SCHEMA_COMMENT)

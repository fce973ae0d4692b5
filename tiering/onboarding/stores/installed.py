"""Find and drop the objects that Tiering has created in PostgreSQL and MongoDB, for `tiering uninstall`.

The schemas `hot`, `warm` and `live` may also contain the user's objects, even with names like Tiering's. Functions that
take a connection run in the caller's transaction.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from importlib.resources import files

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

import tiering.sql
from tiering.model import Dataset
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.indexes import is_own
from tiering.stores.postgres import history_views, owner_partitions, partitions, slices
from tiering.stores.postgres.connection import execute_format, fetch, fetch_value
from tiering.stores.postgres.footprint import restore_search_path
from tiering.stores.postgres.late_guard import TRIGGER_PREFIX
from tiering.stores.postgres.locks import lock_briefly
from tiering.stores.postgres.ownership import LIVE_FUNCTIONS, SHARED_SCHEMAS, list_foreign_schemas
from tiering.stores.postgres.rows import sealed

OWN_SCHEMAS = ("tier_trash", "tiering_stage", "tiering")

_NOT_IN_SCRIPTS = (
    "^((marker|type_guard)(_.*)?|moved_.*|iceberg_.*|schema_version|heartbeat|alert_silence|note|text_column)$"
)
_RELATIONS = """SELECT nspname || '.' || relname, relkind = 'v'
                FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
                WHERE relkind IN ('r', 'p', 'v') AND NOT relispartition AND nspname <> 'tiering'
                  AND (relkind = 'v') = (nspname = 'live')
                  AND nspname || '.' || relname ~ %s ORDER BY 2 DESC, 1"""
_FUNCTIONS = """SELECT p.oid::regprocedure::text FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
                WHERE nspname IN ('live', 'warm') AND nspname || '.' || proname ~ %s"""
_ROW_TYPES = """SELECT 'live.' || relname FROM pg_class
                WHERE relnamespace = to_regnamespace('live') AND relkind = 'c' AND 'live.' || relname ~ %s"""

# Sequences of columns, partitions and members of extensions are left out: they go with what they belong to.
_FOREIGN_OBJECTS = """
    SELECT 'tiering.' || name
    FROM pg_depend d, pg_identify_object_as_address(classid, objid, 0),
         split_part(object_names[cardinality(object_names)], '.', -1) name
    WHERE (refclassid, refobjid, deptype) = ('pg_namespace'::regclass, to_regnamespace('tiering'), 'n')
      AND name <> ALL(%s) AND name !~ %s AND NOT EXISTS (
          SELECT FROM pg_depend o WHERE (o.classid, o.objid, o.objsubid) = (d.classid, d.objid, 0)
             AND o.deptype IN ('a', 'i', 'e')) ORDER BY 1"""

# The address of a column, rule, trigger or constraint begins with its table's. Ids below 16384 are built in.
_DEPENDENTS = f"""
    WITH made AS MATERIALIZED (SELECT * FROM pg_depend WHERE deptype = 'n' AND refobjid >= 16384
                                 AND refclassid IN ('pg_class'::regclass, 'pg_proc'::regclass, 'pg_type'::regclass))
    SELECT DISTINCT regexp_replace(pg_describe_object(classid, objid, objsubid), '^rule _RETURN on ', '')
    FROM made, pg_identify_object_as_address(classid, objid, objsubid) one,
         pg_identify_object_as_address(refclassid, refobjid, refobjsubid) used
    WHERE array_to_string(used.object_names[:2], '.') ~ %(ours)s
      AND array_to_string(one.object_names[:2], '.') !~ %(ours)s
      AND NOT (one.type = 'table' AND one.object_names[1] = '_timescaledb_internal')  -- a chunk of ours
      AND NOT (one.type = 'trigger' AND starts_with(one.object_names[3], '{TRIGGER_PREFIX}')) ORDER BY 1"""


def own_names_pattern(datasets: Collection[str], foreign_names: Collection[str]) -> str:
    """Return a regular expression that matches the qualified names of the PostgreSQL objects that Tiering created.

    `foreign_names` are the user's objects with similar names, which must not match. Dataset names need no escaping.
    """
    name = f"({'|'.join(datasets)})"
    foreign = "|".join(map(re.escape, foreign_names))
    live = rf"live\.({name}(_within|_rls_[0-9a-f]{{8}})?|{'|'.join(LIVE_FUNCTIONS)})"
    ours = rf"({'|'.join(OWN_SCHEMAS)})\..*|hot\.{name}_sealed|warm\.{name}(_packed|_rls_[0-9a-f]{{8}})?|{live}"
    return f"^(?!({foreign})$)({ours})$"


def is_slot_active(connection: Connection, slot: str) -> bool | None:
    """Return whether a replication slot is in use; None if it does not exist."""
    is_active: bool | None = fetch_value(
        connection, "SELECT active FROM pg_replication_slots WHERE slot_name = %s", (slot,)
    )
    return is_active


def drop_slot(connection: Connection, slot: str) -> None:
    """Drop a replication slot."""
    fetch(connection, "SELECT pg_drop_replication_slot(%s)", (slot,))


def list_foreign_objects(connection: Connection) -> list[str]:
    """List the objects in the schema `tiering` that the user created, and Tiering did not.

    A database role named `tiering` creates its objects in that schema by default.
    """
    scripts = " ".join(file.read_text("utf-8") for file in files(tiering.sql).iterdir() if file.name.endswith(".sql"))
    known_names = re.findall(r"tiering\.(\w+)", scripts)
    return [name for (name,) in fetch(connection, _FOREIGN_OBJECTS, (known_names, _NOT_IN_SCRIPTS))]


def list_dependents(connection: Connection, own_pattern: str) -> list[str]:
    """Describe the user's objects that depend on Tiering's objects, such as a view built on a `live` view."""
    views = [f"^{re.escape(name)}$" for name in history_views.list_views(connection)]
    pattern = "|".join([own_pattern, rf"^{slices.SCHEMA}\.", *views])
    return [text for (text,) in fetch(connection, _DEPENDENTS, {"ours": pattern})]


def drop_late_table(connection: Connection, dataset: str) -> None:
    """Drop the table `hot.<dataset>_late`, which holds rows written to already moved time ranges, if it is empty."""
    late = f"hot.{dataset}_late"
    if partitions.relation_exists(connection, late):
        parent = partitions.parent_table(connection, late)
        lock_briefly(connection, *filter(None, [parent]), late, *owner_partitions.referenced_tables(connection, late))
        if not partitions.has_rows(connection, late):
            partitions.drop(connection, late)


def list_triggers(connection: Connection) -> list[tuple[str, list[str]]]:
    """List the application's tables and partitions that have Tiering's triggers, each with the triggers' names.

    The triggers on a table of another role go with their functions instead.
    """
    statement = """SELECT nspname || '.' || relname, array_agg(tgname::text) FROM pg_trigger
                   JOIN pg_class c ON c.oid = tgrelid JOIN pg_namespace n ON n.oid = relnamespace
                   WHERE starts_with(tgname, %s) AND tgparentid = 0 AND nspname !~ '^_timescaledb'
                     AND pg_has_role(relowner, 'USAGE') GROUP BY 1 ORDER BY 1"""
    return fetch(connection, statement, (TRIGGER_PREFIX,))


def drop_triggers(connection: Connection, table: str, names: Collection[str]) -> None:
    """Drop the named triggers from a table. The wait for the lock is kept short, so as not to block other sessions."""
    lock_briefly(connection, table)
    for name in names:
        execute_format(connection, "DROP TRIGGER {} ON {}", sql.Identifier(name), table)


def list_relations(connection: Connection, own_pattern: str) -> list[tuple[str, bool]]:
    """List the views and tables that Tiering created outside its metadata schema, as (name, is_view), views first."""
    return fetch(connection, _RELATIONS, (own_pattern,))


def drop_relation(connection: Connection, name: str, is_view: bool) -> None:
    """Drop a view or table that Tiering created, if it exists."""
    execute_format(connection, "DROP VIEW IF EXISTS {}" if is_view else "DROP TABLE IF EXISTS {}", name)


def drop_schemas(connection: Connection, own_pattern: str) -> list[str]:
    """Drop Tiering's functions and schemas, including its metadata tables.

    Return the schemas that are kept because they belong to the user or are not empty.
    """
    if signatures := [signature for (signature,) in fetch(connection, _FUNCTIONS, (own_pattern,))]:
        execute_format(connection, "DROP FUNCTION {}", sql.SQL(", ".join(signatures)))  # some depend on others
    for (name,) in fetch(connection, _ROW_TYPES, (own_pattern,)):
        execute_format(connection, "DROP TYPE {}", name)
    slices.drop_unused_schema(connection)
    slices.drop_server(connection)
    restore_search_path(connection)
    foreign_schemas = list_foreign_schemas(connection)
    for schema in OWN_SCHEMAS:
        execute_format(connection, "DROP SCHEMA IF EXISTS {} CASCADE", schema)
    in_use = """SELECT FROM pg_depend
                WHERE (refclassid, refobjid, deptype) = ('pg_namespace'::regclass, to_regnamespace(%s), 'n') LIMIT 1"""
    kept_schemas = [
        schema for schema in SHARED_SCHEMAS if schema in foreign_schemas or fetch(connection, in_use, (schema,))
    ]
    for schema in (schema for schema in SHARED_SCHEMAS if schema not in kept_schemas):
        execute_format(connection, "DROP SCHEMA IF EXISTS {}", schema)
    return kept_schemas


def drop_own_indexes(server: MongoDatabase, collection: str) -> None:
    """Drop the indexes that Tiering created on one of the application's MongoDB collections."""
    if collection in server.collections():  # a view has no indexes to list
        for index in filter(is_own, server.indexes(collection)):
            with map_errors("drop an index of", collection):
                server.database[collection].drop_index(index["name"])


def drop_collections(collections: Iterable[tuple[MongoDatabase, str]]) -> None:
    """Drop the given (server, name) collections in order."""
    for server, name in collections:
        server.drop(name)


def has_withheld_rows(connection: Connection, dataset: Dataset) -> bool:
    """Return whether the application's table has rejected rows that `tiering untier` tried to move back."""
    parent = partitions.sealed_parent(dataset.name)
    if not partitions.relation_exists(connection, parent):
        return False
    parts = partitions.list_partitions(connection, dataset, parent)
    return any(sealed.is_withheld(connection, part.name) for part in parts)

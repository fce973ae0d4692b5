"""Detect or prevent unwanted effects of Tiering's own schemas and tables on the application's database.

For example, a logical replication publication could automatically include Tiering's tables, or the schema `tiering`
could end up on a role's `search_path`. The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Iterator

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.advisory_locks import Lock
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value, take_advisory_lock

PUBLICATION_REMEDY = (
    "List your own tables by name in the publication instead. See docs/reference/tables.md#logical-replication."
)

_PATH_NOTE = 'The ledger. `tiering install` removed "$user" from the search_path of the role tiering in this database.'
_OWN_PUBLISHED_SCHEMAS = """SELECT pubname FROM pg_publication p JOIN pg_publication_namespace ON pnpubid = p.oid
                            WHERE pnnspid::regnamespace::text IN ('hot', 'warm', 'tiering')"""


def publications_of_our_tables(connection: Connection) -> list[str]:
    """List the publications that would automatically include the tables that Tiering creates."""
    statement = "SELECT pubname FROM pg_publication WHERE puballtables"
    if connection.server_version >= 150000:
        statement += f" UNION {_OWN_PUBLISHED_SCHEMAS}"
    return sorted(name for (name,) in fetch(connection, statement))


def default_partition_problems(connection: Connection, table: str) -> Iterator[tuple[str, str]]:
    """Yield (problem, remedy) if adding a default partition to this table could break a logical replication subscriber.

    That happens if a publication would publish the new partition under its own name.
    """
    statement = """SELECT pubname FROM pg_publication p JOIN pg_publication_rel ON prpubid = p.oid
                   WHERE NOT pubviaroot AND NOT puballtables  -- which lists only its exceptions
                     AND prrelid IN (SELECT pg_partition_ancestors(to_regclass(%(table)s)))"""
    if connection.server_version >= 150000:
        statement += """ UNION SELECT pubname FROM pg_publication p JOIN pg_publication_namespace ON pnpubid = p.oid
                         JOIN pg_class c ON relnamespace = pnnspid
                         WHERE NOT pubviaroot AND c.oid = to_regclass(%(table)s)"""
    if partitions.default_partition(connection, table):
        return
    quoted = partitions.regclass(table)
    default = partitions.regclass(f"{table}_default")
    for (name,) in fetch(connection, statement, {"table": quoted}):
        yield (
            (
                f"{table} needs a default partition, which would stop a subscriber of the publication {name} if "
                "the subscriber lacks that partition"
            ),
            f"Run `CREATE TABLE {default} PARTITION OF {quoted} DEFAULT` on each subscriber and then here, and refresh "
            "the subscriptions.",
        )


def keep_ledger_off_search_path(connection: Connection) -> bool:
    """Remove "$user" from the `search_path` of a role named `tiering`, before the schema `tiering` is created.

    Otherwise, Tiering's metadata schema would become that role's default schema.

    Returns:
        Whether the role's `search_path` was changed. Only new sessions see the change.
    """
    take_advisory_lock(connection, Lock.INSTALL)
    execute(connection, "SET LOCAL search_path TO DEFAULT")  # without what our sessions append
    statement = """SELECT setting FROM pg_settings
                   WHERE name = 'search_path' AND source NOT IN ('client', 'database user') AND session_user = 'tiering'
                     AND current_user = session_user
                     AND NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'tiering')"""
    entries = (fetch_value(connection, statement) or "").split(",")
    others = [entry for entry in entries if entry.strip(' "') != "$user"]
    if others == entries:
        return False
    execute(connection, "CREATE SCHEMA tiering; COMMENT ON SCHEMA tiering IS %s", (_PATH_NOTE,))
    execute(connection, "SELECT set_config('search_path', %s, true)", (",".join(others).strip(),))
    _alter_role(connection, "SET search_path FROM CURRENT")
    return True


def restore_search_path(connection: Connection) -> None:
    """Reset the `search_path` of the role `tiering` if installation changed it, and if the current role is allowed
    to.
    """
    statement = """SELECT obj_description(to_regnamespace('tiering'), 'pg_namespace') FROM pg_roles
                   WHERE rolname = 'tiering' AND (rolname = current_user OR current_setting('is_superuser')::boolean)"""
    if fetch_value(connection, statement) == _PATH_NOTE:
        _alter_role(connection, "RESET search_path")


def _alter_role(connection: Connection, clause: str) -> None:
    database = sql.Identifier(fetch_value(connection, "SELECT current_database()"))
    execute_format(connection, "ALTER ROLE tiering IN DATABASE {} " + clause, database)

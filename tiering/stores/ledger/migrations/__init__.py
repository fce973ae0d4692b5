"""The ledger's Alembic migrations. Import this package only to migrate, because loading Alembic is slow.

Each revision in `versions/` is named after the schema version that it produces, and runs a script of `tiering/sql`.
Scripts are idempotent: a ledger from before versioning starts at revision 1 like an empty database.
"""

from __future__ import annotations

import threading
from contextlib import closing
from pathlib import Path

import sqlalchemy
from alembic import command, op
from alembic.config import Config
from psycopg2.extensions import connection as Connection

from tiering.sql import LEDGER_VERSION, read
from tiering.stores.ledger.version import read_version, require_known_version
from tiering.stores.postgres.connection import Postgres, execute, fetch, map_errors

LOCK_TIMEOUT = "10s"
"""How long a migration may wait for a table. While it waits, it blocks that table's readers."""

_alembic_lock = threading.Lock()  # `alembic.op` and `alembic.context` are global

_TABLES = "SELECT oid FROM pg_class WHERE relnamespace = 'tiering'::regnamespace AND relkind IN ('r', 'p', 'v')"
_BECOME_OWNER = """SELECT set_config('role', pg_get_userbyid(relowner), true) FROM pg_class
                   WHERE oid = to_regclass('tiering.unit') AND pg_has_role(relowner, 'MEMBER')
                     AND has_database_privilege(relowner, current_database(), 'CREATE')"""
_GRANTS = """SELECT format('GRANT %%s ON %%s TO %%s', privilege_type, new::regclass,
                           CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
             FROM pg_class, aclexplode(relacl), unnest(%s::oid[]) AS new
             WHERE oid = 'tiering.unit'::regclass AND grantee <> relowner
               AND new <> 'tiering.schema_version'::regclass
               AND (new <> 'tiering.validation_sample'::regclass  -- row values: only for the roles that move rows
                    OR grantee IN (SELECT a.grantee FROM aclexplode(relacl) a WHERE a.privilege_type = 'UPDATE'))"""


def upgrade(database: Postgres, *, repair: bool = False) -> None:
    """Run the missing revisions, or all of them to `repair`, in one transaction.

    Raises:
        LedgerVersionMismatch: the ledger is newer than this program.
        CommitConflict: a long transaction holds a lock on a ledger table.
    """
    with _alembic_lock, map_errors("migrate", "the ledger"), closing(database.connect("migrate")) as connection:
        # A session lock, since `read_version` may roll back. It ends with the connection.
        execute(connection, "SELECT pg_advisory_lock(hashtextextended('tiering.install', 0))")
        version = read_version(connection)
        connection.rollback()
        require_known_version(version)
        if version == LEDGER_VERSION and not repair:  # another process was first
            return
        engine = sqlalchemy.create_engine(
            "postgresql+psycopg2://", creator=lambda: connection, poolclass=sqlalchemy.StaticPool
        )
        try:
            with engine.begin() as transaction:
                _run_revisions(connection, transaction, repair)
        except sqlalchemy.exc.DBAPIError as exc:
            raise exc.orig or exc from None


def _run_revisions(connection: Connection, transaction: sqlalchemy.Connection, repair: bool) -> None:
    """Run Alembic. New tables get the owner and the privileges of `tiering.unit`, so every role goes on working."""
    execute(connection, "SELECT set_config('lock_timeout', %s, true)", (LOCK_TIMEOUT,))
    execute(connection, _BECOME_OWNER)
    execute(connection, "CREATE SCHEMA IF NOT EXISTS tiering")
    old_tables = set(fetch(connection, _TABLES))

    config = Config(attributes={"connection": transaction})
    config.set_main_option("script_location", str(Path(__file__).parent).replace("%", "%%"))
    if repair:
        command.stamp(config, "base")
    command.upgrade(config, str(LEDGER_VERSION))

    new_oids = [oid for (oid,) in set(fetch(connection, _TABLES)) - old_tables]
    for (grant,) in fetch(connection, _GRANTS, (new_oids,)):
        execute(connection, grant)
    execute(connection, "GRANT SELECT ON tiering.schema_version TO PUBLIC")


def run_script(name: str) -> None:
    """Run a script of `tiering/sql` from a revision."""
    op.get_bind().exec_driver_sql(read(name), execution_options={"no_parameters": True})

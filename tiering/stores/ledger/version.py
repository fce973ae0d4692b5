"""Read and check the schema version of Tiering's metadata tables, which Alembic records."""

from __future__ import annotations

from weakref import WeakSet

import psycopg2.errors
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.sql import LEDGER_VERSION
from tiering.stores.postgres.connection import fetch
from tiering.stores.postgres.partitions import relation_exists

NOT_INSTALLED = 0
UNVERSIONED = 1

_HAS_LEDGER = "SELECT FROM pg_tables WHERE schemaname = 'tiering' AND tablename = 'unit'"

_connections_to_current_ledger: WeakSet[Connection] = WeakSet()


def read_version(connection: Connection) -> int:
    """Return the schema version of Tiering's metadata tables, or NOT_INSTALLED. This may roll back the transaction."""
    try:
        rows = fetch(connection, "SELECT version_num FROM tiering.schema_version")
    except (psycopg2.errors.UndefinedTable, psycopg2.errors.InsufficientPrivilege) as exc:
        connection.rollback()
        if isinstance(exc, psycopg2.errors.InsufficientPrivilege):
            return NOT_INSTALLED  # this role cannot use the schema, so it can neither misread nor change the ledger
        rows = []
    if rows:
        return int(rows[0][0])
    return UNVERSIONED if fetch(connection, _HAS_LEDGER) else NOT_INSTALLED


def remember_version(connection: Connection, version: int) -> None:
    """Remember that a connection's metadata schema is up to date, so that `has_ledger_table` can skip its query."""
    if version == LEDGER_VERSION:
        _connections_to_current_ledger.add(connection)


def is_current(connection: Connection) -> bool:
    """Return whether the metadata tables have this program's schema version. This may roll back the transaction."""
    return connection in _connections_to_current_ledger or read_version(connection) == LEDGER_VERSION


def has_ledger_table(connection: Connection, table: str) -> bool:
    """Return whether one of Tiering's metadata tables exists. No query is run if the schema is known to be current."""
    return connection in _connections_to_current_ledger or relation_exists(connection, table)


def require_known_version(version: int) -> None:
    """Raise LedgerVersionMismatch if this schema version of the metadata tables is newer than the program supports."""
    if version > LEDGER_VERSION:
        cause = (
            f"the ledger (Tiering's own tables) has schema version {version}, but this program supports only versions "
            f"up to {LEDGER_VERSION}"
        )
        hint = "Upgrade tiering on this machine, or restore a backup from before the upgrade (docs/upgrading.md)."
        raise errors.LedgerVersionMismatch("open", "the ledger", cause, hint)

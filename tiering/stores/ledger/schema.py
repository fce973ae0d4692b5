"""Install Tiering's metadata tables (the ledger), and check their schema version on every new connection.

An older schema is migrated if the role may do so, and a newer schema is refused. If the schema is current, the check
takes one query and does not import Alembic.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import override

import psycopg2.errors
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering import errors
from tiering.sql import LEDGER_VERSION
from tiering.stores.ledger.version import NOT_INSTALLED, read_version, remember_version, require_known_version
from tiering.stores.postgres.connection import Postgres, fetch_value

log = logging.getLogger(__name__)

MIGRATE_HINT = (
    "To upgrade the ledger (Tiering's own tables), run `tiering install` against the primary, as the role that owns "
    "the ledger."
)

_MAY_MIGRATE = """SELECT current_setting('transaction_read_only') = 'off' AND pg_has_role(c.relowner, 'USAGE')
                      AND has_database_privilege(current_database(), 'CREATE')
                  FROM pg_class c WHERE oid = to_regclass('tiering.unit')"""
_MISSING_OBJECT_ERRORS = (
    psycopg2.errors.UndefinedTable,
    psycopg2.errors.UndefinedColumn,
    psycopg2.errors.UndefinedFunction,
)


class LedgerDatabase(Postgres):
    """The PostgreSQL database with Tiering's metadata tables. Each new connection checks their schema version.

    Args:
        url: The URL of the warm database.
        name: The name to use in error messages.
        migrates: Whether to migrate an older schema on first use. Without a migration, only the statements that need
            the newer schema fail, with an error that says so.
    """

    def __init__(self, url: SecretStr, name: str = "warm PostgreSQL", *, migrates: bool = True) -> None:
        super().__init__(url, name)
        self._migrates = migrates
        self._version = LEDGER_VERSION

    @override
    def _connect(self) -> Connection:
        connection = super()._connect()
        try:
            version = read_version(connection)
            require_known_version(version)
            remember_version(connection, version)
            if self._migrates and NOT_INSTALLED < version < LEDGER_VERSION and fetch_value(connection, _MAY_MIGRATE):
                log.info("migrating the ledger from version %d to %d", version, LEDGER_VERSION)
                # The migration runs on another connection, so this one releases its locks first.
                connection.rollback()
                _migrate(self)
                version = LEDGER_VERSION
            connection.rollback()
        except BaseException:
            connection.close()
            raise
        self._version = version
        return connection

    @override
    @contextlib.contextmanager
    def transaction(
        self, operation: str, subject: str, *, lock_timeout_ms: int | None = None, read_only: bool = False
    ) -> Iterator[Connection]:
        try:
            with super().transaction(
                operation, subject, lock_timeout_ms=lock_timeout_ms, read_only=read_only
            ) as connection:
                yield connection
        except errors.PermanentError as exc:
            if NOT_INSTALLED < self._version < LEDGER_VERSION and isinstance(exc.__cause__, _MISSING_OBJECT_ERRORS):
                cause = f"the ledger has schema version {self._version}, and this program needs {LEDGER_VERSION}"
                raise errors.LedgerVersionMismatch(operation, subject, f"{cause}: {exc.cause}", MIGRATE_HINT) from exc
            raise


def install_ledger(database: Postgres, *, repair: bool = False) -> None:
    """Create Tiering's metadata tables, or migrate them to the current version. It is safe to run concurrently or to
    kill.

    Args:
        database: The warm database.
        repair: Whether to rerun every migration even if the schema is current, which recreates dropped tables and
            triggers.

    Raises:
        LedgerVersionMismatch: The tables are of a newer version than this program supports.
    """
    with database.transaction("install", "the ledger") as connection:
        version = read_version(connection)
    if repair or version != LEDGER_VERSION:
        _migrate(database, repair)


def _migrate(database: Postgres, repair: bool = False) -> None:
    from tiering.stores.ledger.migrations import upgrade

    # A plain `Postgres`, because a `LedgerDatabase` would start the migration again when it connects.
    upgrade(Postgres(database.url, database.name), repair=repair)

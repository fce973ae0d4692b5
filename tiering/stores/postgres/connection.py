"""Reach PostgreSQL: pooled connections with one fixed session, transactions, and driver errors in our words.

Does not: know a table. `partitions.py`, `stores/warm/` and `stores/ledger/` hold the statements.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from psycopg2.extensions import parse_dsn
from pydantic import SecretStr

from tiering import errors
from tiering.stores.login import log_in
from tiering.stores.postgres.pool import Pool

# Text forms and hashes of values must not depend on who asks: every session is pinned to the same settings.
SESSION = {
    "TimeZone": "UTC",
    "DateStyle": "ISO, YMD",
    "IntervalStyle": "postgres",
    "extra_float_digits": "3",
    "bytea_output": "hex",
    "client_encoding": "UTF8",
    "synchronous_commit": "on",
    # The server's own keepalives: the lease of a host that vanished must not last until TCP gives up, in hours.
    "tcp_keepalives_idle": "30",
    "tcp_keepalives_interval": "10",
    "tcp_keepalives_count": "3",
    "statement_timeout": "2h",  # Prefect's time-outs cannot interrupt a driver: a hung server must not hold a run
    # Sites end sessions that wait; ours wait for the object store in the middle of a transaction.
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
    "row_security": "off",  # a policy that hides rows from us is an error: what we do not see would be destroyed
    "jit": "off",  # our scans are short; compiling them costs more than it saves
}

KEEPALIVES = {"keepalives_idle": 30, "keepalives_interval": 10, "keepalives_count": 3}
"""Our own: a half-dead server must not keep us waiting for ever."""

LOCK_TIMEOUT_MS = 2000
"""Longest that a move may queue for a lock: while it queues, everybody behind it waits too."""

READ_ONLY = "25006"
"""What a former primary answers to a write: its connections live on after a failover."""

POOLER = (
    "That is PgBouncer or its like. Give the URL of the server itself: a session's locks and settings do not pass it."
)
ARE_OURS = "SELECT current_setting('row_security') = 'off' AND current_setting('extra_float_digits') = '3'"
"""Asks whether a session has our settings: a pooler may have been told to ignore them. No server begins with these."""

_BY_CODE: tuple[tuple[str, type[errors.TieringError], str], ...] = (  # {} is the server
    ("28", errors.AccessDenied, "Check the user and password in the TIERING_*_PG_URL."),
    ("3D000", errors.NotFound, "Create the database, or correct its name in the TIERING_*_PG_URL."),
    ("42501", errors.AccessDenied, "Grant our role the right that the message names, on {}."),
    ("42P01", errors.NotFound, "Run `tiering install` to create the tables."),
    ("3F000", errors.NotFound, "Run `tiering install` to create the schemas."),
    ("427", errors.SchemaMismatch, "Compare the table's columns with the ledger's: `tiering fsck`."),
    ("428", errors.SchemaMismatch, "Compare the table's columns with the ledger's: `tiering fsck`."),
    ("53100", errors.StoreFull, "Free space on the disk of {}."),
    (
        "53200",
        errors.StoreUnavailable,
        "Out of shared memory? Raise the server's max_locks_per_transaction to 512; it is tried again.",
    ),
    ("53", errors.StoreUnavailable, "The server is out of connections or memory; it is tried again."),
    ("55P03", errors.CommitConflict, "A long transaction holds the table; it is tried again."),
    ("40", errors.CommitConflict, "Another transaction was in the way; it is tried again."),
    (
        READ_ONLY,
        errors.StoreUnavailable,
        "{} only reads. After a failover the primary is another one, and is asked for anew: name all hosts in the URL, "
        "with target_session_attrs=read-write. Else set default_transaction_read_only to off there.",
    ),
    ("57P", errors.StoreUnavailable, "The server is starting or stopping; it is tried again."),
    ("57014", errors.StoreUnavailable, "The statement was cancelled or timed out; it is tried again."),
    ("58", errors.StoreUnavailable, "The server has a problem of its own; see its log."),
    ("08", errors.StoreUnavailable, "The connection broke; it is tried again."),
    ("XX", errors.PermanentError, "The server reports damage or a bug; see its log before anything else."),
)


@contextlib.contextmanager
def mapped(operation: str, subject: str) -> Iterator[None]:
    """Turn psycopg2's exceptions, and the pool's, into ours, naming the operation and its subject."""
    try:
        yield
    except psycopg2.Error as exc:
        raise translate(exc, operation, subject) from exc


def family_of(code: str) -> tuple[type[errors.TieringError], str]:
    """Choose our exception, and its hint, for an SQLSTATE: for every driver that has one."""
    for prefix, family, hint in _BY_CODE:
        if code.startswith(prefix):
            return family, hint.format("the server")
    return errors.PermanentError, "Read the server's message; nothing was changed."


def translate(exc: psycopg2.Error, operation: str, subject: str) -> errors.TieringError:
    """Choose our exception for one of psycopg2's, by SQLSTATE; without one it is the connection's fault.

    Why the password cannot leak: libpq's messages name host, port, user and database only.
    """
    code = exc.pgcode or ""
    detail = " ".join(str(exc).split()) or type(exc).__name__
    for prefix, family, hint in _BY_CODE:
        if code.startswith(prefix):
            return family(operation, subject, detail, hint.format(_server_of(exc)))
    if code:
        return errors.PermanentError(operation, subject, detail, "Read the server's message; nothing was changed.")
    if isinstance(exc, psycopg2.OperationalError | psycopg2.InterfaceError | psycopg2.DatabaseError):
        if "authentication failed" in detail or "no password supplied" in detail or "no pg_hba.conf" in detail:
            return errors.AccessDenied(operation, subject, detail, _BY_CODE[0][2])
        if 'database "' in detail and "does not exist" in detail:
            return errors.NotFound(operation, subject, detail, _BY_CODE[1][2])
        if "unsupported startup parameter" in detail:
            return errors.SettingsError(operation, subject, detail, POOLER)
        return errors.StoreUnavailable(operation, subject, detail, "Is the server up? `tiering stack status`.")
    return errors.PermanentError(operation, subject, detail)


def _is_read_only(exc: BaseException | None) -> bool:
    """Tell whether a server that only reads is behind an error, in the driver's words or in ours."""
    while exc is not None and not (isinstance(exc, psycopg2.Error) and exc.pgcode == READ_ONLY):
        exc = exc.__cause__
    return exc is not None


def _server_of(exc: psycopg2.Error) -> str:
    """Name the server that an error came from, as far as it tells; its connection may be closed by now."""
    if exc.cursor is None:
        return "the server"
    known = parse_dsn(exc.cursor.connection.dsn)
    return f"PostgreSQL at {known.get('host', 'localhost')}:{known.get('port', 5432)}"


class Postgres:
    """One database. Opens no connection until asked; safe to share between threads."""

    def __init__(self, url: SecretStr, name: str) -> None:
        self.name = name
        self.url = url
        self._pool = Pool(self._connect)
        self._is_server = False

    def __repr__(self) -> str:
        return f"Postgres({self.name})"

    def _connect(self) -> Connection:
        return log_in(self.url, self._connect_once, lambda exc: "authentication failed" in str(exc))

    def _connect_once(self) -> Connection:
        options = " ".join(f"-c {key}={value.replace(' ', chr(92) + ' ')}" for key, value in SESSION.items())
        try:
            dsn = parse_dsn(self.url.get_secret_value())
        except psycopg2.Error:  # its text quotes the URL, password and all
            raise errors.SettingsError(
                "read settings",
                self.name,
                "its URL is malformed",
                "Write postgresql://user:password@host:port/database; in a password write % / @ : as %25 %2F %40 %3A.",
            ) from None
        connection: Connection = psycopg2.connect(
            **{
                "connect_timeout": 5,
                "application_name": "tiering",
                **KEEPALIVES,
                **dsn,
                "options": f"{dsn.get('options', '')} {options}".strip(),
            }
        )
        if not self._is_server:
            self._demand_server(connection)
        return connection

    def _demand_server(self, connection: Connection) -> None:
        """Refuse a pooler: moves rely on locks that sessions hold, and on one written form of each value."""
        if fetch(connection, ARE_OURS) != [(True,)]:
            connection.close()
            raise errors.SettingsError("connect", self.name, "our session's settings did not arrive", POOLER)
        connection.rollback()
        self._is_server = True

    def connect(self, operation: str = "connect") -> Connection:
        """Open a connection of its own, outside the pool; the caller closes it. For COPY and leases."""
        with mapped(operation, self.name):
            return self._connect()

    @contextlib.contextmanager
    def transaction(
        self, operation: str, subject: str, *, lock_timeout_ms: int | None = None, read_only: bool = False
    ) -> Iterator[Connection]:
        """Run the body in one transaction: commit at its end, roll back when it raises.

        Args:
            operation: for the error message.
            subject: for the error message.
            lock_timeout_ms: give up waiting for a lock after this long (raises CommitConflict).
            read_only: one repeatable snapshot, and the server refuses any write.

        Raises:
            TieringError: the driver's error in our words.
        """
        with mapped(operation, subject), self._pool.borrow(operation, subject) as connection:
            try:
                connection.set_session(
                    isolation_level="REPEATABLE READ" if read_only else "READ COMMITTED",
                    # Not False, which would override default_transaction_read_only=on in the URL.
                    readonly=True if read_only else "default",
                )
                if lock_timeout_ms is not None:
                    execute(connection, "SELECT set_config('lock_timeout', %s, true)", (f"{lock_timeout_ms}ms",))
                yield connection
                connection.commit()
            except BaseException as exc:
                with contextlib.suppress(psycopg2.Error):
                    connection.rollback()
                if _is_read_only(exc):
                    self._pool.invalidate()
                elif not isinstance(exc, errors.TieringError):
                    connection.close()  # the connection itself may have caused the error
                raise

    @contextlib.contextmanager
    def exclusive(self, operation: str, subject: str, hint: str) -> Iterator[Callable[[], bool]]:
        """Let no second process do an operation on this database while the body runs.

        A process that is killed loses the lock with its connection. A restart of the server ends the lock as well: the
        function that is yielded tells whether it is still held.

        Raises:
            LeaseHeld: another one does it now.
        """
        connection = self.connect(operation)
        try:
            connection.autocommit = True
            try:
                with mapped(operation, subject):
                    # The server takes a moment to notice that the holder was killed.
                    execute(connection, "SET lock_timeout = '2s'")
                    execute(connection, "SELECT pg_advisory_lock(hashtextextended(%s, 0))", (f"tiering.{operation}",))
            except errors.CommitConflict as exc:
                raise errors.LeaseHeld(operation, subject, "another process does it now", hint) from exc

            def is_held() -> bool:
                with contextlib.suppress(psycopg2.Error):
                    return bool(fetch(connection, "SELECT true"))
                return False

            yield is_held
        finally:
            with contextlib.suppress(psycopg2.Error):
                execute(connection, "SELECT pg_advisory_unlock_all()")
                connection.close()

    def close(self) -> None:
        """Close idle connections; the object may be used again."""
        self._pool.close()


def execute(connection: Connection, statement: str | sql.Composable, arguments: Any = None) -> int:
    """Run one statement; return the number of rows it touched."""
    with connection.cursor() as cursor:
        cursor.execute(statement, arguments)
        return int(cursor.rowcount)


def fetch(connection: Connection, statement: str | sql.Composable, arguments: Any = None) -> list[tuple[Any, ...]]:
    """Run one query; return all its rows."""
    with connection.cursor() as cursor:
        cursor.execute(statement, arguments)
        return list(cursor.fetchall())


def fetch_one(connection: Connection, statement: str | sql.Composable, arguments: Any = None) -> tuple[Any, ...] | None:
    """Run one query; return its first row, or None."""
    with connection.cursor() as cursor:
        cursor.execute(statement, arguments)
        row = cursor.fetchone()
        return None if row is None else tuple(row)


def fetch_value(connection: Connection, statement: str | sql.Composable, arguments: Any = None) -> Any:
    """Run one query and return the first column of its first row, or None."""
    row = fetch_one(connection, statement, arguments)
    return None if row is None else row[0]


def identifier(qualified: str) -> sql.Identifier:
    """Quote `schema.table` (or `table`) as an identifier."""
    return sql.Identifier(*qualified.split(".", 1))


def names(columns: Sequence[str], prefix: str | None = None) -> sql.Composed:
    """Quote a comma-separated column list, each `prefix.column` if a prefix is given."""
    return sql.SQL(", ").join(sql.Identifier(prefix, c) if prefix else sql.Identifier(c) for c in columns)

"""PostgreSQL connections with fixed session settings, transactions, and the mapping of driver errors."""

from __future__ import annotations

import contextlib
import copy
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import psycopg2
import psycopg2.errors
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from psycopg2.extensions import parse_dsn
from pydantic import SecretStr

from tiering import errors
from tiering.model.time_settings import TIERING_TIMES
from tiering.process.waiting import wait_while
from tiering.sql import LEDGER_VERSION
from tiering.stores import stalls
from tiering.stores.activity import current_activity, record_store_call
from tiering.stores.fence import WriteFence
from tiering.stores.hints import RETRY_HINT, RETRY_OR_REPORT_HINT, SERVER_DOWN_HINT
from tiering.stores.login import log_in
from tiering.stores.postgres import sessions
from tiering.stores.postgres.liveness import SILENCE_SETTINGS, hold_session, limit_blocking, release_session
from tiering.stores.postgres.pool import ConnectionPool
from tiering.stores.postgres.refusal import REFUSAL
from tiering.stores.postgres.startup import REJECTED_OPTIONS, open_session
from tiering.stores.postgres.urls import parse_url

# Every session uses the same settings, so that text forms and hashes of values do not depend on the client,
# the role or the database. docs/reference/servers.md says which ones stay the owner's.
SESSION_SETTINGS = {
    "TimeZone": TIERING_TIMES.time_zone,
    "DateStyle": TIERING_TIMES.date_style,
    "IntervalStyle": "postgres",
    "extra_float_digits": "3",
    "bytea_output": "hex",
    "client_encoding": "UTF8",
    "timezone_abbreviations": "Default",
    "array_nulls": "on",  # or a NULL in an array would return as the text 'NULL'
    "xmloption": "content",
    "xmlbinary": "base64",
    "standard_conforming_strings": "on",
    "backslash_quote": "safe_encoding",
    "transform_null_equals": "off",
    "quote_all_identifiers": "off",  # it changes the names of types
    "gin_fuzzy_search_limit": "0",  # or an index scan would skip rows
    "default_transaction_isolation": "read committed",
    "default_table_access_method": "heap",  # pieces are ranges of pages
    "exit_on_error": "off",  # we recover from expected errors with savepoints
    "client_min_messages": "notice",
    "synchronous_commit": "on",
    "statement_timeout": "0",  # a statement runs for as long as it makes progress: see sessions.py
    **SILENCE_SETTINGS,
    "idle_session_timeout": "0",
    "row_security": "off",  # fail if a policy hides rows: rows that we cannot see would be lost
    "jit": "off",  # our scans are too short for JIT compilation to pay off
}

EXTEND_SEARCH_PATH = """
    SELECT set_config('search_path', concat_ws(', ', nullif(current_setting('search_path'), ''),
                                               string_agg(quote_ident(nspname), ', ' ORDER BY nspname)), false)
    FROM pg_namespace
    WHERE oid IN (SELECT opcnamespace FROM pg_opclass WHERE opcdefault) AND nspname <> ALL (current_schemas(true))
      AND NOT EXISTS (
        SELECT FROM aclexplode(nspacl || acldefault('n', nspowner)), pg_database
        WHERE datname = current_database() AND privilege_type = 'CREATE' AND grantee <> 'pg_database_owner'::regrole
          AND NOT pg_has_role(grantee, datdba, 'MEMBER') AND NOT pg_has_role(grantee, current_user, 'MEMBER'))
    HAVING count(*) > 0"""
"""SQL that adds to `search_path` the schemas with the operators of extension types, such as `ltree` and `citext`.

The application's own path stays in front, so that its triggers and users' SQL work as usual. A schema in which a less
privileged role can create objects is left out, because that role could plant a function that Tiering would then call
(CVE-2018-1058).
"""

# A startup option would hide the owner's value, which `owner_settings` and time_settings.py need. These settings are
# therefore changed after the login.
STARTUP_SETTINGS = {name: value for name, value in SESSION_SETTINGS.items() if name not in ("TimeZone", "DateStyle")}
# DateStyle is reset first, because psycopg2 has already changed it if it was not ISO.
REPLACE_OWNER_TIMES = f"""set_config('tiering.owner_zone', current_setting('TimeZone'), false),
                          set_config('tiering.owner_date_style', set_config('DateStyle', NULL, false), false),
                          set_config('TimeZone', '{TIERING_TIMES.time_zone}', false),
                          set_config('DateStyle', '{TIERING_TIMES.date_style}', false)"""
_AFTER_LOGIN = f"""SELECT set_config('tiering.owner_path', current_setting('search_path'), false),
                          set_config('tiering.owner_currency', current_setting('lc_monetary'), false),
                          {REPLACE_OWNER_TIMES};
                   SET lc_monetary = 'C'; {EXTEND_SEARCH_PATH}"""

KEEPALIVES = {"keepalives_idle": 30, "keepalives_interval": 10, "keepalives_count": 3}
"""Client-side keepalives, so that we do not wait forever for an unreachable server."""

LOCK_TIMEOUT_MS = 2000
"""How long a move waits for a PostgreSQL lock. The limit is short, because a waiting move blocks later statements."""

READ_ONLY = "25006"
"""The SQLSTATE for a write to a read-only server, such as a former primary that is still connected after a failover."""

_ENCODING_HINT = "Correct the value. If its row has moved, see docs/reference/limits.md#values-that-cannot-return."
_SILENCE_HINT = (
    "This process or its network paused for too long, so PostgreSQL ended the session and released its locks. "
    f"{RETRY_HINT}"
)
_BY_CODE: tuple[tuple[str, type[errors.TieringError], str], ...] = (  # {} is the server
    ("28", errors.AccessDenied, "Check the user and password in the TIERING_*_PG_URL."),
    ("3D000", errors.NotFound, "Create the database, or correct its name in the TIERING_*_PG_URL."),
    ("42501", errors.AccessDenied, "Grant the missing privilege to Tiering's role on {}."),
    ("42P01", errors.NotFound, "Run `tiering install` to create the tables."),
    ("3F000", errors.NotFound, "Run `tiering install` to create the schemas."),
    (
        "427",
        errors.SchemaMismatch,
        "To compare the table's columns with the columns that Tiering has recorded, run `tiering fsck`.",
    ),
    (
        "428",
        errors.SchemaMismatch,
        "To compare the table's columns with the columns that Tiering has recorded, run `tiering fsck`.",
    ),
    ("53100", errors.StoreFull, "Free space on the disk of {}."),
    (
        "53200",
        errors.StoreUnavailable,
        "If the server is out of shared memory, raise max_locks_per_transaction to 512, or to 1024 from PostgreSQL 19 "
        f"on. {RETRY_HINT}",
    ),
    ("53400", errors.StoreUnavailable, "A configured limit of PostgreSQL was reached. Raise that limit on {}."),
    ("53", errors.StoreUnavailable, f"The server is out of connections or memory. {RETRY_HINT}"),
    ("55P03", errors.CommitConflict, f"A long transaction holds a lock on the table. {RETRY_HINT}"),
    ("40", errors.CommitConflict, f"The transaction conflicted with another transaction. {RETRY_HINT}"),
    (
        READ_ONLY,
        errors.StoreUnavailable,
        "{} is read-only. To reconnect to the new primary after a failover, list all hosts in the URL "
        "with target_session_attrs=read-write. Otherwise set default_transaction_read_only to off there.",
    ),
    ("25P03", errors.StoreUnavailable, _SILENCE_HINT),
    ("57P05", errors.StoreUnavailable, _SILENCE_HINT),
    ("57P", errors.StoreUnavailable, f"The server is starting or stopping. {RETRY_HINT}"),
    ("57014", errors.StoreUnavailable, f"The statement was cancelled or timed out. {RETRY_HINT}"),
    ("58", errors.StoreUnavailable, "The server reports a system error; see its log."),
    ("08", errors.StoreUnavailable, f"The connection was lost. {RETRY_HINT}"),
    ("22021", errors.PermanentError, _ENCODING_HINT),
    ("22P05", errors.PermanentError, _ENCODING_HINT),
    ("XX", errors.PermanentError, "The server reports corruption or an internal error; check its log first."),
)
NOT_INSTALLED = "Tiering is not installed in this database."
_SUMMARIES = {
    r'(relation "tiering\.\w+"|schema "tiering") does not exist': NOT_INSTALLED,
    r"permission denied (for|to) |must be owner of ": "The PostgreSQL role lacks a privilege.",
    r"authentication failed|no password supplied": "PostgreSQL rejected the user name or password.",
    r"no pg_hba\.conf": "PostgreSQL does not admit this user from this machine.",
    r'database "[^"]*" does not exist': "The PostgreSQL database does not exist.",
}


@contextlib.contextmanager
def map_errors(operation: str, subject: str) -> Iterator[None]:
    """Map psycopg2's exceptions to `tiering.errors`, adding the operation and its subject."""
    try:
        yield
        record_store_call()
    except psycopg2.Error as exc:
        raise translate_error(exc, operation, subject) from exc


def classify_sqlstate(code: str, server: str = "the server") -> tuple[type[errors.TieringError], str]:
    """Return the exception class and hint for an SQLSTATE, from any driver."""
    for prefix, family, hint in _BY_CODE:
        if code.startswith(prefix):
            return family, hint.format(server)
    return errors.PermanentError, (
        "This message comes from PostgreSQL. The failed statement changed nothing. Fix the problem, and try again."
    )


def translate_error(exc: psycopg2.Error, operation: str, subject: str) -> errors.TieringError:
    """Return the `tiering.errors` exception for a psycopg2 exception. Without an SQLSTATE, it is a connection error.

    The password cannot leak: libpq's messages contain only the host, port, user and database.
    """
    error = _classify_error(exc, operation, subject)
    if isinstance(error, errors.AccessDenied | errors.NotFound):
        for pattern, summary in _SUMMARIES.items():
            if re.search(pattern, error.cause):
                return error.with_summary(summary)
    return error


def _classify_error(exc: psycopg2.Error, operation: str, subject: str) -> errors.TieringError:
    if exc.cursor is not None and (cause := sessions.find_stall_cause(exc.cursor.connection)):
        return errors.StoreUnavailable(operation, subject, cause, stalls.HINT)
    code = exc.pgcode or ""
    detail = " ".join(str(exc).split()) or type(exc).__name__
    if code == "42501" and exc.diag.source_function == "check_enable_rls":
        # The server's own hint, NO FORCE, would show every row to an application that connects as the owner.
        hint = (
            "Row-level security would hide rows from Tiering. Give Tiering its own role, and run `ALTER ROLE … "
            "BYPASSRLS` for that role."
        )
        return errors.AccessDenied(operation, subject, str(exc.diag.message_primary), hint)
    if code.startswith("58") and exc.diag.source_file == "dfmgr.c":  # a lost data file has the same SQLSTATE
        hint = "Install the extension for that server. For a temporary server, `tiering doctor` says how."
        return errors.MissingLibrary(operation, subject, str(exc.diag.message_primary), hint)
    if code in ("42P01", "3F000", "42501"):
        detail = re.sub(r" LINE \d+: .* \^$", "", detail)  # the message names the object; our statement adds nothing
    if code:
        family, hint = classify_sqlstate(code, _describe_server(exc))
        return family(operation, subject, detail, hint)
    if isinstance(exc, psycopg2.OperationalError | psycopg2.InterfaceError | psycopg2.DatabaseError):
        if "authentication failed" in detail or "no password supplied" in detail or "no pg_hba.conf" in detail:
            return errors.AccessDenied(operation, subject, detail, _BY_CODE[0][2])
        if 'database "' in detail and "does not exist" in detail:
            return errors.NotFound(operation, subject, detail, _BY_CODE[1][2])
        if "permission denied for database" in detail:
            error = errors.store_down(
                "PostgreSQL", operation, subject, detail, "Grant the role CONNECT on the database."
            )
            return error.with_summary("The PostgreSQL role lacks a privilege.")
        if REFUSAL in detail:
            cause = "the server refuses connections because it is fenced: its region may not accept writes"
            return errors.StoreUnavailable(operation, subject, cause, "To find the primary, run `tiering regions`.")
        if REJECTED_OPTIONS in detail:
            return errors.SettingsError(
                operation, subject, detail, "For this operation, connect directly to the server, not to a pooler."
            )
        hint = SERVER_DOWN_HINT
        if detail.startswith(("connection to server", "could not translate host name")):
            return errors.store_down("PostgreSQL", operation, subject, detail.split(" Is the server running")[0], hint)
        return errors.StoreUnavailable(operation, subject, detail, hint)
    return errors.PermanentError(operation, subject, detail, RETRY_OR_REPORT_HINT)


def _is_read_only(exc: BaseException | None) -> bool:
    """Return whether an error, or any of its causes, came from writing to a read-only server."""
    while exc is not None and not (isinstance(exc, psycopg2.Error) and exc.pgcode == READ_ONLY):
        exc = exc.__cause__
    return exc is not None


def _describe_server(exc: psycopg2.Error) -> str:
    """Describe the server that an error came from, if known. The connection may already be closed."""
    if exc.cursor is None:
        return "the server"
    dsn = parse_dsn(exc.cursor.connection.dsn)
    return f"PostgreSQL at {dsn.get('host', 'localhost')}:{dsn.get('port', 5432)}"


Around = Callable[[Connection], contextlib.AbstractContextManager[object]]


class Postgres:
    """A thread-safe pool of connections to one PostgreSQL database. It connects on first use.

    Before a write is committed, the pool checks that no running operation has lost its advisory lock.
    """

    def __init__(self, url: SecretStr, name: str) -> None:
        self.name = name
        self.url = url
        self.fence = WriteFence()
        self._pool = ConnectionPool(self._connect)
        self._activity = current_activity.get()  # the run that uses it, which the threads of its steps do not know
        self._first_statement = ""
        self._around: Around = contextlib.nullcontext

    def __repr__(self) -> str:
        return f"Postgres({self.name})"

    def with_first_statement(self, statement: str, around: Around = contextlib.nullcontext) -> Postgres:
        """Return the same database and pool, but begin each transaction and snapshot with `statement`.

        The context manager `around` is called with the connection, and is left before the commit.
        """
        database = copy.copy(self)
        database._around = around
        database._first_statement = statement
        return database

    def _connect(self) -> Connection:
        sessions.refuse_if_stopped(self.name)
        return log_in(self.url, self._connect_once, lambda exc: "authentication failed" in str(exc))

    def _connect_once(self) -> Connection:
        defaults = {"connect_timeout": 5, "application_name": "tiering", **KEEPALIVES}
        return self._open_session(defaults | parse_url(self.url, self.name))

    def _open_session(self, parameters: Mapping[str, Any]) -> Connection:
        version = {"tiering.ledger_version": str(LEDGER_VERSION)}  # see refuse_older_program in ledger_2.sql
        connection = open_session(parameters, STARTUP_SETTINGS | version, self._track_session, _AFTER_LOGIN)
        connection.fence = self.fence
        return connection

    def _track_session(self, connection: Connection) -> None:
        self._activity = current_activity.get() or self._activity
        sessions.track_session(connection, self.url, self._activity)

    def connect(self, operation: str = "connect") -> Connection:
        """Open a connection outside the pool, for work that changes its session. The caller closes it."""
        with map_errors(operation, self.name):
            return self._connect()

    @contextlib.contextmanager
    def transaction(
        self, operation: str, subject: str, *, lock_timeout_ms: int | None = None, read_only: bool = False
    ) -> Iterator[Connection]:
        """Run the `with` block in one transaction, which commits on success and rolls back on an exception.

        Args:
            operation: The action to name in error messages.
            subject: The object to name in error messages.
            lock_timeout_ms: How long to wait for a lock before raising CommitConflict. Set this if the transaction
                takes a lock that blocks the application. The server then also ends the transaction quickly if this
                process stops responding.
            read_only: Whether to read from a single REPEATABLE READ snapshot, in which the server rejects writes.

        Raises:
            TieringError: psycopg2 raised an error.
        """
        with map_errors(operation, subject), self._pool.borrow(operation, subject) as connection:
            try:
                self._track_session(connection)  # the pool may be older than the run
                connection.set_session(
                    isolation_level="REPEATABLE READ" if read_only else "READ COMMITTED",
                    # Not False, which would override default_transaction_read_only=on in the URL.
                    readonly=True if read_only else "default",
                )
                if self._first_statement:
                    execute(connection, self._first_statement)
                if lock_timeout_ms is not None:
                    limit_blocking(connection, lock_timeout_ms=lock_timeout_ms)
                with self._around(connection):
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
    def snapshot(self, operation: str, subject: str) -> Iterator[Connection]:
        """Open a read-only snapshot for COPY. After an error the connection is closed: a COPY may still be running."""
        with map_errors(operation, subject), self._pool.borrow_for_read() as connection:
            try:
                self._track_session(connection)
                connection.set_session(isolation_level="REPEATABLE READ", readonly=True)
                if self._first_statement:
                    execute(connection, self._first_statement)
                with self._around(connection):
                    yield connection
                connection.rollback()  # also undoes the session settings of COPY
            except BaseException:
                connection.close()
                raise

    @contextlib.contextmanager
    def session(self, operation: str, subject: str) -> Iterator[Connection]:
        """Yield a connection in autocommit mode, on which the caller can take session-level advisory locks.

        The locks are released when the `with` block ends, or when this process dies.
        """
        with map_errors(operation, subject), self._pool.borrow_for_session(self._hold_session) as connection:
            try:
                yield connection
            except BaseException as exc:
                if _is_read_only(exc):
                    self._pool.invalidate()
                raise
            finally:
                with contextlib.suppress(psycopg2.Error):  # the pool then closes the connection
                    release_session(connection)

    def _hold_session(self, connection: Connection) -> None:
        self._track_session(connection)
        connection.set_session(isolation_level="default", readonly="default")
        hold_session(connection)

    @contextlib.contextmanager
    def hold_session_lock(
        self, key: str, operation: str, subject: str, wait_seconds: float = 0
    ) -> Iterator[Callable[[], bool]]:
        """Hold a named PostgreSQL advisory lock during a `with` block, on a connection of its own.

        The lock is released if this process is killed or frozen, or if the server restarts. The block receives a
        function that returns whether the lock is still held. Operations take their locks through `begin_operation`,
        which calls this.

        Raises:
            LeaseHeld: Another process still holds the lock after `wait_seconds`.
        """
        connection = self.connect(operation)
        try:
            with map_errors(operation, subject):
                hold_session(connection)
                # The server takes a moment to notice that the holder was killed. A longer wait would hold a snapshot.
                execute(connection, "SET lock_timeout = %s", (LOCK_TIMEOUT_MS,))

            def is_taken() -> bool:
                with map_errors(operation, subject), contextlib.suppress(psycopg2.errors.LockNotAvailable):
                    return not execute(connection, "SELECT pg_advisory_lock(hashtextextended(%s, 0))", (key,))
                return True

            if wait_while(is_taken, wait_seconds, 0):
                cause = f"another process has the lock `{key.removeprefix('tiering.')}`"
                raise errors.LeaseHeld(operation, subject, cause, "Try again when that process has finished.")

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
        """Close idle connections; the object stays usable."""
        self._pool.close()


def execute(connection: Connection, statement: str | sql.Composable, arguments: Any = None) -> int:
    """Run one statement and return the number of rows affected."""
    with connection.cursor() as cursor:
        cursor.execute(statement, arguments)
        return int(cursor.rowcount)


def execute_format(connection: Connection, template: str, *parts: str | sql.Composable) -> None:
    """Fill the `{}` placeholders of an SQL template and run it. Plain strings are quoted as table names.

    This is for DDL statements, which cannot take query parameters.
    """
    sql_parts = [identifier(part) if isinstance(part, str) else part for part in parts]
    execute(connection, sql.SQL(template).format(*sql_parts))


def fetch(connection: Connection, statement: str | sql.Composable, arguments: Any = None) -> list[tuple[Any, ...]]:
    """Run one query and return all its rows."""
    with connection.cursor() as cursor:
        cursor.execute(statement, arguments)
        return list(cursor.fetchall())


def fetch_one(connection: Connection, statement: str | sql.Composable, arguments: Any = None) -> tuple[Any, ...] | None:
    """Run one query and return its first row, or None."""
    with connection.cursor() as cursor:
        cursor.execute(statement, arguments)
        row = cursor.fetchone()
        return None if row is None else tuple(row)


def fetch_value(connection: Connection, statement: str | sql.Composable, arguments: Any = None) -> Any:
    """Run one query and return the first column of its first row, or None."""
    row = fetch_one(connection, statement, arguments)
    return None if row is None else row[0]


@contextlib.contextmanager
def qualified_names(connection: Connection) -> Iterator[None]:
    """Make PostgreSQL include the schema in the object names that it prints, for the duration of the block.

    This works by changing `search_path`. After an error, the caller's rollback restores the path.
    """
    search_path = fetch_value(connection, "SHOW search_path")
    execute(connection, "SET LOCAL search_path = pg_catalog")
    yield
    execute(connection, "SELECT set_config('search_path', %s, true)", (search_path,))


@contextlib.contextmanager
def owner_settings(connection: Connection) -> Iterator[None]:
    """Use the database's own `search_path` and `lc_monetary` in the block, to interpret a user's SQL or file.

    After an error in the block, the caller must roll back.
    """
    ours = fetch_one(connection, "SELECT current_setting('search_path'), current_setting('lc_monetary')")
    execute(
        connection,
        """SELECT set_config('search_path', current_setting('tiering.owner_path', true), true),
                  set_config('lc_monetary', current_setting('tiering.owner_currency', true), true)""",
    )
    yield
    execute(connection, "SELECT set_config('search_path', %s, true), set_config('lc_monetary', %s, true)", ours)


def take_advisory_lock(connection: Connection, name: str, *, shared: bool = False) -> None:
    """Take the advisory lock with this name until the transaction ends."""
    function = "pg_advisory_xact_lock_shared" if shared else "pg_advisory_xact_lock"
    execute(connection, f"SELECT {function}(hashtextextended(%s, 0))", (name,))


def identifier(name: str) -> sql.Identifier:
    """Quote `schema.table` (or `table`) as an identifier."""
    return sql.Identifier(*name.split(".", 1))


def typed_literal(text: str | None, pg_type: str) -> sql.Composed:
    """Return the SQL constant `'text'::pg_type`. `pg_type` must be written as `format_type()` returns it."""
    return sql.SQL("{}::{}").format(sql.Literal(text), sql.SQL(pg_type))


def column_list(columns: Sequence[str], prefix: str | None = None) -> sql.Composed:
    """Quote a comma-separated column list, each `prefix.column` if a prefix is given."""
    return sql.SQL(", ").join(sql.Identifier(prefix, c) if prefix else sql.Identifier(c) for c in columns)

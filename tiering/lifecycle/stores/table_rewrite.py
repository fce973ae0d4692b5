"""Free the disk space of a PostgreSQL table's deleted rows.

VACUUM makes the space reusable within the table. VACUUM FULL and pg_repack return it to the file system.
PostgreSQL 19's REPACK (CONCURRENTLY) is not used, because a transaction with an older snapshot then sees no rows.
"""

from __future__ import annotations

import logging
import os
import secrets
import shutil
import signal
import subprocess
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.stores import stalls
from tiering.stores.postgres.connection import (
    LOCK_TIMEOUT_MS,
    SESSION_SETTINGS,
    Postgres,
    execute,
    execute_format,
    fetch,
    fetch_value,
    map_errors,
)
from tiering.stores.postgres.liveness import BLOCKING_SILENCE_SECONDS, hold_session, watch_program
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.sessions import inspect_program
from tiering.stores.postgres.startup import settings_after_login
from tiering.stores.postgres.urls import format_options, parse_url

log = logging.getLogger(__name__)

REPACK_DIRECTORIES = ("/usr/lib/postgresql/{}/bin", "/usr/pgsql-{}/bin")
"""Where Debian and Red Hat install pg_repack, outside PATH."""
REPACK_WAIT_SECONDS = 60
REPACK_POLL_SECONDS = 3
"""How often pg_repack's output is read. Longer than the one second between its reports that it is waiting."""
_REPACK_SETTINGS = ("row_security", "statement_timeout", "idle_session_timeout")
"""The session settings that pg_repack needs.

Rows hidden by row-level security would be lost, and one of its two sessions idles in a transaction during the copy.
"""
_WAITING_NOTICE = "transactions to finish"
_IRREGULAR_VARIABLES = {"dbname": "PGDATABASE", "connect_timeout": "PGCONNECT_TIMEOUT", "application_name": "PGAPPNAME"}


def vacuum_table(database: Postgres, table: str, *, truncates: bool, time_column: str = "") -> None:
    """Vacuum a table, throttled like autovacuum. A locked table is skipped.

    The vacuum blocks DDL on the table. With `truncates`, it can also block queries.
    """
    with closing(database.connect("vacuum")) as connection, map_errors("vacuum", table):
        connection.autocommit = True
        execute(connection, "SET vacuum_cost_delay = 2; SET lock_timeout = %s", (LOCK_TIMEOUT_MS,))
        execute_format(connection, f"VACUUM (SKIP_LOCKED, TRUNCATE {truncates}) {{}}", table)
        if time_column:
            # VACUUM lowers the row count, but the histogram still has the times that left. Every remaining unit would
            # be estimated too small, and the disk budget would admit too many.
            execute_format(connection, "ANALYZE (SKIP_LOCKED) {} ({})", table, sql.Identifier(time_column))


def require_rewritable(connection: Connection, table: str) -> None:
    """Raise unless the role may rewrite a table, and no pg_repack is at work on it."""
    statement = """SELECT pg_has_role(relowner, 'USAGE') OR pg_has_role(datdba, 'USAGE'), relowner::regrole::text,
                       EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'repack_trigger')
                   FROM pg_class c, pg_database WHERE c.oid = %s::regclass AND datname = current_database()"""
    [(is_allowed, owner, has_trigger)] = fetch(connection, statement, (regclass(table),))
    if not is_allowed:
        raise errors.AccessDenied(
            "shrink",
            table,
            f"the table belongs to {owner}, and Tiering's role is not a member of that role",
            "Connect as a member of that role.",
        )
    if has_trigger:
        hint = (
            "If no pg_repack is running, remove its leftovers with `DROP EXTENSION pg_repack CASCADE; CREATE "
            "EXTENSION pg_repack`."
        )
        raise errors.PermanentError(
            "shrink", table, "pg_repack is rewriting the table, or was killed during a rewrite", hint
        )


def find_repack_obstacle(connection: Connection, table: str) -> str | None:
    """Say why pg_repack cannot rewrite a table; None if it can."""
    if not fetch(connection, "SELECT FROM pg_extension WHERE extname = 'pg_repack'"):
        return "the database lacks the extension pg_repack"
    if not _find_repack(connection):
        return "the program pg_repack is not on PATH"
    if not fetch_value(connection, "SELECT has_schema_privilege('repack', 'CREATE')"):
        return "the role may not use pg_repack"
    if table.startswith("_timescaledb"):
        return "pg_repack is not used on hypertables"
    has_key = fetch(connection, "SELECT FROM repack.primary_keys WHERE indrelid = %s::regclass", (regclass(table),))
    return None if has_key else "pg_repack needs a primary key"


def _find_repack(connection: Connection) -> str | None:
    packages = os.pathsep.join(place.format(connection.server_version // 10000) for place in REPACK_DIRECTORIES)
    return shutil.which("pg_repack", path=packages) or shutil.which("pg_repack")


def rewrite_table(database: Postgres, table: str, *, is_online: bool) -> None:
    """Rewrite a table with pg_repack or VACUUM FULL. Neither cancels another session, and a failure changes nothing."""
    with closing(database.connect("shrink")) as connection, map_errors("shrink", table):
        connection.autocommit = True
        file_query = "SELECT pg_relation_filenode(%s::regclass)", (regclass(table),)
        old_file = fetch_value(connection, *file_query)
        execute(connection, "SET lock_timeout = %s", (LOCK_TIMEOUT_MS,))
        if is_online:
            messages = _run_repack(database, connection, table)
        else:
            execute_format(connection, "VACUUM (FULL, ANALYZE) {}", table)
            messages = " ".join(connection.notices)
        # Both methods can skip a table and still report success. Only a new file proves the rewrite.
        if fetch_value(connection, *file_query) == old_file:
            cause = " ".join(messages.split())[-800:] or "the rewrite skipped the table without giving a reason"
            raise errors.PermanentError(
                "shrink", table, cause, "The table is unchanged. Fix the cause, and run the command again."
            )


def _run_repack(database: Postgres, connection: Connection, table: str) -> str:
    """Run pg_repack and return its messages. Credentials are passed in libpq's variables, not as arguments."""
    parameters = parse_url(database.url, database.name) | {"dbname": connection.info.dbname}
    settings = {name: SESSION_SETTINGS[name] for name in _REPACK_SETTINGS}
    settings["idle_in_transaction_session_timeout"] = "0"  # one of its sessions holds a lock while the other works
    settings |= settings_after_login(connection.server_version // 10_000)
    parameters["options"] = f"{parameters.get('options', '')} {format_options(settings)}"
    # The unique name identifies its sessions for the stall detection.
    parameters["application_name"] = f"tiering pg_repack {secrets.token_hex(4)}"
    environment = {name: value for name, value in os.environ.items() if name.startswith(("PG", "KRB5", "HOME"))}
    for name, value in parameters.items():
        environment[_IRREGULAR_VARIABLES.get(name, f"PG{name.replace('_', '').upper()}")] = str(value)

    options = ("--no-password", "--no-superuser-check", "--no-kill-backend", f"--wait-timeout={REPACK_WAIT_SECONDS}")
    command = [str(_find_repack(connection)), *options, f"--table={regclass(table)}"]
    hold_session(connection, BLOCKING_SILENCE_SECONDS)
    with (
        watch_program(connection, parameters["application_name"]),
        subprocess.Popen(
            command,
            bufsize=0,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
        ) as process,
    ):
        try:
            inspect = partial(inspect_program, connection, database.url, parameters["application_name"])
            return _follow_repack(process, inspect, table)
        finally:
            # On SIGINT, pg_repack removes its trigger from the table. If it is killed, the trigger stays.
            process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(2 * REPACK_WAIT_SECONDS)
            process.kill()


def _follow_repack(process: subprocess.Popen[bytes], inspect: Callable[[], stalls.RequestStatus], table: str) -> str:
    """Log pg_repack's messages until it exits, and return the last ones.

    Raises:
        NoProgress: pg_repack has stalled. On its own, it would wait indefinitely for an older transaction.
    """
    assert process.stdout is not None
    os.set_blocking(process.stdout.fileno(), False)
    limit_seconds = stalls.read_limit_seconds()
    clock = stalls.StallClock()
    messages: deque[str] = deque(maxlen=20)
    while True:
        with suppress(subprocess.TimeoutExpired):
            process.wait(REPACK_POLL_SECONDS)
        lines = (process.stdout.read() or b"").decode(errors="replace").splitlines()
        for line in lines:
            if line not in messages:
                messages.append(line)
                log.log(logging.INFO if line.startswith("INFO") else logging.WARNING, "pg_repack: %s", line)
        if process.returncode is not None:
            return " ".join(messages)
        if lines and _WAITING_NOTICE in lines[-1]:  # its polling would look like progress on the server
            status = stalls.RequestStatus(stalls.RequestState.BLOCKED, lines[-1], f"pg_repack: {lines[-1]}")
        else:
            status = inspect()
        if cause := clock.advance(status, REPACK_POLL_SECONDS, limit_seconds):
            raise errors.NoProgress("shrink", table, cause, stalls.HINT)

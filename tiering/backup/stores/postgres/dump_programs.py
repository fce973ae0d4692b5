"""Run pg_dump, pg_restore and psql on streams, so that a dump is never on a disk unencrypted."""

from __future__ import annotations

import io
import os
import re
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import IO, BinaryIO

from psycopg2.extensions import connection as Connection
from psycopg2.extensions import make_dsn
from pydantic import SecretStr

from tiering import errors
from tiering.backup.plan.dumps import BATCH_PARENT_PREFIX, DumpedDatabase
from tiering.backup.plan.restore_errors import FailedStatement, parse_failures
from tiering.backup.stores.postgres.dump_snapshot import LOCK_WAIT_SECONDS
from tiering.backup.stores.postgres.facts import is_behind_pooler
from tiering.backup.stores.postgres.programs import PgTools
from tiering.stores.activity import record_store_call
from tiering.stores.postgres.connection import KEEPALIVES, fetch, fetch_value
from tiering.stores.postgres.liveness import watch_program
from tiering.stores.postgres.sessions import AS_LOGIN_ROLE
from tiering.stores.postgres.urls import parse_url

_POLL_SECONDS = 5.0
_MESSAGE_BYTES_MAX = 1 << 20
_DENIED = re.compile("permission denied|row-level security")
_TRIAL_OPTIONS = ("--schema-only", "--lock-wait-timeout=5s", f"--file={os.devnull}", "--no-sync")
_READ_LARGE_OBJECTS = "SELECT lo_get(min(oid), 0, 0) FROM pg_largeobject_metadata GROUP BY lomowner, lomacl::text"
_FROZEN_COMPRESSED_CHUNKS = "SELECT FROM _timescaledb_catalog.chunk WHERE status & 5 = 5"
_IS_WORKING = """SELECT FROM pg_stat_activity WHERE application_name = %s AND state = 'active'
                 AND coalesce(wait_event_type, '') NOT IN ('Lock', 'Client')"""


@dataclass(frozen=True, slots=True)
class _Child:
    process: subprocess.Popen[bytes]
    stdin: IO[bytes]
    stdout: IO[bytes]
    stderr: IO[bytes]

    def finish(self) -> tuple[int, str]:
        """Wait for the process to exit, and return its exit code and standard error."""
        code = self.process.wait()
        self.stderr.seek(0)
        return code, self.stderr.read(_MESSAGE_BYTES_MAX).decode(errors="replace")


@contextmanager
def open_dump(
    tools: PgTools, url: SecretStr, snapshot: Connection, dumped: DumpedDatabase, extra_options: Sequence[str] = ()
) -> Iterator[IO[bytes]]:
    """Run pg_dump in the snapshot held by the connection `snapshot`, and yield its output stream.

    The caller must read the stream to its end.

    Raises:
        AccessDenied, StoreUnavailable: pg_dump failed, and what was read is incomplete.
    """
    options = ["--format=custom", "--compress=0", "--no-subscriptions", f"--lock-wait-timeout={LOCK_WAIT_SECONDS}s"]
    options.append(f"--snapshot={fetch_value(snapshot, 'SELECT pg_export_snapshot()')}")
    options += [f"--exclude-table={relation}" for relation in dumped.omitted]
    # TimescaleDB refuses even COPY TO on a chunk that is compressed and frozen, whoever has frozen it.
    # Only a superuser can turn that off. INSERT statements are the last resort, because they restore -0.0 as 0.
    startup_options = ""
    if dumped.has_timescale and fetch_value(snapshot, "SHOW is_superuser") == "on" and not is_behind_pooler(snapshot):
        startup_options = "-c timescaledb.restoring=on"
    elif dumped.has_timescale and fetch(snapshot, _FROZEN_COMPRESSED_CHUNKS):
        options += ["--rows-per-insert=100", f"--exclude-table-data={BATCH_PARENT_PREFIX}*"]
    session = f"tiering backup {secrets.token_hex(4)}"
    login, environment = _login_options(url, session, startup_options)
    command = [tools.program("pg_dump"), *options, *extra_options, *login]
    with watch_program(snapshot, session), _start(command, environment) as pg_dump:
        yield pg_dump.stdout
        code, messages = pg_dump.finish()
    if code:
        family = errors.AccessDenied if _DENIED.search(messages) else errors.StoreUnavailable
        hint = "The incomplete backup will not be used. Fix the problem that pg_dump reports, and repeat the backup."
        raise family("dump", snapshot.info.dbname, _summarize(code, messages), hint)


def try_dump(tools: PgTools, url: SecretStr, snapshot: Connection, dumped: DumpedDatabase) -> None:
    """Check that a dump would work, by running pg_dump without rows. Raises the errors of `open_dump`.

    One large object is also opened for each combination of owner and privileges.
    """
    with open_dump(tools, url, snapshot, dumped, _TRIAL_OPTIONS) as output:
        output.read()
    fetch(snapshot, _READ_LARGE_OBJECTS)


def dump_definitions(tools: PgTools, url: SecretStr, tables: Sequence[str], *, has_owners: bool) -> str:
    """Return SQL that creates the given tables without rows, and sets their sequences.

    The table names must be quoted. The script can be run without psql.
    """
    options = ["--encoding=UTF8", "--no-publications"]
    if not has_owners:
        options.append("--no-owner")
    for table in tables:
        options += [f"--table={table}", f"--exclude-table-data={table}"]
    login, environment = _login_options(url, "tiering repair")
    with _start([tools.program("pg_dump"), *options, *login], environment) as pg_dump:
        script = pg_dump.stdout.read().decode()
        code, messages = pg_dump.finish()
    if code:
        raise errors.StoreUnavailable(
            "dump", tables[0], _summarize(code, messages), "Fix the problem that pg_dump reports, and try again."
        )
    return re.sub(r"(?m)^(\\(un)?restrict \w+|SET (transaction|lock)_timeout = 0;)$", "", script)


def list_definitions(tools: PgTools, url: SecretStr, snapshot: Connection, dumped: DumpedDatabase) -> str:
    """Run a schema-only pg_dump, and return its table of contents. Raises the errors of `open_dump`."""
    with open_dump(tools, url, snapshot, dumped, ["--schema-only"]) as output:
        archive = output.read()
    return DumpArchive(tools, dumped.name, lambda: io.BytesIO(archive)).read_listing()


@dataclass(frozen=True)
class DumpArchive:
    """A pg_dump archive that can be listed or restored from a stream.

    Each operation reopens the stream, and reads only as far as it needs.
    """

    tools: PgTools
    name: str
    open_stream: Callable[[], BinaryIO]

    def read_listing(self) -> str:
        """Return the archive's table of contents, with dependencies; raise CorruptCopy if it is damaged."""
        with self._run_pg_restore(["--list", "--verbose"]) as output:
            return output.read().decode(errors="replace")

    def run_entries(
        self,
        numbers: Sequence[int],
        url: SecretStr,
        observer: Connection,
        options: Sequence[str],
        *,
        is_strict: bool,
        preamble: str = "",
    ) -> list[FailedStatement]:
        """Restore the given entries of a pg_dump archive into a database, and return the statements that failed.

        With `is_strict`, stop at the first failure. `options` are passed to pg_restore, and `preamble` is an SQL
        statement to run first. `observer` is a second connection to the server, which is used to check that the restore
        is still making progress.

        Raises:
            CorruptCopy: The archive is damaged.
            StoreUnavailable: The connection failed.
        """
        if not numbers:
            return []
        session = f"tiering restore {secrets.token_hex(4)}"
        login, environment = _login_options(url, session)
        command = [self.tools.program("psql"), "--no-psqlrc", "--quiet", f"--output={os.devnull}", *login]
        command += ["--echo-errors", "--set=VERBOSITY=verbose", f"--set=ON_ERROR_STOP={int(is_strict)}"]
        with ThreadPoolExecutor(1, "restore") as pool, _start(command, environment) as psql:
            psql.stdin.write(f"{preamble};\n".encode())
            future = pool.submit(self._send_script, numbers, options, psql, observer.server_version)
            _await_session(future, observer, session)
            code, messages = psql.finish()
        failures = parse_failures(messages)
        if code and not (is_strict and failures):
            hint = "Check that the server is running, and repeat the restore."
            raise errors.StoreUnavailable("restore", self.name, _summarize(code, messages), hint)
        if code:
            return failures[-1:]
        return [] if is_strict else failures

    def _send_script(self, numbers: Sequence[int], options: Sequence[str], psql: _Child, server_version: int) -> None:
        """Pipe pg_restore's script for the given entries into psql.

        pg_restore does not connect itself, because from version 17 on it sets transaction_timeout, which older servers
        reject.
        """
        with tempfile.NamedTemporaryFile("w", prefix="tiering-entries-") as listing, suppress(BrokenPipeError):
            listing.writelines(f"{number};\n" for number in numbers)
            listing.flush()
            with self._run_pg_restore([*options, "--no-tablespaces", "-L", listing.name, "--file=-"]) as script:
                for line in script:
                    if server_version >= 170_000 or not line.startswith(b"SET transaction_timeout"):
                        psql.stdin.write(line)
                    if line.startswith(b"SET row_security"):  # the last of the settings
                        break
                shutil.copyfileobj(script, psql.stdin)
            psql.stdin.close()
        psql.process.wait()

    @contextmanager
    def _run_pg_restore(self, options: Sequence[str]) -> Iterator[IO[bytes]]:
        def feed(stdin: IO[bytes]) -> None:
            with suppress(BrokenPipeError), stdin, closing(self.open_stream()) as archive:
                shutil.copyfileobj(archive, stdin)

        with (
            ThreadPoolExecutor(1, "archive") as pool,
            _start([self.tools.program("pg_restore"), *options], {}) as child,
        ):
            feeding = pool.submit(feed, child.stdin)
            yield child.stdout
            code, messages = child.finish()
            # An error of the vault is raised first. pg_restore sees it only as a truncated archive, so an outage would
            # otherwise mark the backup FAILED.
            feeding.result()
        if code < 0:
            raise errors.StoreUnavailable(
                "read",
                self.name,
                f"pg_restore got signal {-code}",
                "The process was killed or has crashed. Check whether this machine ran out of memory, and repeat "
                "the restore.",
            )
        if code:
            raise errors.CorruptCopy("read", self.name, _summarize(code, messages), "Choose another backup.")


def _await_session(future: Future[None], observer: Connection, session: str) -> None:
    """Wait for a restore, and report progress to the watchdog while its session is active.

    An index can take hours to build, during which only the server knows that the restore is not hung.
    """
    while not wait([future], _POLL_SECONDS).done:
        if fetch(observer, AS_LOGIN_ROLE + _IS_WORKING, (session,)):
            record_store_call()
    future.result()


@contextmanager
def _start(command: Sequence[str], environment: Mapping[str, str]) -> Iterator[_Child]:
    """Start a program, and kill it if it outlasts the block."""
    # Messages are read only after the exit, so a pipe could fill up and block the program.
    with tempfile.TemporaryFile() as stderr:
        variables = {"LC_ALL": "C", **environment}
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, env=variables)
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            yield _Child(process, process.stdin, process.stdout, stderr)
        finally:
            process.kill()
            process.wait()
            process.stdout.close()
            with suppress(BrokenPipeError):
                process.stdin.close()


def _login_options(url: SecretStr, application_name: str, options: str = "") -> tuple[list[str], dict[str, str]]:
    """Return the arguments and environment variables with which pg_dump or psql connects to the database at `url`."""
    parameters = {"connect_timeout": 10, **KEEPALIVES, **parse_url(url, "PostgreSQL")}
    parameters["application_name"] = application_name
    if options:
        parameters["options"] = f"{parameters.get('options', '')} {options}"
    if "sslpassword" in parameters:
        hint = "Put sslpassword into a connection service file (pg_service.conf), and refer to that service in the URL."
        raise errors.SettingsError(
            "connect to",
            "PostgreSQL",
            "the URL's sslpassword would show in the process list when Tiering runs PostgreSQL's programs",
            hint,
        )
    environment = {name: value for name, value in os.environ.items() if name.startswith(("PG", "KRB5", "HOME"))}
    if "password" in parameters:
        environment["PGPASSWORD"] = str(parameters.pop("password"))
    return ["--no-password", f"--dbname={make_dsn(None, **parameters)}"], environment


def _summarize(code: int, messages: str) -> str:
    lines = [line for line in messages.splitlines() if re.search(r"error:|from server:|FATAL:", line)]
    return " ".join(" ".join(lines).split())[:800] or f"exit code {code}"

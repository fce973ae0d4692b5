"""PostgreSQL servers of the major versions before ours, with the programs and settings of their packages."""

from __future__ import annotations

import contextlib
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import psycopg2
import pytest

from tests.support.wait import wait_until
from tiering.backup.stores.postgres.programs import find_programs
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, chown_to_nobody, run_tool, spawn, stop_process

MAJORS = (15, 16, 17)
OPTIONS = ("--username", "tiering", "--auth", "trust", "--no-sync", "--encoding", "UTF8", "--locale", "C.UTF-8")


@contextlib.contextmanager
def older_postgres(
    major: int, parent: Path | None = None, *options: str, programs: Path | None = None
) -> Iterator[Callable[[str], str]]:
    """Start a server; yield a function that gives the URL of a database, which it makes if it is not there."""
    programs = programs or find_programs(major)
    if programs is None:
        pytest.skip(f"PostgreSQL {major} is not installed here")
    directory = Path(tempfile.mkdtemp(prefix="tiering-old-", dir=parent))
    with contextlib.ExitStack() as closing:
        closing.callback(shutil.rmtree, directory, ignore_errors=True)
        chown_to_nobody([directory])
        data = directory / "data"
        log = directory / "log"
        port = choose_port(set())
        home = bare_environment(directory)
        run_tool(ServerCommand("initdb", [programs / "initdb", "-D", data, *OPTIONS], log, home, directory, True))
        settings = [f"port={port}", f"unix_socket_directories={directory}", "track_commit_timestamp=on", "fsync=off"]
        words = [programs / "postgres", "-D", data, *(word for setting in settings for word in ("-c", setting))]
        words += options
        closing.callback(
            stop_process, spawn(ServerCommand("postgres", words, log, home, directory, True)), signal.SIGINT, 60.0
        )

        def ask(statement: str) -> bool:
            with contextlib.suppress(psycopg2.OperationalError, psycopg2.errors.DuplicateDatabase):
                connection = psycopg2.connect(f"postgresql://tiering@127.0.0.1:{port}/postgres")
                with contextlib.closing(connection):
                    connection.autocommit = True
                    connection.cursor().execute(statement)
                    return True
            return False

        def url(database: str) -> str:
            ask(f"CREATE DATABASE {database}")
            return f"postgresql://tiering@127.0.0.1:{port}/{database}"

        wait_until(lambda: ask("SELECT 1"), f"PostgreSQL {major} answers")
        yield url

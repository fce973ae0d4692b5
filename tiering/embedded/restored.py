"""Give a restored data directory to the embedded PostgreSQL server, and track an unfinished `tiering rebuild`."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import psycopg2

from tiering.embedded.errors import StackError
from tiering.embedded.postgres import INCLUDE, USER, set_password
from tiering.embedded.processes import ProcessIdentity, may_serve_directory, read_start_token, stop_process
from tiering.embedded.scratch.postgres import STOP_SECONDS_MAX, LocalScratchPostgres
from tiering.embedded.stack import Stack
from tiering.embedded.state import write_private

ARCHIVE_SLOT = "tiering"
"""The WAL archiver's replication slot. Base backups do not include slots."""

JOURNAL = "rebuild.json"
FINISHED = "rebuilt.json"


def adopt_postgres(stack: Stack, data: Path) -> None:
    """Prepare a restored data directory for the embedded PostgreSQL server: recover it, and set the server's password.

    A temporary, isolated server does the work, so no client sees the directory before it is ready. The WAL archiver's
    replication slot is created at once. Otherwise a checkpoint could remove the start of the new timeline before it is
    archived.

    Raises:
        VerificationError: recovery failed; the message has the end of the server's log.
    """
    configuration = data / "postgresql.conf"
    if INCLUDE not in (text := configuration.read_text()):
        configuration.write_text(f"{text}\n{INCLUDE}")
    (data / "stack.conf").touch()
    with (
        LocalScratchPostgres(find_programs=lambda *_: stack.postgres.bin).start(data, USER) as server,
        contextlib.closing(psycopg2.connect(server.url().get_secret_value())) as connection,
    ):
        connection.autocommit = True
        set_password(connection, USER, stack.state.secret("postgres"))
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_create_physical_replication_slot(%s, true)", (ARCHIVE_SLOT,))
    os.sync()  # that server runs without fsync


@contextlib.contextmanager
def stage_postgres_restore(stack: Stack) -> Iterator[Path]:
    """Yield a staging path to restore PostgreSQL into, and then make it the stack's data directory.

    The stack must not have a data directory yet.

    The directory is renamed last, so an interruption leaves no partial cluster. The next call removes its leftovers.
    """
    staging = stack.directory / "restoring"
    _stop_leftover(staging / "postgres")
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir()
    staging.chmod(0o711)
    yield staging / "postgres"
    adopt_postgres(stack, staging / "postgres")
    (staging / "postgres").rename(stack.directory / "postgres")
    shutil.rmtree(staging)


def _stop_leftover(data: Path) -> None:
    """Stop a PostgreSQL server that an interrupted restore has left running in the directory `data`."""
    with contextlib.suppress(FileNotFoundError, ValueError):
        pid = int((data / "postmaster.pid").read_text().partition("\n")[0])
        if may_serve_directory(pid, data) and (start_token := read_start_token(pid)):
            stop_process(ProcessIdentity(pid, start_token), signal.SIGQUIT, STOP_SECONDS_MAX)


@contextlib.contextmanager
def stage_directory(directory: Path) -> Iterator[Path]:
    """Yield a temporary path beside `directory`, and rename that path to `directory` when the block ends.

    `directory` must be missing or empty.
    """
    new_dir = directory.with_name(f"{directory.name}.restoring")
    shutil.rmtree(new_dir, ignore_errors=True)
    yield new_dir
    new_dir.replace(directory)


def read_restore_journal(directory: Path) -> dict[str, Any] | None:
    """Return the saved progress of an unfinished `tiering rebuild`, or None if there is none."""
    try:
        return dict(json.loads((directory / JOURNAL).read_text()))
    except FileNotFoundError:
        return None


def write_restore_journal(directory: Path, journal: Mapping[str, Any]) -> None:
    """Save the progress of `tiering rebuild`, so that it can be resumed after an interruption."""
    write_private(directory / JOURNAL, json.dumps(journal, indent=1) + "\n")


def finish_restore_journal(directory: Path) -> None:
    """Record that the rebuild is complete."""
    (directory / JOURNAL).replace(directory / FINISHED)


def require_restored(directory: Path) -> None:
    """Raise StackError if an interrupted `tiering rebuild` has not restored all databases yet.

    The servers must not start then, because backups of their empty databases would become the newest backups.
    """
    journal = read_restore_journal(directory)
    if journal is not None and not journal["is_restored"]:
        # Without its target, a rebuild that has restored nothing yet would begin again, and go to `latest`.
        target = journal["plan"]["target"] or "latest"
        hint = (
            f"Run `tiering rebuild --to {target}`, with the other options of the interrupted command. "
            "It continues where it stopped."
        )
        raise StackError("start", str(directory), "a rebuild has not restored all stores yet", hint)

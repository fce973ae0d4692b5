"""Convert a data directory written by SecantusDB, the MongoDB substitute of earlier releases, for use by `mongod`.

`mongod` cannot open such a directory, so the documents are copied:

    1. copy `mongo` into `mongo.new`; both servers listen on ports that no application knows
    2. compare every document byte for byte, then the indexes and options
    3. write a marker file, rename `mongo` to `mongo.secantusdb`, and `mongo.new` to `mongo`

If the migration is killed before the first rename, it starts over. If it is killed between the renames, the next
attempt does the second rename. The marker file stays in the new directory until a full backup has been taken
(first_backup.py).
"""

from __future__ import annotations

import contextlib
import itertools
import shutil
import signal
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from pydantic import SecretStr

from tiering.embedded.binaries import find_script
from tiering.embedded.errors import StackError
from tiering.embedded.mongo import EmbeddedMongo
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process, wait_ready
from tiering.embedded.state import StackState, write_private
from tiering.process.files import sync_directory
from tiering.upgrade.stack.stores.login import find_url

NEEDS_BACKUP = "needs-backup"
SOURCE_NAME = "mongo.old"
TARGET_NAME = "mongo.new"
KEPT_NAME = "mongo.secantusdb"
STOP_SECONDS_MAX = 30.0
# A document that expired between the copy and the comparison would look like a difference.
CONFIGURATION = "[storage]\nttl_sweep_seconds = 0\n"


def find_secantus() -> Path:
    """Return the path of SecantusDB, the MongoDB-compatible server that earlier releases used.

    It has no wheel for Python 3.14, so it is usually in another environment, and found on PATH.
    Raises StackError if it is not installed.
    """
    if program := find_script("secantusd-py") or shutil.which("secantusd-py"):
        return Path(program).absolute()
    hint = (
        "It needs an older Python. Run `uv tool install --python '>=3.11,<3.14' secantusdb==0.7.0b3` "
        "(`pip install uv` installs uv), and add the directory that `uv tool dir --bin` prints to PATH."
    )
    raise StackError(
        "find",
        "SecantusDB",
        "its program secantusd-py is not on PATH, but is needed to read the documents of an earlier release",
        hint,
    )


def check_migration(state: StackState) -> None:
    """Raise StackError if a migration is needed, and SecantusDB is not installed."""
    if needs_migration(state):
        find_secantus()


def needs_migration(state: StackState) -> bool:
    """Return whether the embedded MongoDB's directory was written by SecantusDB, the server that earlier releases used.

    Such a directory is recognized by its lack of a key file.
    """
    directory = state.directory / "mongo"
    return (directory / "data").exists() and not (directory / "members.key").exists()


def is_unfinished(state: StackState) -> bool:
    """Return whether the migration from SecantusDB is still needed, or was interrupted before its final rename."""
    is_between = (state.directory / TARGET_NAME / NEEDS_BACKUP).exists() and not (
        state.directory / "mongo" / "data"
    ).exists()
    return is_between or needs_migration(state)


def needs_backup(state: StackState) -> bool:
    """Return whether the MongoDB directory was migrated from SecantusDB and has not been backed up since."""
    return (state.directory / "mongo" / NEEDS_BACKUP).exists()


def record_backup(state: StackState) -> None:
    """Record that the migrated directory has a full backup."""
    (state.directory / "mongo" / NEEDS_BACKUP).unlink(missing_ok=True)


def migrate(state: StackState, report: Callable[[str], None]) -> None:
    """Migrate an embedded database's directory from SecantusDB to MongoDB if needed, or finish a killed migration.

    The directory's server must be stopped.

    Raises:
        StackError: Copying failed, or the copy differs from the original. The old directory is still in place.
    """
    mongo_dir = state.directory / "mongo"
    new_dir = state.directory / TARGET_NAME
    if needs_migration(state):
        program = find_secantus()
        for name in (SOURCE_NAME, TARGET_NAME):  # left by a migration that was killed
            _stop_server(state, name)
        shutil.rmtree(new_dir, ignore_errors=True)
        report("migrating from SecantusDB to MongoDB")
        summary = _copy_to_mongod(state, program, report)
        write_private(new_dir / NEEDS_BACKUP, "")
        names = itertools.chain([KEPT_NAME], (f"{KEPT_NAME}.{number}" for number in itertools.count(2)))
        kept_dir = next(path for name in names if not (path := state.directory / name).exists())
        _rename_durably(mongo_dir, kept_dir)
        _rename_durably(new_dir, mongo_dir)
        report(f"migrated {summary}, all equal; the old files are kept in {kept_dir}")
    elif is_unfinished(state):
        _rename_durably(new_dir, mongo_dir)


def _copy_to_mongod(state: StackState, program: Path, report: Callable[[str], None]) -> str:
    from tiering.upgrade.stack.stores.copying import copy_and_compare  # imports NumPy and Numba

    target = EmbeddedMongo(state, TARGET_NAME)
    state.drop_ports(SOURCE_NAME, TARGET_NAME)
    target.prepare()
    source = _secantus_command(state, program)
    port = state.port(SOURCE_NAME)
    with (
        _run_server(state, source, lambda: find_url(state, port) is not None),
        _run_server(state, target.commands()[0], target.is_ready),
    ):
        # A password change that was cut off has left the old server with either password.
        summary = copy_and_compare(SecretStr(find_url(state, port) or ""), SecretStr(target.url("admin")), report)
    state.drop_ports(SOURCE_NAME, TARGET_NAME)
    return summary


def _secantus_command(state: StackState, program: Path) -> ServerCommand:
    directory = state.directory / "mongo"
    configuration = state.directory / TARGET_NAME / "secantusd.toml"
    configuration.write_text(CONFIGURATION)
    arguments: list[str | Path] = [program, "--config", configuration, "--storage-path", directory / "data"]
    arguments += ["--host", "127.0.0.1", "--port", str(state.port(SOURCE_NAME)), "--cache-size", "256M"]
    # A first start that was killed may not have created the user, and then it stored nothing.
    arguments += ["--auth"] if (directory / "has-user").exists() else []
    return ServerCommand(
        SOURCE_NAME,
        arguments,
        state.directory / "logs" / f"{SOURCE_NAME}.log",
        bare_environment(state.directory),
        directory,
    )


@contextlib.contextmanager
def _run_server(state: StackState, command: ServerCommand, is_ready: Callable[[], bool]) -> Iterator[None]:
    process = spawn(command, partial(state.record_process, command.name))
    try:
        wait_ready(command.name, process, command.log, is_ready)
        yield
    finally:
        _stop_server(state, command.name)


def _stop_server(state: StackState, name: str) -> None:
    if process := state.process(name):
        stop_process(process, signal.SIGTERM, STOP_SECONDS_MAX)
        state.record_process(name, None)


def _rename_durably(old: Path, new: Path) -> None:
    """Rename a directory durably; an empty one at the new name is replaced."""
    old.rename(new)
    sync_directory(new.parent)

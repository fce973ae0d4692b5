"""Create and clean up the directories of temporary (scratch) servers.

If a process is killed, the next process stops its servers and removes their directories.
"""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from tiering.embedded.errors import StackError
from tiering.embedded.processes import NOBODY, ProcessIdentity, ServerCommand, spawn, stop_process
from tiering.embedded.state import StackState
from tiering.settings import ENV_FILE, read_variables
from tiering.stores.temporary import find_abandoned, locked_directory

PREFIXES = ("tpg-", "tiering-scratch-")
"""Name prefixes of scratch directories. PostgreSQL's is short, as socket paths allow only about 100 characters."""
STOP_SECONDS_MAX = 10.0


@contextmanager
def scratch_directory(parent: Path | None, prefix: str) -> Iterator[Path]:
    """Create a private temporary directory for a server, and remove it after the block. `prefix` must start with one of
    PREFIXES.
    """
    assert prefix.startswith(PREFIXES), prefix
    remove_abandoned(parent)
    with locked_directory(prefix, parent) as directory:
        yield directory


def spawn_scratch(directory: Path, command: ServerCommand) -> ProcessIdentity:
    """Start a temporary server, and record its process in `directory` so that `remove_abandoned` can stop it."""
    return spawn(command, partial(StackState(directory).record_process, command.name))


def remove_abandoned(parent: Path | None) -> list[Path]:
    """Stop the temporary servers that dead processes left behind, then delete and return their directories."""
    owners = (0, NOBODY) if os.geteuid() == 0 else (os.geteuid(),)
    with ExitStack() as locks:
        directories = [path for prefix in PREFIXES for path in locks.enter_context(find_abandoned(prefix, parent))]
        directories = [directory for directory in directories if directory.lstat().st_uid in owners]
        for directory in directories:  # all servers first: PostgreSQL's data is in another directory than its record
            _stop_servers(directory)
        for directory in directories:
            shutil.rmtree(directory, ignore_errors=True)
    return directories


def configured_scratch_dir(env_file: Path = ENV_FILE) -> Path | None:
    """Return TIERING_SCRATCH_DIR, even if other settings are missing."""
    lines, exported = read_variables(env_file)
    scratch_dir = (lines | exported).get("TIERING_SCRATCH_DIR")
    return env_file.parent / scratch_dir if scratch_dir else None


def _stop_servers(directory: Path) -> None:
    with suppress(FileNotFoundError, StackError):  # no server was started; or one is stuck in the kernel
        if (directory / "stack.json").lstat().st_uid == os.geteuid():  # nobody else may choose what we signal
            for process in StackState(directory).processes().values():
                stop_process(process, signal.SIGINT, STOP_SECONDS_MAX)

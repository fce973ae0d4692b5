"""Find the processes that a program has left behind."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def left_in(directory: Path) -> list[str]:
    """List the processes whose working directory or command line is in a directory."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            command = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            if str(directory) in command or os.readlink(entry / "cwd").startswith(str(directory)):
                found.append(command)
    return found

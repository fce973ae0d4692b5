"""Run the `tiering` commands of one release on the hosts. It imports that release once, and forks for each command.

Usage: `python -P fork_server.py PROJECT [short]`. It reads one JSON request per line, and prints the child's pid.
With `short`, the lease's times are shortened, which no setting can do.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import signal
import sys
import traceback
from datetime import timedelta
from functools import partial
from pathlib import Path

SHORT_SECONDS = {"renew_every": 2, "fence_after": 12, "ttl": 22}
PRELOADED = (
    "tiering.cli.main",
    "tiering.lifecycle.runs.run",
    "tiering.lifecycle.integrity",
    "tiering.erasure.api",
    "tiering.regions.mirrors",
    "tiering.backup.mongo.restore",
    "pyiceberg.catalog.sql",
    "boto3",
)


def shorten_lease() -> None:
    times = {name: timedelta(seconds=seconds) for name, seconds in SHORT_SECONDS.items()}
    importlib.import_module("tiering.regions.lease").TTL = times.pop("ttl")  # before other modules import it
    guard = importlib.import_module("tiering.regions.guard")
    guard.RENEW_EVERY = times["renew_every"]
    guard.GuardConfig = partial(guard.GuardConfig, **times)


def run_command(namespace: str, directory: str, words: list[str], output: str) -> None:
    """Run a command in the forked child, and leave its output and its exit code in files."""
    code = 1
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        for number, suffix in ((1, "out"), (2, "err")):
            os.dup2(os.open(f"{output}.{suffix}", os.O_WRONLY | os.O_CREAT | os.O_APPEND), number)
        if ctypes.CDLL(None).setns(os.open(namespace, os.O_RDONLY), 0):
            raise OSError(f"cannot enter {namespace}")
        os.chdir(directory)
        sys.modules["tiering.cli.main"].main(words)
    except SystemExit as exc:
        code = exc.code
    finally:
        if sys.exception():
            traceback.print_exc()
        sys.stdout.flush()
        sys.stderr.flush()
        Path(f"{output}.code").write_text(str(code))
        os._exit(0)


def main() -> None:
    sys.path.insert(0, sys.argv[1])
    if "short" in sys.argv[2:]:
        shorten_lease()
    for name in PRELOADED:
        importlib.import_module(name)
    importlib.import_module("tiering.lifecycle.checkpoints.gx").ensure_gx_imported()
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the children
    for line in sys.stdin:
        pid = os.fork()
        if pid == 0:
            run_command(**json.loads(line))
        print(pid, flush=True)


if __name__ == "__main__":
    main()

"""A worker, and the resident process that its flow runs are forks of, as one program: what a container runs.

`python -m deployments.worker OPTION …`, with the options of `prefect worker start`. It ends when the worker does, with
the same exit code. A resident process that ends is started again; until it answers, runs start by themselves.
Without the fork server there is no resident process here.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import NoReturn

from deployments.engine import SOCKET, end_as, has_fork_server
from tiering.launch import command_of

AGAIN_SECONDS = 2.0
HEARD = {signal.SIGTERM, signal.SIGINT, signal.SIGCHLD}


def start(*command: str) -> int:
    """Start a module of ours, which hears all signals; return its process."""
    words = command_of(*command)
    return os.posix_spawn(words[0], words, os.environ, setsigmask=())


def start_resident(home: Path) -> int:
    """Start the resident process, and wait until it can be asked: a worker that comes sooner imports everything too."""
    (home / SOCKET).unlink(missing_ok=True)
    process = start("deployments.resident", "--home", str(home))
    while not (home / SOCKET).exists() and not os.waitid(os.P_PID, process, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        time.sleep(0.02)
    return process


def end(process: int) -> None:
    """Let a process end in order."""
    os.kill(process, signal.SIGTERM)
    os.waitpid(process, 0)


def main() -> NoReturn:
    """Keep both until the worker ends. As a container's first process this one also buries whom nobody waits for."""
    # Taken one by one below: a container's first process is deaf to what it has no answer for.
    signal.pthread_sigmask(signal.SIG_BLOCK, HEARD)
    home = Path(os.environ["PREFECT_HOME"])
    resident = start_resident(home) if has_fork_server() else None
    worker = start("deployments.engine", "worker", "start", "--type", "process", *sys.argv[1:])
    while True:
        if (heard := signal.sigwait(HEARD)) != signal.SIGCHLD:
            os.kill(worker, heard)
            continue
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == worker:
                if resident is not None:
                    end(resident)
                end_as(os.waitstatus_to_exitcode(ended[1]))
            if ended[0] == resident:
                time.sleep(AGAIN_SECONDS)
                resident = start_resident(home)


if __name__ == "__main__":
    main()

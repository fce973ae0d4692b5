"""A container's entry point: `python -m deployments.worker OPTION …` runs a Prefect worker and its fork server.

It takes the options of `prefect worker start`, and exits with the worker's exit code. Without `--pool`, it waits for
the pool of our deployments. If the fork server exits, it is restarted; until then, flow runs start as plain processes.
If the fork server is disabled, only the worker runs.
"""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from deployments.engine import SOCKET, exit_like, has_fork_server
from deployments.restart import keep_running
from tiering.launch import command_of

HANDLED = {signal.SIGTERM, signal.SIGINT, signal.SIGCHLD}


def spawn(*module: str) -> int:
    """Start one of our modules with no signals blocked; return its pid."""
    command = command_of(*module)
    return os.posix_spawn(command[0], command, os.environ, setsigmask=())


def start_fork_server() -> int:
    """Start the fork server and wait for its socket; a worker that started earlier would import everything itself."""
    home = Path(os.environ["PREFECT_HOME"])
    (home / SOCKET).unlink(missing_ok=True)
    pid = spawn("deployments.resident", "--home", str(home))
    while not (home / SOCKET).exists() and not os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        time.sleep(0.02)
    return pid


@functools.cache
def start_worker_once() -> int:
    """Start the Prefect worker on the first call; return its pid."""
    return spawn("deployments.engine", "worker", "start", "--type", "process", *sys.argv[1:])


def supervise() -> str:
    """Forward signals to the worker and reap children, orphans included, until the fork server or the worker exits."""
    fork_server = start_fork_server() if has_fork_server() else None
    worker = start_worker_once()
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == fork_server:
            return f"the fork server exited with {os.waitstatus_to_exitcode(status)}"
        if pid == worker:
            if fork_server is not None:
                os.kill(fork_server, signal.SIGTERM)
                os.waitpid(fork_server, 0)
            exit_like(os.waitstatus_to_exitcode(status))
        if not pid and (number := signal.sigwait(HANDLED)) != signal.SIGCHLD:
            os.kill(worker, number)


def find_pool() -> str:
    """Wait for our pool and return its name. Another process does that, so that this one stays small."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: sys.exit(1))
    done = subprocess.run(command_of("deployments.pool"), stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(done.returncode)
    return done.stdout.strip()


if __name__ == "__main__":
    if not any(word.partition("=")[0] in ("--pool", "-p") for word in sys.argv[1:]):
        sys.argv += ["--pool", find_pool()]
    # Blocked and then taken with sigwait, because PID 1 of a container ignores signals that have no handler.
    signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED)
    keep_running(supervise, time.sleep)

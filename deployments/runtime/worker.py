"""Run a Prefect worker in a container, along with the fork server that starts the worker's flow runs quickly.

The command is `python -m deployments.worker OPTION …`. It takes the options of `prefect worker start`, and exits with
the worker's exit code. Without `--pool`, it waits for the work pool of Tiering's deployments. If the fork server exits,
it is restarted; until then, flow runs start as plain processes. If the fork server is disabled, only the worker runs.

If `--limit` is given without `--work-queue`, a second worker is started for backups only, so that other runs cannot
block them.

With `--check-settings`, the command exits at once if the settings or the policy file are invalid. Such a worker would
take runs from the healthy workers, and fail them. When the worker exits, its unfinished runs are marked as Crashed, and
scheduled backups among them are started again.
"""

from __future__ import annotations

import functools
import itertools
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from deployments.runtime import backup_queue
from deployments.runtime.engine import SOCKET, exit_like_child, has_fork_server
from deployments.runtime.restart import DELAY_SECONDS, keep_running, log_to_stderr
from deployments.runtime.worker_record import WorkerRecord, find_prefect_home
from tiering.config.libpq import ignore_client_times
from tiering.config.proxies import exempt_own_servers
from tiering.launch import command_of
from tiering.process.waiting import wait_while

HANDLED = {signal.SIGTERM, signal.SIGINT, signal.SIGCHLD}
FORK_SERVER = "fork server"
WORKER = "worker"
BACKUP_WORKER = "worker for backups"
START = ("deployments.engine", "worker", "start")
CHECK_SETTINGS = "--check-settings"
SOCKET_SECONDS_MAX = 120.0
STOP_SECONDS_MAX = 20.0
RESTART_DELAYS = (DELAY_SECONDS, 10.0)
"""The shortest and longest delay before restarting a process.

Both are short, because signals are not handled during the delay and a container has little time to stop.
"""


def spawn(*module: str, variables: Mapping[str, str] | None = None) -> int:
    """Start one of our modules with no signals blocked; return its pid."""
    command = command_of(*module)
    return os.posix_spawn(command[0], command, {**os.environ, **(variables or {})}, setsigmask=())


def start_fork_server() -> int:
    """Start the fork server, which preloads the code for flow runs, and wait until its socket exists.

    If the Prefect worker started before that, it would have to import everything itself.
    """
    prefect_home = Path(os.environ["PREFECT_HOME"])
    (prefect_home / SOCKET).unlink(missing_ok=True)
    pid = spawn("deployments.resident", "--home", str(prefect_home))

    def is_starting() -> bool:
        has_exited = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return not has_exited and not (prefect_home / SOCKET).exists()

    if wait_while(is_starting, SOCKET_SECONDS_MAX, 0.02):
        log_to_stderr(f"the fork server has no socket after {SOCKET_SECONDS_MAX:.0f} s: continuing without it")
    return pid


def read_option(*names: str) -> str | None:
    """Return the value of an option on our command line; None if it is absent."""
    for word, next_word in itertools.zip_longest(sys.argv[1:], sys.argv[2:], fillvalue=""):
        name, has_value, value = word.partition("=")
        if name in names:
            return value if has_value else next_word
    return None


def name_workers() -> dict[str, str]:
    """Choose names that no other container has, so that a run's label tells which worker has taken it.

    The host name is not enough, because containers in the host's network share it.
    """
    name = f"tiering-{socket.gethostname()}-{os.urandom(4).hex()}"
    names = {BACKUP_WORKER: f"{name}-backups"}
    return names if read_option("--name", "-n") else {WORKER: name, **names}


def start_missing(pids: dict[str, int], names: Mapping[str, str]) -> None:
    """Start the processes that are not in `pids`, and add them."""
    if FORK_SERVER not in pids and has_fork_server():
        pids[FORK_SERVER] = start_fork_server()
    if WORKER not in pids:
        name_option = ("--name", names[WORKER]) if WORKER in names else ()
        pids[WORKER] = spawn(*START, "--type", "process", *name_option, *sys.argv[1:])
    if BACKUP_WORKER not in pids and read_option("--limit", "-l") and not read_option("--work-queue", "-q"):
        options = ("--pool", read_option("--pool", "-p") or "", "--name", names[BACKUP_WORKER])
        pids[BACKUP_WORKER] = spawn(
            *START, *options, *backup_queue.WORKER_OPTIONS, variables=backup_queue.WORKER_VARIABLES
        )


def supervise(pids: dict[str, int], names: Mapping[str, str]) -> str:
    """Forward signals to the worker and reap children, orphans included, until one of our processes exits."""
    start_missing(pids, names)
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        for name in [name for name in pids if pids[name] == pid]:
            del pids[name]
            if name != WORKER:
                return f"the {name} exited with {os.waitstatus_to_exitcode(status)}"
            for other_pid in reversed(pids.values()):
                stop(other_pid)
            # Only now are the runs dead. A name that the user chose is left out, because live workers may share it.
            os.waitpid(spawn("deployments.runtime.abandoned", *names.values()), 0)
            exit_like_child(os.waitstatus_to_exitcode(status))
        if not pid and (number := signal.sigwait(HANDLED)) != signal.SIGCHLD:
            os.kill(pids[WORKER], number)


def stop(pid: int) -> None:
    """Terminate a child, and kill it if it does not exit in time."""
    os.kill(pid, signal.SIGTERM)
    if wait_while(lambda: not os.waitpid(pid, os.WNOHANG)[0], STOP_SECONDS_MAX, 0.02):
        log_to_stderr(f"process {pid} has not exited after {STOP_SECONDS_MAX:.0f} s: killing it")
        os.kill(pid, signal.SIGKILL)


def run_or_exit(*module: str) -> str:
    """Run one of our modules in a subprocess, to save memory here. Return its output, or exit if it fails."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: sys.exit(1))
    result = subprocess.run(command_of(*module), stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        sys.exit(result.returncode)
    return result.stdout.strip()


def main() -> None:
    """Run the worker and its fork server until the worker exits."""
    exempt_own_servers()
    ignore_client_times()
    prefect_home = find_prefect_home()
    WorkerRecord.remove(prefect_home)
    if CHECK_SETTINGS in sys.argv:
        sys.argv.remove(CHECK_SETTINGS)
        run_or_exit("deployments.health", "settings")
    if read_option("--pool", "-p") is None:
        sys.argv += ["--pool", run_or_exit("deployments.pool")]
    names = name_workers()
    WorkerRecord(read_option("--name", "-n") or names[WORKER], read_option("--pool", "-p") or "").write(prefect_home)
    # Blocked and then taken with sigwait, because PID 1 of a container ignores signals that have no handler.
    signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED)
    keep_running(functools.partial(supervise, {}, names), time.sleep, delays=RESTART_DELAYS)

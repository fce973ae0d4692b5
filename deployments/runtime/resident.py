"""The main program of the fork server, a long-running process that lets flow runs start without slow imports.

It is started as `python -m deployments.resident --home DIRECTORY SERVICE …`.

It imports everything once, and then forks a process for each flow run (`forks`) and one for the background services
(`services`). When the project's code changes, it re-executes itself without losing a run or a request.

If forking is unavailable (`engine.has_fork_server`), it imports nothing and accepts no runs. It only supervises the
services, which then run in a plain child process.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from deployments.runtime import forks
from deployments.runtime.engine import has_fork_server, watch_parent
from deployments.runtime.restart import keep_running, log_to_stderr
from deployments.runtime.services import NAMES, run_services
from tiering.config.libpq import ignore_client_times
from tiering.config.proxies import exempt_own_servers
from tiering.launch import command_of

STOP_SECONDS_MAX = 15.0
SOURCES_POLL_SECONDS = 30.0
"""How often the code is checked for changes if there is no socket whose requests trigger the check."""
LISTENER = "--listener="


class ForkServer:
    """Forks a process for each flow run, and keeps the background services running.

    Its event loop uses a single thread, which keeps forking safe.

    Args:
        listener: The socket on which requests for flow runs arrive, or None if forking is unavailable.
        services: The names of the background services to run, from `services.NAMES`.
        logs: The directory for the services' logs, or None to log to stderr.
        home: The directory for the services' statuses, if there is none for logs.
    """

    def __init__(self, listener: socket.socket | None, services: Sequence[str], logs: Path | None, home: Path) -> None:
        self._listener = listener
        self._services = services
        self._logs = logs
        self._home = home
        self._is_stopping = False
        self._services_pid = self._services_exit_code = 0
        self._signals, self._wakeup = socket.socketpair()
        for end in (self._signals, self._wakeup):
            end.setblocking(False)
        signal.set_wakeup_fd(self._wakeup.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._request_stop)
        self._sources = forks.read_source_times()
        self._can_fork = listener is not None and forks.preload()

    def run(self) -> None:
        """Accept flow runs and supervise the background services until SIGTERM or SIGINT."""
        if self._services:
            keep_running(self._serve_with_services, self._serve_for)
        while not self._is_stopping:
            self._serve()
        if self._listener is not None:
            self._listener.close()
        self._stop_services()

    def _request_stop(self, number: int, frame: object) -> None:
        self._is_stopping = True

    def _serve_with_services(self) -> str:
        """Start the process for the background services, and accept flow runs until that process exits."""
        parent = os.getpid()
        if self._listener is None:
            command = command_of("deployments.resident", *sys.argv[1:], f"--services-of={parent}")
            self._services_pid = os.posix_spawn(command[0], command, os.environ)
        else:
            self._services_pid = forks.fork(lambda: self._run_services(parent))
        while self._services_pid and not self._is_stopping:
            self._serve()
        return f"the services exited with {self._services_exit_code}"

    def _run_services(self, parent: int) -> int:
        forks.exit_with_parent(parent, signal.SIGTERM)
        return run_services(self._services, self._logs, self._home)

    def _serve_for(self, seconds: float) -> bool:
        """Accept flow runs for `seconds`, and return whether a stop was requested."""
        deadline = time.monotonic() + seconds
        while not self._is_stopping and (seconds_left := deadline - time.monotonic()) > 0:
            self._serve(seconds_left)
        return self._is_stopping

    def _serve(self, timeout: float | None = None) -> None:
        """Wait for one request or signal, and handle it."""
        listener = self._listener
        has_request = self._poll(listener, timeout or (SOURCES_POLL_SECONDS if listener is None else None))
        if (has_request or (listener is None and not self._is_stopping)) and forks.read_source_times() != self._sources:
            log_to_stderr("the code has changed: restarting")
            self._stop_services()
            reexecute(listener)  # requests wait in the socket's backlog
        if has_request and listener is not None:
            forks.accept_run(listener, self._can_fork)

    def _poll(self, listener: socket.socket | None, timeout: float | None) -> bool:
        """Wait for a signal or a request, and reap exited children; return whether there is a request."""
        ready, _, _ = select.select([self._signals, *([listener] if listener else [])], [], [], timeout)
        with contextlib.suppress(BlockingIOError):
            self._signals.recv(4096)
        with contextlib.suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                if child[0] == self._services_pid:
                    self._services_pid = 0
                    self._services_exit_code = os.waitstatus_to_exitcode(child[1])
        return listener in ready

    def _stop_services(self) -> None:
        """Terminate the services, and kill them if they do not exit. Flow runs continue: they belong to the worker."""
        if self._services_pid:
            os.kill(self._services_pid, signal.SIGTERM)
        deadline = time.monotonic() + STOP_SECONDS_MAX
        while self._services_pid and (seconds_left := deadline - time.monotonic()) > 0:
            self._poll(None, seconds_left)
        if self._services_pid:
            os.kill(self._services_pid, signal.SIGKILL)
            os.waitpid(self._services_pid, 0)


def reexecute(listener: socket.socket | None) -> NoReturn:
    """Replace this process with a new fork server that has the same pid and inherits the socket."""
    options = [word for word in sys.argv[1:] if not word.startswith(LISTENER)]
    if listener is not None:
        listener.set_inheritable(True)
        options.append(f"{LISTENER}{listener.fileno()}")
    command = command_of("deployments.resident", *options)
    os.execv(command[0], command)


def main() -> int:
    """Run the fork server, which starts flow runs quickly and hosts the background services.

    With `--services-of`, run only the background services, as an ordinary child process of the fork server.
    """
    parser = argparse.ArgumentParser(prog="python -m deployments.resident", description=__doc__)
    parser.add_argument("services", nargs="*", choices=[[], *NAMES], metavar="SERVICE", help=", ".join(NAMES))
    parser.add_argument("--home", type=Path, required=True, help="PREFECT_HOME of the workers whose runs are forked")
    parser.add_argument("--logs", type=Path, help="directory for one log per service; default: stderr")
    parser.add_argument("--listener", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--services-of", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    exempt_own_servers()
    ignore_client_times()
    if options.services_of is not None:
        watch_parent(options.services_of, signal.SIGTERM)
        forks.preload()  # before the threads start: concurrent imports of one package can deadlock
        return run_services(options.services, options.logs, options.home)
    options.home.mkdir(mode=0o700, parents=True, exist_ok=True)
    listener = None if options.listener is None else socket.socket(fileno=options.listener)
    if listener is None and has_fork_server():
        listener = forks.listen(options.home)
    ForkServer(listener, options.services, options.logs, options.home).run()
    return 0

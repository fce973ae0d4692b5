"""The process of ours that is always there: `python -m deployments.resident --home DIRECTORY SERVICE …`.

It imports everything once. Flow runs are forks of it (`deployments/preloaded.py`), and so are the services that have to
run beside the stores (`deployments/services.py`).
When the project's code changes, it begins anew by itself, without losing a run or a question.

Without the fork server (`engine.has_fork_server`) it imports nothing and takes no runs: it only supervises the
services, which are then a plain child process.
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
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from deployments import preloaded, services
from deployments.engine import has_fork_server, watch_parent
from tiering.launch import command_of

AGAIN_SECONDS = 2.0
LEAVE_SECONDS_MAX = 15.0
SOURCES_POLL_SECONDS = 30.0
"""How often the code is checked for changes when no run triggers the check."""
LISTENER = "--listener="


def say(text: str) -> None:
    """Write a line into the log. Not by `logging`: what forks inherit of that would change how Prefect's lines look."""
    print(f"{time.strftime('%F %T')} {text}", file=sys.stderr, flush=True)


@dataclass
class Services:
    """The process of the services, a child of this one.

    Attributes:
        names: some of `services.NAMES`; there is no process where there are none.
        logs: the directory of their logs; None: they write to stderr.
        is_fork: False: it is started as a new program.
        due_at: by the machine's clock since boot: when it is to be started again.
    """

    names: Sequence[str]
    logs: Path | None
    is_fork: bool
    pid: int = 0
    due_at: float = 0.0

    def start_if_due(self) -> None:
        """Start it, unless it runs or has ended just now."""
        if not self.names or self.pid or time.monotonic() < self.due_at:
            return
        resident = os.getpid()
        if not self.is_fork:
            command = command_of("deployments.resident", *sys.argv[1:], f"--services-of={resident}")
            pid = os.posix_spawn(command[0], command, os.environ)
        elif (pid := os.fork()) == 0:
            preloaded.end_fork_after(lambda: self._be(resident))
        self.pid = pid

    def _be(self, resident: int) -> int:
        """Become the services. They are told to end when the resident process ends, however that does."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        preloaded.end_with_parent(resident, signal.SIGTERM)
        return services.run_services(self.names, self.logs)

    def run_plainly(self, resident: int) -> int:
        """Be the services in a process that is not a fork."""
        watch_parent(resident, signal.SIGTERM)
        preloaded.import_everything()  # before the threads start: concurrent imports of one package can deadlock
        return services.run_services(self.names, self.logs)

    def has_ended(self, status: int) -> None:
        """Note that it ended, and when it is to be started again."""
        self.pid, self.due_at = 0, time.monotonic() + AGAIN_SECONDS
        say(f"the services ended with {os.waitstatus_to_exitcode(status)}; again in {AGAIN_SECONDS:.0f} s")


class Resident:
    """The process itself."""

    def __init__(self, listener: socket.socket | None, services: Services) -> None:
        self._listener, self._services = listener, services
        self._is_ending = False
        self._wakes, wake = socket.socketpair()
        for end in (self._wakes, wake):
            end.setblocking(False)
        self._wake = wake  # kept open as long as signals write to it
        signal.set_wakeup_fd(wake.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._end)

    def run(self) -> None:
        """Serve until told to end. When the code has changed, this process begins anew."""
        seen = preloaded.sources_seen()
        can_fork = self._listener is not None and preloaded.import_everything()
        while not self._is_ending:
            self._services.start_if_due()
            asked = self._wait()
            self._reap()
            is_check_due = asked or (self._listener is None and not self._is_ending)
            if is_check_due and preloaded.sources_seen() != seen:
                say("the code has changed: beginning anew")
                self._end_services()
                begin_anew(self._listener)  # whoever asks meanwhile waits in the socket's queue
            if asked and self._listener is not None:
                preloaded.take_run(self._listener, can_fork)
        if self._listener is not None:
            self._listener.close()
        self._end_services()

    def _end(self, number: int, frame: object) -> None:
        self._is_ending = True

    def _wait(self) -> bool:
        """Wait for a question, a signal, or the moment at which a service is due; tell whether it was a question."""
        is_due = self._services.names and not self._services.pid
        idle = SOURCES_POLL_SECONDS if self._listener is None else None
        pause = max(0.0, self._services.due_at - time.monotonic()) if is_due else idle
        ready, _, _ = select.select([one for one in (self._listener, self._wakes) if one is not None], [], [], pause)
        with contextlib.suppress(BlockingIOError):
            self._wakes.recv(4096)
        return self._listener in ready

    def _reap(self) -> None:
        """Take leave of forks that have ended."""
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._services.pid:
                    self._services.has_ended(ended[1])

    def _end_services(self) -> None:
        """Let the services end in order, or kill them. Runs go on: they are their worker's."""
        for number, patience in ((signal.SIGTERM, LEAVE_SECONDS_MAX), (signal.SIGKILL, None)):
            deadline = time.monotonic() + (patience or 0)
            if self._services.pid:
                os.kill(self._services.pid, number)
            while self._services.pid and (patience is None or time.monotonic() < deadline):
                left = None if patience is None else max(0.0, deadline - time.monotonic())
                select.select([self._wakes], [], [], left)
                with contextlib.suppress(BlockingIOError):
                    self._wakes.recv(4096)
                self._reap()


def begin_anew(listener: socket.socket | None) -> NoReturn:
    """Replace this process's program by a new one of the same pid, which goes on listening."""
    options = [word for word in sys.argv[1:] if not word.startswith(LISTENER)]
    if listener is not None:
        listener.set_inheritable(True)
        options.append(f"{LISTENER}{listener.fileno()}")
    command = command_of("deployments.resident", *options)
    os.execv(command[0], command)


def main() -> int:
    """Take the place, import, serve."""
    parser = argparse.ArgumentParser(prog="python -m deployments.resident", description=__doc__)
    names = services.NAMES
    parser.add_argument("services", nargs="*", choices=[[], *names], metavar="SERVICE", help=", ".join(names))
    parser.add_argument("--home", type=Path, required=True, help="PREFECT_HOME of the workers whose runs are forked")
    parser.add_argument("--logs", type=Path, help="a log for each service goes here; default: stderr")
    parser.add_argument("--listener", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--services-of", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    kept = Services(options.services, options.logs, is_fork=has_fork_server())
    if options.services_of is not None:
        return kept.run_plainly(options.services_of)
    options.home.mkdir(mode=0o700, parents=True, exist_ok=True)
    listener = None if options.listener is None else socket.socket(fileno=options.listener)
    if listener is None and kept.is_fork:
        listener = preloaded.listen(options.home)
    Resident(listener, kept).run()
    return 0


if __name__ == "__main__":
    raise SystemExit(main())

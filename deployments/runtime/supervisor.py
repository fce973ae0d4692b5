"""Implement `tiering up --foreground`, which watches Tiering's servers and workers and restarts those that die.

The supervisor restarts processes by running `tiering up` in a child process, so the same code handles a crash and a
reboot. If that child fails, it stops only the processes that it has started. Servers that an operator has stopped stay
down.

After a power cut, Prefect's concurrency slots stay taken, and runs that wait for them can fill the worker. Moves of
data therefore use no such slots. Their only lock is a lease in Tiering's metadata database, which ends with its
connection. Backups have a second worker.

Each worker can be restarted separately, because Prefect labels every run with its worker's name, which identifies the
runs of a dead worker. Most servers cannot reopen their logs, so log rotation copies and truncates the files, and can
lose a line.

Rejected alternatives:

- Prefect's lease storage on disk: we cannot configure a user's server, and a waiting run would still occupy the worker.
- A concurrency limit on a queue for moves: it counts the whole pool, so it is wrong whenever the number of workers
  changes.
- One systemd unit for each process: ports, passwords and the set of servers are chosen at run time, and macOS has no
  systemd.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from deployments.runtime import bringup
from deployments.runtime.interrupts import SIGNALS
from deployments.runtime.restart import keep_running, log_to_stderr
from tiering.embedded import ProcessIdentity, Stack, StackError, open_expected_stack, read_start_token, read_status
from tiering.launch import command_of
from tiering.process.waiting import wait_while

POLL_SECONDS = 2.0
SIGNAL_POLL_SECONDS = 0.2
RESTART_DELAYS = (1.0, 300.0)


def claim_stack(stack_dir: Path) -> None:
    """Record this process as the supervisor of the embedded servers, so that `tiering down` ends it.

    Raises:
        StackError: Another supervisor is already running.
    """
    state = Stack(stack_dir).state
    with state.hold_lock(bringup.PLATFORM_LOCK), state.hold_lock():
        if supervisor := state.supervisor():
            cause = f"`tiering up --foreground` is already running, as process {supervisor.pid}"
            raise StackError("supervise", str(state.directory), cause, "Stop it with `tiering down`.")
        state.record_supervisor(ProcessIdentity(os.getpid(), read_start_token(os.getpid()) or ""))


class Supervisor:
    """Restarts the embedded servers and workers in a directory whenever one of them dies."""

    def __init__(self, stack_dir: Path) -> None:
        self._directory = stack_dir.resolve()
        self._is_stopping = False
        self._reported: list[str] = []

    def run(self) -> None:
        """Restart what dies until SIGTERM, SIGINT or SIGHUP; then stop the whole stack."""
        for number in SIGNALS:
            signal.signal(number, self._request_stop)
        log_to_stderr(f"supervising {self._directory}")
        keep_running(self._restart_and_watch, self._wait, delays=RESTART_DELAYS)
        log_to_stderr("stopping")
        bringup.down(self._directory)
        log_to_stderr("stopped")

    def _request_stop(self, number: int, frame: object) -> None:
        self._is_stopping = True

    def _wait(self, seconds: float) -> bool:
        """Sleep, and return whether a stop was requested. Reaps orphans, whose parent this process becomes."""
        wait_while(lambda: not self._is_stopping, seconds, SIGNAL_POLL_SECONDS)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        return self._is_stopping

    def _restart_and_watch(self) -> str:
        """Start the processes that are down, then wait until another process dies. Return why a restart is needed."""
        try:
            for arguments in self._plan_restart(self._find_down()):
                if code := self._run_command(arguments):
                    return f"`tiering {' '.join(arguments)}` exited with {code}"
            while not self._wait(POLL_SECONDS):
                if self._plan_restart(down := self._find_down()):
                    return f"down: {', '.join(down)}"
        except (StackError, OSError) as exc:  # such as a full disk
            return f"the stack cannot be inspected: {exc}"
        return "stopping"

    def _find_down(self) -> list[str]:
        """List the processes that should be running but are not. The list is empty while a command is starting or
        stopping any.
        """
        stack = open_expected_stack(self._directory)
        if stack.state.is_locked():
            return []
        expected = {*stack.servers(), *stack.state.expected_processes()}.difference(stack.state.paused_servers())
        down = [name for name, process in read_status(stack).items() if process is None and name in expected]
        return [] if down and stack.state.is_locked() else down

    def _plan_restart(self, down: list[str]) -> list[list[str]]:
        """Choose the commands that start these processes."""
        if not down:
            return []
        stack = open_expected_stack(self._directory)
        if not (paused := stack.state.paused_servers()):
            return [["up"]]
        # `up` would start the stopped servers too, perhaps in the middle of their recovery.
        servers = [name for name in down if name in stack.servers()]
        waiting = [name for name in down if name not in servers]
        if waiting and waiting != self._reported:
            log_to_stderr(
                f"not restarting {', '.join(waiting)} until `tiering stack start SERVER` starts {', '.join(paused)}"
            )
        self._reported = waiting
        return [["stack", "start", name] for name in servers]

    def _run_command(self, arguments: Sequence[str]) -> int:
        """Run a `tiering` command and return its exit code. Its own waits are bounded, and a stop interrupts it."""
        command = command_of("tiering.cli", *arguments, "--dir", str(self._directory))
        with subprocess.Popen(command, stdin=subprocess.DEVNULL) as child:
            while child.poll() is None and not self._is_stopping:
                time.sleep(SIGNAL_POLL_SECONDS)
            child.terminate()
        return child.returncode

"""Keep the gateway, Tiering's MongoDB proxy, running between `tiering down` and the next `tiering up`.

The application connects through the gateway, and cannot reach its database without it.

Normally the gateway is one of the background services that `tiering down` stops. That command therefore starts a second
gateway process, which takes over when the first process ends. The second process is not a child of Tiering's
supervisor, so it also survives when the systemd unit is stopped.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tiering.embedded import Report, ServerCommand, StackError, StackState, is_running, spawn, stop_process, wait_ready
from tiering.launch import command_of

NAME = "gateway"
STOP_SECONDS_MAX = 15.0


def detach_gateway(state: StackState, fork_server: str) -> None:
    """Start a standalone MongoDB proxy with the same settings as the running one, so that it can take over from it.

    Raises:
        StackError: The new proxy did not start.
    """
    process = state.process(fork_server)
    if state.detached_gateway() or process is None or not is_running(process):
        return
    try:
        host = psutil.Process(process.pid)
        if NAME not in host.cmdline():
            return
        command = ServerCommand(NAME, command_of("tiering.cli", NAME), _log(state), host.environ(), Path(host.cwd()))
    except psutil.NoSuchProcess:
        return
    offset = len(_read_log(state))
    successor = spawn(command, state.record_detached_gateway)
    try:
        signs = (b"waiting for ", b"listening on ")
        wait_ready(NAME, successor, command.log, lambda: any(sign in _read_log(state)[offset:] for sign in signs))
    except StackError as exc:
        stop_process(successor, signal.SIGTERM, STOP_SECONDS_MAX)
        hint = (
            "Nothing was stopped. To stop everything, run `tiering down --gateway`, which disconnects the application."
        )
        raise StackError("keep running", "the gateway", exc.cause, hint) from exc


def stop_detached_gateway(state: StackState, report: Report) -> None:
    """Stop the gateway that `tiering down` left running, if there is one."""
    if process := state.detached_gateway():
        stop_process(process, signal.SIGTERM, STOP_SECONDS_MAX)
        report("detached gateway", "stopped")


@contextmanager
def replacing_detached_gateway(state: StackState, fork_server: str, report: Report) -> Iterator[None]:
    """Wrap the start of the background services. Once their MongoDB proxy can take over, stop the standalone proxy."""
    earlier = state.process(fork_server)
    offset = len(_read_log(state))
    yield
    process = state.process(fork_server)
    if state.detached_gateway() and process and process != earlier:
        with suppress(psutil.NoSuchProcess):
            if NAME in psutil.Process(process.pid).cmdline():
                wait_ready(NAME, process, _log(state), lambda: len(_read_log(state)) != offset)
    stop_detached_gateway(state, report)


def _log(state: StackState) -> Path:
    return state.directory / "logs" / f"{NAME}.log"


def _read_log(state: StackState) -> bytes:
    return _log(state).read_bytes() if _log(state).exists() else b""

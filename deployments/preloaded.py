"""Import once what flow runs need, then fork a process for each run that `deployments/engine.py` hands over.

    worker ── engine.py ══ socket ══ keeper ── run            keeper and run are forks of the resident process

The *keeper* of a run waits for it, passes signals on to it, and ends it when engine.py is gone, because that is gone
when its worker is. It needs nothing of the resident process any more: that may end or begin anew while runs go on.
Linux only: see `engine.has_fork_server`.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import logging
import os
import runpy
import select
import signal
import socket
import struct
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NoReturn

from deployments.engine import HELLO, SOCKET, run_flow
from deployments.memory import give_back, give_back_often
from tiering.launch import PLACES, PROJECT

log = logging.getLogger(__name__)

NEEDED = (
    *("prefect.engine", "prefect.flow_engine", "prefect.task_engine", "prefect.flow_runs", "prefect._internal.metrics"),
    *("prefect.runner", "prefect.deployments.steps.pull", "prefect.utilities.visualization"),
    "anyio._backends._asyncio",
    *("tiering.stores.opening", "tiering.lifecycle.install", "tiering.lifecycle.moves"),
    *("deployments.lateness", "deployments.gaps", "tiering.recovery.heartbeat_service"),
    *("tiering.backup.postgres.service", "tiering.backup.mongo.service"),
    *(f"tiering.backup.{store}.backups" for store in ("postgres", "mongo", "redis", "lake", "files")),
)
PR_SET_PDEATHSIG = 1
BACKLOG = 128
WANTED_BYTES_MAX = 16 << 20


def listen(directory: Path) -> socket.socket:
    """Take the place at which `engine.connect` asks; only this user can reach it.

    Raises:
        OSError: the directory is missing, or not ours.
    """
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    folder = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        (directory / SOCKET).unlink(missing_ok=True)
        before = os.umask(0o177)
        try:
            listener.bind(f"/proc/self/fd/{folder}/{SOCKET}")
        finally:
            os.umask(before)
    finally:
        os.close(folder)
    listener.listen(BACKLOG)
    return listener


def sources_seen() -> dict[str, int]:
    """Read when each module of the project was last written: a change makes the imported code old."""
    found = {}
    for room, place in PLACES.items():
        for folder, _, names in os.walk(os.path.join(place, room)):
            for name in names:
                if name.endswith(".py"):
                    path = os.path.join(folder, name)
                    with contextlib.suppress(FileNotFoundError):
                        found[path] = os.stat(path).st_mtime_ns
    return found


def import_everything() -> bool:
    """Import what runs need, and put its objects where the collector never touches them: forks share their memory.

    Returns:
        False where it cannot be imported; each run then tells by itself what is wrong with the code.
    """
    try:
        for name in NEEDED:
            importlib.import_module(name)
        for file in sorted(Path(PROJECT, "flows").glob("[a-z]*.py")):
            importlib.import_module(f"flows.{file.stem}")
        importlib.import_module("tiering.lifecycle.checkpoints").prepare()
    except Exception:  # somebody's unfinished edit, most likely
        log.exception("the code cannot be imported: runs start by themselves until it changes")
        return False
    gc.collect()
    gc.freeze()
    give_back()
    return True


def take_run(listener: socket.socket, can_fork: bool) -> None:
    """Accept one question, and fork the keeper of its run; where that is impossible, the run starts by itself."""
    connection, _ = listener.accept()
    with connection:
        _, user, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        if can_fork and user == os.getuid() and os.fork() == 0:
            listener.close()
            end_fork_after(lambda: keep(connection))


def keep(connection: socket.socket) -> int:
    """Be a run's keeper, from the question to the exit code."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)  # whoever ends the resident process does not mean its runs
    wanted, streams = receive(connection)
    if wanted["directory"] != os.getcwd():
        return 0  # code of the same name may be another there: that run starts by itself
    connection.sendall(HELLO)
    keeper = os.getpid()
    run = os.fork()
    if run == 0:
        connection.close()
        end_fork_after(lambda: carry_out(keeper, wanted, streams))
    for stream in streams:
        os.close(stream)
    code = watch(connection, run)
    with contextlib.suppress(OSError):
        connection.sendall(code.to_bytes(4, "little", signed=True))
    return 0


def receive(connection: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Read environment, directory and arguments of a run, and its three streams."""
    head, streams, _, _ = socket.recv_fds(connection, 4, 3)
    size = int.from_bytes(head, "little")
    if len(head) != 4 or len(streams) != 3 or size > WANTED_BYTES_MAX:
        raise ValueError("not a question of engine.py")
    parts = bytearray()
    while len(parts) < size and (part := connection.recv(size - len(parts))):
        parts += part
    return json.loads(parts), streams


def watch(connection: socket.socket, run: int) -> int:
    """Wait for the run, and pass signals on to it; end it when nobody is there who asked for it.

    Returns:
        Its exit code, negative for a signal.
    """
    ended = os.pidfd_open(run)
    while True:
        ready, _, _ = select.select([connection.fileno(), ended], [], [])
        if ended in ready:
            return os.waitstatus_to_exitcode(os.waitpid(run, 0)[1])
        try:
            numbers = connection.recv(16)
        except OSError:
            numbers = b""
        for number in numbers or bytes([signal.SIGKILL]):
            signal.pidfd_send_signal(ended, number)
        if not numbers:
            return os.waitstatus_to_exitcode(os.waitpid(run, 0)[1])


def carry_out(keeper: int, wanted: Mapping[str, Any], streams: list[int]) -> int:
    """Become the run: its streams, its environment, then Prefect's engine or command. Ends with the keeper."""
    environment: Mapping[str, str] = wanted["environment"]
    end_with_parent(keeper, signal.SIGKILL)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for target, stream in enumerate(streams):
        os.dup2(stream, target)
        os.close(stream)
    has_other_logging = _logging_of(os.environ) != _logging_of(environment)
    os.environ.clear()
    os.environ.update(environment)
    import prefect.context
    from prefect.logging.configuration import setup_logging

    with contextlib.chdir("/"):  # Prefect's settings came in the environment; each of its parts would read .env anew
        prefect.context.refresh_global_settings_context()
        if has_other_logging:  # a tenth of a short run's processor time
            setup_logging()
    if wanted["arguments"]:
        give_back_often()  # the worker lives for months
        sys.argv = ["prefect", *wanted["arguments"]]
        sys.modules.pop("prefect.engine", None)
        runpy.run_module("prefect", run_name="__main__", alter_sys=True)
    else:
        run_flow(environment["PREFECT__FLOW_RUN_ID"])
    return 0


def _logging_of(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith("PREFECT_LOGGING_")}


def end_with_parent(parent: int, how: signal.Signals) -> None:
    """Let the kernel send a signal when the parent ends; where it has ended already, end now."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, how)
    if os.getppid() != parent:
        raise SystemExit(1)


def end_fork_after(body: Callable[[], int]) -> NoReturn:
    """Carry something out in a fork, and end it there: what its parent has on the stack must not go on here too."""
    code = 1
    try:
        code = body()
    except SystemExit as exc:
        code = exc.code if isinstance(exc.code, int) else int(exc.code is not None)
    except BaseException:
        log.exception("a forked process failed")
    finally:
        # Not the interpreter's own end: it would take every object apart, and so copy the memory that is shared.
        with contextlib.suppress(Exception):
            threading._shutdown()  # type: ignore[attr-defined]
            atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        os._exit(code)

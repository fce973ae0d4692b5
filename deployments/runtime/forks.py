"""Implement the fork server, which starts flow runs quickly by forking a process that has imported everything.

A Prefect worker starts the launcher engine.py for each flow run, and the launcher sends its request over a socket:

    worker ── engine.py ══ socket ══ keeper ── run            keeper and run are forks of the fork server

Each run has a *keeper*, a process that waits for the run and forwards signals to it. The keeper kills the run when
engine.py disconnects, which happens when the worker dies. Keepers do not depend on the fork server, so the fork server
can exit or restart while runs continue. Linux only: see `engine.has_fork_server`.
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
import select
import signal
import socket
import struct
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from deployments.runtime.engine import ACCEPTED, APPLY, SOCKET, open_pidfd, run_flow
from deployments.runtime.memory import release_memory
from deployments.runtime.prefect_cli import run_prefect
from tiering.launch import PLACES, PROJECT

log = logging.getLogger(__name__)

PRELOADED = (
    *("prefect.engine", "prefect.flow_engine", "prefect.task_engine", "prefect.flow_runs", "prefect._internal.metrics"),
    *("prefect.runner", "prefect.deployments.steps.pull", "prefect.utilities.visualization"),
    *("prefect.cli.worker", "prefect.workers.process"),  # the workers then share their pages
    "anyio._backends._asyncio",
    *("tiering.stores.opening", "tiering.lifecycle.install", "tiering.lifecycle.api"),
    *("tiering.lifecycle.table_effects", "tiering.lifecycle.document_effects"),
    *("tiering.stores.mongo.documents", "tiering.stores.lake.tables", "pyiceberg.io.pyarrow"),
    "sqlalchemy.dialects.postgresql",
    *(
        "deployments.runtime.lateness",
        "deployments.runtime.gaps",
        "tiering.recovery.heartbeat",
        "tiering.monitor.watchdog",
    ),
    *("deployments.runtime.housekeeping", "deployments.runtime.policy_watch", "deployments.runtime.standby"),
    *("tiering.backup.postgres.service", "tiering.backup.mongo.service"),
    *(f"tiering.backup.{store}.backups" for store in ("postgres", "mongo", "redis", "lake", "files")),
)
PR_SET_PDEATHSIG = 1
BACKLOG = 128
REQUEST_BYTES_MAX = 16 << 20


def listen(directory: Path) -> socket.socket:
    """Create the socket that `engine.connect` connects to, accessible to this user only.

    Raises:
        OSError: the directory is missing or not writable.
    """
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    folder = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        (directory / SOCKET).unlink(missing_ok=True)
        old_umask = os.umask(0o177)
        try:
            listener.bind(f"/proc/self/fd/{folder}/{SOCKET}")
        finally:
            os.umask(old_umask)
    finally:
        os.close(folder)
    listener.listen(BACKLOG)
    return listener


def read_source_times() -> dict[str, int]:
    """Return the modification time of each of the project's modules, to detect that the imported code is stale."""
    mtimes = {}
    for package, root in PLACES.items():
        for folder, _, names in os.walk(os.path.join(root, package)):
            for name in names:
                if name.endswith((".py", ".pyi")):  # a package reads its exports from its stub
                    path = os.path.join(folder, name)
                    with contextlib.suppress(FileNotFoundError):
                        mtimes[path] = os.stat(path).st_mtime_ns
    return mtimes


def preload() -> bool:
    """Import what flow runs need, and freeze the heap so that garbage collection does not copy shared pages.

    Returns:
        False if an import failed. Each run then starts as a plain process and reports the error itself.
    """
    try:
        for name in PRELOADED:
            try:
                importlib.import_module(name)
            except ModuleNotFoundError as exc:
                if not name.startswith(("prefect.", "anyio.")):  # only these may move in another version
                    raise
                log.warning("%s is not preloaded, so flow runs may start more slowly: %s", name, exc)
        for file in sorted(Path(PROJECT, "flows").glob("[a-z]*.py")):
            importlib.import_module(f"flows.{file.stem}")
        _build_models()
    except Exception:  # most likely an unfinished edit
        log.exception("the code cannot be imported: flow runs start as plain processes until it changes")
        return False
    gc.collect()
    gc.freeze()
    release_memory()
    return True


def _build_models() -> None:
    """Build the objects that botocore and Prefect create on first use, so that flow runs need not rebuild them."""
    from prefect.client.schemas import objects, responses
    from prefect.events import Event

    from tiering.stores.objects.connection import load_models

    load_models()
    for model in (objects.FlowRun, objects.TaskRun, objects.WorkPool, responses.DeploymentResponse, Event):
        model.model_rebuild()


def accept_run(listener: socket.socket, can_fork: bool) -> None:
    """Accept one flow run request, and fork the process (the keeper) that starts and supervises the run.

    If the request is declined, the run starts as a plain process.
    """
    connection, _ = listener.accept()
    with connection:
        _, user, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        if can_fork and user == os.getuid():
            fork(lambda: _run_keeper(connection), closing=listener)


def _run_keeper(connection: socket.socket) -> int:
    """Supervise one flow run in a forked process: read the request, fork the run, and send back its exit code."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)  # stopping the fork server must not stop its runs
    request, streams = _receive_request(connection)
    if request["directory"] != os.getcwd():
        return 0  # the same module names may refer to other code there, so the run is declined
    connection.sendall(ACCEPTED)
    keeper = os.getpid()
    run = fork(lambda: _run_request(keeper, request, streams), closing=connection)
    for stream in streams:
        os.close(stream)
    code = _wait_for_run(connection, run)
    with contextlib.suppress(OSError):
        connection.sendall(code.to_bytes(4, "little", signed=True))
    return 0


def _receive_request(connection: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Read a run's environment, directory and arguments, and the descriptors of its three standard streams."""
    head, streams, _, _ = socket.recv_fds(connection, 4, 3)
    size = int.from_bytes(head, "little")
    if len(head) != 4 or len(streams) != 3 or size > REQUEST_BYTES_MAX:
        raise ValueError("not a request of engine.py")
    parts = bytearray()
    while len(parts) < size and (part := connection.recv(size - len(parts))):
        parts += part
    return json.loads(parts), streams


def _wait_for_run(connection: socket.socket, run: int) -> int:
    """Forward signals to the run, or kill it on a disconnect; return its exit code, negative for a signal."""
    pidfd = open_pidfd(run)
    while pidfd not in select.select([connection.fileno(), pidfd], [], [])[0]:
        try:
            numbers = connection.recv(16)
        except OSError:
            numbers = b""
        for number in numbers or bytes([signal.SIGKILL]):
            os.kill(run, number)  # the ID is not reused before the waitpid below
        if not numbers:
            break
    return os.waitstatus_to_exitcode(os.waitpid(run, 0)[1])


def _run_request(keeper: int, request: Mapping[str, Any], streams: list[int]) -> int:
    """Take over the caller's streams and environment, and run a flow, Prefect's CLI or a deploy. Exit if the parent
    exits.
    """
    environment: Mapping[str, str] = request["environment"]
    exit_with_parent(keeper, signal.SIGKILL)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for target, stream in enumerate(streams):
        os.dup2(stream, target)
        os.close(stream)
    has_other_logging = _logging_variables(os.environ) != _logging_variables(environment)
    os.environ.clear()
    os.environ.update(environment)
    import prefect.context
    from prefect.logging.configuration import setup_logging

    with contextlib.chdir("/"):  # the settings are in the environment, and each section would parse .env again
        prefect.context.refresh_global_settings_context()
        if has_other_logging:  # takes a tenth of a short run's CPU time
            setup_logging()
    if request["arguments"][:1] == [APPLY]:
        from deployments import apply

        return apply.main(request["arguments"][1:])
    if request["arguments"]:
        run_prefect(request["arguments"])
    else:
        run_flow()
    return 0


def _logging_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith("PREFECT_LOGGING_")}


def exit_with_parent(parent: int, signum: signal.Signals) -> None:
    """Have the kernel send a signal when the parent exits; exit now if it already has."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signum)
    if os.getppid() != parent:
        raise SystemExit(1)


def fork(body: Callable[[], int], closing: socket.socket | None = None) -> int:
    """Run `body` in a child process and return its pid. The child closes `closing`, and never returns to the caller."""
    if pid := os.fork():
        return pid
    code = 1
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        if closing is not None:
            closing.close()
        code = body()
    except SystemExit as exc:
        if exc.code is None or isinstance(exc.code, int):
            code = exc.code or 0
        else:
            log.error("%s", exc.code)  # the message of `sys.exit("message")`
    except BaseException:
        log.exception("a forked process failed")
    finally:
        # A normal interpreter shutdown would deallocate every object, and so copy all shared pages.
        with contextlib.suppress(Exception):
            threading._shutdown()  # type: ignore[attr-defined]
            atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        os._exit(code)

"""The launcher that a Prefect worker starts for each flow run: `python -m deployments.engine`.

A flow run spends three quarters of its CPU time on imports. The launcher therefore hands the run to the fork server
(forks.py), a process that has already imported everything. The launcher sends its environment, directory and streams,
forwards signals, and exits with the run's status. A run is killed if its worker dies.

If the fork server is disabled, the run executes in this process, as with `python -m prefect.engine`. The same happens,
with a warning, if the fork server does not respond.

If the launcher is given arguments, it runs Prefect's CLI instead, or `deployments.apply` if the first argument is
`--apply`. The worker and the deploy are started this way because they need the same imports.

This module is loaded for every run, so it imports only a little of the standard library.
"""

from __future__ import annotations

import contextlib
import json
import os
import runpy
import select
import signal
import socket
import sys
import time
from typing import NoReturn

from tiering.launch import PROJECT, command_of, share_package_names

SOCKET = "engine.sock"
APPLY = "--apply"
ACCEPTED = b"\x01"
"""The fork server's reply if it takes the run. After any other reply, or a disconnect, the run executes here."""
SILENCE_SECONDS_MAX = 60.0
PARENT_POLL_SECONDS = 0.2
SYS_PIDFD_OPEN = 434  # the same on x86-64 and arm64
SLOW_START = (
    "The fork server is not responding, so each flow run repeats its imports, which takes several CPU seconds. "
    "`make up` starts the fork server."
)


def main() -> None:
    """Hand the flow run to the process that has the libraries preloaded. If that is unavailable, execute the run
    here.
    """
    prefect_home = os.environ.get("PREFECT_HOME", "")
    arguments = sys.argv[1:]
    # Prefect's server answers 500 while its database is down. Without retries, a run would die, its worker could not
    # report that, and it would keep its deployment's slot.
    os.environ.setdefault("PREFECT_CLIENT_RETRY_EXTRA_CODES", "500")
    if not arguments:  # a worker's own Prefect settings override those of the deployment
        loggers = os.environ.get("PREFECT_LOGGING_EXTRA_LOGGERS", "")
        if "tiering" not in loggers:
            os.environ["PREFECT_LOGGING_EXTRA_LOGGERS"] = f"{loggers},tiering".lstrip(",")
        os.environ["PREFECT_FLOWS_HEARTBEAT_FREQUENCY"] = "30"  # or automations.yaml would crash a healthy run
    if has_fork_server():
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            if prefect_home and connect(connection, prefect_home) and submit(connection, arguments):
                exit_like_child(wait_for_exit(connection, is_run=not arguments))
        if prefect_home and not arguments:
            warn_slow_start_once(prefect_home)
    if arguments:
        if arguments[0] == APPLY:
            command = command_of("deployments.apply", *arguments[1:])
        else:
            command = command_of("prefect", *arguments)
        os.execv(command[0], command)
    watch_parent(os.getppid(), signal.SIGKILL)
    run_flow()


def has_fork_server() -> bool:
    """Return whether flow runs may be forked: on Linux with pidfds, unless TIERING_FORK_SERVER disables it.

    Raises:
        SystemExit: TIERING_FORK_SERVER is not a boolean.
    """
    setting = os.environ.get("TIERING_FORK_SERVER") or "true"
    if setting.lower() in ("false", "off", "no", "0"):
        return False
    if setting.lower() not in ("true", "on", "yes", "1"):
        raise SystemExit(f"TIERING_FORK_SERVER={setting!r} is not a boolean. Set it to true or false.")
    try:
        os.close(open_pidfd(os.getpid()))
    except OSError:
        return False
    return True


def open_pidfd(pid: int) -> int:
    """Return a file descriptor that becomes readable when the process exits.

    Raises:
        OSError: this is not Linux 5.3 or later, or a sandbox forbids the call.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    if sys.platform != "linux":
        raise OSError("only Linux has pidfds")
    # A portable build of Python, such as conda-forge's, is compiled for kernels that lack the call.
    import ctypes

    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (SYS_PIDFD_OPEN, pid, 0)))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def connect(connection: socket.socket, directory: str) -> bool:
    """Connect to the fork server's socket in a directory; return False if nothing listens there."""
    try:
        folder = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        # A socket address is limited to 107 characters; the path through the descriptor is always short enough.
        connection.connect(f"/proc/self/fd/{folder}/{SOCKET}")
    except OSError:
        return False
    finally:
        os.close(folder)
    return True


def submit(connection: socket.socket, arguments: list[str]) -> bool:
    """Ask the fork server to start a flow run, and return whether it accepted the request."""
    message = json.dumps({"environment": dict(os.environ), "directory": os.getcwd(), "arguments": arguments}).encode()
    try:
        socket.send_fds(connection, [len(message).to_bytes(4, "little")], [0, 1, 2])
        connection.sendall(message)
        return wait_for_reply(connection) and connection.recv(1) == ACCEPTED
    except OSError:
        return False


def wait_for_reply(connection: socket.socket) -> bool:
    """Wait for the fork server's reply, and return False if the server hangs.

    The wait continues as long as the server uses CPU, because it may still be importing modules.
    """
    peer = int.from_bytes(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 4), "little")
    last_ticks = -1
    while not select.select([connection], [], [], SILENCE_SECONDS_MAX)[0]:
        if (now := cpu_ticks(peer)) == last_ticks:
            return False
        last_ticks = now
    return True


def cpu_ticks(pid: int) -> int:
    """Return the CPU time of a process in clock ticks, or -1 if it has exited."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            fields = file.read().rpartition(")")[2].split()
    except OSError:
        return -1
    return int(fields[11]) + int(fields[12])


def wait_for_exit(connection: socket.socket, is_run: bool) -> int:
    """Forward signals to the flow run until it exits. Return its exit code, which is negative if a signal killed it.

    If the Prefect worker dies, this process exits at once and the flow run is killed, because Prefect reschedules a
    dead worker's runs. That does not apply if the process being waited for is the worker itself.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda signum, _: connection.send(bytes([signum])))
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    worker = open_pidfd(os.getppid()) if is_run else -1
    if is_run:
        poller.register(worker, select.POLLIN)
        # The worker reads our stdout: a broken pipe reveals its death even if that happened before pidfd_open.
        poller.register(1, 0)
    while True:
        for source, event in poller.poll():
            if source == connection.fileno():
                reply = connection.recv(4)
                return int.from_bytes(reply, "little", signed=True) if len(reply) == 4 else 1
            if source == worker or event & select.POLLERR:
                os._exit(1)
            poller.unregister(source)  # stdout was closed on purpose, or is not a pipe


def exit_like_child(code: int) -> NoReturn:
    """Exit with a child's exit code, or die by the same signal, so that Prefect reports the right cause."""
    if code < 0:
        signal.signal(-code, signal.SIG_DFL) if -code not in (signal.SIGKILL, signal.SIGSTOP) else None
        os.kill(os.getpid(), -code)
    os._exit(code if code >= 0 else 128 - code)


def warn_slow_start_once(prefect_home: str) -> None:
    """Warn, once for each worker, that runs start slowly."""
    worker = str(os.getppid())
    with contextlib.suppress(OSError), open(os.path.join(prefect_home, "slow-start"), "a+") as mark:
        mark.seek(0)
        if mark.read() != worker:
            mark.truncate(0)
            mark.write(worker)
            print(SLOW_START, file=sys.stderr, flush=True)


def watch_parent(parent: int, signum: signal.Signals) -> None:
    """Send this process a signal when its parent exits. A thread polls for that, which works on every system."""
    import threading

    def poll() -> None:
        while os.getppid() == parent:
            time.sleep(PARENT_POLL_SECONDS)
        os.kill(os.getpid(), signum)

    threading.Thread(target=poll, name="watch parent", daemon=True).start()


def run_flow() -> None:
    """Execute a flow run with Prefect's engine in this process, unless a later run of the same schedule is also due."""
    from prefect import get_client, runtime

    from deployments.runtime.lateness import skip_if_superseded

    with get_client(sync_client=True) as client:
        run = client.read_flow_run(runtime.flow_run.id)
        deployment = client.request("GET", "/deployments/{id}", path_params={"id": run.deployment_id}).json()
        if skip_if_superseded(client, run, deployment):
            return
    # Our entrypoints look like `flows.sweep.sweep`. Any other flow may import its own `tasks` or `flows`.
    module = str(deployment["entrypoint"]).rpartition(".")[0]
    if not (module.startswith("flows.") and os.path.exists(f"{PROJECT}/{module.replace('.', '/')}.py")):
        share_package_names()
    sys.argv = ["prefect.engine"]
    sys.modules.pop("prefect.engine", None)
    runpy.run_module("prefect.engine", run_name="__main__", alter_sys=True)

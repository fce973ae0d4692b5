"""Run one flow run, and end with the worker that started it: `python -m deployments.engine`, the pool's command.

With arguments it runs Prefect's command with them instead: the worker itself, which is the same imports again.

A flow run spends three quarters of its processor time on imports. So the run goes to the resident process
(`deployments/preloaded.py`), which has imported everything and forks; this one hands over its environment, directory
and streams, passes signals on, and ends as the run ends. Where no resident process answers, the run starts here, as
`python -m prefect.engine` would, and a line on stderr says so once. Without the fork server (`has_fork_server`) every
run starts here.

Imports the standard library only, and little of it: it is started for every run.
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

from tiering.launch import command_of

SOCKET = "engine.sock"
HELLO = b"\x01"
"""The resident process takes the run. Anything else, an end included, means that the run has to start here."""
SILENCE_SECONDS_MAX = 60.0
PARENT_POLL_SECONDS = 0.2
SLOW = (
    "No resident process answers, so every flow run imports everything anew, for seconds of processor time. "
    "`make up` starts one."
)


def main() -> None:
    """Hand the run over, or carry it out here."""
    home = os.environ.get("PREFECT_HOME", "")
    if has_fork_server():
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            if home and connect(connection, home) and hand_over(connection, sys.argv[1:]):
                end_as(follow(connection, is_run=not sys.argv[1:]))
        if not sys.argv[1:]:
            say_once(home)
    if sys.argv[1:]:
        run_prefect(sys.argv[1:])
    watch_parent(os.getppid(), signal.SIGKILL)
    run_flow(os.environ["PREFECT__FLOW_RUN_ID"])


def has_fork_server() -> bool:
    """Return whether flow runs may be forks of the resident process: Linux with pidfds, unless it is turned off.

    Raises:
        SystemExit: TIERING_FORK_SERVER is not a boolean.
    """
    wanted = os.environ.get("TIERING_FORK_SERVER") or "true"
    if wanted.lower() in ("false", "off", "no", "0"):
        return False
    if wanted.lower() not in ("true", "on", "yes", "1"):
        raise SystemExit(f"TIERING_FORK_SERVER={wanted!r} is not a boolean. Set it to true or false.")
    try:
        os.close(os.pidfd_open(os.getpid()))
    except (AttributeError, OSError):  # not Linux, a kernel before 5.3, or a Python or sandbox without the call
        return False
    return hasattr(signal, "pidfd_send_signal")


def connect(connection: socket.socket, directory: str) -> bool:
    """Connect to the socket in a directory, however long its path is; False: nobody listens."""
    try:
        folder = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        # An address holds 107 characters; by way of the open folder it is always short.
        connection.connect(f"/proc/self/fd/{folder}/{SOCKET}")
    except OSError:
        return False
    finally:
        os.close(folder)
    return True


def hand_over(connection: socket.socket, arguments: list[str]) -> bool:
    """Send what the run needs; tell whether it was taken."""
    wanted = {"environment": dict(os.environ), "directory": os.getcwd(), "arguments": arguments}
    message = json.dumps(wanted).encode()
    try:
        socket.send_fds(connection, [len(message).to_bytes(4, "little")], [0, 1, 2])
        connection.sendall(message)
        return wait_for(connection) and connection.recv(1) == HELLO
    except OSError:
        return False


def wait_for(connection: socket.socket) -> bool:
    """Wait for an answer while the resident process works (it may still be importing); False: it hangs."""
    peer = int.from_bytes(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 4), "little")
    worked = -1
    while not select.select([connection], [], [], SILENCE_SECONDS_MAX)[0]:
        if (now := processor_ticks(peer)) == worked:
            return False
        worked = now
    return True


def processor_ticks(pid: int) -> int:
    """Read how long a process has worked; -1 when it is no more."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            fields = file.read().rpartition(")")[2].split()
    except OSError:
        return -1
    return int(fields[11]) + int(fields[12])


def follow(connection: socket.socket, is_run: bool) -> int:
    """Pass signals on until the run has ended; return its exit code, negative for a signal.

    A run ends at once when its worker is gone: the resident process sees this connection end. Prefect starts the runs
    of a dead worker again elsewhere. The worker itself outlives who started it.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda got, _: connection.send(bytes([got])))
    ready = select.poll()
    ready.register(connection, select.POLLIN)
    worker = os.pidfd_open(os.getppid()) if is_run else -1
    if is_run:
        ready.register(worker, select.POLLIN)
        # The worker reads what the run writes: a pipe without a reader tells of its end also before the line above.
        ready.register(1, 0)
    while True:
        for source, event in ready.poll():
            if source == connection.fileno():
                told = connection.recv(4)
                return int.from_bytes(told, "little", signed=True) if len(told) == 4 else 1
            if source == worker or event & select.POLLERR:
                os._exit(1)
            ready.unregister(source)  # closed on purpose, or no pipe


def end_as(code: int) -> NoReturn:
    """End as the run did, by the same signal if it was one: Prefect explains exit codes to people."""
    if code < 0:
        signal.signal(-code, signal.SIG_DFL) if -code not in (signal.SIGKILL, signal.SIGSTOP) else None
        os.kill(os.getpid(), -code)
    os._exit(code if code >= 0 else 128 - code)


def say_once(home: str) -> None:
    """Say that runs start slowly, once for each worker."""
    worker = str(os.getppid())
    with contextlib.suppress(OSError), open(os.path.join(home, "slow-start"), "a+") as mark:
        mark.seek(0)
        if mark.read() != worker:
            mark.truncate(0)
            mark.write(worker)
            print(SLOW, file=sys.stderr, flush=True)


def run_prefect(arguments: list[str]) -> NoReturn:
    """Become Prefect's command."""
    command = command_of("prefect", *arguments)
    os.execv(command[0], command)


def watch_parent(parent: int, how: signal.Signals) -> None:
    """Send this process a signal when its parent has ended. A thread polls for it, which works on every system."""
    import threading

    def poll() -> None:
        while os.getppid() == parent:
            time.sleep(PARENT_POLL_SECONDS)
        os.kill(os.getpid(), how)

    threading.Thread(target=poll, name="watch parent", daemon=True).start()


def run_flow(run: str) -> None:
    """Run Prefect's engine in this process, unless a later run of the same schedule is due as well."""
    from uuid import UUID

    from deployments.lateness import is_needless

    if not is_needless(UUID(run)):
        sys.argv = ["prefect.engine"]
        sys.modules.pop("prefect.engine", None)
        runpy.run_module("prefect.engine", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()

"""Start, identify and stop server processes. Pids are reused, so a process is identified by pid and start time."""

from __future__ import annotations

import contextlib
import os
import resource
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from tiering.config.proxies import exempt_own_servers
from tiering.embedded.errors import StackError, start_failure
from tiering.embedded.progress import WaitProgress, list_process_tree, list_replayed_segments, read_stat

NOBODY = 65534
_GATE = ("/bin/sh", "-c", 'read -r line && exec "$@" </dev/null', "sh")
"""A shell wrapper that delays a program's start until it reads a line on stdin.

The program then runs under the same pid. If stdin is closed first, the wrapper exits without running it.
"""

# Our own children remain zombies, and would appear to be alive, until they are polled.
_children: dict[int, subprocess.Popen[bytes]] = {}

_rlimit_lock = threading.Lock()
"""Resource limits apply to the whole process, and servers are started from several threads."""


@dataclass(frozen=True)
class ProcessIdentity:
    """Identifies a process by its pid and its start time, so that a later process with the same pid is not mistaken for
    it.
    """

    pid: int
    started: str


@dataclass(frozen=True)
class ServerCommand:
    """A program to run. The arguments must not contain secrets, because `ps` shows them to all users."""

    name: str
    arguments: Sequence[str | Path]
    log: Path
    environment: Mapping[str, str] = field(default_factory=dict)
    directory: Path | None = None
    unprivileged: bool = False


def inherited_environment() -> dict[str, str]:
    """Copy this process's environment for a child.

    Flow runs inherit the Prefect worker's environment, and they need the user's variables, such as TIERING_*, proxies
    and the locale.
    """
    exempt_own_servers()
    return dict(os.environ)


def bare_environment(home: Path) -> dict[str, str]:
    """Build a minimal environment for a server, so that the user's PGHOST or AWS_PROFILE cannot affect it."""
    # PostgreSQL on macOS needs a valid locale to start, and C.UTF-8 exists there only since version 15.
    locale = "en_US.UTF-8" if sys.platform == "darwin" else "C.UTF-8"
    return {"PATH": os.defpath, "HOME": str(home), "LC_ALL": locale, "TZ": "UTC"}


def spawn(command: ServerCommand, record: Callable[[ProcessIdentity], None] | None = None) -> ProcessIdentity:
    """Start a server in a new session, out of reach of the terminal's Ctrl-C, and append its output to its log.

    If the callback `record` is given, the program starts only after the callback has returned. If the calling process
    is killed before then, the program never starts, so no unrecorded server can occupy a data directory.
    """
    arguments, options = _popen_arguments(command)
    with command.log.open("ab") as log, _no_core_dumps():
        child = subprocess.Popen(
            [*(_GATE if record else ()), *arguments],
            stdin=subprocess.PIPE if record else subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            **options,
        )
    _children[child.pid] = child
    process = ProcessIdentity(child.pid, read_start_token(child.pid) or "ended at once")
    if record and child.stdin:
        with child.stdin as gate:
            record(process)
            gate.write(b"\n")
    return process


@contextlib.contextmanager
def _no_core_dumps() -> Iterator[None]:
    """Disable core dumps, which would contain passwords, for the processes that are started in the block.

    On Linux, a limit of one byte also disables dumps that are piped to a program; a limit of zero does not.
    """
    with _rlimit_lock:
        soft, hard = resource.getrlimit(resource.RLIMIT_CORE)
        resource.setrlimit(resource.RLIMIT_CORE, (0 if hard == 0 else 1, hard))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_CORE, (soft, hard))


def run_tool(command: ServerCommand) -> str:
    """Run a short-lived program and return its standard output.

    Raises:
        StackError: it failed; the message includes its output.
    """
    arguments, options = _popen_arguments(command)
    result = subprocess.run(arguments, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options)
    if result.returncode != 0:
        raise StackError(
            "run", command.name, (result.stderr or result.stdout).strip() or f"exit code {result.returncode}"
        )
    return str(result.stdout)


def read_start_token(pid: int) -> str | None:
    """Return a string that identifies when a process started, or None if the process is gone or a zombie.

    The token is stored in stack.json. It does not change when the system clock is set.
    """
    child = _children.get(pid)
    if child is not None and child.poll() is not None:
        del _children[pid]
        return None
    start_token, is_zombie = _inspect_linux(pid) if sys.platform == "linux" else inspect_portably(pid)
    # A killed process is a zombie while its other threads still close its sockets; for a child, poll() is exact.
    return None if is_zombie and child is None else start_token


def _inspect_linux(pid: int) -> tuple[str | None, bool]:
    """Return a Linux process's start time as "boot id/start tick", and whether the process is a zombie.

    psutil is not used, because the start time that it reports changes with the system clock, and it has no boot id.
    """
    if not (fields := read_stat(str(pid))):
        return None, False
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot}/{fields[19]}", fields[0] in "ZX"


def inspect_portably(pid: int) -> tuple[str | None, bool]:
    """Return a string that identifies a process, and whether the process is a zombie. This works on systems without
    /proc.

    The string is psutil's hash of the pid and the kernel's start time. `create_time()` is not used, because it changes
    with the clock.
    """
    try:
        process = psutil.Process(pid)
        return f"{hash(process):x}", process.status() == psutil.STATUS_ZOMBIE
    except psutil.Error:
        return None, False


def is_running(process: ProcessIdentity | None) -> bool:
    """Return whether the process is alive: its pid exists and has the recorded start time."""
    return process is not None and read_start_token(process.pid) == process.started


def identify_self() -> str:
    """Return a string that identifies the current process. Another process can pass it to `has_exited`."""
    return f"{_pid_space()} {os.getpid()} {read_start_token(os.getpid())}"


def has_exited(token: str) -> bool:
    """Return whether the process that created `token` with `identify_self` has definitely exited.

    Return False for a process on another machine, which cannot be checked from here.
    """
    space, _, rest = token.partition(" ")
    pid, _, start_token = rest.partition(" ")
    if not space or space != _pid_space() or not pid.isdecimal():
        return False
    return not is_running(ProcessIdentity(int(pid), start_token))


def _pid_space() -> str:
    """Return an identifier of the current boot, pid namespace and user, or "" if they are unknown.

    Processes with the same identifier can inspect each other by pid.
    """
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{os.readlink('/proc/self/ns/pid')}/{os.geteuid()}"
    return ""


def wait_ready(
    name: str,
    process: ProcessIdentity,
    log: Path,
    is_ready: Callable[[], bool],
    markers: Callable[[], object] = lambda: None,
) -> None:
    """Wait until a server is ready, for as long as it makes progress.

    A changing result of `markers` counts as progress, and so does the replay of WAL.

    Raises:
        StackError: The server exited or stalled. The message includes the end of its log.
    """
    progress = WaitProgress(lambda: [process.pid], lambda: (markers(), list_replayed_segments([process.pid])))
    while not is_ready():
        if cause := progress.stall_reason() if is_running(process) else "the process exited":
            raise start_failure(name, cause, log)
        progress.pause()


def wait_for_exit(process: ProcessIdentity, grace_seconds: float) -> bool:
    """Wait for a process to exit, and return whether it did.

    The wait is given up if the process is idle for `grace_seconds`, or uses twice `grace_seconds` of CPU time.
    """
    progress = WaitProgress(lambda: [process.pid], idle_seconds_max=grace_seconds, work_seconds_max=2 * grace_seconds)
    return not progress.wait(lambda: not is_running(process))


def stop_process(process: ProcessIdentity, stop_signal: signal.Signals, grace_seconds: float) -> None:
    """Send a process a signal, and kill it if it does not exit within the grace period."""
    for number, seconds in ((stop_signal, grace_seconds), (signal.SIGKILL, 10.0)):
        if is_running(process):
            send_signal(process, number)
        if wait_for_exit(process, seconds):
            return
    hint = "Check with ps whether the process is in uninterruptible sleep (state D)."
    raise StackError("stop", f"pid {process.pid}", "the process is still running after SIGKILL", hint)


def send_signal(process: ProcessIdentity, number: signal.Signals) -> None:
    """Send a signal to a process, unless it has exited."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(process.pid, number)


def is_listening(process: ProcessIdentity, port: int) -> bool:
    """Return whether this process or one of its descendants listens on a TCP port."""
    for member in list_process_tree(process.pid):
        with contextlib.suppress(psutil.Error):
            sockets = member.net_connections("tcp4")
            if any(sock.status == psutil.CONN_LISTEN and sock.laddr.port == port for sock in sockets):
                return True
    return False


def find_server(data: Path) -> ProcessIdentity | None:
    """Find the running PostgreSQL server of a data directory, by searching the processes' command lines."""
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error):
            if (
                psutil.Process(pid).cmdline()[-2:] == ["-D", str(data)]
                and (start_token := read_start_token(pid)) is not None
            ):
                return ProcessIdentity(pid, start_token)
    return None


def may_serve_directory(pid: int, data: Path) -> bool:
    """Return whether a pid may be the PostgreSQL server of a data directory; True if it cannot be inspected."""
    try:
        process = psutil.Process(pid)
        if str(data) in process.cmdline():
            return True
        # Started with PGDATA or by another spelling of the path: a server's working directory is its data directory.
        with contextlib.suppress(psutil.AccessDenied, OSError):
            return data.samefile(process.cwd() or os.devnull)
    except psutil.NoSuchProcess:
        return False
    except psutil.AccessDenied:
        return True
    return False


def find_descendants(pid: int) -> list[ProcessIdentity]:
    """List the descendants of a process, which would survive a SIGKILL of that process alone."""
    descendants = [child.pid for child in list_process_tree(pid)[1:]]
    return [
        ProcessIdentity(child, start_token)
        for child in descendants
        if (start_token := read_start_token(child)) is not None
    ]


def _popen_arguments(command: ServerCommand) -> tuple[list[str], dict[str, Any]]:
    """Return the arguments and the options with which `subprocess` starts a server command.

    If this process is root, a command that must be unprivileged runs as the user `nobody`. That user cannot reach a
    program inside a private directory, such as root's home. In that case, setpriv grants the command CAP_DAC_OVERRIDE
    and no other capability.
    """
    arguments = [str(argument) for argument in command.arguments]
    options: dict[str, Any] = {"env": dict(command.environment), "cwd": command.directory}
    if not command.unprivileged or os.geteuid() != 0:
        return arguments, options
    paths = [Path(arguments[0]), *([command.directory] if command.directory else [])]
    if all(is_open_to_all(path) for path in paths):
        return arguments, options | {"user": NOBODY, "group": NOBODY, "extra_groups": []}
    setpriv = shutil.which("setpriv", path=os.defpath)
    if setpriv is None:
        cause = f"under root, this program must run as the user nobody, who cannot access {paths[0].parent}"
        hint = "Install setpriv (util-linux), run as a normal user, or move the project to a world-readable directory."
        raise StackError("start", command.name, cause, hint)
    flags = [f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    # PostgreSQL's programs find each other with access(2), which ignores capabilities unless this securebit is set.
    flags += ["--inh-caps=+dac_override", "--ambient-caps=+dac_override", "--securebits=+no_setuid_fixup"]
    return [setpriv, *flags, "--", *arguments], options


def is_open_to_all(path: Path) -> bool:
    """Return whether all users may traverse every directory above the path."""
    return all(parent.stat().st_mode & 0o001 for parent in path.resolve().parents)


def chown_to_nobody(paths: Iterable[Path]) -> None:
    """Give the files to the user `nobody`, who runs the servers when Tiering runs as root. Otherwise do nothing."""
    if os.geteuid() == 0:
        for path in paths:
            os.chown(path, NOBODY, NOBODY)

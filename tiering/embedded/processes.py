"""Start, recognise and end server processes. A process is its pid and its start: pids are used again."""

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

from tiering.embedded.errors import StackError, read_log_tail
from tiering.embedded.progress import Progress, list_family, read_stat

NOBODY = 65534
_GATE = ("/bin/sh", "-c", 'read -r line && exec "$@" </dev/null', "sh")
"""Becomes the program, with the same pid, when it reads a line; exits when its input is closed without one."""

# Children of this very process: they stay zombies, and would look alive, until polled.
_children: dict[int, subprocess.Popen[bytes]] = {}

_limiting = threading.Lock()
"""Limits are of the whole process, and servers are started from several threads."""


@dataclass(frozen=True)
class Process:
    """The identity of a process: `started` (see `read_start`) tells it from a later one with the same pid."""

    pid: int
    started: str


@dataclass(frozen=True)
class Command:
    """What to run and how: arguments never carry a secret, since everybody can read them with ps."""

    name: str
    arguments: Sequence[str | Path]
    log: Path
    environment: Mapping[str, str] = field(default_factory=dict)
    directory: Path | None = None
    unprivileged: bool = False


def inherited_environment() -> dict[str, str]:
    """Copy the environment for a child. The one place here that reads it; nothing is looked up in the copy.

    Why: what a user sets (TIERING_*, proxies, locale) must reach the flows, which are children of the Prefect worker.
    """
    return dict(os.environ)


def bare_environment(home: Path) -> dict[str, str]:
    """Build a server's environment from nothing, so that no PGHOST or AWS_PROFILE of the user reaches it."""
    # PostgreSQL on macOS needs a valid locale to start, and C.UTF-8 exists there only since version 15.
    locale = "en_US.UTF-8" if sys.platform == "darwin" else "C.UTF-8"
    return {"PATH": os.defpath, "HOME": str(home), "LC_ALL": locale, "TZ": "UTC"}


def spawn(command: Command, record: Callable[[Process], None] | None = None) -> Process:
    """Start a server in a session of its own (the terminal's Ctrl-C must not reach it), output into its log.

    With `record`, the program runs only after that call has returned. If we are killed before, it does not run at all,
    so no server holds a data directory without being recorded.
    """
    arguments, identity = _drop_root(command) if command.unprivileged else (list(command.arguments), {})
    with command.log.open("ab") as log, _no_cores():
        child = subprocess.Popen(
            [*(_GATE if record else ()), *(str(argument) for argument in arguments)],
            stdin=subprocess.PIPE if record else subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=dict(command.environment),
            cwd=command.directory,
            start_new_session=True,
            **identity,
        )
    _children[child.pid] = child
    process = Process(child.pid, read_start(child.pid) or "ended at once")
    if record and child.stdin:
        with child.stdin as gate:
            record(process)
            gate.write(b"\n")
    return process


@contextlib.contextmanager
def _no_cores() -> Iterator[None]:
    """Let what is started meanwhile write no memory to a file when it falls: passwords are in there.

    To Linux a limit of one byte says so for files and for programs that collect cores; a limit of none, only for files.
    """
    with _limiting:
        soft, hard = resource.getrlimit(resource.RLIMIT_CORE)
        resource.setrlimit(resource.RLIMIT_CORE, (0 if hard == 0 else 1, hard))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_CORE, (soft, hard))


def run_tool(command: Command) -> str:
    """Run a short helper program to its end; return what it printed.

    Raises:
        StackError: it failed; its output is in the message.
    """
    arguments, identity = _drop_root(command) if command.unprivileged else (list(command.arguments), {})
    done = subprocess.run(
        [str(argument) for argument in arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        env=dict(command.environment),
        cwd=command.directory,
        check=False,
        **identity,
    )
    if done.returncode != 0:
        raise StackError("run", command.name, (done.stderr or done.stdout).strip() or f"exit code {done.returncode}")
    return str(done.stdout)


def read_start(pid: int) -> str | None:
    """Return a token for the start of a pid, or None if there is no such live process (a zombie is not alive).

    The token is stored in stack.json. It does not change when the system clock is set.
    """
    child = _children.get(pid)
    if child is not None and child.poll() is not None:
        del _children[pid]
        return None
    started, is_zombie = _inspect_linux(pid) if sys.platform == "linux" else inspect_portably(pid)
    # A killed process is a zombie while its other threads still close its sockets; of a child, poll() knows the end.
    return None if is_zombie and child is None else started


def _inspect_linux(pid: int) -> tuple[str | None, bool]:
    """Return "boot id/start tick", and whether the process is a zombie.

    Not through psutil: its start time moves with the system clock, and it has no boot id.
    """
    if not (fields := read_stat(str(pid))):
        return None, False
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot}/{fields[19]}", fields[0] in "ZX"


def inspect_portably(pid: int) -> tuple[str | None, bool]:
    """Return psutil's identity of a process, and whether it is a zombie.

    The hash covers the pid and the start time as the kernel recorded it; create_time() is adjusted to clock changes.
    """
    try:
        process = psutil.Process(pid)
        return f"{hash(process):x}", process.status() == psutil.STATUS_ZOMBIE
    except psutil.Error:
        return None, False


def is_running(process: Process | None) -> bool:
    """Say whether this very process lives: the pid exists and began when ours did."""
    return process is not None and read_start(process.pid) == process.started


def wait_ready(name: str, process: Process, log: Path, is_ready: Callable[[], bool]) -> None:
    """Ask again and again until a server serves.

    Raises:
        StackError: it ended, or nothing moves any more; the end of its log is in the message.
    """
    progress = Progress(lambda: [process.pid])
    while not is_ready():
        if cause := progress.stalled() if is_running(process) else "it ended":
            raise StackError("start", name, f"{cause}. Its log says:\n{read_log_tail(log)}")
        progress.pause()


def wait_ended(process: Process, grace_seconds: float) -> bool:
    """Wait until the process has ended; False when it stands still for so long, or works twice as long at its end."""
    progress = Progress(lambda: [process.pid], idle_seconds_max=grace_seconds, work_seconds_max=2 * grace_seconds)
    while is_running(process):
        if progress.stalled():
            return False
        progress.pause()
    return True


def stop(process: Process, how: signal.Signals, grace_seconds: float) -> None:
    """End a process: ask, wait, then force it."""
    for number, seconds in ((how, grace_seconds), (signal.SIGKILL, 10.0)):
        if is_running(process):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, number)
        if wait_ended(process, seconds):
            return
    raise StackError("stop", f"pid {process.pid}", "still there after SIGKILL", "Look at it with ps; is it in state D?")


def is_listening(process: Process, port: int) -> bool:
    """Tell whether it is this process, or a child of it, that listens on a TCP port, and not a stranger."""
    for member in list_family(process.pid):
        with contextlib.suppress(psutil.Error):
            sockets = member.net_connections("tcp4")
            if any(one.status == psutil.CONN_LISTEN and one.laddr.port == port for one in sockets):
                return True
    return False


def find_server(data: Path) -> Process | None:
    """Find the PostgreSQL server of a directory by its arguments."""
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error):
            if psutil.Process(pid).cmdline()[-2:] == ["-D", str(data)] and (started := read_start(pid)) is not None:
                return Process(pid, started)
    return None


def may_serve(pid: int, data: Path) -> bool:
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


def find_descendants(pid: int) -> list[Process]:
    """Find children, their children and so on: what SIGKILL of the parent alone would leave behind."""
    descendants = [child.pid for child in list_family(pid)[1:]]
    return [Process(child, started) for child in descendants if (started := read_start(child)) is not None]


def _drop_root(command: Command) -> tuple[list[str | Path], dict[str, Any]]:
    """Make root run a command as `nobody`; anybody else runs it as himself.

    Why two ways: below a directory closed to others (root's home is), `nobody` could not even reach the program;
    setpriv then lends him the right to pass closed directories, and nothing else of root.
    """
    if os.geteuid() != 0:
        return list(command.arguments), {}
    identity = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
    needed = [Path(command.arguments[0]), *([command.directory] if command.directory else [])]
    if all(is_open_to_all(path) for path in needed):
        return list(command.arguments), identity
    setpriv = shutil.which("setpriv", path=os.defpath)
    if setpriv is None:
        raise StackError(
            "start",
            command.name,
            f"as root it must run as nobody, who cannot enter {needed[0].parent}",
            "Install setpriv (util-linux), run as a normal user, or clone the project where everybody can read.",
        )
    lend = [f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    # PostgreSQL's programs look for each other with access(2), which forgets lent rights but for this bit.
    lend += ["--inh-caps=+dac_override", "--ambient-caps=+dac_override", "--securebits=+no_setuid_fixup"]
    return [setpriv, *lend, "--", *command.arguments], {}


def is_open_to_all(path: Path) -> bool:
    """Say whether every directory above the path lets everybody through."""
    return all(parent.stat().st_mode & 0o001 for parent in path.resolve().parents)


def give_away(paths: Iterable[Path]) -> None:
    """Hand files to the user that unprivileged servers run as (needed, and possible, only for root)."""
    if os.geteuid() == 0:
        for path in paths:
            os.chown(path, NOBODY, NOBODY)

"""Run the groups of `make bench` or the campaigns of `make faults` one after the other, each in its own process.

A group that fails, crashes or hangs is recorded, and the next one starts. Results are saved after each group, so an
interrupted run resumes. The caller runs under `interrupts.run_interruptible`, which makes it the parent of
every server that a group leaves behind, and must have no other child processes.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, TextIO

from deployments.runtime.interrupts import stop_children
from tiering.embedded.processes import find_descendants
from tiering.embedded.progress import WaitProgress

PROJECT = Path(__file__).parents[2]
CODE = ("tiering", "tasks", "flows", "deployments", "tests", "benchmarks", "prefect.yaml", "constraints.txt")
SUFFIXES = (".py", ".pyi", ".sql", ".yaml", ".json", ".txt")
SMALL = "small"
FULL = "full"
CPU_SECONDS_MAX = 3600.0
FULL_CPU_SECONDS_MAX = 12 * 3600.0
"""A group that uses more is in an endless loop. The longest needs about 1,200, and machines differ threefold."""

IDLE_SECONDS_MAX = 300.0
"""Longer than any wait inside a group, whose own error says more."""

STOP_SECONDS_MAX = 20.0
Command = Callable[[int, Path], Sequence[str]]
"""Builds a group's command line from the seed and the file that it writes its rows to, as a JSON list."""


@dataclass(frozen=True)
class Result:
    """The outcome of one group. `problem` is empty if it exited with 0; `rows` are those it wrote, even if not."""

    name: str
    rows: list[dict[str, Any]]
    problem: str
    last_line: str
    seconds: float
    cpu_seconds: float


@dataclass
class Run:
    """One run of several groups.

    Attributes:
        commands: by group name, in the order in which they run.
        out: the caller's report; the state of an unfinished run is kept beside it.
        size: the size that the commands run at.
        seed: None draws a fresh one, or takes that of the run that is resumed.
        is_fresh: do not resume.
        code: the directory whose source files must be unchanged for a run to resume.
    """

    commands: Mapping[str, Command]
    out: Path
    size: str
    seed: int | None = None
    is_fresh: bool = False
    cpu_seconds_max: float = CPU_SECONDS_MAX
    idle_seconds_max: float = IDLE_SECONDS_MAX
    code: Path = PROJECT

    def results(self) -> Iterator[Result]:
        """Yield the result of every group: the saved ones of an interrupted run, then the others as they end."""
        options = hashlib.sha256(repr((list(self.commands), self.size, self.seed)).encode()).hexdigest()
        file = self.out.with_suffix(f".{options[:8]}.resume")
        code = hash_code(self.code)
        state = self._load(file, code)
        self.seed, done = state["seed"], [Result(**saved) for saved in state["results"]]
        say(f"{len(self.commands)} groups, size {self.size}, seed {self.seed}")
        yield from list(done)
        for number, name in list(enumerate(self.commands, 1))[len(done) :]:
            say(f"== {number} of {len(self.commands)}: {name}")
            done.append(result := self._run(name, state["seed"]))
            write_atomically(file, json.dumps(state | {"results": [asdict(one) for one in done]}))
            verdict = f"FAILED ({result.problem})" if result.problem else "done"
            say(f"== {name}: {verdict} in {describe_cost([result])}; all so far: {describe_cost(done)}")
            yield result
        file.unlink(missing_ok=True)

    def _load(self, file: Path, code: str) -> dict[str, Any]:
        """Read the state of an interrupted run with the same options and code, or make that of a new one."""
        if file.exists() and not self.is_fresh:
            with suppress(ValueError):
                state: dict[str, Any] = json.loads(file.read_text())
                if state["code"] == code:
                    say(f"resuming after {len(state['results'])} of {len(self.commands)} groups; --fresh starts again")
                    return state
            say("not resuming the interrupted run: the code has changed since, or its saved state is unreadable")
        file.unlink(missing_ok=True)
        return {"code": code, "seed": secrets.randbelow(100_000) if self.seed is None else self.seed, "results": []}

    def _run(self, name: str, seed: int) -> Result:
        """Run one group with a temporary directory of its own; leave neither that nor any process behind."""
        began = time.monotonic()
        used = _cpu_seconds()
        with tempfile.TemporaryDirectory(prefix="tiering-", ignore_cleanup_errors=True) as directory:
            Path(directory).chmod(0o711)  # under root, PostgreSQL runs as nobody
            rows = Path(directory, "rows.json")
            log = Path(directory, "log")
            with log.open("ab") as output, log.open(errors="replace") as tail:
                # In its own session, so that Ctrl-C reaches only us and is not recorded as the group's failure.
                child = subprocess.Popen(
                    self.commands[name](seed, rows),
                    cwd=PROJECT,
                    env=os.environ | {"TMPDIR": directory, "PYTHONUNBUFFERED": "1"},
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
                try:
                    problem = self._watch(child, log, tail)
                finally:
                    _stop(child)
                print(tail.read(), end="", flush=True)
            last_line = log.read_text(errors="replace").strip().rpartition("\n")[2]
            found = []
            with suppress(FileNotFoundError, ValueError):  # it ended before it wrote them, or meanwhile
                found = json.loads(rows.read_text())
        return Result(name, found, problem, last_line, time.monotonic() - began, _cpu_seconds() - used)

    def _watch(self, child: subprocess.Popen[bytes], log: Path, tail: TextIO) -> str:
        """Print a group's output until it exits or hangs; return what went wrong."""
        progress = WaitProgress(
            lambda: [os.getpid()], lambda: log.stat().st_size, self.idle_seconds_max, self.cpu_seconds_max
        )
        while (code := _reap(child)) is None:
            print(tail.read(), end="", flush=True)
            if cause := progress.stall_reason():
                return f"stopped: {cause}"
            progress.pause()
        return "" if code == 0 else f"exit code {code}" if code > 0 else f"killed by signal {-code}"


def _stop(child: subprocess.Popen[bytes]) -> None:
    """Interrupt a group that still runs, so that it can clean up; then stop whatever is left."""
    if _reap(child) is None:
        child.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            child.wait(STOP_SECONDS_MAX)
    while find_descendants(os.getpid()):
        stop_children()
    _reap(child)


def _reap(child: subprocess.Popen[bytes]) -> int | None:
    """Collect all exited children, as killed servers leave thousands of orphans; return the group's exit code."""
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child.pid:
                child.returncode = os.waitstatus_to_exitcode(ended[1])
    return child.returncode


def _cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def hash_code(project: Path) -> str:
    """Hash the names and contents of a project's source files, committed or not."""
    digest = hashlib.sha256()
    for file in sorted(file for name in CODE for file in (project / name, *(project / name).rglob("*"))):
        if file.suffix in SUFFIXES and file.is_file():
            digest.update(bytes(file.relative_to(project)) + b"\0" + file.read_bytes())
    return digest.hexdigest()


def describe_cost(results: Sequence[Result]) -> str:
    """Add up the wall-clock time and the CPU seconds of groups, their servers included."""
    seconds = sum(one.seconds for one in results)
    cpu_seconds = sum(one.cpu_seconds for one in results)
    return f"{seconds:,.0f} s, {cpu_seconds:,.0f} CPU seconds"


def write_atomically(file: Path, text: str) -> None:
    """Replace a file, so that an interruption leaves either the old contents or the new ones."""
    file.parent.mkdir(parents=True, exist_ok=True)
    partial = file.with_name(f"{file.name}.{os.getpid()}.partial")
    partial.write_text(text)
    partial.replace(file)


def say(text: str) -> None:
    """Print a line at once: the groups' output comes in between."""
    print(text, flush=True)

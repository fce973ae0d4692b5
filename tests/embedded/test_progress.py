"""Waiting ends by what real processes do: one that works or leaves signs is waited for, one that hangs is not."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tiering.embedded.errors import StackError
from tiering.embedded.processes import (
    Command,
    find_descendants,
    inherited_environment,
    is_running,
    spawn,
    stop,
    wait_ready,
)
from tiering.embedded.progress import POLL_SECONDS, Progress

COMPUTE = "while True: pass"
SLEEP = "import time; time.sleep(3600)"


def _spawn(script: str, directory: Path) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", script], cwd=directory)


@pytest.fixture
def processes() -> Iterator[list[subprocess.Popen[bytes]]]:
    started: list[subprocess.Popen[bytes]] = []
    yield started
    for process in started:
        children = find_descendants(process.pid)
        process.kill()
        process.wait()
        for child in children:
            stop(child, signal.SIGKILL, 10.0)


def _cause(progress: Progress, seconds: float) -> str:
    """Wait for nothing, as long as the progress lets us, but no longer than so many seconds."""
    ends_at = time.monotonic() + seconds
    while not (cause := progress.stalled()) and time.monotonic() < ends_at:
        progress.pause()
    return cause


def test_a_process_that_hangs_is_given_up(processes: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    processes.append(_spawn(SLEEP, tmp_path))
    assert "no progress for 2 s" in _cause(Progress(lambda: [processes[0].pid], idle_seconds_max=2), 600)


@pytest.mark.slow
def test_a_child_that_works_counts_though_nothing_is_to_be_seen(
    processes: list[subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {COMPUTE + ' # child'!r}])"
    processes.append(_spawn(parent, tmp_path))
    assert _cause(Progress(lambda: [processes[0].pid], idle_seconds_max=2), 8) == ""


@pytest.mark.slow
def test_one_that_works_for_ever_is_given_up_by_its_own_seconds(
    processes: list[subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    processes.append(_spawn(COMPUTE, tmp_path))
    progress = Progress(lambda: [processes[0].pid], work_seconds_max=1.5)
    assert "CPU seconds" in _cause(progress, 600)


def test_signs_are_enough_where_no_process_works(processes: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    processes.append(_spawn(SLEEP, tmp_path))
    progress = Progress(lambda: [processes[0].pid], markers=lambda: int(time.monotonic()), idle_seconds_max=2)
    assert _cause(progress, 6) == ""


PAUSED = """\
import sys
from pathlib import Path
from tiering.embedded.progress import Progress

progress = Progress(lambda: [int(sys.argv[1])], idle_seconds_max=5)
Path("waits").touch()
while not Path("ready").exists():
    if cause := progress.stalled():
        sys.exit(cause)
    progress.pause()
"""


@pytest.mark.slow
def test_a_machine_that_was_paused_is_no_reason_to_give_up(
    processes: list[subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    processes.append(_spawn(SLEEP, tmp_path))
    environment = inherited_environment() | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    arguments = [sys.executable, "-c", PAUSED, str(processes[0].pid)]
    waits = subprocess.Popen(arguments, cwd=tmp_path, env=environment, stderr=subprocess.PIPE)
    processes.append(waits)
    while not (tmp_path / "waits").exists():
        assert waits.poll() is None
        time.sleep(0.05)
    waits.send_signal(signal.SIGSTOP)
    time.sleep(5 + 3 * POLL_SECONDS)  # longer than nothing may move; no condition can be asked of a stopped process
    waits.send_signal(signal.SIGCONT)
    time.sleep(POLL_SECONDS)  # it looks again before the work is done
    (tmp_path / "ready").touch()
    _, errors = waits.communicate()
    assert (waits.returncode, errors) == (0, b"")


def test_a_server_that_ends_is_an_error_at_once_with_the_end_of_its_log(tmp_path: Path) -> None:
    log = tmp_path / "log"
    script = "import sys; sys.exit('the port is taken')"
    process = spawn(Command("server", [sys.executable, "-c", script], log, inherited_environment(), tmp_path))
    with pytest.raises(StackError, match="the process exited(.|\n)*the port is taken"):
        wait_ready("server", process, log, lambda: False)


def test_what_ignores_a_request_to_end_is_forced(tmp_path: Path) -> None:
    log, script = tmp_path / "log", "import signal; signal.signal(15, signal.SIG_IGN); print(1, flush=True); "
    command = Command("deaf", [sys.executable, "-c", script + SLEEP], log, inherited_environment(), tmp_path)
    process = spawn(command)
    wait_ready("deaf", process, log, lambda: "1" in log.read_text())
    stop(process, signal.SIGTERM, 1.0)
    assert not is_running(process)

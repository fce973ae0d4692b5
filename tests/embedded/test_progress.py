"""Stall detection on real processes: one that uses CPU or changes a marker is waited for, a hung one is not."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tiering.embedded.errors import StackError
from tiering.embedded.processes import (
    ServerCommand,
    find_descendants,
    inherited_environment,
    is_running,
    spawn,
    stop_process,
    wait_ready,
)
from tiering.embedded.progress import POLL_SECONDS, WaitProgress
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.errors import NoProgress
from tiering.stores.postgres.connection import Postgres, execute, fetch_value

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
            stop_process(child, signal.SIGKILL, 10.0)


def _cause(progress: WaitProgress, seconds: float) -> str:
    """Wait until a stall is reported, or for at most `seconds`; return the cause."""
    ends_at = time.monotonic() + seconds
    while not (cause := progress.stall_reason()) and time.monotonic() < ends_at:
        progress.pause()
    return cause


def test_hung_process_is_reported_as_stalled(processes: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    processes.append(_spawn(SLEEP, tmp_path))
    assert "no progress for 2 s" in _cause(WaitProgress(lambda: [processes[0].pid], idle_seconds_max=2), 600)


@pytest.mark.slow
def test_cpu_use_of_a_child_counts_as_progress(processes: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {COMPUTE + ' # child'!r}])"
    processes.append(_spawn(parent, tmp_path))
    assert _cause(WaitProgress(lambda: [processes[0].pid], idle_seconds_max=2), 8) == ""


@pytest.mark.slow
def test_busy_loop_hits_the_cpu_limit(processes: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    processes.append(_spawn(COMPUTE, tmp_path))
    progress = WaitProgress(lambda: [processes[0].pid], work_seconds_max=1.5)
    assert "CPU seconds" in _cause(progress, 600)


def test_changing_marker_counts_as_progress(processes: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    processes.append(_spawn(SLEEP, tmp_path))
    progress = WaitProgress(lambda: [processes[0].pid], markers=lambda: int(time.monotonic()), idle_seconds_max=2)
    assert _cause(progress, 6) == ""


PAUSED = """\
import sys
from pathlib import Path
from tiering.embedded.progress import WaitProgress

progress = WaitProgress(lambda: [int(sys.argv[1])], idle_seconds_max=5)
Path("waits").touch()
while not Path("ready").exists():
    if cause := progress.stall_reason():
        sys.exit(cause)
    progress.pause()
"""


@pytest.mark.slow
def test_suspend_does_not_count_as_a_stall(processes: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    processes.append(_spawn(SLEEP, tmp_path))
    environment = inherited_environment() | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    arguments = [sys.executable, "-c", PAUSED, str(processes[0].pid)]
    waits = subprocess.Popen(arguments, cwd=tmp_path, env=environment, stderr=subprocess.PIPE)
    processes.append(waits)
    while not (tmp_path / "waits").exists():
        assert waits.poll() is None
        time.sleep(0.05)
    waits.send_signal(signal.SIGSTOP)
    time.sleep(5 + 3 * POLL_SECONDS)  # longer than the idle limit; a stopped process offers no condition to wait for
    waits.send_signal(signal.SIGCONT)
    time.sleep(POLL_SECONDS)  # it polls once more before the work is done
    (tmp_path / "ready").touch()
    _, errors = waits.communicate()
    assert (waits.returncode, errors) == (0, b"")


def test_server_exit_fails_at_once_with_its_log(tmp_path: Path) -> None:
    log = tmp_path / "log"
    script = "import sys; sys.exit('the port is taken')"
    process = spawn(ServerCommand("server", [sys.executable, "-c", script], log, inherited_environment(), tmp_path))
    with pytest.raises(StackError, match="the process exited(.|\n)*the port is taken"):
        wait_ready("server", process, log, lambda: False)


def test_process_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    log = tmp_path / "log"
    script = "import signal; signal.signal(15, signal.SIG_IGN); print(1, flush=True); "
    command = ServerCommand("deaf", [sys.executable, "-c", script + SLEEP], log, inherited_environment(), tmp_path)
    process = spawn(command)
    wait_ready("deaf", process, log, lambda: "1" in log.read_text())
    stop_process(process, signal.SIGTERM, 1.0)
    assert not is_running(process)


@pytest.mark.slow
def test_the_cpu_limit_of_a_replay_applies_to_each_wal_segment() -> None:
    """The `restore_command` stands for the work of a replay: it spins for one CPU second per segment, or forever."""
    scratch = LocalScratchPostgres(segment_cpu_seconds_max=4)  # the last segment is requested repeatedly
    with scratch.directory() as copies:
        with scratch.start_empty(str(scratch.bin / "initdb")) as server, closing(Postgres(server.url(), "old")) as old:
            backup = old.connect()
            execute(backup, "SELECT pg_backup_start('a test', true)")
            for number in range(5):
                with old.transaction("write", "WAL") as connection:
                    execute(connection, f"CREATE TABLE t{number} (); SELECT pg_switch_wal()")
            with closing(backup):
                label = fetch_value(backup, "SELECT labelfile FROM pg_backup_stop(false)")
            for name, limit in (("slow", "1"), ("stuck", "unlimited")):
                data = shutil.copytree(server.directory, copies / name, ignore=shutil.ignore_patterns("postmaster.*"))
                command = f"case %f in *.history) ;; *) (ulimit -t {limit}; while :; do :; done) ;; esac; exit 1"
                (data / "postgresql.auto.conf").write_text(f"restore_command = '{command}'")
                (data / "recovery.signal").touch()
                (data / "backup_label").write_text(label)
        with (
            scratch.start(copies / "slow", server.user) as restored,
            closing(Postgres(restored.url(), "new")) as new,
            new.transaction("read", "the last table") as connection,
        ):
            assert fetch_value(connection, "SELECT count(*) FROM t4") == 0
        with (
            pytest.raises(NoProgress, match="after 4 CPU seconds"),
            scratch.start(copies / "stuck", server.user),
        ):
            pass

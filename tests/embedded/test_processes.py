"""Identity, descendants and sockets of real processes, and the lock file of a real PostgreSQL."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.support.wait import run_program, wait_until
from tiering.embedded import Stack
from tiering.embedded.ports import choose_port, is_port_free, reclaim_port
from tiering.embedded.processes import (
    ProcessIdentity,
    ServerCommand,
    find_descendants,
    find_server,
    inspect_portably,
    is_listening,
    is_running,
    may_serve_directory,
    read_start_token,
    spawn,
)
from tiering.embedded.progress import measure_work

PROJECT = Path(__file__).parents[2]


@pytest.fixture
def child(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sleep", "3600"], cwd=tmp_path) as started:
        yield started
        started.kill()


def identify(pid: int) -> ProcessIdentity:
    return ProcessIdentity(pid, str(read_start_token(pid)))


@pytest.mark.skipif(sys.platform != "linux", reason="earlier releases ran on Linux only")
def test_a_server_recorded_by_an_earlier_release_is_recognised(child) -> None:
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    ticks = int(Path(f"/proc/{child.pid}/stat").read_text().split()[21])
    assert is_running(ProcessIdentity(child.pid, f"{boot}/{ticks}"))
    assert not is_running(ProcessIdentity(child.pid, f"{boot}/{ticks - 1}"))


@pytest.mark.slow
def test_the_portable_identity_is_the_same_in_another_process(child) -> None:
    code = f"from tiering.embedded.processes import inspect_portably; print(inspect_portably({child.pid})[0])"
    assert inspect_portably(child.pid) == (run_program([sys.executable, "-c", code], PROJECT).stdout.strip(), False)
    assert inspect_portably(child.pid) != inspect_portably(os.getpid())


def test_a_zombie_is_not_running(child, tmp_path: Path) -> None:
    process = identify(child.pid)
    assert process in find_descendants(os.getpid())
    child.kill()
    wait_until(lambda: psutil.Process(child.pid).status() == psutil.STATUS_ZOMBIE, "a zombie")
    assert not is_running(process)
    assert inspect_portably(child.pid)[1]
    assert process not in find_descendants(os.getpid())
    assert not may_serve_directory(child.pid, tmp_path)
    child.wait()
    assert inspect_portably(child.pid) == (None, False)
    assert (find_descendants(child.pid), measure_work([child.pid])) == ([], (0.0, False))


def test_only_the_owner_of_a_listening_socket_is_listening(child) -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        port = server.getsockname()[1]
        assert not is_listening(identify(os.getpid()), port)
        server.listen()
        assert is_listening(identify(os.getpid()), port)
        assert not is_listening(identify(child.pid), port)


@pytest.mark.slow
def test_cpu_time_of_calling_thread_is_not_counted() -> None:
    code = f"from {__name__} import measure_threads; measure_threads()"
    done = run_program([sys.executable, "-c", code], PROJECT)
    assert done.returncode == 0, done.stderr


def measure_threads() -> None:
    """Run in a separate process, which has no servers as descendants."""

    def work() -> None:
        until = time.thread_time() + 0.3
        while time.thread_time() < until:
            pass

    before = measure_work([os.getpid()])[0]
    work()
    seconds, is_busy = measure_work([os.getpid()])
    assert (seconds - before < 0.15, is_busy) == (True, False)
    other = threading.Thread(target=work)
    other.start()
    other.join()
    assert measure_work([os.getpid()])[0] - seconds > 0.25


@pytest.mark.slow
def test_a_claimed_port_is_free_for_its_server_and_refused_to_other_processes() -> None:
    port = choose_port(set())
    assert is_port_free(port)
    assert reclaim_port(port)
    code = f"from tiering.embedded.ports import reclaim_port; print(reclaim_port({port}))"
    assert run_program([sys.executable, "-c", code], PROJECT).stdout == "False\n"


def test_a_server_started_without_its_directory_as_an_argument_is_recognised(child, tmp_path: Path) -> None:
    assert may_serve_directory(child.pid, tmp_path)
    assert not may_serve_directory(child.pid, tmp_path.parent)


def test_only_a_stale_postmaster_pid_file_is_removed(stack: Stack, child, tmp_path: Path) -> None:
    data = stack.directory / "postgres"
    assert find_server(data) == stack.state.process("postgres")
    stack.postgres.clear_stale_lock()
    assert (data / "postmaster.pid").exists()

    lock = tmp_path / "other" / "postgres" / "postmaster.pid"
    lock.parent.mkdir(parents=True)
    for pid in (child.pid, *stack.pids("postgres")):  # reused by another program, or by another directory's server
        lock.write_text(f"{pid}\n")
        Stack(tmp_path / "other", services={"postgres"}).postgres.prepare()
        assert not lock.exists()


def test_a_program_runs_only_after_it_has_been_recorded(tmp_path):
    recorded = []

    def fail(process):
        recorded.append(process)
        raise OSError("the record cannot be written")

    with pytest.raises(OSError, match="record"):
        spawn(ServerCommand("touch", ["/usr/bin/touch", tmp_path / "unrecorded"], tmp_path / "log"), fail)
    spawn(ServerCommand("touch", ["/usr/bin/touch", tmp_path / "recorded"], tmp_path / "log"), recorded.append)
    wait_until(lambda: not any(map(is_running, recorded)), "both to end")
    assert sorted(file.name for file in tmp_path.iterdir()) == ["log", "recorded"]

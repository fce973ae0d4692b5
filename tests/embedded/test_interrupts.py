"""On Ctrl-C or SIGTERM, a command that has started servers shuts down cleanly and leaves none running."""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deployments.projects import TELEMETRY
from tests.support.processes import left_in
from tests.support.seeds import choose_seed
from tests.support.wait import wait_until
from tiering.embedded import Stack

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).resolve().parents[2]


def lines_until(program: subprocess.Popen[str], words: str) -> Iterator[str]:
    """Yield the program's output up to a line that contains these words."""
    assert program.stdout
    for line in program.stdout:
        yield line
        if words in line:
            return


def start(directory: Path, module: str, *more: str) -> subprocess.Popen[str]:
    """Start a module as a terminal does: in its own process group, which receives the signals."""
    environment = os.environ | {"PYTHONPATH": str(PROJECT), "PYTHONUNBUFFERED": "1", "TMPDIR": str(directory)}
    return subprocess.Popen(
        [sys.executable, "-m", module, *more],
        cwd=directory,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


def one_of(places: str) -> str:
    """Choose one point to interrupt at: the shutdown is the same at all of them, and reaching one takes seconds."""
    words = random.Random(choose_seed()).choice(places.split("|"))
    print(f"at {words}")
    return words


@pytest.mark.parametrize("places", ["Start PostgreSQL", "postgres: starting|postgres: up"])
def test_ctrl_c_pressed_twice_ends_the_demo_and_leaves_no_server(tmp_path: Path, places: str) -> None:
    words = one_of(places)
    with start(tmp_path, "deployments.demo") as demo:
        seen = list(lines_until(demo, words))
        os.killpg(demo.pid, signal.SIGINT)
        seen += lines_until(demo, "Stopping all servers")
        os.killpg(demo.pid, signal.SIGINT)
        seen += lines_until(demo, "never said")
    assert seen[-1] == "demo: FAILED interrupted\n", "".join(seen)
    assert "CPU seconds" in seen[-2]
    assert not [line for line in seen if "Traceback" in line]
    assert left_in(tmp_path) == []


@pytest.mark.parametrize(("log", "cache"), [("redis-1.log", "cache: redis"), ("prefect-server.log", "")])
def test_ctrl_c_during_up_leaves_no_process(tmp_path: Path, log: str, cache: str) -> None:
    (tmp_path / "deployments").mkdir()
    (tmp_path / "deployments" / "policies.yaml").write_text(TELEMETRY + cache)
    port = Stack(tmp_path / ".stack").state.port("prefect-server")
    with socket.create_server(("127.0.0.1", port)), start(tmp_path, "tiering.cli", "up") as up:
        wait_until((tmp_path / ".stack" / "logs" / log).exists, "the server to be started")
        os.killpg(up.pid, signal.SIGINT)
        seen = list(lines_until(up, "never said"))
    if log == "prefect-server.log":
        assert f"another program has port {port}" in "".join(seen)
    assert up.returncode == 130
    assert seen[-1].startswith("interrupted")
    assert not [line for line in seen if "Traceback" in line]
    assert left_in(tmp_path) == []


def test_closed_stdout_leaves_no_server(tmp_path: Path) -> None:
    with start(tmp_path, "deployments.demo") as demo:
        list(lines_until(demo, "starting"))
        assert demo.stdout
        demo.stdout.close()  # like `| head` or a closed terminal
    assert demo.returncode == 1
    assert left_in(tmp_path) == []

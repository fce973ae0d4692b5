"""`tiering secrets change` is killed at each step: the rotation completes, and `.env` works with every store."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import pytest

from tests.embedded.programs import running_programs
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.embedded import SERVICES, Stack

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running():
    """A stack, its `.env`, and programs that use every store all the time."""
    project = Path(tempfile.mkdtemp(prefix="tiering-rotation-"))
    project.chmod(0o755)
    with Stack(project / ".stack") as stack:
        stack.write_env(project / ".env")
        Installation(project).ok("install")
        with running_programs(project / ".env") as programs:
            yield stack, project / ".env", programs
    shutil.rmtree(project)


def start_change(stack, env, service, step):
    """Start the command, and return as soon as a step is done. It polls fast: steps are milliseconds apart."""
    before = stack.state.secret(service)
    text = env.read_text()
    words = [sys.executable, "-m", "tiering.cli", "secrets", "change", service]
    command = subprocess.Popen(words, cwd=env.parent, stderr=subprocess.DEVNULL, start_new_session=True)
    wait_until(lambda: psutil.Process(command.pid).children() or command.poll() is not None, "the worker")
    is_taken = {"drawn": lambda: stack.state.secret(service) != before, "written": lambda: env.read_text() != text}
    while not is_taken[step]():
        assert command.poll() is None or is_taken[step]()
        time.sleep(0.002)
    return command, before


def assert_changed(running, service, before):
    stack, env, programs = running
    wait_until(lambda: stack.state.former_secret(service) is None, "the change to be completed")
    with stack.state.hold_lock("secrets.lock"):
        assert before not in env.read_text()
        assert stack.state.secret(service) in env.read_text()
    programs.require_progress()


@pytest.mark.parametrize("step", ["drawn", "written"])
@pytest.mark.parametrize("service", SERVICES)
def test_a_change_is_completed_although_the_command_is_killed(running, service, step):
    command, before = start_change(*running[:2], service, step)
    os.killpg(command.pid, signal.SIGKILL)
    command.wait()
    assert_changed(running, service, before)


def test_a_change_is_completed_although_the_worker_is_killed(running):
    command, before = start_change(*running[:2], "s3", "written")  # S3 is stopped now
    (worker,) = psutil.Process(command.pid).children()
    worker.kill()
    assert command.wait() == 0
    assert_changed(running, "s3", before)

"""A test run that is killed or interrupted leaves no server behind."""

import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

START_SERVER = """
import os, pathlib, signal, sys
from tiering.embedded import Stack
Stack(pathlib.Path(sys.argv[1]), services={"postgres"}).__enter__()
print(os.getpid(), flush=True)
signal.pause()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux gives orphans to an ancestor")
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["the run is killed", "make is stopped"])
def test_no_server_outlives_the_run(number):
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-m", "tests.support.reaper", sys.executable, "-c", START_SERVER, directory]
        with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=Path(__file__).parents[1]) as reaper:
            run = psutil.Process(int(reaper.stdout.readline()))
            (pid_file,) = Path(directory).rglob("postmaster.pid")
            server = psutil.Process(int(pid_file.read_text().split()[0]))
            (run if number == signal.SIGKILL else reaper).send_signal(number)
            reaper.communicate()

        assert not server.is_running()
        assert reaper.returncode == 128 + number

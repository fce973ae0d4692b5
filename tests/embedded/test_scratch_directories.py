"""The scratch servers and directories of a killed process are removed by the next one."""

import sys

import pytest

from tests.support.wait import run_program
from tiering.embedded.processes import is_running
from tiering.embedded.scratch.directories import remove_abandoned, scratch_directory
from tiering.embedded.scratch.servers import scratch_s3
from tiering.embedded.state import StackState

KILLED = """
import os, pathlib, signal, sys
from tiering.embedded.scratch.servers import scratch_s3
with scratch_s3(pathlib.Path(sys.argv[1])):
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_the_next_use_stops_the_servers_of_a_killed_process_and_no_others(tmp_path):
    with scratch_s3(tmp_path) as alive:
        run_program([sys.executable, "-c", KILLED, tmp_path])
        (left,) = set(tmp_path.iterdir()) - {alive.directory}
        orphan = StackState(left).process("s3")
        assert is_running(orphan)
        with scratch_directory(tmp_path, "tpg-") as directory:
            assert not is_running(orphan)
            assert remove_abandoned(tmp_path) == []
            assert set(tmp_path.iterdir()) == {alive.directory, directory}
        assert alive.s3.is_ready()
    assert not list(tmp_path.iterdir())

"""`tiering down` and a gateway that an earlier `down` has left. test_unattended.py follows one from `up` to `up`."""

from tests.support.setups.installation import Installation
from tiering.embedded import Stack
from tiering.embedded.processes import ServerCommand, is_running, spawn


def test_only_the_flag_stops_a_detached_gateway(tmp_path):
    site = Installation(tmp_path)
    command = ServerCommand("gateway", ["sleep", "600"], tmp_path / "gateway.log")
    gateway = spawn(command, Stack(tmp_path / ".stack").state.record_detached_gateway)
    assert "tiering down --gateway" in site.ok("down").err
    assert is_running(gateway)
    assert "still serves" not in site.ok("down", "--gateway").err
    assert not is_running(gateway)

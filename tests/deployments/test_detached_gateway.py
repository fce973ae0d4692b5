"""`tiering down` does not take an application's database away unasked."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from pymongo import MongoClient

from tests.faults.power_cuts import CrashableInstallation
from tests.support.servers.standalone_mongo import standalone_mongo
from tiering.embedded.ports import choose_port, is_port_open

pytestmark = pytest.mark.slow
WITHOUT_BACKUPS = """\
telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 20y}
datasets:
  readings: {class: telemetry, time_column: ts, key: [sensor, ts], unit: 1d, schema: readings.sql}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with standalone_mongo(tmp_path_factory.mktemp("platform")) as url, tempfile.TemporaryDirectory() as directory:
        site = CrashableInstallation(Path(directory))
        (site.directory / "deployments" / "policies.yaml").write_text(WITHOUT_BACKUPS)
        site.port, environment = choose_port(set()), site.environment
        with MongoClient(url.get_secret_value()) as client:
            client.app.users.insert_one({"_id": 1})

        def up():  # the shell that runs `down` lacks these variables
            gateway = {
                "TIERING_PLATFORM_URL": url.get_secret_value(),
                "TIERING_GATEWAY_LISTEN": f"127.0.0.1:{site.port}",
            }
            site.environment = environment | gateway
            site.run("up")
            site.environment = environment

        site.up = up
        try:
            up()
            yield site
        finally:
            site.run("down", "--gateway")


def assert_served(site):
    site.wait_until(lambda: is_port_open(site.port), "a gateway")
    with MongoClient("127.0.0.1", site.port, username="admin", password="of-a-test") as client:
        assert client.app.users.find_one() == {"_id": 1}


def test_down_leaves_a_gateway_until_up_or_the_flag(site):
    assert_served(site)
    for _ in range(2):
        assert "tiering down --gateway" in site.run("down").stderr
    assert not site.stack.state.processes()
    assert_served(site)

    site.up()
    assert site.stack.state.detached_gateway() is None
    assert_served(site)

    site.run("down")
    assert "still serves" not in site.run("down", "--gateway").stderr
    assert not is_port_open(site.port)

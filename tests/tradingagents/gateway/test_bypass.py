"""Trims wait and an alert fires while the application bypasses the gateway, but not for an administrator's tools."""

from contextlib import closing, contextmanager

import pytest
from pymongo import MongoClient
from pymongo.driver_info import DriverInfo

from tests.support.setups.gateway import APP, BARS, NEWS, NOW, POSTS, REPORTS, quiet
from tests.support.wait import wait_until
from tests.tradingagents.gateway.bars import ALL
from tests.tradingagents.gateway.shapes import fill
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys
from tiering.tradingagents.gateway import api
from tiering.tradingagents.gateway.status import collect_gateway
from tiering.tradingagents.gateway.stores.server import UpstreamServer

BACKEND = {"driver": DriverInfo("Motor", "3.7")}


@contextmanager
def connected_directly(world, **options):
    with MongoClient(world.settings.platform_url.get_secret_value(), heartbeatFrequencyMS=500, **options) as client:
        client.admin.command("ping")
        yield client[APP]


def is_alert_firing(world):
    with closing(UpstreamServer(world.settings.platform_url, "tiering monitor")) as server:
        values = collect_gateway(server).values
    return ("GatewayBypassed", "") in firing_keys(evaluate_rules(evaluate_rules({}, values, 0), values, 120))


def test_nothing_is_trimmed_while_the_backend_connects_directly(world, site):
    world.through.command("ping")  # another of its processes still uses the gateway
    with connected_directly(world, **BACKEND) as database:
        (result,) = world.trim(BARS)
        assert database[BARS].count_documents({}) == world.twin[BARS].count_documents({})
        assert result.bypassing == ("127.0.0.1",)
        assert is_alert_firing(world)
        assert site.tiering("gateway", "status").code == 3
    assert wait_until(lambda: world.trim(BARS)[0].trimmed) == ALL
    assert not is_alert_firing(world)


@pytest.mark.slow
def test_an_unknown_client_counts_only_while_the_gateway_serves_no_application(world):
    with connected_directly(world):
        assert world.trim(BARS)[0].trimmed == 0
        with world.client(**BACKEND) as backend:
            backend.admin.command("ping")
            assert world.trim(BARS)[0].trimmed == ALL
        world.stop()
        wait_until(lambda: is_alert_firing(world), "the alert, without a gateway")


@pytest.mark.slow
def test_a_shell_or_a_dump_is_no_bypass(world):
    with connected_directly(world, appname="mongosh 2.3.0"), connected_directly(world, appname="MongoDB Shell"):
        assert wait_until(lambda: world.trim(BARS)[0].trimmed) == ALL
        with connected_directly(world, appname="mongodump"):
            world.same(lambda database: len(list(database[BARS].find())))
            world.start()
            world.trim(BARS)
            assert not is_alert_firing(world)


@pytest.mark.slow
def test_a_shipped_window_waits_for_its_collection(world):
    assert [result.collection for result in world.trim() if result.problem] == [f"{APP}.{REPORTS}"]
    assert api.trim(world.stores, world.settings, [f"{APP}.{POSTS}"], NOW, quiet, starts=False) == []
    fill(world.direct, 3, (NEWS,))
    assert world.trim(NEWS)[0].trimmed

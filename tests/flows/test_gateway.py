"""The gateway's commands, flow and metrics together, on a real Prefect server."""

from __future__ import annotations

import json

import pytest

from flows.gateway import trim
from tests.support.servers.receivers import http_receiver
from tests.support.setups.flow_runs import environment
from tests.support.setups.gateway import APP, BARS, NOW, GatewayWithTwin
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tests.tradingagents.gateway.shapes import fill
from tiering.cli.commands import run
from tiering.model.watched import Series
from tiering.monitor.api import open_targets
from tiering.monitor.polling import Poller

pytestmark = pytest.mark.slow
NAME = f"{APP}.{BARS}"


def test_the_flow_trims_from_the_first_trim_until_untier(prefect, fresh_settings, monkeypatch, tmp_path, capsys):
    def command(*words: str, code: int = 0) -> dict:
        capsys.readouterr()
        assert run([*words, "--json"]) == code
        return json.loads(capsys.readouterr().out)

    def metric(name: str, of: str = "") -> float:
        with open_targets(world.settings, 1) as targets:
            poller = Poller([one for one in targets if one.name == "gateway"])
            wait_until(lambda: poller.poll() or Series(name, of) in poller.state.values)
            return poller.state.values[Series(name, of)]

    monkeypatch.chdir(tmp_path)
    with GatewayWithTwin(fresh_settings, fresh_settings.hot_mongo_url, tmp_path) as world:
        for name, value in (environment(world.settings) | {"TIERING_POLICIES": str(world.settings.policies)}).items():
            monkeypatch.setenv(name, value)
        fill(world.direct, 1, (BARS,))
        world.start()
        assert "has not been run" in trim(NOW, return_state=True).message
        command("gateway", "trim", f"{APP}.users", code=2)
        assert (
            command("gateway", "trim", NAME, "--unprotected", "--at", "2024-01-01T00:00Z")["collections"][0]["trimmed"]
            == 6
        )
        assert "7 stay because no verified backup" in trim(NOW, return_state=True).message
        site = Installation.configured(world.settings, tmp_path)
        site.sql(
            "UPDATE hot.originals SET saved_at = 'epoch' WHERE saved_at > (SELECT min(saved_at) FROM hot.originals)"
        )
        assert trim(NOW, return_state=True).message == f"{NAME}: 7 documents trimmed, 0 postponed"
        assert command("gateway", "status")["collections"][0]["in_mongodb"] == 17
        assert (metric("gateway_trimmed_documents", NAME), metric("gateway_unreachable_documents")) == (13, 0)
        world.stop()
        wait_until(lambda: metric("gateway_unreachable_documents") == 13)
        with http_receiver() as (port, posts), monkeypatch.context() as patch:
            patch.setenv("TIERING_NOTIFY_URLS", f"json://127.0.0.1:{port}/hook")
            command("health", "--notify", code=3)
        assert "GatewayDown" in json.dumps(posts)
        command("gateway", "status", code=3)
        assert command("untier", NAME)["collections"] == [{"collection": NAME, "recalled": 13, "given_up": 0}]
        assert "has not been run" in trim(NOW, return_state=True).message
        assert world.direct[BARS].count_documents({}) == 30

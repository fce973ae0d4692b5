"""The hint of `uninstall` about trimmed documents, followed as printed and compared with a plain database."""

import shutil

import pytest

from tests.suites.hints.following import follow, refusal_of
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.gateway import BARS, FAIL_POINTS, GatewayWithTwin, contents
from tests.support.setups.installation import Installation
from tests.tradingagents.gateway.shapes import fill

pytestmark = pytest.mark.slow


def test_trimmed_documents_are_recalled_before_uninstall(fresh_settings, tmp_path, tmp_path_factory):
    with (
        standalone_mongo(tmp_path_factory.mktemp("platform"), FAIL_POINTS) as url,
        GatewayWithTwin(fresh_settings, url, tmp_path, has_only_originals=True) as world,
    ):
        site = Installation.configured(world.settings, tmp_path)
        shutil.copy(world.settings.policies, tmp_path / "deployments" / "policies.yaml")
        for database in (world.direct, world.twin):
            fill(database, 3, (BARS,))
        world.start()
        world.trim(BARS)
        assert contents(world.direct) != contents(world.twin)

        follow(site, refusal_of(site, "uninstall", "--yes"), "recall")
        world.stop()
        site.ok("uninstall", "--yes")

        assert contents(world.direct) == contents(world.twin)

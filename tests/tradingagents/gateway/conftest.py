"""A standalone server and the stores for each file, and a world on them for each test."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.gateway import BARS, FAIL_POINTS, GatewayWithTwin
from tests.support.setups.installation import Installation
from tests.tradingagents.gateway.shapes import fill
from tiering.stores.postgres.connection import execute
from tiering.tradingagents.originals.store import Originals

CHEAP_LOGINS = "--setParameter=scramSHA256IterationCount=5000"


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecretStr]:
    with standalone_mongo(tmp_path_factory.mktemp("platform"), FAIL_POINTS, CHEAP_LOGINS) as started:
        yield started


@pytest.fixture
def empty(request: pytest.FixtureRequest, url: SecretStr, tmp_path: Path) -> Iterator[GatewayWithTwin]:
    """No documents and no originals. The stores are the module's, unless the test has a mark of bars.py."""
    variant = getattr(request, "param", None)
    settings = request.getfixturevalue("fresh_settings" if variant else "module_settings")
    with GatewayWithTwin(settings, url, tmp_path, has_only_originals=variant != "all datasets") as made:
        if Originals(made.stores).is_installed():
            with made.stores.hot.transaction("delete", "an earlier test's rows") as connection:
                for table in ("hot.originals", "tiering.stub", "tiering.trimmed_collection"):
                    execute(connection, f"DELETE FROM {table}")
        yield made


@pytest.fixture
def world(empty: GatewayWithTwin) -> GatewayWithTwin:
    """Three shares with 30 bars each, of which a trim takes 13. The gateway runs, and nothing is trimmed yet."""
    for database in (empty.direct, empty.twin):
        fill(database, 3, (BARS,))
    empty.start()
    return empty


@pytest.fixture
def site(empty: GatewayWithTwin, tmp_path: Path) -> Installation:
    """Runs commands with the world's settings and policy."""
    installation = Installation.configured(empty.settings, tmp_path)
    shutil.copy(empty.settings.policies, tmp_path / "deployments" / "policies.yaml")
    return installation

"""A standalone server for each file, and a world on it for each test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.gateway.shapes import fill
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.gateway import BARS, FAIL_POINTS, GatewayWithTwin
from tiering.settings import Settings


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecretStr]:
    with standalone_mongo(tmp_path_factory.mktemp("platform"), FAIL_POINTS) as started:
        yield started


@pytest.fixture
def empty(fresh_settings: Settings, url: SecretStr, tmp_path: Path) -> Iterator[GatewayWithTwin]:
    with GatewayWithTwin(fresh_settings, url, tmp_path) as made:
        yield made


@pytest.fixture
def world(empty: GatewayWithTwin) -> GatewayWithTwin:
    """Three shares with 30 bars each, of which a trim takes 13. The gateway runs, and nothing is trimmed yet."""
    for database in (empty.direct, empty.twin):
        fill(database, 3, (BARS,))
    empty.start()
    return empty

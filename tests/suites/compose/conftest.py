"""Saves the containers' logs after each step."""

from collections.abc import Iterator

import pytest

from tests.suites.compose.host import Host


@pytest.fixture(autouse=True)
def _save_logs(host: Host, request: pytest.FixtureRequest) -> Iterator[None]:
    print(f"\n== {request.node.name}")
    yield
    host.attempt(f"compose logs --timestamps > {host.engine.directory}/{request.node.name}.log")

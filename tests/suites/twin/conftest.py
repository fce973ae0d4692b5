"""The servers of the differential tests."""

import pytest

from tests.suites.twin.world import Servers
from tests.support.setups.access_client import one_redis


@pytest.fixture(scope="package")
def servers(stack, session_prefect):
    with one_redis() as redis:
        yield Servers(stack, redis, session_prefect)

"""The servers of the differential tests."""

import pytest

from tests.support.setups.access_client import one_redis
from tests.twin.world import Servers


@pytest.fixture(scope="package")
def servers(stack, session_prefect):
    with one_redis() as redis:
        yield Servers(stack, redis, session_prefect)

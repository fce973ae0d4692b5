"""Connecting to the stores costs more than most commands of these tests."""

import pytest

from tiering.context import reuse_stores


@pytest.fixture
def shared_connections():
    """Let commands share their connections, as the tasks of a flow do. A restore of PostgreSQL would end them."""
    with reuse_stores():
        yield

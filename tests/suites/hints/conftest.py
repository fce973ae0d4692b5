"""A table with a plain twin, for the tests that follow hints."""

from functools import partial

import pytest

from tests.suites.hints.following import TwinTable


@pytest.fixture
def create(fresh_settings, tmp_path):
    """A function with the further arguments of `TwinTable.create`."""
    return partial(TwinTable.create, fresh_settings, tmp_path)

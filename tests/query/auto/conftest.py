"""The tiered table and its twin, which the tests of one module share."""

import pytest

from tests.query.auto.sites import open_site


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    with open_site(module_settings, tmp_path_factory.mktemp("auto")) as opened:
        yield opened

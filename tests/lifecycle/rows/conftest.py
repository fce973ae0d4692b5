"""The shop of ordinary tables, on one database or two."""

import pytest

from tests.support.setups.shop import OrdersInstallation


@pytest.fixture
def shop(fresh_settings, tmp_path):
    return OrdersInstallation.open(fresh_settings, tmp_path)


@pytest.fixture(params=["fresh_settings", pytest.param("fresh_two_database_settings", marks=pytest.mark.slow)])
def any_shop(request, tmp_path):
    return OrdersInstallation.open(request.getfixturevalue(request.param), tmp_path)

"""The shop of ordinary tables, on one database or two."""

import re

import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.shop import EVENTS, FAMILY, TABLES, OrdersInstallation


@pytest.fixture
def open_shop(request, tmp_path):
    """A function that installs some of the shop's tables, after an SQL `change` and with replacements in the policy.

    A test's cost follows its datasets and units, so the due orders are all of January unless it asks for two `months`.
    """

    def install(datasets, change="", *replacements, months=1, two_databases=False, settings=None):
        if settings is None:
            settings = request.getfixturevalue("fresh_two_database_settings" if two_databases else "fresh_settings")
        shop = OrdersInstallation.configured(without_mongo(settings), tmp_path)
        shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        shop.both(TABLES.replace("interval '2 h'", f"interval '{months} h'"))
        for name in {*FAMILY, *EVENTS} - set(datasets):
            shop.own(f"DROP TABLE {name} CASCADE")
            shop.policy = re.sub(rf"  {name}: {{[^}}]*}}\n", "", shop.policy)
        if change:
            shop.both(change)
        shop.set_policy(*replacements)
        shop.ok("install")
        return shop

    return install

"""The stores that the tests of a module prepare once."""

from contextlib import closing

import pytest

from tests.lifecycle.saved_stores import SavedStores
from tests.support.setups.few_datasets import without_mongo


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores

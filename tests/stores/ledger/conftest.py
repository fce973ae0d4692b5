"""One ledger for each module, emptied for each test."""

from contextlib import closing

import pytest

from tests.stores.ledger.rows import SmallLedger
from tests.support.small_database import SmallDatabase
from tiering.stores.ledger.schema import install_ledger


@pytest.fixture(scope="module")
def module_database(module_settings):
    with closing(SmallDatabase(module_settings.warm_pg_url, "the ledger")) as database:
        install_ledger(database)
        yield database


@pytest.fixture
def database(module_database):
    deletes = module_database.column(
        """SELECT format('DELETE FROM tiering.%I;', relname) FROM pg_class WHERE relnamespace = 'tiering'::regnamespace
           AND relkind = 'r' AND relname <> 'schema_version' AND pg_relation_size(oid) > 0"""
    )
    module_database.run("SET LOCAL session_replication_role = replica;" + "".join(deletes))  # without the triggers
    return module_database


@pytest.fixture
def ledger(database):
    return SmallLedger(database)

"""A switchover needs equal rows, and a correction deletes nothing that is held."""

from contextlib import closing

import pytest
from pymongo import MongoClient

from tests.support.setups.adoption import quiet
from tests.support.setups.platform_database import LATE, PlatformDatabase
from tests.support.setups.table_dataset import own_policies
from tiering import errors
from tiering.lifecycle.install import install_tables
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import execute
from tiering.tradingagents.adoption import api
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE, PlatformServer
from tiering.upgrade.adoption import rederive


@pytest.fixture
def stores(fresh_settings):
    with open_stores(fresh_settings, own_policies()) as opened:
        install_tables(opened)
        yield opened


@pytest.fixture
def platform(fresh_settings):
    """A platform with one bar."""
    url = fresh_settings.hot_mongo_url
    with MongoClient(url.get_secret_value()) as client, closing(PlatformServer(url, [MAIN_DATABASE])) as server:
        client.drop_database(MAIN_DATABASE)
        PlatformDatabase(client, MAIN_DATABASE).add_bar("600519", "2025-12-21", "baostock", LATE)
        yield server
        client.drop_database(MAIN_DATABASE)


def run_sql(stores, statement, *values):
    with stores.hot.transaction("test", "the hot tier") as connection:
        execute(connection, statement, values or None)


@pytest.mark.slow
def test_a_row_that_differs_after_the_copy_prevents_the_switchover(stores, platform):
    api.install_targets(stores)
    trigger = """
        CREATE FUNCTION hot.spoil() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.close := 10; RETURN NEW; END';
        CREATE TRIGGER spoil BEFORE INSERT ON hot.index_bars FOR EACH ROW EXECUTE FUNCTION hot.spoil()"""
    run_sql(stores, trigger)
    with pytest.raises(errors.VerificationError, match="missing or different in index_bars"):
        api.switch(stores, platform, LATE, quiet)
    assert ledger.read_cutover(stores) is None


def test_there_is_no_way_back_without_a_switchover(stores, platform):
    with pytest.raises(errors.PermanentError, match="no switchover"):
        api.undo_switchover(stores, platform)


def test_a_wrong_position_under_a_hold_stays(stores):
    run_sql(stores, "INSERT INTO hot.positions VALUES ('ann', '600519', 1, 1, 'CNY', %s, %s)", LATE, LATE)
    stores.ledger.place_hold("positions", None, "a case", "counsel")
    suspects = {("ann", "600519", LATE)}
    with pytest.raises(errors.HeldError):
        rederive._delete_positions(stores, suspects, is_dry=False)
    assert ledger.wrong_positions(stores, suspects, removes=False) == 1

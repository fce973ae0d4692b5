"""A standalone server has no transactions. Nothing moves out of it, and what has moved can still come back."""

import pytest
from pydantic import SecretStr

from tests.support.servers.failpoint_mongo import failpoint_mongo
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.document_dataset import open_news, raw
from tests.support.setups.table_dataset import NOW, days_ago
from tiering import errors
from tiering.lifecycle.untier.api import untier_dataset
from tiering.model import Transition
from tiering.stores.mongo import move_journal

pytestmark = pytest.mark.slow


def on_server(settings, url):
    url = SecretStr(url.get_secret_value().replace("/shop?", "/tradingagents?"))
    return settings.model_copy(update={"hot_mongo_url": url, "warm_mongo_url": url})


def test_no_document_leaves_a_standalone_server(fresh_settings, tmp_path):
    with standalone_mongo(tmp_path) as url, open_news(on_server(fresh_settings, url)) as world:
        world.insert(world.news(days_ago(300), 3))
        with pytest.raises(errors.SchemaMismatch, match="replica set of one member"):
            world.run(Transition.HOT_TO_WARM)
        assert world.left(world.hot) == 3


def test_an_interrupted_untier_does_not_bring_back_a_deleted_document(fresh_settings, tmp_path):
    with failpoint_mongo(tmp_path) as url, open_news(on_server(fresh_settings, url), suite="") as world:
        deleted, *others = articles = world.news(days_ago(300), 3)
        world.insert(articles)
        world.run(Transition.HOT_TO_WARM)
        world.hot.database.client.admin.command("fsync")  # a standalone server does not replay the oplog

    with standalone_mongo(tmp_path) as url, open_news(on_server(fresh_settings, url), suite="") as world:

        def untier():
            return untier_dataset(world.stores, world.dataset, None, None, NOW, "test")

        # The documents are inserted, and the journal's entry for them is refused.
        world.hot.database.command("collMod", move_journal.COLLECTION, validator={"kind": {"$ne": "copied"}})
        (unit,) = untier()
        assert (bool(unit.handover.problem), world.left(world.hot)) == (True, 3)
        world.hot.database.command("collMod", move_journal.COLLECTION, validator={})
        world.hot.delete_one({"_id": deleted["_id"]})

        (unit,) = untier()
        assert (deleted["_id"] in unit.handover.problem, world.left(world.hot)) == (True, 2)

        world.hot.database.tiering_untier.delete_many({"unit": unit.unit.name, "announced_ids": {"$exists": True}})
        untier()
        world.hot.delete_one({"_id": deleted["_id"]})
        assert world.seen() == raw(others)

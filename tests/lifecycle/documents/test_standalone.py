"""A standalone server has no transactions. Nothing moves out of it, and what has moved can still come back."""

import pytest

from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.document_dataset import open_news, raw
from tests.support.setups.table_dataset import NOW, days_ago
from tiering import errors
from tiering.lifecycle.untier.api import untier_dataset
from tiering.model import Transition
from tiering.stores.mongo.move_journal import MoveJournal

pytestmark = pytest.mark.slow


def test_no_document_leaves_a_standalone_server(fresh_settings, tmp_path):
    with (
        standalone_mongo(tmp_path) as url,
        open_news(fresh_settings.model_copy(update={"hot_mongo_url": url, "warm_mongo_url": url})) as world,
    ):
        world.insert(world.news(days_ago(300), 3))
        with pytest.raises(errors.SchemaMismatch, match="replica set of one member"):
            world.run(Transition.HOT_TO_WARM)
        assert world.left(world.hot) == 3


def test_an_interrupted_untier_does_not_bring_back_a_deleted_document(fresh_settings, monkeypatch):
    with open_news(fresh_settings, suite="") as world:
        deleted, *others = articles = world.news(days_ago(300), 3)
        world.insert(articles)
        world.run(Transition.HOT_TO_WARM)
        world.stores.hot_documents.has_transactions = False  # the documents left while it was a replica set

        def untier():
            return untier_dataset(world.stores, world.dataset, None, None, NOW, "test")

        with monkeypatch.context() as patch:
            patch.setattr(MoveJournal, "record_returned", interrupt)
            with pytest.raises(KeyboardInterrupt):
                untier()
        world.hot.delete_one({"_id": deleted["_id"]})

        (unit,) = untier()
        assert (deleted["_id"] in unit.handover.problem, world.left(world.hot)) == (True, 2)

        world.hot.database.tiering_untier.delete_many({"unit": unit.unit.name, "announced_ids": {"$exists": True}})
        untier()
        world.hot.delete_one({"_id": deleted["_id"]})
        assert world.seen() == raw(others)


def interrupt(*_):
    raise KeyboardInterrupt

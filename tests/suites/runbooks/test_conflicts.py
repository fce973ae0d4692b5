"""The commands that resolve an upsert of a moved document, beside a plain collection."""

import json

import pytest

from tests.suites.runbooks.pages import Shell, follows
from tests.support.setups.installation import NOW, days_ago

SECTION = ("late-rows", "Upserts of a document that has moved")


@pytest.mark.slow
@follows("late-rows", "Upserts of a document that has moved")
def test_resolved_conflicts_equal_a_plain_collection(site):
    site.add_articles(NOW, 1)
    site.add_articles(days_ago(60), 2, first=10)
    shell = Shell(site.directory)
    with site.mongo() as database:
        database.news.update_many({}, {"$set": {"views": 100}})
        counted, replaced = database.news.find({"publish_time": {"$lt": days_ago(30)}})
        database.twin.insert_many([counted, replaced])
        site.move("news", "hot-to-warm")

        update = {"$inc": {"views": 1}, "$setOnInsert": {"publish_time": NOW}}
        for collection in (database.news, database.twin):
            collection.update_one({"_id": counted["_id"]}, update, upsert=True)
        listed, _ = shell.follow(*SECTION, only=slice(2), codes={"--json": 3})
        assert str(counted["_id"]) in json.dumps(listed.json)

        del replaced["views"]
        for collection in (database.news, database.twin):
            collection.replace_one({"_id": replaced["_id"]}, replaced, upsert=True)
        shell.follow(*SECTION, only="--replace")
        for document in database.twin.find():
            assert database.news.find_one({"_id": document["_id"]}) == document
    site.move("news", "merge")
    assert site.count("news") == 3

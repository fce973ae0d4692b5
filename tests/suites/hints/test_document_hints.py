"""The hints that change documents, followed as printed and compared with a plain collection."""

import pytest
from gridfs import GridFS

from tests.suites.hints.following import follow, printed_command, refusal_of
from tests.support.setups.installation import NOW
from tests.support.setups.leads import TIMES, LeadsApplication

pytestmark = pytest.mark.slow


@pytest.fixture
def site(fresh_settings, tmp_path):
    with LeadsApplication.open(fresh_settings, tmp_path) as site:
        yield site


def merge(site):
    return site.tiering("run", "merge", "--dataset", "leads", "--at", NOW)


def assert_returns(site):
    site.ok("untier", "leads")
    assert site.raw("leads") == site.raw("twin")


def test_an_upsert_that_missed_its_moved_document_is_combined_with_it(site):
    site.set_policy(("unit:", "late: accept, unit:"))
    site.fill(lambda n, at: {"at": at, "name": f"lead {n}", "calls": 3})
    site.tier()
    change = {"$inc": {"calls": 1}, "$setOnInsert": {"at": TIMES[0]}}
    site.both(lambda leads: leads.update_one({"_id": 0}, change, upsert=True))
    site.ok(*printed_command(merge(site).err, "conflicts"), "--combine", "--add", "calls")
    assert_returns(site)


def test_ids_with_one_spelling_are_merged_by_force(site):
    site.set_policy(("unit:", "late: accept, unit:"))
    for name in ("leads", "twin"):
        site.database.create_collection(name, collation={"locale": "en", "strength": 2})
    site.fill()
    site.tier()
    site.both(lambda leads: leads.insert_one({"_id": "Text", "at": TIMES[10]}))
    follow(site, merge(site).err, "release", "--force")
    assert merge(site).code == 0
    assert_returns(site)


def test_documents_that_a_ttl_index_would_expire_are_deleted_first(site):
    past = NOW.replace(year=2001)
    site.fill(lambda n, at: {"at": at, "ends": past} if n == 3 else {"at": at})
    site.tier()
    site.database.leads.create_index("ends", expireAfterSeconds=0)
    follow(site, refusal_of(site, "untier", "leads"), "delete", CONDITION=f"\"at\" = '{TIMES[3].isoformat()}'")
    site.database.twin.delete_one({"_id": 3})
    assert_returns(site)


def test_a_capped_collection_is_replaced_by_an_ordinary_one(site):
    site.database.create_collection("leads", capped=True, size=100_000)
    site.fill()
    assert "Replace the collection with an ordinary collection" in refusal_of(site, "install")
    site.database.ordinary.insert_many(site.database.leads.find())
    site.database.ordinary.rename("leads", dropTarget=True)
    site.tier()
    assert site.database.leads.count_documents({}) == 10
    assert_returns(site)


def test_the_moved_documents_of_a_gridfs_bucket_are_brought_back(site):
    for at in TIMES:
        GridFS(site.database).put(str(at).encode(), at=at)
    site.database.twin.insert_many(site.database.fs.files.find())
    site.set_policy(("collection: leads", "collection: fs.files"))
    site.database.fs.chunks.rename("hidden")  # earlier releases did not recognise a bucket
    site.tier()
    site.database.hidden.rename("fs.chunks")
    assert site.database.fs.files.count_documents({}) == 10
    follow(site, refusal_of(site, "install"), "untier", DATASET="leads")
    assert site.raw("fs.files") == site.raw("twin")
    assert [file.read().decode() for file in GridFS(site.database).find().sort("at")] == list(map(str, TIMES))

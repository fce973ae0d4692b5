"""A write gives up an index that refuses a document only in a collection of ours."""

from contextlib import closing

import bson
import pytest

from tiering import errors
from tiering.stores.bson.batches import RawBatch
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.unfit_documents import UNFIT_CODES, find_refusal

UNFIT = {"_id": 1, "place": [0, 200], "name": "Private"}
BATCH = RawBatch.from_bytes(bson.encode(UNFIT))


@pytest.fixture
def server(fresh_settings):
    with closing(MongoDatabase(fresh_settings.hot_mongo_url, "MongoDB")) as server:
        server.database.places.create_index([("place", "2dsphere")], name="sphere")
        yield server


@pytest.mark.parametrize("write", [MongoDatabase.insert_missing, MongoDatabase.put])
def test_the_applications_index_stays_and_is_named_and_our_copy_gives_way(server, write):
    with pytest.raises(errors.PermanentError, match="the index sphere") as caught:
        write(server, "places", BATCH)
    assert "Private" not in str(caught.value)
    assert "sphere" in server.database.places.index_information()

    server.mark_as_own("places")
    write(server, "places", BATCH)
    assert list(server.database.places.find()) == [UNFIT]


def test_another_write_error_drops_no_index(server):
    server.mark_as_own("places")
    server.database.places.insert_one({"_id": 1})
    assert server.insert_missing("places", RawBatch.from_bytes(bson.encode({"_id": 1}))) == 0
    assert "sphere" in server.database.places.index_information()


def test_an_index_of_ours_that_refuses_a_document_stays(server):
    server.mark_as_own("places")
    server.database.places.create_index([("a", 1), ("b", 1), ("_tiering", 1)], name="tiering_by_a_b")
    server.database.places.drop_index("sphere")
    with pytest.raises(errors.PermanentError, match="parallel arrays"):
        server.insert_missing("places", RawBatch.from_bytes(bson.encode({"_id": 1, "a": [1], "b": [2]})))
    assert "tiering_by_a_b" in server.database.places.index_information()


@pytest.mark.parametrize("code", [16755, 16756, 510], ids=["8.0", "8.0 without keys", "9.0"])
def test_an_invalid_location_names_the_geospatial_index(code):
    indexes = [{"name": "by_name", "key": {"name": 1}}, {"name": "by_place", "key": {"place": "2dsphere"}}]
    assert find_refusal({"code": code}, indexes).index_names == ("by_place",)
    assert code in UNFIT_CODES

"""Conditional writes to MongoDB spare every document that differs from its copy, and journals keep moves apart."""

from contextlib import closing
from datetime import timedelta

import bson
import pytest
from pymongo import WriteConcern
from pymongo.errors import OperationFailure

from tests.support.builders import unit
from tiering import errors
from tiering.lifecycle.stores import untier_journal
from tiering.model.document_time import TimeField
from tiering.repair.stores.mongo import replace_document
from tiering.stores.bson.batches import RawBatch, document_ids
from tiering.stores.bson.edit import split_fields
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.move_journal import MoveJournal, forget_entries, id_hash
from tiering.stores.mongo.remove import ConditionalRemoval
from tiering.stores.mongo.versions import may_have_any, replace_unchanged
from tiering.upgrade.readers.secantusdb_oplog import apply_update

UNIT = unit("2024-01-05", dataset="news")
LATER = unit("2024-01-06", dataset="news")
TIME = TimeField("at")
DOCUMENTS = [{"_id": number, "at": UNIT.begin, "title": "a", "views": 1} for number in range(4)]
CHANGES = [{"views": 2}, {"views": bson.Int64(1)}, {"title": "A"}]
"""A value, a type and a letter's case. The collection's collation ignores the last."""


def batch_of(documents):
    return RawBatch.from_documents(list(map(bson.encode, documents)))


@pytest.fixture(scope="module")
def server(module_settings):
    with closing(MongoDatabase(module_settings.hot_mongo_url, "hot")) as opened:
        opened.database.create_collection("news", collation={"locale": "en", "strength": 2})
        yield opened


@pytest.fixture
def news(server):
    for name in server.collections():
        server.database[name].delete_many({})
    server.database.news.insert_many(DOCUMENTS)
    return server.database.news


@pytest.fixture
def changed_news(news):
    """Only document 3 still equals its copy."""
    for number, change in enumerate(CHANGES):
        news.update_one({"_id": number}, {"$set": change})
    return news


@pytest.mark.parametrize(("delete", "time_field", "has_journal"), [
    (ConditionalRemoval.delete_in_transactions, "at", True), (ConditionalRemoval.delete_in_transactions, None, True),
    (ConditionalRemoval.delete_by_filter, None, False),
])  # fmt: skip
def test_changed_and_new_documents_are_not_removed(server, changed_news, delete, time_field, has_journal):
    changed_news.insert_one({"_id": 4, "at": UNIT.begin})
    journal = MoveJournal(server, "news", UNIT, 1)
    journal.create()
    removal = ConditionalRemoval(server.database.client, changed_news, time_field, journal if has_journal else None)
    delete(removal, batch_of(DOCUMENTS))
    assert changed_news.distinct("_id") == [0, 1, 2, 4]
    assert sum(map(len, journal.read_hashes("removed"))) == (1 if has_journal else 0)


def test_only_the_document_that_is_being_written_stays(server, news):
    with server.database.client.start_session() as session, session.start_transaction():
        news.update_one({"_id": 1}, {"$inc": {"views": 1}}, session=session)
        server.remove_unchanged("news", batch_of(DOCUMENTS), TIME)
    assert news.distinct("_id") == [1]


def test_a_failed_removal_is_not_taken_for_changed_documents(server, news):
    unconfirmed = news.with_options(write_concern=WriteConcern("no_such_members"))
    with pytest.raises(OperationFailure):
        ConditionalRemoval(server.database.client, unconfirmed, "at").delete_in_transactions(batch_of(DOCUMENTS))


def test_neighbours_whose_ids_exceed_one_command_stay(server, news):
    news.insert_many({"_id": bytes([number]) * (1 << 20), "at": UNIT.begin} for number in range(17))
    server.remove_unchanged("news", batch_of(DOCUMENTS), TIME)
    assert news.count_documents({}) == 17


@pytest.mark.parametrize("replace", [replace_unchanged, replace_document])
def test_a_changed_document_is_not_replaced(server, changed_news, replace):
    for key, document in zip(document_ids(batch_of(DOCUMENTS)), DOCUMENTS, strict=True):
        replace(server, "news", key, bson.encode(document), bson.encode(document | {"title": "replaced"}))
    assert changed_news.distinct("_id", {"title": "replaced"}) == [3]


def test_an_insert_neither_overwrites_nor_stops_at_an_existing_document(server, news):
    server.insert_missing("news", batch_of([{"_id": 3}, {"_id": 4}]))
    assert news.distinct("_id", {"title": None}) == [4]


def test_an_insert_reports_a_refusal_among_existing_documents(server):
    server.database.titles.create_index("title", unique=True)
    with pytest.raises(errors.AlreadyExists):
        server.insert_missing("titles", batch_of([{"_id": 1}, {"_id": 1, "title": "b"}, {"_id": 2}]))


def test_a_range_is_copied_and_removed_within_its_bounds(server, news):
    tick = timedelta(milliseconds=1)
    times = {4: UNIT.end - tick, 5: UNIT.end, 6: UNIT.begin - tick, 7: None}
    news.insert_many({"_id": number, "at": at} for number, at in times.items())
    server.database.copies.insert_one({"_id": 0, "is_outdated": True})
    server.database.sources.insert_many(news.find())
    server.copy_documents("sources", "copies", batch_of(list(news.find())), TIME.filter(UNIT.begin, UNIT.end))
    server.remove_range("sources", TIME, UNIT.begin, UNIT.end)
    assert server.database.copies.distinct("_id", {"is_outdated": None}) == [0, 1, 2, 3, 4]
    assert server.database.sources.distinct("_id") == [5, 6, 7]


def test_a_copied_index_neither_expires_nor_refuses_documents(server):
    server.copy_indexes("warm", [{"name": "ttl", "key": {"at": 1}, "expireAfterSeconds": 1, "unique": True}])
    assert server.database.warm.index_information()["ttl"].keys() == {"v", "key"}


def test_a_range_of_ids_includes_both_ends(server, news):
    document = {"_id": bson.ObjectId(bytes(12))}
    news.insert_one(document)
    assert may_have_any(server, "news", document_ids(batch_of([document])))


def test_a_moves_journal_has_only_its_own_documents(server, news):
    first, second, *others = document_ids(batch_of(DOCUMENTS))
    journal = MoveJournal(server, "news", UNIT, 1)
    journal.record_copied([first, second])
    journal.record_removed(None, [first])
    MoveJournal(server, "news", UNIT, 2).record_copied(others)
    forget_entries([server], LATER)
    assert list(journal.read_hashes("copied")) == [[id_hash(first), id_hash(second)]]
    assert list(journal.read_hashes("removed")) == [[id_hash(first)]]


@pytest.mark.parametrize(
    ("next_unit", "history", "returned_ids"), [(UNIT, 1, []), (UNIT, 2, [3, 4]), (LATER, 1, [3, 4])]
)
def test_a_repeated_untier_does_not_return_what_was_deleted_since(server, news, next_unit, history, returned_ids):
    batch = batch_of([DOCUMENTS[3], {"_id": 4}])
    untier_journal.InsertJournal(server, "news", UNIT, 1, lambda *_: False).insert_once(batch)
    news.delete_many({})
    untier_journal.forget_journal(server, LATER)
    untier_journal.InsertJournal(server, "news", next_unit, history, lambda *_: False).insert_once(batch)
    assert news.distinct("_id") == returned_ids


def test_a_conflict_is_found_again_by_the_next_untier(server, changed_news):
    for _ in range(2):
        journal = untier_journal.InsertJournal(server, "news", UNIT, 1, lambda _, hot, moved: hot != moved)
        journal.insert_once(batch_of(DOCUMENTS))
        assert len(journal.conflicting_keys) == len(CHANGES)


def test_a_replayed_path_enters_arrays_and_leaves_other_values():
    paths = {"list.1": 9, "number.inner": 9}
    for logged in ({"$set": paths}, {"$v": 2, "diff": {"updatedFields": paths}}):
        update = split_fields(bson.encode(logged))
        document = apply_update(bson.encode({"list": [1, 2], "number": 5}), update, may_be_newer=True)
        assert document == bson.encode({"list": [1, 9], "number": 5})

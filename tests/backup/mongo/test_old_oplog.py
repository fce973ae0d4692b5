"""Updates in the oplog format of MongoDB 4.4 and earlier: `$set` and `$unset` with whole paths."""

import random
from contextlib import suppress

import bson
import pytest
from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument
from pymongo.errors import OperationFailure

from tests.support.seeds import choose_seed
from tests.support.servers.platform_mongo import OLD_MONGOD, platform_mongo
from tiering.stores.bson.edit import apply_update, split_fields

RAW = CodecOptions(document_class=RawBSONDocument)
VALUES = (1, "x", None, {}, [], {"b": 2, "a": {}}, [1, {"a": 1}, [2]])


@pytest.mark.parametrize(
    ("before", "logged", "after"),
    [
        ({}, {"$set": {"cash.CNY": 5}}, {"cash": {"CNY": 5}}),
        ({"a": {}}, {"$set": {"a.b.0": 5}}, {"a": {"b": {"0": 5}}}),
        ({"a": []}, {"$set": {"a.1.b": 5}}, {"a": [None, {"b": 5}]}),
        ({"a": [1, 2]}, {"$unset": {"a.0": True}}, {"a": [None, 2]}),
        ({"a": []}, {"$unset": {"a.1": True, "b.c": True}}, {"a": []}),
    ],
)
def test_a_path_creates_its_parents_only_to_set_a_value(before, logged, after):
    assert apply_update(bson.encode(before), split_fields(bson.encode({"$v": 1, **logged}))) == bson.encode(after)


def draw_update(rng):
    def path():
        return ".".join([rng.choice("abc"), *rng.choices(["a", "b", "0", "2", "10"], k=rng.randrange(3))])

    update = {}
    for _ in range(rng.randint(1, 3)):
        value = rng.choice(VALUES)
        arguments = dict.fromkeys(("$set", "$push", "$addToSet", "$pull", "$max", "$unset"), value)
        operator, argument = rng.choice([*arguments.items(), ("$inc", 1), ("$pop", 1), ("$rename", path())])
        update.setdefault(operator, {})[path()] = argument
    return update


def compare_with_server(client, rng, count):
    """Replay the updates of `count` documents: exactly, and onto every later state, as after a dump."""
    collection = client.get_database("app", codec_options=RAW).documents
    oplog = client.get_database("local", codec_options=RAW)["oplog.rs"]
    for number in range(count):
        collection.insert_one({"_id": number})
        states = [collection.find_one(number).raw]
        for _ in range(20):
            with suppress(OperationFailure):  # conflicting paths, or a wrong type
                if collection.update_one({"_id": number}, draw_update(rng)).modified_count:
                    states.append(collection.find_one(number).raw)
        updates = [split_fields(bytes(entry["o"].raw)) for entry in oplog.find({"o2._id": number, "op": "u"})]
        assert not [update for update in updates if b"diff" in update], "the server writes the newer format"
        for before, update, after in zip(states[:-1], updates, states[1:], strict=True):
            assert apply_update(bytes(before), update) == after, (bson.decode(before), update, bson.decode(after))
        for state in states:
            document = bytes(state)
            for update in updates:
                document = apply_update(document, update)
            assert bson.decode(document) == bson.decode(states[-1])


@pytest.mark.slow
@pytest.mark.skipif(not OLD_MONGOD, reason="`make engines` has the server that writes this format")
def test_random_updates_give_the_bytes_of_the_server(tmp_path):
    seed = choose_seed()
    print(f"seed {seed}")
    with platform_mongo(tmp_path / "mongo") as server:
        server.restart(has_oplog=True)
        with server.connect() as client:
            compare_with_server(client, random.Random(seed), 150)

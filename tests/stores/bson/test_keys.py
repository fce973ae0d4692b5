"""Keys are equal exactly where MongoDB's `_id` index says so, and a combination is what its operators give."""

from itertools import product
from random import Random

import bson
import pyarrow as pa
import pytest
from bson import Decimal128, Int64, ObjectId
from pymongo import MongoClient

from tests.support.seeds import choose_seed
from tiering.stores.bson.edit import split_fields
from tiering.stores.bson.id_texts import comparable_bounds, comparable_texts
from tiering.stores.bson.keys import id_key
from tiering.stores.bson.text import format_id, parse_key
from tiering.stores.bson.versions import combine_versions, missing_paths

WHOLE = (0, 7, -7, 70, 2**31, -(2**31), 10**15, 10**18, 2**53, 2**53 + 1, 2**63 - 1, -(2**63))
OTHERS = ("-0", "7.00", "7E+1", "0.5", "0.50", "0.1", "0.10", "NaN", "Infinity", "1E+6000", str(2**63))
SCALARS = [spelled for n in WHOLE for spelled in (n, Int64(n), float(n), Decimal128(str(n)))]
SCALARS += [kind(text) for text in OTHERS for kind in (float, Decimal128)]
SCALARS += ["7", '{"$numberLong": "7"}', 'a{"$numberLong": "7"}', 'a{"$numberInt": "7"}', "~", True, ObjectId("7" * 24)]
VALUES = [shape for value in SCALARS for shape in (value, {"a": value}, {"a": "\n", "b": [value]})]
ELEMENTS = [split_fields(bson.encode({"v": value}))[b"v"] for value in VALUES]


@pytest.fixture
def collection(settings):
    with MongoClient(settings.hot_mongo_url.get_secret_value(), w=1) as client:
        collection = client.get_default_database().key_twin
        yield collection
        collection.drop()


def test_keys_and_their_texts_are_equal_where_mongodb_says_so(collection):
    for number, value in enumerate(VALUES):
        collection.update_one({"_id": value}, {"$push": {"numbers": number}}, upsert=True)
    texts = comparable_texts(pa.array(map(format_id, ELEMENTS))).to_pylist()
    for keys in (list(map(id_key, ELEMENTS)), texts):
        groups = {tuple(number for number, other in enumerate(keys) if other == key) for key in keys}
        assert groups == {tuple(document["numbers"]) for document in collection.find()}


def test_bounds_never_rule_out_an_id_of_their_row_group():
    texts = sorted(map(format_id, ELEMENTS))
    comparable = comparable_texts(pa.array(texts)).to_pylist()
    for first, length in product(range(len(texts)), (1, 2, 9, 200)):
        least, greatest = comparable_bounds(texts[first], texts[first : first + length][-1])
        assert all(least <= text <= greatest for text in comparable[first : first + length])


def test_a_written_id_is_parsed_or_refused():
    random = Random(choose_seed())
    for element in ELEMENTS * 5:
        text = format_id(element)
        assert parse_key(text) == id_key(element)
        at = random.randrange(len(text))
        try:
            key = parse_key(text[:at] + random.choice(('"', "9" * 30, "", "{", "1", "\0")) + text[at + 1 :])
        except ValueError:
            continue
        assert parse_key(format_id(key)) == key


def test_a_combination_is_what_the_operators_would_have_given(collection):
    for old, step in product((2**31 - 1, Int64(5), 2.5, Decimal128("1.50"), 3), (1, Int64(1))):
        moved = {"_id": 1, "at": 1, "stats": {"views": old, "likes": 2}, "tags": ["a"], "title": "t"}
        update = {"$inc": {"stats.views": step}, "$push": {"tags": "b"}, "$set": {"z": 1}, "$setOnInsert": {"at": 2}}
        results = []
        for exists in (False, True):
            if exists:
                collection.insert_one(moved)
            collection.update_one({"_id": 1.0}, update, upsert=True)
            results.append(bson.encode(collection.find_one_and_delete({})))
        hot, twins = results
        assert list(missing_paths(hot, bson.encode(moved))) == ["stats.likes", "title"]
        assert combine_versions(hot, bson.encode(moved), ["stats.views", "tags"], ["at"]) == twins

"""MongoDB evaluates a query's conditions and projection, which changes the cost and never the answer."""

import math
import re
from contextlib import suppress
from datetime import timedelta
from random import Random
from uuid import UUID

import pytest
from bson import Binary, Decimal128, Int64, ObjectId, encode
from bson.raw_bson import RawBSONDocument

from tests.query.profiling import profiled
from tests.support.seeds import choose_seed
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.context import open_current_stores
from tiering.query import UncomparableValues
from tiering.query.api import query

pytestmark = pytest.mark.slow

POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 3y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  posts:
    class: web
    collection: posts
    time_column: ts
    unit: 1mo
    key: [_id]
    index: [author]
    fields: {author: text, views: long, score: double, is_read: bool, seen: date, uid: uuid,
      city: {path: a.b, type: text}}
"""
TIMES = (days_ago(600), days_ago(200), NOW)
HEX = "0123456789abcdef01234567"
UID = UUID(int=7)
TEXTS = ["anna", "ANNA", "", "$bert", HEX, ObjectId(HEX), HEX.upper()]
NUMBERS = [1, 1.0, Int64(2), 0.1, -0.0, 2**53 + 1, math.nan, math.inf, Decimal128("1.0"), Decimal128("0.10")]
VALUES = {
    "author": TEXTS,
    "views": NUMBERS,
    "score": NUMBERS,
    "is_read": [True, False],
    "seen": [NOW, NOW + timedelta(milliseconds=1), days_ago(1)],
    "uid": [Binary.from_uuid(UID), Binary(UID.bytes, 3), str(UID)],
    "a": [{"b": text} for text in TEXTS],
}
CONDITIONS = [
    *(f"{name} = '{text}'" for name in ("author", "city") for text in ("anna", "", "$bert", HEX)),
    *(f"{name} {test}" for name in ("views", "score") for test in ("= 1", "> 1", "<= 0.1", ">= 0.1", "IN (0, 2)")),
    *(f"seen {operator} '{NOW + timedelta(microseconds=500)}'" for operator in "<>"),
    f"seen = '{NOW}'",
    "is_read = true",
    f"uid = '{UID}'",
    f"views = {2**53 + 1}",
    "_id IN ({})".format(", ".join(f"'{number:024x}'" for number in range(100))),
    "_id IN ({})".format(", ".join(f"""'{{"$numberInt": "{number}"}}'""" for number in range(100))),
    """_id IN ('{"$gt": ""}', '{', '{"$undefined": true}')""",
]
ANY_TYPE = "(_exact IS NULL OR true)"
SPANS = ["true", "true", f"ts < '{days_ago(100)}'", f"ts < '{days_ago(500)}'", f"ts > '{days_ago(300)}'"]


@pytest.fixture
def site(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
    with site.mongo() as site.database:
        yield site


def tier(site):
    site.ok("install")
    site.move("posts", "hot-to-warm", "warm-to-cold")


def object_id(number):
    return ObjectId(f"{number:024x}")


def draw_post(random, number, at, spell=int):
    post = {"_id": spell(number) if number % 2 else object_id(number), "ts": at}
    for name, values in VALUES.items():
        value = random.choice(values)
        post[name] = random.choice([value] * 6 + [[value], None, "other", 1])
    return post


@pytest.mark.parametrize(
    ("options", "padding"), [({"collation": {"locale": "en", "strength": 2}}, 0), ({}, 900)], ids=["scans", "lookups"]
)
def test_the_answer_equals_that_without_pushdown(site, options, padding):
    set_late(site, "replace")
    random = Random(choose_seed())
    posts = site.database.create_collection("posts", **options)
    posts.insert_many(draw_post(random, number, TIMES[number % 3]) for number in range(240))
    posts.insert_many({"ts": at} for at in TIMES[1:] for _ in range(padding + 1))
    tier(site)
    warm = site.database.warm_posts
    warm.insert_many(draw_post(random, number, TIMES[0], Int64) for number in range(0, 90, 3))
    warm.insert_many(draw_post(random, number, days_ago(400)) for number in range(90, 120, 3))  # in no unit
    for number in random.sample([number for number in range(240) if number % 3 < 2], 70):
        posts.insert_one(draw_post(random, number, random.choice([*TIMES, NOW, None]), random.choice([int, float])))

    def collated(where):
        return re.sub(r"\b(author|city) =", r"\1 COLLATE C =", where) if options else where

    with site.entered(), open_current_stores() as stores:
        for condition in CONDITIONS if padding else random.sample(CONDITIONS, 10):
            where = f"{condition} AND {random.choice(SPANS)} AND {random.choice(CONDITIONS + ['true'] * 99)}"
            columns = random.choice(["_id", "_id, city, views", "_id, _exact"])
            select = f"SELECT {columns} FROM posts WHERE {{}} ORDER BY 1".format
            plain = query(stores, select(f"coalesce({collated(where)}, _raw IS NULL) AND {ANY_TYPE}")).to_pylist()
            assert query(stores, select(f"{collated(where)} AND {ANY_TYPE}")).to_pylist() == plain, where
            with suppress(UncomparableValues):
                assert query(stores, select(where)).to_pylist() == plain, where


def set_late(site, late):
    (site.directory / "deployments" / "policies.yaml").write_text(f"{POLICY}    late: {late}\n")


def fill_posts(site, count):
    """Insert posts in the order of time, a third in each tier. Each author has ten."""
    site.database.posts.insert_many(
        {"_id": object_id(n), "ts": TIMES[3 * n // count], "author": f"a{n % (count // 10)}", "text": "x" * 500}
        for n in range(count)
    )
    tier(site)


@pytest.mark.parametrize("count", [4500, 18_000])
def test_small_operations_examine_few_hot_documents(site, count):
    fill_posts(site, count)
    with profiled(site.database) as small:
        assert site.count("posts", f"_id = '{object_id(count - 1)}'") == 1
        assert site.count("posts", f"_id = '{object_id(0)}'") == 1
        assert site.count("posts", "author = 'a7'") == 10
        assert site.ok("delete", "posts", "--where", "author = 'a7'", "--json").json["row_count"] == 10
    assert 0 < small["docsExamined"] < 200
    assert small["keysExamined"] < 200
    with profiled(site.database) as projected:
        assert site.count("posts", "author LIKE 'a%'") == count - 10
    assert projected["responseLength"] < 200 * count / 3


def test_conflicts_and_mistyped_values_are_noticed_though_they_fail_the_condition(site):
    set_late(site, "accept")
    fill_posts(site, 300)
    posts = site.database.posts
    posts.insert_one({"ts": NOW, "author": 7})
    assert "cannot hold" in site.tiering("query", "SELECT _id FROM posts WHERE author = '7'").err
    posts.delete_one({"author": 7})
    for number, at, where in ((99, NOW, "author = 'a9'"), (199, NOW, "views = 1"), (199, None, "views = 2")):
        posts.insert_one({"_id": object_id(number), "ts": at, "views": 1})
        assert "tiering conflicts" in site.tiering("query", f"SELECT _id FROM posts WHERE {where}").err
        assert "tiering conflicts" in site.tiering("delete", "posts", "--where", "views = 3").err
        posts.delete_one({"_id": object_id(number)})


def test_a_repeated_name_does_not_take_another_fields_place_in_the_projection(site):
    site.ok("install")
    document = encode({"_id": 1, "ts": NOW, "views": 1, "viewz": 2, "viewy": 3, "author": "anna"})
    site.database.posts.insert_one(RawBSONDocument(document.replace(b"viewz", b"views").replace(b"viewy", b"views")))
    assert site.ok("query", "SELECT views, author FROM posts", "--json").json["rows"] == [[1, "anna"]]

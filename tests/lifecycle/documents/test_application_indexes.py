"""The application's indexes never stop a move. The oracle is a plain collection with the same indexes."""

import json
import re
import shlex
from datetime import timedelta

import pytest
from pymongo import IndexModel
from pymongo.errors import WriteError

from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.context import reuse_stores

pytestmark = pytest.mark.slow

POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  posts: {class: web, collection: posts, time_column: at, key: [_id], unit: 1mo, late: accept,
    acknowledge: ["unique:slug"]}
"""
UNFIT = {
    "words": (IndexModel([("title", "text")], name="words"), {"title": "Private", "language": "zh-CN"}),
    "sphere": (IndexModel([("place", "2dsphere")], name="sphere"), {"place": [0, 200], "note": "Private"}),
    "flat": (IndexModel([("spot", "2d")], name="flat"), {"spot": [0, 200]}),
    "pair": (IndexModel([("tags", 1), ("links", 1)], name="pair"), {"tags": [1], "links": [2]}),
    "hash": (IndexModel([("owner", "hashed")], name="hash"), {"owner": [1]}),
    "first": (IndexModel([("parts.0", 1)], name="first"), {"parts": [{"0": 1}]}),
    "partial": (
        IndexModel([("a", 1), ("b", 1)], name="partial", partialFilterExpression={"is_open": True}),
        {"a": [1], "b": [2], "is_open": True},
    ),
}
"""By name: an index, and a document that it cannot hold."""
UNIQUE = IndexModel([("slug", 1)], name="slug", unique=True, partialFilterExpression={"slug": {"$exists": True}})
FITTING = [{"title": "Hello", "place": [0, 0]}, {"a": [1], "b": [2], "is_open": False}, {"tags": [1], "links": 2}]
COLD, WARM, HOT = 600, 200, 1


@pytest.fixture
def blog(fresh_settings, tmp_path):
    blog = Installation.configured(fresh_settings, tmp_path)
    (tmp_path / "deployments" / "policies.yaml").write_text(POLICY)
    with blog.mongo() as database, reuse_stores():
        blog.database = database
        add_posts(blog, HOT, [{"slug": "taken"}])
        yield blog


def add_posts(blog, age_days, bodies):
    posts = []
    for number, body in enumerate(bodies):
        posts.append({"_id": f"{age_days}-{number}", "at": days_ago(age_days) + timedelta(seconds=number), **body})
    blog.database.posts.insert_many(posts)
    return posts


def findings(blog):
    return [remark for remark in blog.tiering("doctor", "--json").json["remarks"] if remark["topic"] == "indexes"]


def queried_ids(blog):
    return [row[0] for row in blog.ok("query", "SELECT _id FROM posts ORDER BY 1", "--json").json["rows"]]


def read_all(collection):
    return list(collection.find().sort("_id"))


def follow(blog, remedy):
    """Run the commands of a remedy in their order. Each helper of mongosh is one command of the server."""
    for command in re.findall("`(.*?)`", remedy):
        if match := re.fullmatch(r'db\.getCollection\((".*")\)\.(unhideIndex|dropIndex)\((".*")\)', command):
            collection = json.loads(match[1])
            index = json.loads(match[3])
            if match[2] == "dropIndex":
                blog.database.command("dropIndexes", collection, index=index)
            else:
                blog.database.command("collMod", collection, index={"name": index, "hidden": False})
        else:
            blog.ok(*shlex.split(command)[1:])


def test_moves_go_on_and_untier_withholds_exactly_what_a_plain_collection_refuses(blog):
    database = blog.database
    bodies = [*FITTING, *(body for _, body in UNFIT.values()), {"slug": "taken"}, *FITTING]
    moved = add_posts(blog, COLD, bodies) + add_posts(blog, WARM, bodies)
    blog.ok("install")
    blog.move("posts", "hot-to-warm")
    indexes = [*(index for index, _ in UNFIT.values()), UNIQUE, IndexModel("title", name="fits")]
    database.posts.create_indexes(indexes)
    add_posts(blog, WARM - 40, FITTING)
    database.twin.create_indexes(indexes)
    database.twin.insert_many(read_all(database.posts))
    all_ids = queried_ids(blog)

    blog.ok("install")
    blog.move("posts", "hot-to-warm", "warm-to-cold")

    assert database.posts.count_documents({}) == 1
    assert queried_ids(blog) == all_ids
    assert {"fits", "slug"} <= set(database.warm_posts.index_information())
    assert sorted(re.search(r"lacks the index (\w+)", remark["text"])[1] for remark in findings(blog)) == sorted(UNFIT)

    refused = []
    for post in moved:
        try:
            database.twin.insert_one(post)
        except WriteError:
            refused.append(post)
    untier = blog.tiering("untier", "posts", "--json")

    assert untier.code == 1
    assert read_all(database.posts) == read_all(database.twin)
    assert sum(unit["withheld"] for unit in untier.json["units"]) == len(refused) == 16
    assert queried_ids(blog) == all_ids
    assert "Private" not in untier.out + untier.err
    assert "tiering withheld" not in untier.err
    withheld = [remark["text"] for remark in findings(blog) if remark["verdict"] == "problem"]
    assert len(withheld) == 2
    for text in (untier.err, *withheld):
        assert [name for name in (*UNFIT, "slug") if f"the index {name}," not in text] == []

    # Both remedies: one index is dropped, and the documents that the others refuse are deleted.
    for collection in (database.posts, database.twin):
        collection.drop_index("words")
        collection.delete_many({"_id": {"$in": [f"{COLD}-0", f"{WARM}-0"]}})
    database.twin.insert_many(post for post in refused if "language" in post)
    ids = ", ".join(f"'{post['_id']}'" for post in refused if "language" not in post)
    delete = re.search("`(tiering delete .*?)`", untier.err)[1]
    blog.ok(*shlex.split(delete.replace("CONDITION", f"_id IN ({ids})"))[1:], "--at", NOW)
    blog.ok("untier", "posts")
    assert read_all(database.posts) == read_all(database.twin)
    assert queried_ids(blog) == sorted(database.twin.distinct("_id"))
    assert [remark for remark in findings(blog) if remark["verdict"] == "problem"] == []


def test_an_index_that_is_already_on_the_warm_collection_gives_way_to_documents_that_do_not_fit(blog):
    database = blog.database
    database.posts.create_indexes([*(index for index, _ in UNFIT.values()), IndexModel([("x", 1), ("y", 1)])])
    blog.ok("install")
    assert set(UNFIT) <= set(database.warm_posts.index_information())
    for name in UNFIT:
        database.posts.drop_index(name)
    posts = add_posts(blog, WARM, [*FITTING, *(body for _, body in UNFIT.values())])

    blog.move("posts", "hot-to-warm")

    assert read_all(database.warm_posts) == sorted(posts, key=lambda post: post["_id"])
    assert "x_1_y_1" in database.warm_posts.index_information()
    assert findings(blog) == []


def test_an_unfit_index_is_tried_once_and_again_when_doctors_remedy_is_followed(blog):
    database = blog.database
    index, body = UNFIT["words"]
    add_posts(blog, COLD, [body])
    blog.ok("install")
    blog.move("posts", "hot-to-warm")
    database.posts.create_indexes([index])
    blog.move("posts", "warm-to-cold")
    assert blog.sweep_at_once().code == 0
    assert database.warm_posts.count_documents({}) == 0

    blog.ok("install")
    assert "words" not in database.warm_posts.index_information()

    [finding] = findings(blog)
    follow(blog, finding["remedy"])
    assert "words" in database.warm_posts.index_information()
    assert findings(blog) == []


def test_doctor_reports_our_hidden_and_dropped_indexes_and_its_remedies_restore_them(blog):
    database = blog.database
    add_posts(blog, WARM, FITTING)
    blog.ok("install")
    blog.move("posts", "hot-to-warm")
    before = [database[name].index_information() for name in ("posts", "warm_posts")]
    assert findings(blog) == []
    for hidden_in, dropped_in in (("posts", "warm_posts"), ("warm_posts", "posts")):
        database.command("collMod", hidden_in, index={"name": "tiering_by_at", "hidden": True})
        database[dropped_in].drop_index("tiering_by_at")

        remarks = findings(blog)

        assert [remark["verdict"] for remark in remarks] == ["problem", "problem"]
        texts = " ".join(remark["text"] for remark in remarks)
        assert f"tiering_by_at of {hidden_in} is hidden" in texts
        assert f"tiering_by_at of {dropped_in} was dropped" in texts
        for remark in remarks:
            follow(blog, remark["remedy"])
        assert [database[name].index_information() for name in ("posts", "warm_posts")] == before
        assert findings(blog) == []


def test_the_copies_leave_room_for_our_own_indexes(blog):
    database = blog.database
    add_posts(blog, WARM, FITTING)
    blog.ok("install")
    database.posts.create_indexes(
        [IndexModel(f"field_{n}") for n in range(64 - len(database.posts.index_information()))]
    )

    blog.move("posts", "hot-to-warm")

    assert database.warm_posts.count_documents({}) == len(FITTING)
    assert {remark["verdict"] for remark in findings(blog)} == {"limit"}

"""The client returns documents as PyMongo does from one plain collection, whichever tiers hold them."""

import asyncio
import random
import re
from collections import UserDict
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pyarrow as pa
import pytest
from bson import Binary, Code, Decimal128, Int64, MaxKey, MinKey, ObjectId, Regex, Timestamp

from tests.support.setups.installation import NOW, Installation, days_ago
from tests.support.wait import finish
from tiering.access import ANALYSIS, NEWS, Budgets, open_access, open_sync_access

EASY = Budgets(hot=60, warm=60, cold=60, write=60)
EVER = (datetime(2000, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC))
OLD = days_ago(1000)
MIDDLE = days_ago(30)
OID = ObjectId("65a000000000000000000001")
SCALARS = [
    None, True, False, 0, 1, Int64(1), 1.0, Decimal128("1.0"), 0.1, Decimal128("0.1"), float("nan"), 2**53 + 1,
    float(2**53), "a", "A", "", "$a", "o'\0", str(OID), OID, b"a", Binary(b"a", 128), Binary.from_uuid(UUID(int=1)),
    OLD, Timestamp(1, 2), Regex("^a"), Code("a"), MinKey(), MaxKey(),
]  # fmt: skip
IDS = [True, 1, 1.5, Decimal128("2.5"), "a", "B", "é", OID, {"a": 1}, {"a": "x"}, {"b": [0]}, b"zz", OLD]


@pytest.fixture
def site(fresh_settings, redis_url, tmp_path):
    return Installation.on(fresh_settings.model_copy(update={"redis_url": redis_url}), tmp_path)


def test_cold_documents_are_whole(site):
    article = {"symbol": "SHAPE", "title": "A title", "content": "A body"}
    times = (datetime(2024, 1, 10, tzinfo=UTC), NOW)
    with site.entered(), open_sync_access(budgets=EASY) as access:
        access.write("news", [article | {"_id": f"shape-{at.year}", "publish_time": at} for at in times])
        site.move("news", "hot-to-warm", "warm-to-cold")
        assert site.lake_keys("lake/news/")
        found = access.read("news", times[0], datetime(2024, 2, 1, tzinfo=UTC), where={"symbol": "SHAPE"})
        assert found[0].get("content") == "A body"
        assert (
            access.read("news", *EVER, where={"content": "A body"}, columns=["content"]) == [{"content": "A body"}] * 2
        )


@pytest.mark.slow
def test_one_cold_report_leaves_the_text_of_all_reports(site):
    fields = {"user_id": "u-1", "symbol": "600519", "title": "A report", "research_depth": "deep"}
    reports = [
        {"_id": ObjectId(), "report_id": f"r-{at.year}", "created_at": at, **fields, "reports": {"market": "Text"}}
        for at in (OLD, NOW)
    ]
    sessions = [
        {"_id": ObjectId(), "session_id": f"s-{at.year}", "created_at": at, "status": "completed", **fields}
        for at in (OLD, NOW)
    ]
    article = {"_id": OID, "symbol": "AAPL", "publish_time": OLD, "title": "t", "price": Decimal128("1.5")}
    with site.mongo() as database:
        database.research_reports.insert_many(reports)
        database.analysis_sessions.insert_many(sessions)
        database.news.insert_one(article)
    site.add_articles(NOW, 1)
    for dataset in ("research_reports", "analysis_sessions", "news"):
        site.move(dataset, "hot-to-warm", "warm-to-cold")
        assert site.lake_keys(f"lake/{dataset}/")
    with site.entered(), open_sync_access(budgets=EASY) as access:
        assert access.read("research_reports", *EVER) == reports
        frame = access.read("research_reports", *EVER, where={"reports.market": "Text"}, form="pandas")
        assert list(frame["_id"]) == [str(report["_id"]) for report in reports]
        assert list(frame["reports"]) == [{"market": "Text"}] * 2
        for _ in range(2):  # the second value may come from the cache
            assert access.get(ANALYSIS.key("600519", sessions[0]["session_id"])) == sessions[0]
            assert access.get(NEWS.key("AAPL", f"{OLD:%Y-%m-%d}")) == [article]


def draw(dice, depth=2):
    kind = dice.random() if depth else 1
    if kind < 0.2:
        return [draw(dice, depth - 1) for _ in range(dice.randrange(3))]
    if kind < 0.4:
        return {name: draw(dice, depth - 1) for name in dice.sample("ab", dice.randrange(3))}
    return dice.choice(SCALARS)


def draw_filter(dice):
    """Return the client's filter and MongoDB's. `source` is a declared text field."""
    path = dice.choice(["source", "source", "x", "x.a", "x.0", "x.a.b"])
    values = [dice.choice(SCALARS) if dice.random() < 0.7 else draw(dice, 1) for _ in range(dice.choice([1, 1, 3]))]
    return {path: values}, {path: values[0] if len(values) == 1 else {"$in": values}}


@pytest.mark.slow
def test_filters_and_order_are_those_of_mongodb(site):
    from tests.support.seeds import choose_seed  # not in every release

    site.set_policy(("late: accept", "late: replace"))
    dice = random.Random(choose_seed())
    ids = [*IDS, *range(2, 200)]
    documents = [
        {
            "_id": own,
            "publish_time": OLD if place < len(IDS) else dice.choice([OLD, OLD + timedelta(days=1), MIDDLE, NOW]),
        }
        | {"symbol": "AAPL", "title": "t", **{name: draw(dice) for name in ("source", "x") if dice.random() < 0.9}}
        for place, own in enumerate(ids)
    ]
    same = [{}, {"x": {"$gt": 0}}, {"source": re.compile("^a", re.IGNORECASE)}, {"$or": [{"x": 1}, {"source": "a"}]}]
    same += [{"source": "a", "x": {"$exists": True}}, {"source": "o'\0"}, {"source": str(OID)}, {"publish_time": OLD}]
    filters = [(where, where) for where in same] + [draw_filter(dice) for _ in range(25)]

    async def compare(access, plain, filters):
        for where, theirs in filters:
            options = {"newest_first": dice.random() < 0.5, "limit": dice.choice([0, 0, 1, 120])}
            order = [(name, -1 if options["newest_first"] else 1) for name in ("publish_time", "_id")]
            expected = list(plain.find(theirs).sort(order).limit(options["limit"]))
            assert repr(await access.read("news", *EVER, where=where, **options)) == repr(expected), (where, options)

    async def work(database):
        async with open_access(budgets=EASY) as access:
            table = await access.read("news", *EVER, form="arrow")
            assert table["sentiment_score"].type == pa.float64()
            assert (await access.read("news", *EVER, where={"symbol": "none"}, form="arrow"))[
                "title"
            ].type == pa.string()
            for transition in ("", "hot-to-warm", "warm-to-cold"):
                site.move("news", *filter(None, [transition]))
                await compare(access, database.plain, filters)
                assert repr(await access.read("news", *EVER)) == repr(
                    list(database.plain.find().sort(["publish_time", "_id"]))
                )
                assert await access.read("news", *EVER, form="arrow") == table
                assert len(await access.read("news", *EVER, columns=["x.a", "x"], form="pandas")) == len(ids)
            assert await access.tier_of("news", OLD) == "cold"
            ticket = access.fetch("news", *EVER)
            assert await ticket.result(60) == table == await access.collect(ticket.id)
            # New versions hide the old ones, even under an equal `_id` of another type and at another time.
            for own in (1.0, {"a": 1}, 5, 6, 7):
                database.plain.delete_one({"_id": own})
                for collection in (database.news, database.plain):
                    collection.replace_one({"_id": own}, {"publish_time": NOW, "source": "new"}, upsert=True)
            await compare(access, database.plain, [({"title": "t"}, {"title": "t"}), ({}, {})])
            old = await access.read("news", EVER[0], NOW, columns=["_id"])
            assert len(old) == database.plain.count_documents({"publish_time": {"$lt": NOW}})

    with site.mongo() as database, site.entered():
        database.news.insert_many(documents)
        database.plain.insert_many(documents)
        asyncio.run(finish(work(database)))


@pytest.mark.slow
def test_a_declared_name_stands_for_its_path(site):
    post = {"symbol": "AAPL", "platform": "x", "author": {"user_id": "u-1"}, "tags": [{"a": 1}, {"a": 2}]}
    with site.mongo() as database:
        database.social_posts.insert_many(
            post | {"_id": n, "message_id": str(n), "publish_time": at} for n, at in enumerate((OLD, NOW))
        )
    site.move("social_posts", "hot-to-warm", "warm-to-cold")
    with site.entered(), open_sync_access(budgets=EASY) as access:
        for where in ({"user_id": "u-1"}, {"author.user_id": "u-1"}):
            found = access.read("social_posts", *EVER, where=where, columns=["user_id", "tags.a", "tags.1.a", "none"])
            assert found == [{"user_id": "u-1", "tags.a": [1, 2], "tags.1.a": 2, "none": None}] * 2


@pytest.mark.slow
def test_a_background_fetch_is_marked_failed_after_an_unexpected_exception(site):
    async def fetch():
        async with open_access(budgets=EASY) as access:
            value = UserDict(a=1)
            ticket = access.fetch("news", *EVER, where={"nested": {"$eq": value}})
            del value.data  # the driver fails when it encodes the filter
            with pytest.raises(AttributeError):
                await ticket.result(60)
            return ticket.status

    with site.entered():
        status = asyncio.run(finish(fetch()))
    assert (status.state, status.problem) == ("failed", "AttributeError")

"""A client of the gateway gets the answers of an untrimmed database, and routine calls recall nothing."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from bson import Code, Timestamp
from pymongo import CursorType, ReplaceOne, WriteConcern
from pymongo.errors import OperationFailure

from tests.support.seeds import choose_seed
from tests.support.setups.gateway import APP, BARS, NOW, Call, Db, GatewayWithTwin, contents, read_count
from tests.support.wait import wait_until
from tests.tradingagents.gateway.bars import ALL, NEWEST, OLD, ONE, SHARE
from tests.tradingagents.gateway.differential import compare
from tests.tradingagents.gateway.shapes import UNIQUE, create_indexes, document_of, fill
from tiering.tradingagents.gateway import api

CASELESS = {"locale": "en", "strength": 2}


@pytest.mark.slow
def test_random_commands_give_the_answers_of_an_untrimmed_twin(empty: GatewayWithTwin) -> None:
    counts = compare(empty, 40, choose_seed())
    assert counts["recalling"] > 5
    assert counts["wrong_without_gateway"] > 0


def test_routine_calls_recall_nothing_and_others_only_what_they_need(world: GatewayWithTwin) -> None:
    for database in (world.direct, world.twin):  # a share that is no longer traded
        database[BARS].delete_many({"symbol": "600002", "trade_date": {"$gte": "2023"}})
    assert world.trim(BARS)[0].trimmed == ALL
    new = document_of(BARS, 1, 30)
    routine: list[Call] = [
        lambda db: create_indexes(db, (BARS,)),
        lambda db: db[BARS].create_index("close"),
        lambda db: db[BARS].find_one(SHARE, sort=NEWEST),
        lambda db: db[BARS].find_one({"symbol": "600002", "data_source": "akshare"}, sort=NEWEST),
        lambda db: db[BARS].find_one({"symbol": "unknown"}, sort=NEWEST),
        lambda db: list(db[BARS].find({"code": "600001"}, {"_id": 0}, sort=NEWEST, limit=10)),
        lambda db: db[BARS].count_documents({"trade_date": {"$gte": "2024-01-01"}}),
        lambda db: db[BARS].bulk_write([ReplaceOne({f: new[f] for f in UNIQUE[BARS]}, new, True)]).upserted_count,
        lambda db: db[BARS].update_one({"_id": new["_id"]}, {"$set": {"close": 1}}).modified_count,
        lambda db: (db.list_collection_names(), db.command("collStats", BARS)["ok"], db.users.find_one()),
    ]
    assert [world.same(call) for call in routine] == [0] * len(routine)
    assert world.same(lambda db: list(db[BARS].find(SHARE, sort=NEWEST))) == ONE
    assert world.same(lambda db: db[BARS].find_one({"symbol": "600000"}, sort=[("trade_date", 1)])) == ONE


@pytest.mark.slow
def test_a_page_recalls_only_the_nearest_stubs(empty: GatewayWithTwin) -> None:
    for database in (empty.direct, empty.twin):  # each share has three bars, and is older than the next
        database[BARS].insert_many(
            OLD | {"_id": n, "symbol": n // 3, "trade_date": f"{1900 + n}-01-01"} for n in range(120)
        )
    empty.start()
    assert empty.trim(BARS)[0].trimmed == 80
    for direction in (1, -1):
        assert empty.same(lambda db, d=direction: list(db[BARS].find(sort=[("trade_date", d)], limit=30))) <= 32


@pytest.mark.slow
def test_recalled_documents_stay_while_they_are_used(world: GatewayWithTwin) -> None:
    world.trim(BARS)
    for share in ("600000", "600001", "600002"):
        assert world.same(lambda db, share=share: read_count(db[BARS], {"symbol": share})) == ONE
    assert world.trim(BARS, is_aging=False)[0].trimmed == 0
    world.stubs.update_many({}, {"$set": {"used_at": NOW.replace(year=2020)}})
    world.same(lambda db: read_count(db[BARS], SHARE))
    assert world.trim(BARS, is_aging=False)[0].trimmed == ALL - ONE


def _through_views(db: Db) -> object:
    db.create_collection("renamed", viewOn=BARS, pipeline=[{"$set": {"symbol": "$data_source"}}])
    db.create_collection("outer", viewOn="renamed")
    return db.outer.count_documents({"symbol": "tushare"})


def _through_a_collated_view(db: Db) -> object:
    db.create_collection("caseless", viewOn=BARS, collation=CASELESS)
    return db.caseless.count_documents({"data_source": "TUSHARE"})


def _replaced_by_a_view(db: Db) -> object:
    db[BARS].rename("moved")
    db.create_collection(BARS, viewOn="moved")
    return db[BARS].count_documents(SHARE), db.other.count_documents({})


def _unacknowledged(db: Db) -> object:
    db[BARS].with_options(write_concern=WriteConcern(w=0)).update_many(SHARE, {"$set": {"score": 9}})
    return db.command("ping")["ok"]


GRAPH = {"from": BARS, "startWith": "$symbol", "connectFromField": "code", "connectToField": "code", "as": "all"}
CASES: dict[str, Call] = {
    "views": _through_views,
    "collated view": _through_a_collated_view,
    "collation": lambda db: db[BARS].count_documents({"data_source": "TUSHARE"}, collation=CASELESS),
    "count with a limit": lambda db: db.command("count", BARS, limit=80)["n"],
    "count from $collStats": lambda db: next(db[BARS].aggregate([{"$collStats": {"count": {}}}]))["count"],
    "explain": lambda db: db[BARS].find(SHARE).explain()["executionStats"]["nReturned"],
    "exhaust cursor": lambda db: list(db[BARS].find(SHARE, sort=NEWEST, cursor_type=CursorType.EXHAUST, batch_size=4)),
    "computed time": lambda db: list(db[BARS].find(SHARE, {"trade_date": "1900"}, sort=[("trade_date", 1)], limit=2)),
    "unknown command": lambda db: db.command("dbHash", collections=[BARS])["collections"],
    "$where": lambda db: len(list(db[BARS].find({"$where": Code("this.close < 1")}))),
    "$graphLookup": lambda db: len(
        next(db.other.aggregate([{"$facet": {"a": [{"$graphLookup": GRAPH}]}}]))["a"][0]["all"]
    ),
    "$merge": lambda db: list(db.other.aggregate([{"$merge": {"into": BARS, "whenMatched": "fail"}}])),
    "same _id": lambda db: db[BARS].insert_one({"_id": OLD["_id"]}),
    "same unique key": lambda db: db[BARS].insert_one(OLD | {"_id": 1}),
    "upsert of an _id": lambda db: db[BARS].update_one({"_id": OLD["_id"], "code": "x"}, {"$set": {"a": 1}}, True),
    "update to a key": lambda db: db[BARS].update_one(
        {"_id": document_of(BARS, 1, 28)["_id"]}, [{"$set": {"trade_date": OLD["trade_date"]}}]
    ),
    "new unique index": lambda db: db[BARS].create_index(
        "code", unique=True, partialFilterExpression={"trade_date": {"$lt": "2022"}}
    ),
    "unacknowledged write": _unacknowledged,
    "rename": lambda db: (db[BARS].rename("moved")["ok"], db.moved.count_documents({}), db.moved.rename(BARS)["ok"]),
}
DESTROYING: dict[str, Call] = {
    "$out": lambda db: list(db.other.aggregate([{"$out": BARS}])),
    "rename onto": lambda db: db.other.rename(BARS, dropTarget=True)["ok"],
    "view in its place": _replaced_by_a_view,
    "drop": lambda db: db[BARS].drop(),
    "dropDatabase": lambda db: db.command("dropDatabase")["ok"],
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "cases", [CASES, *({name: call} for name, call in DESTROYING.items())], ids=["all", *DESTROYING]
)
def test_commands_that_reach_trimmed_documents_indirectly(world: GatewayWithTwin, cases: dict[str, Call]) -> None:
    for database in (world.direct, world.twin):
        database.other.insert_one(OLD)
    for name, call in cases.items():
        print(name)
        world.trim(BARS)
        assert world.trimmed() == ALL
        assert world.same(call) > 0
    world.same(contents)


@pytest.mark.slow
def test_what_could_not_come_back_unchanged_is_not_trimmed(empty: GatewayWithTwin) -> None:
    odd = [
        {"_id": {"a": 1}},
        {"_id": 1.5},
        {"trade_date": ["2020-01-01"]},
        {"trade_date": None},
        {"big": "x" * (5 << 20)},
    ]
    usual = [{"_id": "text"}, {"_id": 2**40}, {"trade_date": datetime(2020, 1, 1, tzinfo=UTC)}, {"close": float("nan")}]
    for database in (empty.direct, empty.twin):
        database[BARS].insert_many([OLD | {"_id": n} | one for n, one in enumerate([{}, *odd, *usual])])
        newest = ("2022-12-01", datetime(2022, 12, 1, tzinfo=UTC))
        database[BARS].insert_many([OLD | {"_id": 100 + n, "trade_date": at} for n, at in enumerate(newest)])
        database[BARS].update_one({"_id": 0}, {"$set": {"stamp": Timestamp(0, 0)}})
        database.command("collMod", BARS, validator={"required": {"$exists": True}})
    empty.start()
    assert empty.trim(BARS)[0].trimmed == len(usual)
    assert empty.same(lambda db: [one["_id"] for one in db[BARS].find(sort=NEWEST, limit=3)]) == len(usual)
    empty.same(contents)


@pytest.mark.slow
def test_a_ttl_index_brings_everything_back_and_ends_trimming(world: GatewayWithTwin) -> None:
    world.trim(BARS)
    assert world.same(lambda db: db[BARS].create_index("expires", expireAfterSeconds=1)) == ALL
    assert "TTL index" in world.trim(BARS)[0].problem
    assert world.trimmed() == 0


@pytest.mark.slow
def test_concurrent_clients_and_trims_lose_no_update(world: GatewayWithTwin) -> None:
    world.trim(BARS)

    chance = random.Random(choose_seed())

    def work(share: int, stubs_done: int) -> None:
        """Begin when the trim has got that far, so that commands meet stubs in every state."""
        query = {"symbol": f"60000{share}"}
        bars = world.through[BARS]
        wait_until(lambda: trim.done() or 0 < world.stubs.count_documents({"todo": "trim"}) <= 6 - stubs_done)
        assert len(list(bars.find(query, sort=NEWEST, limit=25))) == 25
        assert bars.update_many(query, {"$inc": {"count": 1}}).modified_count == 30
        assert len(list(bars.find(query, batch_size=8))) == 30

    with ThreadPoolExecutor(5) as pool:
        for _ in range(3):
            trim = pool.submit(world.trim, BARS)
            list(pool.map(work, [0, 0, 1, 2], [chance.randrange(3) for _ in range(4)]))
            print(trim.result())
    for share in (0, 0, 1, 2):
        world.twin[BARS].update_many({"symbol": f"60000{share}"}, {"$inc": {"count": 3}})
    world.same(contents)


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False])
def test_the_gateway_can_be_removed_after_all_documents_are_recalled(world: GatewayWithTwin, is_running: bool) -> None:
    assert api.scheduled_collections(world.settings) == []
    world.trim(BARS)
    assert api.scheduled_collections(world.settings) == [f"{APP}.{BARS}"]
    if not is_running:
        world.stop()
    assert sum(one.recalled for one in world.recall_all()) == ALL
    assert contents(world.direct) == contents(world.twin)
    assert (api.scheduled_collections(world.settings), world.stubs.count_documents({})) == ([], 0)


@pytest.mark.slow
def test_a_replica_set_with_transactions(fresh_settings, tmp_path) -> None:
    with GatewayWithTwin(fresh_settings, fresh_settings.hot_mongo_url, tmp_path, has_only_originals=True) as world:
        fill(world.direct, 3, (BARS,))
        world.direct.other.insert_one({})
        world.start()
        world.trim(BARS)
        client = world.through.client
        bars = world.through[BARS]
        tries = []

        def count(session) -> int:
            tries.append(world.through.other.find_one(session=session))  # takes the snapshot
            return bars.count_documents(SHARE, session=session)

        with client.start_session() as session:
            assert (session.with_transaction(count), len(tries)) == (30, 2)
            with session.start_transaction():
                assert bars.delete_many({"symbol": "600000"}, session=session).deleted_count == 30
                assert world.trim(BARS)[0].trimmed == 0
        assert client.nodes == {("127.0.0.1", world.port)}, "the driver has not learned the server's own address"
        with client.start_session(snapshot=True) as session, pytest.raises(OperationFailure, match="past cluster time"):
            count(session)
        assert bars.count_documents({}) == 60

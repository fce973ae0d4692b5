"""An acknowledged delete or update survives a collection's move, at whatever moment it arrives."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

import pytest
from pydantic import SecretStr

from tests.support.seeds import choose_seed
from tests.support.servers.faulty_proxy import Fault, FaultyProxy
from tests.support.setups.document_dataset import InstalledCollection, open_news, raw
from tests.support.setups.table_dataset import NOW, days_ago, with_retention
from tests.support.wait import wait_until
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.cancel import cancel_move
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.maintenance.rehydrate import rehydrate
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.moves import LateRows
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.undo.undo_unit import return_unit
from tiering.lifecycle.untier.api import untier_dataset
from tiering.model import Span, State, Tier, Transition

DAY = days_ago(300)
MOVES = {
    "hot to warm": [Transition.HOT_TO_WARM],
    "hot to cold": [Transition.HOT_TO_WARM],
    "merge into warm": [Transition.HOT_TO_WARM, Transition.MERGE],
    "warm to cold": [Transition.HOT_TO_WARM, Transition.WARM_TO_COLD],
    "merge into cold": [Transition.HOT_TO_WARM, Transition.WARM_TO_COLD, Transition.MERGE],
}
BEFORE_COMMIT = tuple(MoveStep)[:-1]
DELETE_COMMAND = b"delete\0\x05\0\0\0news\0"


class Application:
    """Writes with the driver, and logs in `documents` what the server has acknowledged."""

    def __init__(self, world: InstalledCollection, proxy: FaultyProxy) -> None:
        self.world = world
        self.proxy = proxy
        self.collection = world.hot
        self.documents: dict[int, dict[str, Any]] = {}
        self.last_id = 0

    def insert(self, count: int) -> list[int]:
        ids = list(range(self.last_id + 1, self.last_id + 1 + count))
        self.last_id += count
        for key in ids:
            self.documents[key] = {"_id": key, "publish_time": DAY + timedelta(seconds=key), "title": "new"}
        self.world.insert([self.documents[key] for key in ids])
        return ids

    def update(self, key: int, title: str = "updated") -> bool:
        if is_matched := self.collection.update_one({"_id": key}, {"$set": {"title": title}}).matched_count == 1:
            self.documents[key]["title"] = title
        return is_matched

    def delete(self, key: int) -> bool:
        if is_matched := self.collection.delete_one({"_id": key}).deleted_count == 1:
            del self.documents[key]
        return is_matched

    def begin_move(self, name: str, count: int = 20) -> tuple[int, list[int]]:
        """Plan a move; return it and the `_id`s in its source."""
        *earlier, transition = MOVES[name]
        if name == "hot to cold":
            self.world.skip_warm()
        ids = self.insert(count)
        for other in earlier:
            self.world.run(other)
        if transition is Transition.MERGE:
            ids = self.insert(count)
        if transition is Transition.WARM_TO_COLD:
            self.collection = self.world.warm
        (move_id,) = self.world.begin(transition)
        return move_id, ids

    def run_steps(self, move_id: int, *steps: MoveStep) -> None:
        lifecycle.run_moves(self.world.stores, [move_id], NOW, "test", steps)

    def commit_and_stop(self, move_id: int) -> None:
        """Leave a move as a run does that is killed right after the ledger's commit."""
        world = self.world
        self.run_steps(move_id, *BEFORE_COMMIT)
        with world.stores.ledger.lease(move_id, "killed") as record:
            context = MoveContext(world.stores, world.dataset, record, NOW, "killed")
            kind_of(world.dataset).effects_of(context).commit(context)

    def finish(self) -> None:
        assert lifecycle.finish_interrupted_moves(self.world.stores, self.world.dataset, NOW, "next") == 1

    def assert_equal_to_log(self) -> None:
        assert self.world.seen() == raw(list(self.documents.values()))

    def assert_log_reaches_the_lake(self) -> None:
        world = self.world
        self.assert_equal_to_log()
        assert [
            finding for finding in run_fsck(world.stores, NOW, deep=True).findings if "orphan" not in finding.code
        ] == []
        while receipts := world.run():
            assert {receipt.state for receipt in receipts} == {State.COMMITTED}
        self.assert_equal_to_log()
        assert [unit.tier for unit in world.stores.ledger.units("news")] == [Tier.COLD]
        assert sum(file.row_count for file in world.stores.lake.files("news")) == len(self.documents)
        assert world.hot.database.tiering_moves.count_documents({}) == 0


@pytest.fixture
def application(request: pytest.FixtureRequest) -> Iterator[Application]:
    servers = getattr(request, "param", "replica set")
    settings = request.getfixturevalue(
        "fresh_two_database_settings" if servers == "two databases" else "fresh_settings"
    )
    with ExitStack() as stack:
        urls = {"hot_mongo_url": settings.hot_mongo_url, "warm_mongo_url": settings.warm_mongo_url}
        hot_url = urls["hot_mongo_url"].get_secret_value()
        proxy = stack.enter_context(closing(FaultyProxy(hot_url)))
        ports = f":{urlsplit(hot_url).port}/", f":{urlsplit(proxy.url).port}/"
        urls = {name: SecretStr(url.get_secret_value().replace(*ports)) for name, url in urls.items()}
        yield Application(
            stack.enter_context(open_news(settings.model_copy(update=urls), suite="", late="accept")), proxy
        )


@pytest.mark.parametrize(
    ("move", "application"),
    [
        ("merge into warm", "replica set"),
        pytest.param("hot to warm", "two databases", marks=pytest.mark.slow),
        pytest.param("hot to cold", "replica set", marks=pytest.mark.slow),
        pytest.param("warm to cold", "replica set", marks=pytest.mark.slow),
        pytest.param("merge into cold", "two databases", marks=pytest.mark.slow),
    ],
    indirect=["application"],
)
def test_writes_between_any_two_steps_stay(application: Application, move: str) -> None:
    move_id, ids = application.begin_move(move)
    updated_ids = []
    for step in MoveStep:
        if step is MoveStep.COMMIT:
            application.commit_and_stop(move_id)
        else:
            application.run_steps(move_id, step)
        assert application.delete(ids.pop())
        assert application.update(ids.pop())
        updated_ids.append(ids.pop())
        assert application.update(updated_ids[-1])
        if application.collection.name == "news":  # no application writes to the warm collection
            application.assert_equal_to_log()
    application.finish()
    application.assert_equal_to_log()
    assert not application.delete(ids.pop()), "it has moved"
    assert sum(map(application.delete, updated_ids)), "those that stayed have no copy left to uncover"
    application.assert_log_reaches_the_lake()


@pytest.mark.slow
def test_writes_between_the_comparison_and_the_removal_stay(application: Application) -> None:
    move_id, ids = application.begin_move("hot to warm")
    application.proxy.before[DELETE_COMMAND] = lambda: (application.delete(ids[3]), application.update(ids[4]))
    application.run_steps(move_id, *MoveStep)
    assert ids[3] not in application.documents
    assert application.delete(ids[4])
    application.assert_equal_to_log()


@pytest.mark.slow
def test_interrupted_removal_tells_its_own_deletes_from_the_applications(application: Application) -> None:
    move_id, ids = application.begin_move("hot to warm", 620)
    world = application.world
    proxy = application.proxy
    application.commit_and_stop(move_id)
    is_cut = threading.Event()
    with ExitStack() as outage:

        def cut_once_some_have_left() -> None:
            if world.left(world.hot) < 545:
                outage.enter_context(proxy.fault(Fault()))
                is_cut.set()
            else:
                proxy.before[DELETE_COMMAND] = cut_once_some_have_left

        proxy.before[DELETE_COMMAND] = cut_once_some_have_left
        with pytest.raises(errors.StoreUnavailable):
            application.finish()
        # The move can fail before the proxy's thread has registered the fault, which would then never end.
        wait_until(is_cut.is_set, "the outage")
    assert 0 < world.left(world.hot) < 545
    # The server would keep the transaction that was cut off for a minute.
    admin = world.hot.database.client.admin
    ours = {"$match": {"transaction": {"$exists": True}, "appName": "tiering"}}
    for operation in admin.aggregate([{"$currentOp": {}}, ours]):
        admin.command("killSessions", [{"id": operation["lsid"]["id"]}])
    assert application.delete(ids[-1])
    application.finish()
    assert world.left(world.hot) == 0
    application.assert_equal_to_log()


@pytest.mark.slow
def test_move_stays_unfinished_while_a_delete_may_still_commit(application: Application) -> None:
    move_id, (deleted_id, reverted_id, _) = application.begin_move("merge into cold", 3)
    hot = application.world.hot
    application.commit_and_stop(move_id)
    assert application.update(reverted_id)
    with hot.database.client.start_session() as session, session.start_transaction():
        hot.delete_one({"_id": deleted_id}, session=session)
        application.finish()
    del application.documents[deleted_id]
    assert application.update(reverted_id, "new"), "it equals its withdrawn copy again"
    application.finish()
    application.assert_log_reaches_the_lake()


@pytest.mark.slow
@pytest.mark.parametrize("move", ["hot to warm", "hot to cold"])
def test_unit_whose_documents_were_all_deleted_moves_on(application: Application, move: str) -> None:
    move_id, ids = application.begin_move(move, 2)
    application.run_steps(move_id, *BEFORE_COMMIT)
    assert all(map(application.delete, ids))
    application.run_steps(move_id, MoveStep.COMMIT)
    application.assert_log_reaches_the_lake()


@pytest.mark.slow
def test_cancelled_merge_leaves_no_copy_of_a_deleted_document(application: Application) -> None:
    move_id, ids = application.begin_move("merge into warm")
    application.run_steps(move_id, *BEFORE_COMMIT)
    assert application.delete(ids[0])
    untier_dataset(application.world.stores, application.world.dataset, None, None, NOW, "test")
    assert application.world.left(application.world.hot) == len(application.documents)
    application.assert_equal_to_log()


@pytest.mark.slow
def test_half_retired_move_without_a_journal_keeps_every_copy(application: Application) -> None:
    """Release 0.4.0 leaves this behind."""
    move_id, ids = application.begin_move("hot to warm")
    application.commit_and_stop(move_id)
    application.world.hot.database.tiering_moves.drop()
    application.world.hot.delete_many({"_id": {"$in": ids[:10]}})
    application.finish()
    assert application.world.left(application.world.hot) == 0
    application.assert_equal_to_log()


@pytest.mark.slow
def test_neither_a_read_copy_nor_the_trash_has_a_document_deleted_during_the_merge(application: Application) -> None:
    move_id, ids = application.begin_move("merge into cold")
    world = application.world
    application.proxy.before[DELETE_COMMAND] = lambda: application.delete(ids[0])  # the trash has it by then
    application.run_steps(move_id, *MoveStep)
    assert ids[0] not in application.documents
    rehydrate(world.stores, world.dataset, DAY, DAY + timedelta(days=1), NOW, Span(days=1), "test")
    for pattern, expected_ids in (("^rehydrated_", list(application.documents)), ("^trash_.*_hot$", ids[1:])):
        (name,) = world.hot.database.list_collection_names(filter={"name": {"$regex": pattern}})
        assert sorted(world.hot.database[name].distinct("_id")) == expected_ids


@contextmanager
def racing_writer(application: Application, dice: random.Random) -> Iterator[None]:
    """Insert late documents, and update and delete the newest ones, until the block ends."""
    stop = threading.Event()

    def write() -> None:
        while not stop.wait(dice.uniform(0, 0.02)):
            application.insert(2)
            updated_id, deleted_id = dice.sample(list(application.documents)[-100:], 2)
            application.update(updated_id, dice.choice(["new", "updated", str(dice.random())]))
            application.delete(deleted_id)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()


@pytest.mark.slow
@pytest.mark.parametrize("application", ["two databases"], indirect=True)
def test_every_tier_equals_the_log_of_a_racing_writer(application: Application) -> None:
    dice = random.Random(choose_seed())
    world = application.world
    application.insert(200)
    for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
        world.run(Transition.MERGE)
        (move_id,) = world.begin(transition)
        with racing_writer(application, dice):
            application.run_steps(move_id, *MoveStep)
            world.run(Transition.MERGE)
        lifecycle.finish_interrupted_moves(world.stores, world.dataset, NOW, "test")
        application.assert_equal_to_log()
    application.assert_log_reaches_the_lake()


@pytest.mark.slow
def test_writes_during_the_last_merge_survive_the_undo_of_an_expiry(application: Application) -> None:
    world = application.world
    move_id, ids = application.begin_move("merge into cold", 5)
    application.run_steps(move_id, *BEFORE_COMMIT)
    assert application.delete(ids[0])
    assert application.update(ids[1])
    application.run_steps(move_id, MoveStep.COMMIT)
    later = NOW + timedelta(days=400)
    world = with_retention(world, Span(months=12))
    world.hot.update_one({"_id": "anchor"}, {"$set": {"publish_time": later}})
    for _ in ("the file", "the updated document"):
        plan = lifecycle.plan_dataset(world.stores, world.dataset, later, [Transition.EXPIRE], LateRows.LEAVE)
        lifecycle.run_moves(world.stores, lifecycle.begin_moves(world.stores, plan), later, "test")
    assert not world.seen()
    return_unit(world.stores, world.dataset, DAY, later, "test", "a mistake")
    application.assert_equal_to_log()


@pytest.mark.slow
def test_a_move_keeps_its_journal_if_its_cancellation_rolls_back(application: Application) -> None:
    stores = application.world.stores
    move_id, ids = application.begin_move("merge into cold", 5)
    application.run_steps(move_id, *BEFORE_COMMIT)
    context = MoveContext(stores, application.world.dataset, stores.ledger.read_move(move_id), NOW, "killed")
    with stores.warm.transaction("cancel", "a move") as connection:
        cancel_move(context, connection, "an untier")
        connection.rollback()
    assert application.delete(ids[0])
    application.run_steps(move_id, MoveStep.COMMIT)
    application.assert_equal_to_log()

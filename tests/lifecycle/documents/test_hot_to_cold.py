"""Under a policy without a warm tier, documents go from the hot collection directly to the lake."""

from __future__ import annotations

import os
import tracemalloc
from datetime import timedelta

import bson
import pytest

from tests.suites.upgrade.releases import check_out, released_python
from tests.support.setups.document_dataset import open_news, raw
from tests.support.setups.installation import NOW as SITE_NOW
from tests.support.setups.orders import OLD_DAY, OrdersInstallation, make_order
from tests.support.setups.table_dataset import NOW, days_ago
from tests.support.wait import run_program
from tiering import errors
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.documents.retire import retire_source
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.undo.undo_unit import return_unit
from tiering.model import State, Tier, Transition
from tiering.stores.bson.batches import RawBatch
from tiering.stores.ledger.move_details import DocumentDetails

pytestmark = pytest.mark.slow

DAY = days_ago(300)
RUN = ("run", "to-cold", "--at", SITE_NOW)
LEAVE_UNFINISHED = """
import sys
from datetime import datetime
from pathlib import Path
from tiering.lifecycle import api
from tiering.lifecycle.documents import collections
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Transition
from tiering.policy.parser import parse_policies
from tiering.settings import load_settings
from tiering.stores.opening import open_stores

assert api.__file__.startswith(sys.argv[2])
now = datetime.fromisoformat(sys.argv[1])
policies = parse_policies(Path("deployments/policies.yaml").read_text(), "test")
dataset = policies.dataset("orders")
with open_stores(load_settings(), policies) as stores:
    for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
        move_ids = api.begin_moves(stores, api.plan_dataset(stores, dataset, now, [transition]))[-8:]
        if transition is Transition.HOT_TO_WARM:
            api.run_moves(stores, move_ids[4:], now, "old", MoveStep)
            move_ids = move_ids[:4]
        for move_id, step_count in zip(move_ids[-4:], (1, 2, 4, 4), strict=True):
            api.run_moves(stores, [move_id], now, "old", tuple(MoveStep)[:step_count])
        with stores.ledger.lease(move_id, "old") as record:
            context = MoveContext(stores, dataset, record, now, "old")
            kind_of(dataset).transitions[transition].commit(context)
"""


@pytest.fixture
def world(fresh_settings):
    with open_news(fresh_settings, suite="") as world:
        yield world


@pytest.fixture
def site(fresh_settings, tmp_path):
    return OrdersInstallation.on(fresh_settings, tmp_path)


def tiers(world):
    return [record.tier for record in world.stores.ledger.units("news")]


def test_an_undo_returns_the_unit_without_what_was_deleted_during_its_move(world):
    world.skip_warm()
    deleted, late, *kept = world.news(DAY, 8)
    world.insert([deleted, *kept])
    move_ids = world.begin()
    lifecycle.run_moves(world.stores, move_ids, NOW, "test", tuple(MoveStep)[:-1])
    world.hot.delete_one({"_id": deleted["_id"]})
    lifecycle.run_moves(world.stores, move_ids, NOW, "test", [MoveStep.COMMIT])
    world.insert([late])
    assert tiers(world) == [Tier.COLD]
    return_unit(world.stores, world.dataset, DAY, NOW, "test", "a mistake")
    assert tiers(world) == [Tier.WARM]
    assert world.seen() == raw([late, *kept])
    world.run(Transition.WARM_TO_COLD)
    assert tiers(world) == [Tier.COLD]
    assert world.seen() == raw([late, *kept])


@pytest.mark.parametrize("is_unfinished", [False, True])
def test_late_documents_do_not_hide_an_incomplete_trash_from_an_undo(world, is_unfinished):
    world.skip_warm()
    late, *documents = world.news(DAY, 4)
    world.insert(documents)
    world.run()
    world.insert([late])
    (trash,) = world.hot.database.list_collection_names(filter={"name": {"$regex": "^trash_"}})
    world.hot.database[trash].delete_one({})
    with world.stores.ledger.lease(world.stores.ledger.moves("news", [State.COMMITTED])[0].move_id, "test") as record:
        details = DocumentDetails(has_unretired_source=is_unfinished)
        world.stores.ledger.advance_and_commit(record, State.COMMITTED, details=details)
    with pytest.raises(errors.CorruptCopy, match="lacks 1 document"):
        return_unit(world.stores, world.dataset, DAY, NOW, "test", "a mistake")


def test_a_repeated_removal_does_not_replace_a_trashed_document_by_a_fragment(world):
    documents = world.news(DAY, 2)
    world.insert(documents)
    world.hot.database.kept.insert_one(documents[0])
    world.hot.replace_one({"_id": documents[0]["_id"]}, {"publish_time": DAY})
    batch = RawBatch.from_documents([bson.encode(document) for document in documents])
    world.stores.hot_documents.copy_documents(world.hot.name, "kept", batch, {})
    assert raw(world.hot.database.kept.find()) == raw(documents)


def test_a_reconciliation_does_not_adopt_the_export_of_deleted_documents(site):
    site.add_orders(OLD_DAY, 3)
    with site.entered(), open_current_stores() as stores:
        plan = lifecycle.plan_dataset(stores, stores.policies.dataset("orders"), SITE_NOW, [Transition.HOT_TO_WARM])
        lifecycle.run_moves(stores, lifecycle.begin_moves(stores, plan), SITE_NOW, "test", tuple(MoveStep)[:-1])
    assert site.lake_keys()
    site.ok("delete", "orders", "--where", "_id <> 'newest'", "--yes")
    site.ok("reconcile")
    assert site.count("orders", "_id <> 'newest'") == 0


def test_an_older_warm_version_does_not_hide_the_exported_one(world):
    documents = world.news(days_ago(10), 3)
    world.insert(documents)
    world.run()
    documents[0]["publish_time"] = DAY
    world.insert(documents[:1])
    world.skip_warm()
    world.run()
    assert tiers(world) == [Tier.COLD, Tier.WARM]
    assert world.seen() == raw(documents)


def test_the_warm_copy_from_before_an_untier_does_not_return(site):
    site.set_policy(("{warm_to_cold", "{hot_to_warm: 1d, warm_to_cold"))
    orders = site.add_orders(OLD_DAY, 3)
    site.move("orders", "hot-to-warm")
    site.ok("untier", "orders")
    with site.mongo() as database:
        database.orders.delete_one({"_id": orders[0]["_id"]})
    site.set_policy()
    site.ok("untier", "orders", "--resume-tiering")
    site.ok(*RUN)
    assert site.count_hot() == 0
    assert site.count("orders", "_id <> 'newest'") == 2


def test_a_unit_past_its_retention_never_reaches_the_lake(world):
    world.skip_warm()
    world.insert(world.news(days_ago(3000), 2))
    world.run()
    assert tiers(world) == [Tier.WARM]


def test_a_lost_object_is_recovered_from_the_trash(site):
    site.add_orders(OLD_DAY, 5)
    site.ok(*RUN)
    site.destroy_object(*site.lake_keys())
    site.ok("reconcile")
    assert site.count("orders", "_id <> 'newest'") == 5


def test_moves_that_the_last_release_left_unfinished_are_completed(fresh_settings, tmp_path):
    site = OrdersInstallation.configured(fresh_settings, tmp_path)
    site.set_policy((" late: accept,", ""))  # that release does not know the value
    for number in range(8):
        site.add_orders(OLD_DAY + timedelta(days=number), 3)
    release = str(check_out("f1af5377"))
    with site.entered():
        environment = os.environ | {"PYTHONPATH": release}
    for words in (["-m", "tiering.cli", "install"], ["-c", LEAVE_UNFINISHED, SITE_NOW.isoformat(), release]):
        done = run_program([released_python(), *words], tmp_path, environment)
        assert done.returncode == 0, done.stderr
    with site.mongo() as database:  # of the unit whose hot documents are copied, but not yet removed
        assert database.orders.delete_one(make_order(OLD_DAY + timedelta(days=3), 0)).deleted_count == 1
    site.ok(*RUN)
    assert site.sql("SELECT tier, sum(row_count) FROM tiering.unit GROUP BY 1") == [("cold", 23)]
    assert site.count_hot() == 0
    assert site.count("orders", "_id <> 'newest'") == 23
    site.ok("fsck", "--deep", "--at", SITE_NOW)


def test_finishing_a_move_does_not_hold_its_journal_in_memory(world):
    world.insert(world.news(DAY, 2))
    (move_id,) = world.begin(Transition.HOT_TO_WARM)
    unit = lifecycle.run_move(world.stores, move_id, NOW, "test").unit
    for first in range(0, 600_000, 10_000):
        hashes = b"".join(number.to_bytes(16, "little") for number in range(first, first + 10_000))
        entry = {"unit": unit.name, "move": move_id, "ids": hashes}
        world.hot.database.tiering_moves.insert_many([entry | {"kind": kind} for kind in ("copied", "removed")])
    with world.stores.ledger.lease(move_id, "test") as record:
        details = DocumentDetails(has_unretired_source=True)
        unfinished = world.stores.ledger.advance_and_commit(record, State.COMMITTED, details=details)
        tracemalloc.start()
        try:
            retire_source(MoveContext(world.stores, world.dataset, unfinished, NOW, "test"))
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < 60e6

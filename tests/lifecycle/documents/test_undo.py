"""Documents stay in the trash after a move, byte for byte, and their unit can return to them."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import bson
import pytest

from tests.support.setups.document_dataset import open_news, raw
from tests.support.setups.table_dataset import NOW, days_ago
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.sweep import run_sweep
from tiering.lifecycle.undo.undo_unit import return_to_superseded, return_unit
from tiering.model import Span, State, Tier, Transition
from tiering.query.api import query
from tiering.stores.ledger.move_details import DocumentDetails

DAY = days_ago(300)
LATER = NOW + timedelta(days=30)
slow = pytest.mark.slow


@pytest.fixture
def world(request):
    with open_news(request.getfixturevalue(getattr(request, "param", "fresh_settings"))) as opened:
        yield opened


def moved(world, *transitions, day=DAY):
    articles = world.news(day, 20)
    world.insert(articles)
    for transition in transitions:
        world.run(transition)
    return articles


def undo(world):
    return return_unit(world.stores, world.dataset, DAY, NOW, "test", "a mistake")


def tier(world):
    record = world.stores.ledger.unit("news", DAY)
    return record.tier if record else Tier.HOT


def trash(world):
    """Count the documents of each trash collection."""
    databases = (world.hot.database, world.warm.database)
    return {n: d[n].count_documents({}) for d in databases for n in d.list_collection_names() if n.startswith("trash_")}


def expire(world):
    dataset = replace(world.dataset, policy=replace(world.dataset.policy, retention=Span(months=7)))
    return replace(world, dataset=dataset).run(Transition.EXPIRE)


def test_a_unit_whose_object_is_missing_returns_to_its_trash_byte_for_byte(world):
    strange = {"_id": {"k": 1.0}, "publish_time": DAY, "z": bson.Int64(1), "$a": {"b.c": -0.0}, "$sortKey": 1, "": "\0"}
    world.insert([strange])
    articles = [*moved(world, Transition.HOT_TO_WARM, Transition.WARM_TO_COLD), strange]
    stores = world.stores
    assert world.left(world.warm) == 0
    stores.objects.delete([stores.key(stores.ledger.unit("news", DAY).location)])
    assert [one.is_kept for one in run_sweep(stores, LATER, "test") if one.store == "documents"] == [True]
    assert return_to_superseded(stores, world.dataset, DAY, NOW, "test").recovered_count == 21
    assert world.seen() == raw(articles)


@slow
def test_the_moves_of_one_run_share_a_collection_that_is_dropped_with_the_last(world):
    days = [days_ago(days) for days in (300, 301, 302)]
    for day in days:
        moved(world, day=day)
    world.run(Transition.HOT_TO_WARM)
    assert trash(world) == {}, "within one database, the hot and warm collections are lost and restored together"
    world.run(Transition.WARM_TO_COLD)
    assert not run_sweep(world.stores, NOW + timedelta(hours=23), "test")
    assert list(trash(world).values()) == [60]
    world.stores.ledger.place_hold("news", days[1], "lawsuit", "counsel")
    run_sweep(world.stores, LATER, "test")
    assert list(trash(world).values()) == [20]
    world.stores.ledger.lift_hold("news", days[1], "settled", "counsel")
    run_sweep(world.stores, LATER, "test")
    assert trash(world) == {}


@slow
@pytest.mark.parametrize("world", ["fresh_settings", "fresh_two_database_settings"], indirect=True)
def test_every_move_is_undone_in_turn_and_can_be_made_again(world):
    articles = moved(world, Transition.HOT_TO_WARM, Transition.WARM_TO_COLD)
    expire(world)
    assert world.seen() == {}
    is_apart = not world.stores.is_one_database
    for wanted in (Tier.COLD, Tier.WARM, Tier.HOT)[: 2 + is_apart]:
        assert undo(world)
        assert (tier(world), world.seen()) == (wanted, raw(articles))
    assert undo(world) is None
    if is_apart:
        world.hot.delete_one({"_id": articles.pop()["_id"]})
    world.run(Transition.HOT_TO_WARM)
    run_sweep(world.stores, LATER, "test")
    assert (tier(world), world.seen()) == (Tier.WARM, raw(articles))
    world.run(Transition.WARM_TO_COLD)
    run_sweep(world.stores, LATER, "test")
    assert (tier(world), world.seen(), trash(world)) == (Tier.COLD, raw(articles), {})


@slow
def test_the_sweep_spares_warm_documents_whose_expiry_was_undone_until_they_expire_again(world):
    articles = moved(world, Transition.HOT_TO_WARM)
    expire(world)
    articles += (late := world.news(DAY, 2, first=100))
    world.insert(late)
    expire(world)
    assert (undo(world).late_count, world.seen()) == (2, raw(articles))
    run_sweep(world.stores, LATER, "test")
    assert world.seen() == raw(articles)
    world.run(Transition.MERGE)
    expire(world)
    run_sweep(world.stores, LATER, "test")
    assert world.left(world.warm) == 0
    world.insert(articles)
    world.run(Transition.MERGE)
    run_sweep(world.stores, LATER, "test")
    assert (tier(world), world.left(world.hot), world.seen()) == (Tier.WARM, 0, raw(articles))


@slow
@pytest.mark.parametrize(
    ("world", "is_cold"), [("fresh_settings", False), ("fresh_two_database_settings", True)], indirect=["world"]
)
def test_undoing_a_merge_gives_the_late_documents_back_and_keeps_newer_ones(world, is_cold):
    articles = moved(world, Transition.HOT_TO_WARM, *[Transition.WARM_TO_COLD][:is_cold])
    late = [{**article, "title": "wrong"} for article in articles[:3]] + world.news(DAY, 1, first=100)
    world.insert(late)
    world.run(Transition.MERGE)
    world.insert([{**articles[0], "title": "newer"}])
    if not is_cold:
        world.warm.update_one({"_id": articles[1]["_id"]}, {"$set": {"title": "updated in place"}})
    before = world.seen()

    assert undo(world).late_count == 4
    run_sweep(world.stores, LATER, "test")
    assert (world.seen(), world.left(world.hot)) == (before, 4)
    world.hot.delete_many({"publish_time": {"$lt": days_ago(1)}})
    assert world.seen() == raw(articles)


@slow
@pytest.mark.parametrize("world", ["fresh_two_database_settings"], indirect=True)
def test_a_unit_whose_warm_documents_are_lost_returns_to_the_hot_collection(world):
    articles = moved(world, Transition.HOT_TO_WARM)
    articles[0]["title"] = "corrected"
    world.insert(articles[:1])
    world.run(Transition.MERGE)
    for lose, at in (({"_id": articles[1]["_id"]}, NOW + timedelta(days=2)), ({}, LATER)):
        world.warm.delete_many(lose)
        assert all(one.is_kept for one in run_sweep(world.stores, at, "test") if one.location.startswith("hot:"))
    assert return_to_superseded(world.stores, world.dataset, DAY, NOW, "test").recovered_count == 20
    assert (tier(world), world.seen()) == (Tier.HOT, raw(articles))


@slow
def test_a_query_that_has_read_the_hot_collection_before_an_undo_starts_again(world):
    articles = moved(world, Transition.HOT_TO_WARM) + world.news(DAY, 3, first=100)
    world.insert(articles[-3:])
    world.run(Transition.MERGE)
    undone = []

    def undo_once(*_):
        undone[:] = undone or [undo(world)]

    assert query(world.stores, "SELECT _id FROM news", progress=undo_once).num_rows == len(articles) + 1
    assert undone[0].late_count == 3


@slow
def test_retiring_a_source_again_loses_no_trash(world):
    articles = moved(world, Transition.HOT_TO_WARM, Transition.WARM_TO_COLD)
    world.warm.insert_many(articles[:5])  # as if the run had been killed after removing the others
    (move,) = [
        m for m in world.stores.ledger.moves("news", [State.COMMITTED]) if m.transition is Transition.WARM_TO_COLD
    ]
    world.stores.ledger.advance_and_commit(move, State.COMMITTED, details=DocumentDetails(has_unretired_source=True))
    assert [one.is_kept for one in run_sweep(world.stores, LATER, "test") if one.store == "documents"] == [True]
    assert lifecycle.finish_interrupted_moves(world.stores, world.dataset, NOW, "next") == 1
    assert (world.left(world.warm), list(trash(world).values())) == (0, [20])

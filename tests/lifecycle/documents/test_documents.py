"""The lifecycle of documents on a real server: each is seen once and unchanged, despite concurrent writes."""

from __future__ import annotations

import random
import threading
from collections import Counter
from collections.abc import Iterator
from datetime import timedelta

import pytest

from tests.support.seeds import choose_seed
from tests.support.setups.document_dataset import InstalledCollection, open_news, raw
from tests.support.setups.table_dataset import NOW, days_ago
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.planning.survey import survey_dataset
from tiering.lifecycle.retention import unusual_expiry
from tiering.lifecycle.runs.direct_steps import prepare_dataset
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Span, State, Tier, Transition
from tiering.policy.spans import add_span, unit_bounds
from tiering.settings import Settings
from tiering.stores.ledger.move_details import DocumentDetails

STEPS = tuple(MoveStep)
TWO_DATABASES = pytest.mark.parametrize("world", ["fresh_two_database_settings"], indirect=True)


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledCollection]:
    name = getattr(request, "param", "fresh_settings")
    with open_news(request.getfixturevalue(name)) as opened:
        yield opened


@pytest.mark.slow
def test_every_document_is_seen_once_and_unchanged_at_every_step(world: InstalledCollection) -> None:
    everything = [d for days in (0, 3, 300) for d in world.news(days_ago(days), 200)]
    world.insert(everything)
    expected = raw(everything)
    assert world.seen() == expected
    for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
        moves = world.begin(transition)
        assert moves, transition
        for move_id in moves:
            for step in STEPS:
                lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
                assert world.seen() == expected, (transition, step)
    assert world.left(world.hot) == 200
    assert world.left(world.warm) == 200
    assert [r.tier for r in world.stores.ledger.units("news")] == [Tier.COLD, Tier.WARM]


@pytest.mark.slow
@TWO_DATABASES
def test_documents_changed_during_the_copy_stay_and_supersede_it(world: InstalledCollection) -> None:
    articles = world.news(days_ago(300), 300)
    world.insert(articles)
    seed = choose_seed()
    for transition, collection in ((Transition.HOT_TO_WARM, world.hot), (Transition.WARM_TO_COLD, world.warm)):
        changed = random.Random(seed).sample(articles, 40)
        for move_id in world.begin(transition):
            for step in STEPS[:3]:
                lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
            for article in changed:
                article["title"] = f"changed during {transition}"
                collection.replace_one({"_id": article["_id"]}, article)
            assert world.seen() == raw(articles)
            for step in STEPS[3:]:
                lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
            assert world.seen() == raw(articles)
        assert world.left(collection) == 40, "the changed ones stay"
        assert [r.state for r in world.run(Transition.MERGE)] == [State.COMMITTED]
        assert world.left(collection) == 0
        assert world.seen() == raw(articles)


@pytest.mark.slow
def test_documents_deleted_during_the_copy_do_not_come_back(world: InstalledCollection) -> None:
    articles = world.news(days_ago(300), 100)
    world.insert(articles)
    for transition, collection in ((Transition.HOT_TO_WARM, world.hot), (Transition.WARM_TO_COLD, world.warm)):
        (move_id,) = world.begin(transition)
        for step in STEPS[:4]:
            lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
        gone = articles.pop()
        collection.delete_one({"_id": gone["_id"]})
        moved = articles[0]
        moved["publish_time"] += timedelta(days=299)
        collection.replace_one({"_id": moved["_id"]}, moved)
        lifecycle.run_moves(world.stores, [move_id], NOW, "test", [MoveStep.COMMIT])
        seen = world.seen()
        assert raw([gone]).keys().isdisjoint(seen)
        if transition is Transition.HOT_TO_WARM:
            assert seen == raw(articles)
        articles[0]["publish_time"] -= timedelta(days=299)
        collection.delete_many({"_id": moved["_id"]})
        world.insert([moved])
        world.run(Transition.MERGE)
        assert world.seen() == raw(articles)


@pytest.mark.slow
@TWO_DATABASES
def test_late_documents_are_visible_immediately_and_merged(world: InstalledCollection) -> None:
    articles = world.news(days_ago(300), 100)
    world.insert(articles)
    world.run(Transition.HOT_TO_WARM)
    for number, transition in enumerate((None, Transition.WARM_TO_COLD), start=1):
        if transition:
            world.run(transition)
        late = world.news(days_ago(300), 20, seed=7, first=1000 * number)
        articles[number]["title"] = "a newer word"
        world.insert([*late, articles[number]])
        articles += late
        assert world.seen() == raw(articles)
        (receipt,) = world.run(Transition.MERGE)
        assert receipt.row_count == len(articles)
        assert world.left(world.hot) == 0
        assert world.seen() == raw(articles)
        assert world.run(Transition.MERGE) == []


def test_next_run_retires_the_source_after_a_crash(world: InstalledCollection) -> None:
    articles = world.news(days_ago(3), 100)
    world.insert(articles)
    (move_id,) = world.begin(Transition.HOT_TO_WARM)
    for step in STEPS:
        lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
    record = world.stores.ledger.read_move(move_id)
    with world.stores.ledger.lease(move_id, "test") as leased:
        world.stores.ledger.advance_and_commit(
            leased, State.COMMITTED, details=DocumentDetails(has_unretired_source=True)
        )
    world.insert(articles[:50])
    assert record.state is State.COMMITTED
    assert world.seen() == raw(articles)
    with world.stores.ledger.lease(move_id, "a run that is still alive"):
        prepare_dataset(world.stores, world.dataset.name, NOW, "a run beside it")
    assert world.left(world.hot) == 50
    assert lifecycle.finish_interrupted_moves(world.stores, world.dataset, NOW, "next") == 1
    assert world.left(world.hot) == 0
    assert world.seen() == raw(articles)
    assert lifecycle.finish_interrupted_moves(world.stores, world.dataset, NOW, "next") == 0


@pytest.mark.slow
@TWO_DATABASES
def test_expired_documents_are_hidden_immediately_and_destroyed_after_the_undo_window(
    world: InstalledCollection,
) -> None:
    old = world.news(days_ago(5 * 365 + 10), 50)
    older = world.news(days_ago(5 * 365 + 11), 50)
    world.insert([*old, *older])
    world.run(Transition.HOT_TO_WARM)
    world.stores.ledger.place_hold("news", days_ago(5 * 365 + 11), "lawsuit", "counsel")
    world.run(Transition.EXPIRE)
    assert raw(old).keys().isdisjoint(world.seen())
    assert raw(older).items() <= world.seen().items()
    late = world.news(days_ago(5 * 365 + 10), 5, seed=9, first=900)
    world.insert(late)
    world.run(Transition.EXPIRE)
    assert raw(late).keys().isdisjoint(world.seen())
    assert world.left(world.warm) == 100
    unusual_expiry.accept_expiries(world.stores, world.dataset, "test")  # the documents arrived past their retention
    run_sweep(world.stores, add_span(NOW, world.stores.policies.undo_window) + timedelta(minutes=1), "test")
    assert world.left(world.warm) == 50, "the held unit's documents remain"
    world.stores.ledger.lift_hold("news", days_ago(5 * 365 + 11), "settled", "counsel")  # it also kept the unit's trash
    run_sweep(world.stores, add_span(NOW, world.stores.policies.undo_window) + timedelta(minutes=1), "test")
    names = world.stores.hot_documents.collections()
    assert not [name for name in names if name.startswith("trash_")]


@pytest.mark.slow
def test_concurrent_updates_lose_nothing(world: InstalledCollection) -> None:
    seed = choose_seed()
    articles = {d["_id"]: d for d in world.news(days_ago(300), 400, seed=seed)}
    world.insert(list(articles.values()))
    stop = threading.Event()
    dice = random.Random(seed)

    def update() -> None:
        """Update documents where they are: in hot, else in warm, else as a late write."""
        while not stop.wait(0.005):
            article = articles[dice.choice(list(articles))]
            # Some generated scores have the wrong type. A merge of only such documents would be quarantined.
            fresh = {**article, "title": f"{dice.random()}", "sentiment_score": 0.5}
            for collection in (world.hot, world.warm):
                if collection.replace_one({"_id": article["_id"]}, fresh).modified_count:
                    break
            else:
                world.hot.insert_one(fresh)
            articles[article["_id"]] = fresh

    thread = threading.Thread(target=update)
    thread.start()
    try:
        for _ in range(3):
            world.run()
    finally:
        stop.set()
        thread.join()
    assert world.seen() == raw(list(articles.values()))
    while world.run():
        assert world.seen() == raw(list(articles.values()))
    assert world.left(world.hot) == world.left(world.warm) == 0


@pytest.mark.slow
@pytest.mark.parametrize("unit", [Span(hours=4), Span(days=1), Span(months=1)], ids=str)
def test_long_history_is_counted_exactly_for_any_unit_length(fresh_settings: Settings, unit: Span) -> None:
    seed = choose_seed()
    dice = random.Random(seed)
    times = [days_ago(dice.choice((40, 900))) + timedelta(seconds=dice.randrange(35 * 86_400)) for _ in range(300)]
    with open_news(fresh_settings, unit=unit) as world:
        world.insert([{"_id": number, "publish_time": at} for number, at in enumerate(times)])
        residences, _ = survey_dataset(world.stores, world.dataset)
    expected = Counter(unit_bounds(at, unit)[0] for at in [*times, NOW])  # includes the anchor
    assert {home.unit.begin: home.row_count for home in residences} == expected

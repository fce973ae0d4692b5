"""Race conditions between changes to documents and the moves of their own and other units."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from tests.support.setups.document_dataset import ANCHOR, InstalledCollection, open_news, raw
from tests.support.setups.table_dataset import NOW, days_ago
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.documents import locations
from tiering.lifecycle.documents.warm_to_cold import DocumentWarmToCold
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep import run_sweep
from tiering.model import State, Tier, Transition
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.ledger.move_details import DocumentDetails

STEPS = tuple(MoveStep)


@pytest.fixture
def world(fresh_settings: Settings) -> Iterator[InstalledCollection]:
    with open_news(fresh_settings) as opened:
        yield opened


def unsettled(world: InstalledCollection, move_id: int) -> None:
    """Simulate a crash after a committed move's source was retired but before that was recorded."""
    with world.stores.ledger.lease(move_id, "died") as leased:
        world.stores.ledger.advance_and_commit(
            leased, State.COMMITTED, details=DocumentDetails(has_unretired_source=True)
        )


@pytest.mark.slow
def test_retiring_an_old_merge_removes_nothing_from_its_unit_once_that_is_cold(
    world: InstalledCollection,
) -> None:
    articles = world.news(days_ago(300), 20)
    world.insert(articles)
    world.run(Transition.HOT_TO_WARM)
    articles += (late := world.news(days_ago(300), 3, first=100))
    world.insert(late)
    (merge,) = world.begin(Transition.MERGE)
    lifecycle.run_move(world.stores, merge, NOW, "test")
    unsettled(world, merge)
    # Another scheduler has already checked for unretired sources, and now moves the unit on.
    (move_id,) = world.begin(Transition.WARM_TO_COLD)
    for step in STEPS[:3]:
        lifecycle.run_moves(world.stores, [move_id], NOW, "second", [step])
    assert world.stores.ledger.read_move(merge).documents.has_unretired_source is None, (
        "retired before the unit moves on"
    )
    unsettled(world, merge)
    articles[0]["title"] = "changed in the warm collection while it was copied"
    world.warm.replace_one({"_id": articles[0]["_id"]}, articles[0])
    for step in STEPS[3:]:
        lifecycle.run_moves(world.stores, [move_id], NOW, "second", [step])
    assert world.seen() == raw(articles)
    lifecycle.finish_interrupted_moves(world.stores, world.dataset, NOW, "third")
    assert world.seen() == raw(articles)


@pytest.mark.slow
def test_merge_waits_until_the_previous_source_is_retired(world: InstalledCollection) -> None:
    articles = world.news(days_ago(300), 5)
    world.insert(articles)
    world.run(Transition.HOT_TO_WARM)
    (first,) = world.begin(Transition.WARM_TO_COLD)
    for step in STEPS[:4]:
        lifecycle.run_moves(world.stores, [first], NOW, "first", [step])
    with world.stores.ledger.lease(first, "first") as leased:
        DocumentWarmToCold().commit(MoveContext(world.stores, world.dataset, leased, NOW, "first"))
    articles[0]["title"] = "newer"
    world.insert(articles[:1])
    assert [r.state for r in world.run(Transition.MERGE)] == [State.COMMITTED]
    assert world.seen() == raw(articles), "no older version may reappear"
    assert world.left(world.hot) == world.left(world.warm) == 0


@pytest.mark.slow
def test_hot_version_wins_over_warm_and_cold_after_the_merge(world: InstalledCollection) -> None:
    articles = world.news(days_ago(300), 5)
    world.insert(articles)
    world.run(Transition.HOT_TO_WARM)
    (move_id,) = world.begin(Transition.WARM_TO_COLD)
    for step in STEPS[:4]:
        lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
    world.warm.replace_one({"_id": articles[0]["_id"]}, {**articles[0], "title": "changed while it was copied"})
    lifecycle.run_moves(world.stores, [move_id], NOW, "test", [MoveStep.COMMIT])
    articles[0]["title"] = "and written anew by an application that only knows the hot collection"
    world.insert(articles[:1])
    assert world.seen() == raw(articles)
    (merge,) = world.begin(Transition.MERGE)
    for step in STEPS:
        lifecycle.run_moves(world.stores, [merge], NOW, "test", [step])
        assert world.seen() == raw(articles), step
    assert world.left(world.hot) == world.left(world.warm) == 0


@pytest.mark.slow
def test_documents_locked_by_a_killed_run_are_not_treated_as_removed(world: InstalledCollection) -> None:
    articles = world.news(days_ago(300), 5)
    world.insert(articles)
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.WARM_TO_COLD)
    world.warm.insert_one({**articles[0], "title": "changed while it was copied"})
    articles[0]["title"] = "newer"
    world.insert(articles[:1])
    (merge,) = world.begin(Transition.MERGE)
    for step in STEPS[:2]:
        lifecycle.run_moves(world.stores, [merge], NOW, "test", [step])
    with world.warm.database.client.start_session() as session:
        session.start_transaction()
        world.warm.delete_one({"_id": articles[0]["_id"]}, session=session)
        with pytest.raises(errors.CommitConflict):
            lifecycle.run_moves(world.stores, [merge], NOW, "test", [MoveStep.COPY])
        assert world.seen() == raw(articles)
        session.abort_transaction()
    assert lifecycle.run_move(world.stores, merge, NOW, "test").state is State.COMMITTED
    assert world.seen() == raw(articles)
    assert world.left(world.hot) == world.left(world.warm) == 0


class Stalled:
    """A collection whose reader is overtaken by other runs after the first batch."""

    def __init__(self, inner: Any, meanwhile: Any) -> None:
        self._inner = inner
        self._meanwhile = meanwhile

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def read(self, *args: Any) -> Iterator[Any]:
        for batch in self._inner.read(*args):
            self._meanwhile()
            yield batch


@pytest.mark.slow
@pytest.mark.parametrize("transition", [Transition.MERGE, Transition.HOT_TO_WARM])
def test_slow_run_does_not_overwrite_a_newer_version_in_another_unit(
    world: InstalledCollection, transition: Transition
) -> None:
    here, there = world.news(days_ago(20), 3), world.news(days_ago(19), 3)
    world.insert([*here, *there])
    if transition is Transition.MERGE:
        world.run(Transition.HOT_TO_WARM)
        late = world.news(days_ago(20), 2, first=50)
        world.insert(late)
        here += late
    slow = world.begin(transition)[0]
    for step in STEPS[:2]:
        lifecycle.run_moves(world.stores, [slow], NOW, "slow", [step])
    wanderer = here[-1]

    def overtake() -> None:
        """Give a document that was just read the time of another unit, and let another run move it there."""
        wanderer["publish_time"] += timedelta(days=1)
        world.hot.replace_one({"_id": wanderer["_id"]}, wanderer)
        if transition is Transition.MERGE:
            (other,) = [
                i for i in world.begin(transition) if world.stores.ledger.read_move(i).unit.begin == days_ago(19)
            ]
        else:
            (other,) = [i for i in world.begin(transition) if i != slow]
        lifecycle.run_move(world.stores, other, NOW, "quick")
        assert world.seen() == raw([*here, *there])

    both = Stalled(world.stores.hot_documents, overtake), world.stores.warm_documents
    stalled = replace(world.stores, open_documents=lambda: both)
    lifecycle.run_moves(stalled, [slow], NOW, "slow", [MoveStep.COPY])
    assert world.seen() == raw([*here, *there])
    for step in STEPS[3:]:
        lifecycle.run_moves(world.stores, [slow], NOW, "slow", [step])
    while world.run():
        assert world.seen() == raw([*here, *there])
    assert world.seen() == raw([*here, *there])
    assert {r.tier for r in world.stores.ledger.units("news")} == {Tier.WARM}


def test_document_that_left_for_another_unit_does_not_block_the_first(world: InstalledCollection) -> None:
    here = world.news(days_ago(20), 3)
    there = world.news(days_ago(19), 3)
    world.insert([*here, *there])
    first, second = world.begin(Transition.HOT_TO_WARM)
    for step in STEPS[:3]:
        lifecycle.run_moves(world.stores, [first], NOW, "first", [step])
    here[0]["publish_time"] += timedelta(days=1)
    world.hot.replace_one({"_id": here[0]["_id"]}, here[0])
    assert lifecycle.run_move(world.stores, second, NOW, "second").state is State.COMMITTED
    assert world.seen() == raw([*here, *there])
    assert lifecycle.run_move(world.stores, first, NOW, "first").state is State.COMMITTED
    assert world.seen() == raw([*here, *there])
    assert world.left(world.hot) == 0
    assert locations.warm_collection(world.stores, world.dataset).count(world.stores.ledger.read_move(first).unit) == 2


@pytest.mark.slow
def test_document_that_moved_to_another_unit_is_visible_only_there(world: InstalledCollection) -> None:
    """The old version goes cold while the new one is hot. In the end both are cold, and lake readers see one."""
    first = world.news(days_ago(300), 40)
    second = world.news(days_ago(290), 10)
    moved = first[3]
    alone = world.news(days_ago(310), 1)[0] | {"sentiment_score": 0.5}  # with only a text, its unit is quarantined
    world.insert([*first, *second, alone])
    world.run(Transition.HOT_TO_WARM)
    for article in (moved, alone):  # the date is corrected by a new write while the old version is warm
        article["publish_time"] = days_ago(1) + timedelta(hours=1)
        article["title"] = "with its right date"
        world.insert([article])
    everything = raw([*first, *second, alone])
    assert world.seen() == everything
    assert {receipt.state for receipt in world.run(Transition.WARM_TO_COLD)} == {State.COMMITTED}
    assert world.seen() == everything
    of_the_day = f"SELECT count(*) AS n FROM news WHERE publish_time < TIMESTAMPTZ '{days_ago(299)}'"
    assert query(world.stores, of_the_day).to_pylist() == [{"n": 39}], "the old version is hidden too"
    later = NOW + timedelta(days=400)
    world.hot.update_one({"_id": ANCHOR}, {"$set": {"publish_time": later}})
    merged = world.run(Transition.MERGE, at=later)
    assert [receipt.state for receipt in merged] == [State.COMMITTED] * 2
    assert world.seen() == everything
    for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
        assert {receipt.state for receipt in world.run(transition, at=later)} == {State.COMMITTED}
    assert world.seen() == everything
    assert world.run(Transition.MERGE, at=later) == []
    in_lake = world.stores.lake.files("news")
    assert sum(file.row_count for file in in_lake) == len(everything), "no reader of the lake sees it twice"
    run_sweep(world.stores, later, "test")
    assert run_fsck(world.stores, later, deep=True).findings == ()


@pytest.mark.slow
def test_document_that_moved_to_the_start_of_the_next_unit_has_left_its_own(world: InstalledCollection) -> None:
    """Its old version goes cold while the new one is hot, and must not reappear when that is deleted."""
    moved, *others = world.news(days_ago(300), 3)
    world.insert([moved, *others])
    world.run(Transition.HOT_TO_WARM)
    moved["publish_time"] = days_ago(299)
    world.insert([moved])
    assert [receipt.state for receipt in world.run(Transition.WARM_TO_COLD)] == [State.COMMITTED]
    assert world.seen() == raw([moved, *others])
    assert world.hot.delete_one({"_id": moved["_id"]}).deleted_count == 1
    assert world.seen() == raw(others)
    world.run(Transition.MERGE)
    assert sum(file.row_count for file in world.stores.lake.files("news")) == len(others)

"""Read-ahead and write-behind keep the order, lose nothing, and leave no write in flight after an early exit."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator

import pytest

from tests.support.setups.document_dataset import InstalledCollection, open_documents, raw
from tests.support.setups.table_dataset import NOW, days_ago
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.documents import collections
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State, Transition
from tiering.settings import Settings
from tiering.stores.bson.batches import RawBatch
from tiering.stores.pipe import map_in_background, read_ahead


@pytest.fixture
def world(fresh_settings: Settings) -> Iterator[InstalledCollection]:
    with open_documents(fresh_settings) as opened:
        yield opened


def batches_of(world: InstalledCollection, count: int, each: int) -> list[RawBatch]:
    articles = world.news(days_ago(300), count * each)
    world.insert(articles)
    bodies = [body for (body,) in raw(articles).values()]
    return [RawBatch.from_documents(bodies[i : i + each]) for i in range(0, len(bodies), each)]


def sealed(world: InstalledCollection) -> MoveContext:
    """Lease the due move as a step does, for the duration of a test."""
    (move_id,) = world.begin(Transition.HOT_TO_WARM)
    lifecycle.run_moves(world.stores, [move_id], NOW, "test", [MoveStep.SEAL])
    with world.stores.ledger.lease(move_id, "test") as record:
        return MoveContext(world.stores, world.dataset, record, NOW, "test")


def writing(work: MoveContext) -> Callable[[RawBatch], RawBatch]:
    return lambda batch: collections.write_documents(work, collections.warm_collection_of(work), batch)


def test_source_is_prefetched_by_exactly_one_batch() -> None:
    taken = []
    third = threading.Event()

    def source() -> Iterator[RawBatch]:
        for number in range(4):
            taken.append(number)
            if number == 2:
                third.set()
            yield RawBatch.from_documents([b"\5\0\0\0\0"] * (number + 1))

    passed = read_ahead(source())
    assert len(next(passed)) == 1
    assert len(next(passed)) == 2
    assert third.wait(10), "the next batch is read while this one is in use"
    assert taken == [0, 1, 2]
    assert [len(batch) for batch in passed] == [3, 4]


def test_two_sources_are_read_concurrently_and_completely() -> None:
    both = threading.Barrier(2, timeout=10)

    def source(*items: int) -> Iterator[int]:
        both.wait()  # the barrier breaks unless both are read at the same time
        yield from items

    assert sorted(read_ahead(source(1, 3, 5, 7), source(2))) == [1, 2, 3, 5, 7]


def test_lanes_run_concurrently_keep_the_order_and_stop_after_an_error() -> None:
    together = threading.Barrier(3, timeout=60)
    started = []

    def process(number: int) -> int:
        started.append(number)
        if number < 3:
            together.wait()
        return 12 // (4 - number)

    results = map_in_background(process, range(100), lanes=3)
    assert [next(results) for _ in range(4)] == [3, 4, 6, 12]
    with pytest.raises(ZeroDivisionError):
        next(results)
    assert sorted(started) == list(range(7))


def test_source_error_is_raised_in_place_of_its_batch() -> None:
    def source() -> Iterator[RawBatch]:
        yield RawBatch.from_documents([b"\5\0\0\0\0"])
        raise errors.StoreUnavailable("read", "news", "gone")

    passed = read_ahead(source())
    assert len(next(passed)) == 1
    with pytest.raises(errors.StoreUnavailable):
        next(passed)


@pytest.mark.slow
def test_no_write_is_in_flight_after_an_early_exit(world: InstalledCollection) -> None:
    batches = batches_of(world, 3, 200)
    work = sealed(world)
    with world.stores.ledger.lease(work.record.move_id, "test") as record:
        work = work.with_record(record)

        def source() -> Iterator[RawBatch]:
            yield batches[0]
            yield batches[1]
            raise errors.StoreUnavailable("read", "news", "gone")

        with pytest.raises(errors.StoreUnavailable):
            list(map_in_background(writing(work), source()))
        assert world.warm.count_documents({}) == 400, "the write in flight finished, and no other started"


@pytest.mark.slow
def test_run_that_lost_its_lease_stops_writing(world: InstalledCollection) -> None:
    batches = batches_of(world, 3, 50)
    work = sealed(world)
    with world.stores.ledger.lease(work.record.move_id, "another"), pytest.raises(errors.LeaseHeld):
        list(map_in_background(writing(work), batches))
    assert world.warm.count_documents({}) == 0


@pytest.mark.slow
def test_all_batches_are_written_in_order(world: InstalledCollection) -> None:
    batches = batches_of(world, 5, 40)
    work = sealed(world)
    with world.stores.ledger.lease(work.record.move_id, "test") as record:
        written = list(map_in_background(writing(work.with_record(record)), read_ahead(batches)))
    assert [batch.documents() for batch in written] == [batch.documents() for batch in batches]
    assert lifecycle.run_move(world.stores, work.record.move_id, NOW, "test").state is State.COMMITTED
    assert world.left(world.hot) == 0

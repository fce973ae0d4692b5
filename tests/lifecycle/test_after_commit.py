"""Races after a commit: retiring the source, and the sweep against holds, readers and late runs."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.lifecycle.few_datasets import ONE, TWO, open_bars, prepared_bars
from tests.lifecycle.store_failures import assert_clear, with_settings
from tests.support.fakes import Tripwire, wired
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.lake.lake_file import open_lake_file
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep import SweepResult, run_sweep
from tiering.lifecycle.tables import hot_to_warm as handover
from tiering.model import State, Transition
from tiering.policy.spans import add_span
from tiering.settings import Settings
from tiering.stores.ledger.records import TrashRecord, UnitRecord
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, fetch


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request) as opened:
        yield opened


@pytest.fixture
def two(fresh_two_database_settings: Settings) -> Iterator[InstalledTable]:
    """A fixture with separate hot and warm databases."""
    with open_bars(fresh_two_database_settings) as opened:
        yield opened


def after_window(world: InstalledTable, since: datetime | None = None) -> datetime:
    """Return the first minute in which a sweep may destroy what was superseded at `since`.

    The default is the wall clock, because Iceberg snapshots have their real age whatever the run's `now` was.
    """
    return add_span(since or datetime.now(UTC), world.stores.policies.undo_window) + timedelta(minutes=1)


def waiting(world: InstalledTable) -> list[TrashRecord]:
    return world.stores.ledger.trash(world.dataset.name)


# --- holds during a sweep ---------------------------------------------------------------------------------------


def superseded(world: InstalledTable, store: str) -> datetime:
    """Supersede one copy in a store, so that it waits for the sweep, and return the start of its unit."""
    day = days_ago(3660 if store == "lake" else 30)
    world.insert_day(day)
    world.insert_day(days_ago(0))
    if store == "lake":
        earlier = world.now - timedelta(days=3 * 365)
        world.run(Transition.HOT_TO_WARM, at=earlier)
        world.run(Transition.WARM_TO_COLD, at=earlier)
        run_sweep(world.stores, after_window(world, earlier), "test")
        world.run(Transition.EXPIRE)
    else:
        world.run(Transition.HOT_TO_WARM)
        world.run(Transition.COMPRESS if store == "warm" else Transition.MERGE)
    assert {item.store for item in waiting(world)} == {store}
    return day


def is_there(world: InstalledTable, item: TrashRecord) -> bool:
    if item.store == "lake":
        return any(world.stores.location(found.key) == item.location for found in world.stores.objects.list("lake/"))
    database = world.stores.hot if item.store == "hot" else world.stores.warm
    with database.transaction("look for", item.location) as connection:
        return partitions.relation_exists(connection, item.location)


def sweep_struck(
    world: InstalledTable, call: str, strike: Callable[[], None], *, at: int = 1, after: bool
) -> list[SweepResult]:
    """Run a sweep, and call `strike` at the `at`-th store call with the given name."""
    wire = Tripwire(strike)
    wire.arm(at, after=after, name=("", call))
    swept = run_sweep(wired(world.stores, wire), after_window(world), "test")
    assert wire.struck, wire.names
    return swept


@pytest.mark.slow
@pytest.mark.parametrize(("world", "store"), [(ONE, "warm"), (ONE, "lake"), (TWO, "hot")], indirect=["world"])
def test_hold_placed_between_listing_and_destruction_is_respected(world: InstalledTable, store: str) -> None:
    day = superseded(world, store)
    (item,) = waiting(world)

    def hold() -> None:
        world.stores.ledger.place_hold(world.dataset.name, day, "case 7", "counsel")

    # The sweep has listed holds and trash, and has destroyed nothing yet.
    swept = sweep_struck(world, "warm.commit list trash of", hold, after=True)
    assert item.location not in {one.location for one in swept}
    assert waiting(world) == [item]
    assert is_there(world, item)

    world.stores.ledger.lift_hold(world.dataset.name, day, "settled", "counsel")
    assert item.location in {one.location for one in run_sweep(world.stores, after_window(world), "test")}
    assert not is_there(world, item)
    assert waiting(world) == []


@pytest.mark.slow
def test_a_hold_placed_while_a_copy_is_being_destroyed_waits_until_it_is_gone(world: InstalledTable) -> None:
    superseded(world, "lake")
    (item,) = waiting(world)
    refused: list[errors.TieringError] = []
    placing = threading.Thread(
        target=world.stores.ledger.place_hold, args=(world.dataset.name, None, "case 7", "counsel")
    )

    def try_to_hold() -> None:
        with (
            pytest.raises(errors.CommitConflict) as caught,
            world.stores.warm.transaction("hold", "a dataset", lock_timeout_ms=50) as connection,
        ):
            execute(
                connection, "INSERT INTO tiering.hold (dataset, reason, placed_by) VALUES ('market_bars', 'x', 'x')"
            )
        refused.append(caught.value)
        placing.start()

    # An earlier call deletes the leftovers of crashed runs, which holds do not cover.
    swept = sweep_struck(world, "objects.delete", try_to_hold, at=2, after=False)
    assert item.location in {one.location for one in swept}
    placing.join()
    assert refused
    assert not is_there(world, item)
    with world.stores.warm.transaction("look", "at the trail") as connection:
        told = fetch(connection, "SELECT action FROM tiering.audit ORDER BY audit_id DESC LIMIT 2")
    assert told == [("hold",), ("reclaim",)]


# --- retiring the source ----------------------------------------------------------------------------------------


def verified(world: InstalledTable, days: int) -> int:
    """Run one unit's move to warm up to, but not including, its commit."""
    world.insert_day(days_ago(days))
    (move_id,) = world.begin(Transition.HOT_TO_WARM)
    for step in (MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY, MoveStep.VERIFY):
        lifecycle.run_moves(world.stores, [move_id], world.now, "test", [step])
    return move_id


@pytest.mark.slow
def test_conflict_while_retiring_the_source_does_not_repeat_the_commit(two: InstalledTable) -> None:
    two.insert_day(days_ago(0))
    move_id = verified(two, 30)
    rows = two.rows()

    def conflict() -> None:
        raise errors.CommitConflict("settle", "a unit", "a reader is in the way")

    wire = Tripwire(conflict)
    wire.arm(1, name=("", "hot.begin settle"))
    (committed,) = lifecycle.run_moves(wired(two.stores, wire), [move_id], two.now, "test", [MoveStep.COMMIT])
    assert committed.record.state is State.COMMITTED
    assert wire.names.count("warm.begin commit") == 1
    assert wire.names.count("hot.begin settle") == 2
    with two.stores.hot.transaction("look", "sealed") as connection:
        assert partitions.list_partitions(connection, two.dataset, partitions.sealed_parent(two.dataset.name)) == []
    assert two.rows() == rows


@pytest.mark.slow
def test_crash_recovery_takes_one_query_however_many_moves_were_committed(two: InstalledTable) -> None:
    two.insert_day(days_ago(0))
    statements = []
    for days in ([30], [31, 32]):
        for day in days:
            two.insert_day(days_ago(day), symbols=1, minutes=1)
        two.run(Transition.HOT_TO_WARM)
        wire = Tripwire(statements=True)
        wire.arm(None)
        assert lifecycle.finish_interrupted_moves(wired(two.stores, wire), two.dataset, two.now, "next") == 0
        statements.append(len(wire.calls))
    assert statements[0] == statements[1]


@pytest.mark.slow
@pytest.mark.parametrize("at", [1, 2, 3])
def test_two_movers_retire_the_same_source_concurrently(two: InstalledTable, at: int) -> None:
    """The second runs after each statement of the first, and either times out on the lock or finds the work done."""
    two.insert_day(days_ago(0))
    move_id = verified(two, 30)
    with two.stores.ledger.lease(move_id, "first") as leased:
        work = MoveContext(two.stores, two.dataset, leased, two.now, "first")
        committed = handover.TableHotToWarm().commit(work)
    met: list[errors.TieringError | None] = []

    def second() -> None:
        try:
            handover.retire_source(work.with_record(committed))
            met.append(None)
        except errors.CommitConflict as exc:
            met.append(exc)

    wire = Tripwire(second, statements=True)
    wire.arm(at, after=True, name=("", "hot.execute"))
    handover.retire_source(MoveContext(wired(two.stores, wire), two.dataset, committed, two.now, "first"))
    assert len(met) == 1
    handover.retire_source(work.with_record(committed))
    with two.stores.hot.transaction("look", "sealed") as connection:
        assert partitions.list_partitions(connection, two.dataset, partitions.sealed_parent(two.dataset.name)) == []
        assert partitions.relation_exists(connection, partitions.trash_table(committed.unit, move_id, "hot"))


# --- sweeping ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_undo_window_counts_from_the_run_that_commits(world: InstalledTable) -> None:
    """A run planned the move long ago and crashed. The old copy is superseded only when the move commits."""
    world.insert_day(days_ago(30))
    world.insert_day(days_ago(0))
    world.run(Transition.HOT_TO_WARM)
    (move_id,) = world.begin(Transition.COMPRESS)
    lifecycle.run_moves(world.stores, [move_id], world.now, "died", [MoveStep.SEAL])
    late = world.now + timedelta(days=40)
    assert lifecycle.run_move(world.stores, move_id, late, "late").state is State.COMMITTED
    assert [item.trashed_at for item in waiting(world)] == [late]
    assert run_sweep(world.stores, late + timedelta(minutes=1), "test") == []
    assert run_sweep(world.stores, after_window(world, late), "test")


@pytest.mark.slow
def test_table_locked_by_a_reader_does_not_stop_the_sweep(world: InstalledTable) -> None:
    for days in (30, 31, 0):
        world.insert_day(days_ago(days))
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.COMPRESS)
    read = waiting(world)[0]
    with world.stores.warm.transaction("read", read.location) as connection:
        fetch(connection, f"SELECT count(*) FROM {read.location}")
        with pytest.raises(errors.CommitConflict):
            run_sweep(world.stores, after_window(world), "test")
        assert waiting(world) == [read]
    assert [swept.location for swept in run_sweep(world.stores, after_window(world), "test")] == [read.location]


@pytest.mark.slow
def test_bucket_other_than_the_one_in_the_ledger_is_rejected(world: InstalledTable) -> None:
    """A location in another bucket is never treated as a key in this one, and nothing is recorded as destroyed."""
    superseded(world, "lake")
    (item,) = waiting(world)
    other = world.settings.backup_bucket
    with with_settings(world, world.settings, lake_bucket=other) as stores:
        with pytest.raises(errors.NotFound) as caught:
            run_sweep(stores, after_window(world), "test")
        assert_clear(caught.value, item.location, other, "TIERING_LAKE_BUCKET")
        (unit,) = (u for u in stores.ledger.units(world.dataset.name) if u.tier == "expired")
        with (
            pytest.raises(errors.NotFound, match="TIERING_LAKE_BUCKET"),
            open_lake_file(stores, at(unit, item.location)),
        ):
            pass
    assert waiting(world) == [item]
    assert is_there(world, item)


def at(unit: UnitRecord, location: str) -> UnitRecord:
    return replace(unit, location=location)

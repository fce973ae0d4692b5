"""Two concurrent schedulers: whatever one does after the other has read the state, no work is done twice."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.lifecycle.few_datasets import TWO, on, open_bars, prepared_bars
from tests.support.fakes import Tripwire, wired
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tests.support.wait import wait_until
from tiering import errors
from tiering.erasure.api import reapply_erasures
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep import run_sweep
from tiering.lifecycle.tables import hot_to_warm as handover
from tiering.lifecycle.tables.compress import TableCompression
from tiering.lifecycle.tables.merge import TableMerge
from tiering.lifecycle.tables.seal import find_sealed_table
from tiering.model import Plan, State, Transition
from tiering.recovery.reconcile import run_reconciliation
from tiering.settings import Settings
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.ledger.takeover import restart_moves
from tiering.stores.ledger.units import Ledger
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, fetch

BEFORE_COMMIT = (MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY, MoveStep.VERIFY)


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request) as opened:
        yield opened


def planned(world: InstalledTable, transition: Transition) -> Plan:
    """Return the plan that a scheduler would make now."""
    install.prepare_units(world.stores, world.dataset, world.now)
    plan = lifecycle.plan_dataset(world.stores, world.dataset, world.now, [transition])
    assert {move.transition for move in plan.moves} == {transition}
    return plan


@pytest.mark.slow
@on(TWO)
def test_moves_finished_by_another_run_are_not_started_again(world: InstalledTable) -> None:
    for days in (30, 800, 3700, 0):
        world.insert_day(days_ago(days))
    for days, transition in (
        (0, Transition.HOT_TO_WARM),
        (0, Transition.COMPRESS),
        (30, Transition.MERGE),
        (0, Transition.WARM_TO_COLD),
        (800, Transition.MERGE),
        (0, Transition.EXPIRE),
    ):
        if days:
            world.insert_day(days_ago(days), symbols=4, minutes=1, source="late")
        stale = planned(world, transition)
        done = lifecycle.begin_moves(world.stores, stale)
        for move_id in done:
            lifecycle.run_move(world.stores, move_id, world.now, "first")
        rows = world.rows()

        assert lifecycle.begin_moves(world.stores, stale) == done
        for move_id in done:
            assert lifecycle.run_move(world.stores, move_id, world.now, "second").state is State.COMMITTED
        assert world.rows() == rows, transition
    with world.stores.warm.transaction("count", "open moves") as connection:
        assert fetch(connection, "SELECT count(*) FROM tiering.move WHERE state <> 'COMMITTED'") == [(0,)]


@pytest.mark.slow
@on(TWO)
def test_unit_that_moves_while_another_scheduler_prepares_is_not_recreated(world: InstalledTable) -> None:
    """The slow scheduler acts on an old survey, after the unit has moved and a correction for it has arrived."""
    day = days_ago(30)
    world.insert_day(day)
    world.insert_day(days_ago(0))
    first = Ledger(world.stores.warm)

    class Slow(Ledger):
        """A ledger whose first result was read before everything else happened."""

        def unit_bounds(self, dataset):
            found = first.unit_bounds(dataset)
            if not found:
                world.run(Transition.HOT_TO_WARM)
                with world.stores.hot.transaction("correct", "a bar") as connection:
                    execute(
                        connection, "INSERT INTO hot.market_bars VALUES ('S1','US','1m',%s,1,2,1,1,7,7,'test')", (day,)
                    )
            return found

    slow = replace(world.stores, ledger=Slow(world.stores.warm))
    install.prepare_units(slow, world.dataset, world.now)
    with world.stores.hot.transaction("look", "partitions") as connection:
        attached = {
            part.begin
            for part in partitions.list_partitions(connection, world.dataset, partitions.hot_parent(world.dataset))
        }
    assert day not in attached, "the correction would appear beside the old row and never be merged"
    assert [receipt.state for receipt in world.run(Transition.MERGE)] == [State.COMMITTED]
    assert [row[8] for row in world.rows() if row[0] == "S1" and row[3] == day] == [7]


@pytest.mark.slow
def test_unit_that_moves_during_a_survey_is_still_found(world: InstalledTable) -> None:
    """The table is listed in the catalog and then renamed. This is tried at every statement of the survey."""
    world.insert_day(days_ago(0))
    for at in range(1, 9):
        world.insert_day(days_ago(30 + at), minutes=1)
        (move_id,) = lifecycle.begin_moves(world.stores, planned(world, Transition.HOT_TO_WARM))
        lifecycle.run_moves(world.stores, [move_id], world.now, "second", BEFORE_COMMIT)
        wire = Tripwire(lambda id=move_id: hand_over(world, id), statements=True)
        wire.arm(at, after=True)
        lifecycle.plan_dataset(wired(world.stores, wire), world.dataset, world.now)
        lifecycle.run_move(world.stores, move_id, world.now, "second")
    assert len(world.rows()) == 60 + 8 * 3


@pytest.mark.slow
def test_survey_terminates_even_if_a_unit_moves_at_each_of_its_reads(world: InstalledTable) -> None:
    world.insert_day(days_ago(0))
    for days in range(30, 50):
        world.insert_day(days_ago(days), symbols=1, minutes=1)
    leaving = lifecycle.begin_moves(world.stores, planned(world, Transition.HOT_TO_WARM))
    lifecycle.run_moves(world.stores, leaving, world.now, "second", BEFORE_COMMIT)

    class Busy(Tripwire):
        """Another run commits a move whenever the survey starts a transaction."""

        def enter(self, name: str) -> Callable[[], None]:
            if name.endswith(".begin survey") and leaving:
                hand_over(world, leaving.pop())
            return super().enter(name)

    residences, newest = lifecycle.survey_dataset(wired(world.stores, Busy()), world.dataset)
    assert len(residences) == 21
    assert newest == days_ago(0).replace(minute=19)


def hand_over(world: InstalledTable, move_id: int) -> None:
    """Commit with plain statements, unless the survey has already locked the table and so is safe."""
    with suppress(errors.TransientError), world.stores.ledger.lease(move_id, "second") as record:
        work = MoveContext(world.stores, world.dataset, record, world.now, "second")
        with world.stores.hot.transaction("try", "lock", lock_timeout_ms=50) as connection:
            execute(connection, f"LOCK TABLE {record.source} IN ACCESS EXCLUSIVE MODE")
        handover.TableHotToWarm().commit(work)


class Crash(BaseException):
    """Aborts a mover inside a store call, as a kill would."""


def crash() -> None:
    raise Crash


def test_sweep_drops_the_hot_copy_that_a_crash_left_attached(fresh_two_database_settings: Settings) -> None:
    """Otherwise the ledger would mark it reclaimed, nothing would remove it, and it would hide later generations."""
    with open_bars(fresh_two_database_settings) as world:
        for days in (0, 30, 31):
            world.insert_day(days_ago(days))
        plan = planned(world, Transition.HOT_TO_WARM)
        learn = Tripwire()
        at = None
        for move_id in lifecycle.begin_moves(world.stores, plan):
            lifecycle.run_moves(world.stores, [move_id], world.now, "test", BEFORE_COMMIT)
            wire = learn if at is None else Tripwire(crash)
            wire.arm(at)
            with suppress(Crash):
                lifecycle.run_moves(wired(world.stores, wire), [move_id], world.now, "test", [MoveStep.COMMIT])
            at = learn.names.index("hot.begin settle") + 1
        assert lifecycle.read_receipt(world.stores, move_id).state is State.COMMITTED

        run_sweep(world.stores, world.now + timedelta(days=3), "test")
        with world.stores.hot.transaction("look", "sealed") as connection:
            assert (
                partitions.list_partitions(connection, world.dataset, partitions.sealed_parent(world.dataset.name))
                == []
            )
        with world.stores.warm.transaction("look", "warm") as connection:
            assert fetch(connection, "SELECT count(*) FROM warm.market_bars") == [(120,)]


@pytest.mark.slow
def test_run_that_lost_its_lease_does_not_copy_again(fresh_two_database_settings: Settings) -> None:
    """The run only appeared dead, and the one that took over has verified the stage table of the same name."""
    with open_bars(fresh_two_database_settings) as world:
        world.insert_day(days_ago(0))
        world.insert_day(days_ago(30))
        (move_id,) = lifecycle.begin_moves(world.stores, planned(world, Transition.HOT_TO_WARM))
        for step in (MoveStep.SEAL, MoveStep.CHECK):
            lifecycle.run_moves(world.stores, [move_id], world.now, "first", [step])
        with world.stores.ledger.lease(move_id, "first") as record:
            stale = MoveContext(world.stores, world.dataset, record, world.now, "first")
        for step in (MoveStep.COPY, MoveStep.VERIFY):
            done = lifecycle.run_moves(world.stores, [move_id], world.now, "second", [step])[0].record
        with pytest.raises(errors.LeaseHeld, match="lost"):
            handover.TableHotToWarm().copy(stale)
        with world.stores.warm.transaction("look", "stage") as connection:
            assert fetch(connection, f"SELECT count(*) FROM {done.target}") == [(60,)]
        (committed,) = lifecycle.run_moves(world.stores, [move_id], world.now, "second", [MoveStep.COMMIT])
        assert committed.record.state is State.COMMITTED


# --- leases -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_run_that_lost_its_lease_does_not_compress_again(world: InstalledTable) -> None:
    world.insert_day(days_ago(30))
    world.insert_day(days_ago(0))
    world.run(Transition.HOT_TO_WARM)
    rows = world.rows()
    (move_id,) = world.begin(Transition.COMPRESS)
    lifecycle.run_moves(world.stores, [move_id], world.now, "first", [MoveStep.SEAL])
    with world.stores.ledger.lease(move_id, "first") as record:
        stale = MoveContext(world.stores, world.dataset, record, world.now, "first")
    done = lifecycle.run_moves(world.stores, [move_id], world.now, "second", [MoveStep.COPY])[0].record
    before = oid_of(world, done)
    with pytest.raises(errors.LeaseHeld, match="lost"):
        TableCompression().copy(stale)
    assert oid_of(world, done) == before, "the second run's copy must still be the same table"
    assert lifecycle.run_move(world.stores, move_id, world.now, "second").state is State.COMMITTED
    assert world.rows() == rows


def oid_of(world: InstalledTable, record: MoveRecord) -> int:
    with world.stores.warm.transaction("look", record.target) as connection:
        ((oid,),) = fetch(connection, "SELECT %s::regclass::oid::bigint", (record.target,))
    return int(oid)


def test_takeover_waits_for_a_transaction_that_has_checked_its_lease(world: InstalledTable) -> None:
    """Otherwise a run that stalls after the check could overwrite the copy that the next run has verified."""
    world.insert_day(days_ago(30))
    world.insert_day(days_ago(0))
    (move_id,) = world.begin(Transition.HOT_TO_WARM)
    ledger = world.stores.ledger
    waiting = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"

    def take_lease(owner: str) -> MoveRecord:
        """Lose the lease's lock at once, as a run does whose connection breaks."""
        with ledger.lease(move_id, owner) as record:
            return record

    stalled = take_lease("first")
    with ThreadPoolExecutor(1) as pool, world.stores.warm.transaction("write", "a copy") as connection:
        ledger.require_lease(connection, stalled)
        takeover = pool.submit(take_lease, "second")
        wait_until(lambda: takeover.done() or fetch(connection, waiting), "the takeover waits or ends")
        assert not takeover.done(), "the first run can still write"
    assert takeover.result().lease_epoch == stalled.lease_epoch + 1


def test_lease_connection_has_keepalives_on_both_ends(world: InstalledTable) -> None:
    """The server must release a vanished host's lease within a minute, not after TCP's default of hours."""
    world.insert_day(days_ago(30))
    world.insert_day(days_ago(0))
    (move_id,) = world.begin(Transition.HOT_TO_WARM)
    with world.stores.ledger.database.session("lease move", str(move_id)) as connection:
        idle, interval, count = (
            int(fetch(connection, f"SHOW tcp_keepalives_{name}")[0][0]) for name in ("idle", "interval", "count")
        )
        assert 0 < idle + interval * count <= 60
        parameters = connection.get_dsn_parameters()
        ours = [int(parameters[f"keepalives_{name}"]) for name in ("idle", "interval", "count")]
        assert 0 < ours[0] + ours[1] * ours[2] <= 60
        assert fetch(connection, "SHOW statement_timeout") == [("0",)]


@pytest.mark.parametrize("transition", [Transition.HOT_TO_WARM, Transition.MERGE])
def test_run_that_lost_its_lease_does_not_seal_again(world: InstalledTable, transition: Transition) -> None:
    world.insert_day(days_ago(30))
    world.insert_day(days_ago(0))
    if transition is Transition.MERGE:
        world.run(Transition.HOT_TO_WARM)
        world.insert_day(days_ago(30), source="late")
    (move_id,) = world.begin(transition)
    with world.stores.ledger.lease(move_id, "first") as record:
        stale = MoveContext(world.stores, world.dataset, record, world.now, "first")
    lifecycle.run_move(world.stores, move_id, world.now, "second")
    world.insert_day(days_ago(30), source="later")
    effects = TableMerge() if transition is Transition.MERGE else handover.TableHotToWarm()
    with pytest.raises(errors.LeaseHeld, match="lost"):
        effects.seal(stale)
    assert find_sealed_table(world.stores, world.dataset, stale.unit) == ""


def test_restarted_move_remembers_the_partition_that_it_has_sealed(world: InstalledTable) -> None:
    world.insert_day(days_ago(30))
    world.insert_day(days_ago(0))
    (move_id,) = world.begin(Transition.HOT_TO_WARM)
    lifecycle.run_moves(world.stores, [move_id], world.now, "test", BEFORE_COMMIT)
    definition = world.stores.ledger.read_move(move_id).partition.definition
    with world.stores.warm.transaction("restart", "the open moves") as connection:
        restart_moves(connection, [world.dataset.name])
    assert not world.stores.ledger.read_move(move_id).details.is_checked
    lifecycle.run_move(world.stores, move_id, world.now, "test")
    assert definition is not None
    assert world.stores.ledger.read_move(move_id).partition.definition == definition


def test_restore_that_is_declared_during_a_reconciliation_is_not_settled(world: InstalledTable) -> None:
    def declare(*_: object) -> None:
        marks.declare_divergence(world.stores, "a restore has begun")

    declare()
    with pytest.raises(errors.CommitConflict, match="changed while the command was running"):
        run_reconciliation(world.stores, world.now, "test", reapply_erasures, progress=declare)
    assert marks.find_divergences(world.stores)
    run_reconciliation(world.stores, world.now, "test", reapply_erasures)
    assert not marks.find_divergences(world.stores)

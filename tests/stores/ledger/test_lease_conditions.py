"""Only one run changes a unit at a time, and a run that has lost its lease changes nothing."""

from dataclasses import replace

import pytest

from tests.stores.ledger.rows import EARLIER, FOREIGN, LATER, NEIGHBOURS, UNIT
from tests.support.builders import NOW
from tiering import errors
from tiering.model import Move, Plan, State, Transition
from tiering.policy.parser import parse_policies
from tiering.stores.advisory_locks import Lock
from tiering.stores.lake.commit import lock_publisher
from tiering.stores.ledger import definitions, holds, kept_ranges, read_copies, takeover, units
from tiering.stores.postgres.connection import execute
from tiering.stores.postgres.locks import block_unit_changes

OPEN_STATES = ["PLANNED", "SEALED", "COPIED", "VERIFIED", "QUARANTINED"]
FIRST_MOVE = Move(UNIT, Transition.HOT_TO_WARM)
PLAN = Plan("events", NOW, NOW, (Move(EARLIER, Transition.HOT_TO_WARM), FIRST_MOVE), ())


def lease_briefly(ledger, move):
    with ledger.lease(move.move_id, "another run"):
        pass


TAKEOVERS = {
    "lease": lease_briefly,
    "erasure": lambda ledger, move: ledger.database.call(takeover.reset_for_erasure, "events", UNIT.begin),
    "reconcile": lambda ledger, move: ledger.database.call(takeover.restart_moves, ["events"]),
    "release": lambda ledger, move: ledger.release(UNIT.name, "events", UNIT.begin, "test", ""),
    "undo": lambda ledger, move: ledger.database.call(takeover.mark_undone, [move.move_id], 1),
    "delete": lambda ledger, move: ledger.database.call(takeover.take_unit, UNIT, "delete"),
    "untier": lambda ledger, move: ledger.database.call(takeover.lock_for_untier, UNIT),
    "several": lambda ledger, move: ledger.database.call(takeover.take_leases, UNIT, [0, move.move_id]),
}


@pytest.mark.parametrize("name", ["lease", "erasure", "reconcile", "release", "undo"])
def test_a_takeover_fences_the_earlier_run(ledger, database, name):
    move = ledger.add_move("VERIFIED")
    ledger.add_move("VERIFIED", unit=FOREIGN)
    TAKEOVERS[name](ledger, move)
    with pytest.raises(errors.LeaseHeld):
        database.call(ledger.require_lease, move)


@pytest.mark.parametrize("name", ["lease", "erasure", "reconcile", "delete", "untier", "several"])
def test_a_running_move_is_not_taken_over(ledger, name):
    with ledger.lease(ledger.add_move("VERIFIED").move_id, "the first run") as move:
        with pytest.raises(errors.LeaseHeld):
            TAKEOVERS[name](ledger, move)
        assert ledger.reread(move) == move


@pytest.mark.parametrize("change", ["lease_epoch = lease_epoch + 1", "state = 'SEALED'"])
def test_a_move_that_has_changed_is_not_committed(ledger, database, change):
    move = ledger.add_move("VERIFIED")
    database.run(f"UPDATE tiering.move SET {change}")
    with pytest.raises(errors.LeaseHeld):
        ledger.advance_and_commit(move, State.COMMITTED)
    assert not ledger.moves(None, [State.COMMITTED])


@pytest.mark.parametrize(("name", "before", "after"), [
    ("erasure", "SEALED", "SEALED"), ("erasure", "COPIED", "SEALED"), ("erasure", "VERIFIED", "SEALED"),
    ("reconcile", "SEALED", "PLANNED"), ("reconcile", "COPIED", "PLANNED"), ("reconcile", "VERIFIED", "PLANNED"),
    ("erasure", "QUARANTINED", "QUARANTINED"), ("reconcile", "QUARANTINED", "QUARANTINED"),
])  # fmt: skip
def test_a_move_whose_copy_is_outdated_validates_and_copies_again(ledger, name, before, after):
    move = ledger.add_move(before, is_checked=True, name="app.january")
    TAKEOVERS[name](ledger, move)
    move = ledger.reread(move)
    assert move.state == after
    assert not move.details.is_checked
    assert move.partition.name == "app.january"


@pytest.mark.parametrize("name", ["erasure", "reconcile", "release"])
def test_a_takeover_leaves_finished_moves_and_other_datasets(ledger, name):
    others = [ledger.add_move("COMMITTED"), ledger.add_move("RECLAIMED"), ledger.add_move("VERIFIED", unit=FOREIGN)]
    TAKEOVERS[name](ledger, ledger.add_move("VERIFIED"))
    assert list(map(ledger.reread, others)) == others


def test_a_forced_release_leaves_other_units_in_quarantine(ledger):
    for unit in (UNIT, *NEIGHBOURS):
        ledger.add_move("QUARANTINED", unit=unit)
    ledger.release(UNIT.name, "events", UNIT.begin, "test", "it is known")
    assert {move.unit for move in ledger.moves(None, [State.QUARANTINED])} == set(NEIGHBOURS)


def test_after_a_restore_a_committed_move_no_longer_removes_its_source(ledger, database):
    move = ledger.add_move(has_unretired_source=True)
    database.call(takeover.restart_moves, ["events"])
    assert not ledger.reread(move).documents.has_unretired_source


@pytest.mark.parametrize("state", OPEN_STATES)
def test_a_unit_has_one_open_move(ledger, database, state):
    move = ledger.add_move(state)
    for unit in NEIGHBOURS:
        ledger.add_move(state, unit=unit)
    assert database.call(ledger.open_move, FIRST_MOVE, "") == move.move_id
    assert database.call(takeover.block_moves, UNIT, "delete") == move.move_id


@pytest.mark.parametrize(("transition", "generation", "tier", "is_opened"), [
    ("hot-to-warm", 2, "warm", False), ("delete", 2, "warm", False), ("compress", 2, "warm", False),
    ("merge", 3, "warm", True), ("merge", 2, "warm", False), ("merge", 4, "warm", False), ("merge", 3, "hot", False),
    ("warm-to-cold", 2, "warm", True), ("warm-to-cold", 1, "warm", False), ("warm-to-cold", 2, "cold", False),
    ("expire", 2, "cold", True), ("expire", 1, "cold", False), ("expire", 3, "cold", False),
    ("expire", 3, "expired", True), ("expire", 2, "expired", False),
    ("archive", 2, "cold", True), ("archive", 1, "cold", False), ("archive", 2, "expired", False),
])  # fmt: skip
def test_a_plan_for_another_state_of_the_unit_opens_no_move(ledger, database, transition, generation, tier, is_opened):
    ledger.add_move()
    if tier != "hot":
        ledger.add_unit(replace(UNIT, generation=2), tier, is_compressed=True)
    database.call(ledger.open_move, Move(replace(UNIT, generation=generation), Transition(transition)), "")
    assert bool(ledger.moves(None, [State.PLANNED])) == is_opened


@pytest.mark.parametrize(("lock", "arguments", "write"), [
    (holds.lock_holds, [], "INSERT INTO tiering.hold (dataset, reason, placed_by) VALUES ('events', 'a case', '')"),
    (definitions.block_new_moves, [], "LOCK tiering.move IN ROW EXCLUSIVE MODE"),
    (block_unit_changes, [], "LOCK tiering.unit IN ROW EXCLUSIVE MODE"),
    (block_unit_changes, [], "LOCK tiering.rehydrated IN ROW EXCLUSIVE MODE"),
    (takeover.lock_unit_record, [UNIT], "SELECT FROM tiering.unit FOR SHARE"),
    (takeover.lock_for_untier, [UNIT], "SELECT FROM tiering.unit FOR SHARE"),
    (takeover.block_moves, [LATER, "delete"], "SELECT FROM tiering.move FOR SHARE"),
], ids=["holds", "new moves", "units", "read copies", "one unit", "untier", "open move"])  # fmt: skip
def test_a_lock_makes_writers_wait(ledger, database, lock, arguments, write):
    ledger.add_unit()
    ledger.add_move("COPIED", unit=LATER)
    with database.uncommitted(lock, *arguments):
        assert database.is_blocked(execute, write)


def test_a_checked_lease_is_not_taken_before_the_commit(ledger, database):
    with database.uncommitted(ledger.require_lease, ledger.add_move("SEALED")):
        assert database.is_blocked(execute, "UPDATE tiering.move SET lease_epoch = lease_epoch + 1")


def test_a_locked_move_does_not_advance(ledger, database):
    with database.uncommitted(units.lock_move, ledger.add_move("VERIFIED").move_id) as move:
        assert database.is_blocked(ledger.advance, move, State.COMMITTED)


def test_no_move_opens_on_a_taken_unit(ledger, database):
    with database.uncommitted(takeover.take_unit, UNIT, "delete"):
        assert database.is_blocked(ledger.open_move, FIRST_MOVE, "")


def test_a_unit_whose_move_commits_meanwhile_is_not_taken(ledger, database):
    ledger.add_move("VERIFIED")
    commit = "UPDATE tiering.move SET state = 'COMMITTED'"
    with pytest.raises(errors.CommitConflict, match="finished while the command was running"):
        database.call_overtaken("SELECT FROM tiering.move FOR SHARE", commit, takeover.take_unit, UNIT, "delete")


def test_no_step_begins_while_a_dump_takes_its_snapshots(ledger, database):
    move = ledger.add_move("PLANNED")
    gate = f"SELECT pg_advisory_xact_lock(hashtextextended('{Lock.STEP_GATE}', 0))"
    write = "UPDATE tiering.move SET lease_owner = 'before the step'"
    database.call_overtaken(gate, write, lambda _: lease_briefly(ledger, move))
    assert database.column("SELECT lease_owner FROM tiering.move") == ["another run"]


@pytest.mark.parametrize(
    ("lock", "arguments"), [(read_copies.lock_copy, ["events", UNIT.begin]), (lock_publisher, ["events"])]
)
def test_a_lock_excludes_a_second_holder(database, lock, arguments):
    with database.uncommitted(lock, *arguments):
        assert database.is_blocked(lock, *arguments)


def test_a_read_copy_in_progress_is_not_searched_as_a_leftover(database):
    with database.uncommitted(read_copies.lock_copies, "events", shared=True):
        assert database.is_blocked(read_copies.lock_copies, "events", shared=False)


def test_a_read_copy_of_an_earlier_generation_is_neither_recorded_nor_extended(ledger, database):
    record = ledger.add_unit()
    merged = ledger.add_unit(replace(UNIT, generation=2))
    with pytest.raises(errors.CommitConflict):
        database.call(read_copies.require_unit_unchanged, record)
    ledger.add_read_copy(UNIT)
    assert database.call(read_copies.extend_copy, merged.unit, NOW) is None


def test_a_unit_gets_no_second_read_copy(ledger, database):
    record = ledger.add_unit()
    ledger.add_read_copy()
    with pytest.raises(errors.CommitConflict):
        database.call(read_copies.require_unit_unchanged, record)


def test_an_untier_waits_for_a_scheduler_and_stops_the_next(ledger, database):
    keep = (kept_ranges.set_range_kept, "events", UNIT.begin, UNIT.end)
    with database.uncommitted(kept_ranges.require_not_kept, PLAN, "events"):
        assert database.is_blocked(*keep, is_kept=True)
    database.call(*keep, is_kept=True)
    database.call(kept_ranges.set_range_kept, "orders", UNIT.begin, UNIT.end, is_kept=False)
    with pytest.raises(errors.PermanentError, match="untiered"):
        ledger.open_moves(PLAN, parse_policies("datasets: {}", "test"))
    assert not ledger.has_moves("events")


def test_an_operation_runs_in_one_process(database):
    with (
        database.hold_session_lock(Lock.SHRINK, "shrink", ""),
        pytest.raises(errors.LeaseHeld),
        database.hold_session_lock(Lock.SHRINK, "shrink", ""),
    ):
        pass

"""A superseded copy keeps its whole undo window, and is either destroyed or taken back."""

from datetime import timedelta

import pytest

import tiering.sql
from tests.stores.ledger.rows import FAR_FUTURE, FOREIGN, LATER, NEIGHBOURS, TICK, UNIT, file_of
from tests.support.builders import NOW
from tiering.model.versions import Cause
from tiering.stores.ledger import definitions, expiries, lake_catalog, marks, reconciliation, takeover, trash
from tiering.stores.ledger.compacted import CompactedFile, put_compacted
from tiering.stores.ledger.move_details import ExpiryDetails
from tiering.stores.ledger.units import append_audit
from tiering.stores.ledger.versions import read_versions
from tiering.stores.postgres.connection import execute


def test_trash_is_due_only_after_its_time_and_in_its_dataset(ledger, database):
    due = ledger.add_trash(at=NOW - TICK)
    ledger.add_trash(location="young")
    ledger.add_trash(FOREIGN, "foreign", at=NOW - TICK)
    database.call(trash.mark_reclaimed, ledger.add_trash(location="swept", at=NOW - TICK), "test")
    assert ledger.trash("events", NOW) == [due]


def test_a_repeated_record_does_not_shorten_the_undo_window(ledger):
    move = ledger.add_move()
    item = ledger.add_trash(move, keep_until=FAR_FUTURE)
    assert ledger.add_trash(move) == item
    assert ledger.add_trash(UNIT) == item


def test_a_copy_that_is_trashed_again_gets_a_new_undo_window(ledger, database):
    chosen = ledger.add_trash(ledger.add_move())
    again = ledger.add_trash(ledger.add_move(), at=NOW + TICK, keep_until=FAR_FUTURE)
    assert again.trashed_at == NOW + TICK
    assert again.keep_until == FAR_FUTURE
    assert database.call(trash.lock_items, [chosen]) == []


def test_a_copy_whose_keeping_was_extended_is_not_destroyed(ledger, database):
    chosen = ledger.add_trash()
    database.call(trash.put_in_trash, UNIT, "lake", "old", 1, NOW, timedelta(days=1))
    assert database.call(trash.lock_items, [chosen]) == []


def test_a_destroyed_copy_is_not_used(ledger, database):
    item = ledger.add_trash(ledger.add_move())
    database.call(trash.mark_reclaimed, item, "test")
    assert database.call(trash.lock_items, [item]) == []
    assert database.call(trash.lock_unit_trash, UNIT) == []
    assert not database.call(trash.is_in_trash, "lake", "old")
    assert database.call(trash.find_superseded_file, UNIT, "old") is None


def test_a_destroyed_location_can_be_trash_again(ledger, database):
    database.call(trash.mark_reclaimed, ledger.add_trash(), "test")
    assert ledger.add_trash(at=NOW + TICK).trashed_at == NOW + TICK


def test_the_sweep_waits_for_an_undo(ledger, database):
    item = ledger.add_trash()
    for unit in NEIGHBOURS:
        ledger.add_trash(unit, unit.name)
    with database.uncommitted(trash.lock_unit_trash, UNIT) as locked_items:
        assert locked_items == [item]
        assert database.is_blocked(trash.lock_items, [item])


def test_a_trash_collection_is_either_reused_or_swept(ledger, database):
    item = ledger.add_trash(store="documents")
    reuse = (trash.lock_newest_matching, "events", "old", NOW)
    with database.uncommitted(*reuse):
        assert database.is_blocked(trash.lock_items, [item])
    with database.uncommitted(trash.lock_items, [item]):
        assert database.call(*reuse) is None
    assert database.call(trash.lock_newest_matching, "orders", "old", NOW) is None
    assert database.call(trash.lock_newest_matching, "events", "old", NOW + TICK) is None
    database.call(trash.mark_reclaimed, item, "test")
    assert database.call(*reuse) is None


def test_every_waiting_range_keeps_its_collection(ledger, database):
    for location in ("hot:trash_1", "hot:trash_1@a", "hot:trash_12@a", "warm:trash_1@a", "hot:trash_1@swept"):
        item = ledger.add_trash(location=location, store="documents")
    database.call(trash.mark_reclaimed, item, "test")
    assert database.call(trash.count_collection_items, "hot:trash_1") == 2


@pytest.mark.parametrize(("change", "options"), [(trash.forget_trash, {}), (trash.set_reclaimed, {"is_gone": True})])
def test_a_copy_is_identified_by_store_and_location(ledger, database, change, options):
    move = ledger.add_move()
    ledger.add_trash(move, store="hot")
    others = [ledger.add_trash(move, store="warm"), ledger.add_trash(move, "other", store="hot")]
    database.call(change, "hot", "old", **options)
    assert ledger.trash() == others
    assert not database.call(trash.is_in_trash, "hot", "old")


def test_the_trash_of_a_cancelled_move_does_not_count_as_superseded(ledger, database):
    ledger.add_trash(ledger.add_move("SEALED", "delete"), "cancelled")
    ledger.add_trash(ledger.add_move(), "committed")
    database.call(takeover.forget_open_move, UNIT)
    assert len(ledger.trash()) == 2
    assert not database.call(trash.is_in_trash, "lake", "cancelled")
    assert database.call(trash.is_in_trash, "lake", "committed")


@pytest.mark.parametrize("state", ["COMMITTED", "RECLAIMED"])
def test_a_file_from_before_a_delete_does_not_replace_its_successor(ledger, database, state):
    ledger.add_trash(ledger.add_move(), "before")
    ledger.add_trash(ledger.add_move(state, "delete"), "by")
    after = ledger.add_trash(ledger.add_move(), "after")
    for unit in NEIGHBOURS:
        ledger.add_move(state, "delete", unit)
    assert database.call(trash.find_superseded_file, UNIT, "before") is None
    assert database.call(trash.find_superseded_file, UNIT, "by") is None
    assert database.call(trash.find_superseded_file, UNIT, "after") == after


def test_a_move_is_closed_only_when_its_source_is_gone(ledger, database):
    swept = ledger.add_move()
    database.call(trash.mark_reclaimed, ledger.add_trash(swept, "swept"), "test")
    others = [ledger.add_move(), ledger.add_move(has_unretired_source=True), ledger.add_move("VERIFIED")]
    ledger.add_trash(others[0])
    database.call(trash.close_moves)
    assert ledger.reread(swept).state == "RECLAIMED"
    assert list(map(ledger.reread, others)) == others


def test_an_undo_keeps_the_trash_of_a_delete_and_of_other_moves(ledger, database):
    moves = [ledger.add_move(transition=name) for name in ("expire", "delete", "merge")]
    for move in moves:
        ledger.add_trash(move, move.transition, keep_until=FAR_FUTURE)
    database.call(takeover.mark_undone, [move.move_id for move in moves[:2]], 1)
    assert ledger.kept_locations() == ["delete", "merge"]


def test_an_untier_undoes_no_delete(ledger, database):
    others = [ledger.add_move(transition="delete"), ledger.add_move(transition="untier")]
    merge = ledger.add_move(has_unretired_source=True)
    database.call(takeover.mark_moves_undone, UNIT)
    assert list(map(ledger.reread, others)) == others
    assert not ledger.reread(merge).documents.has_unretired_source


def test_restored_rows_release_only_the_trash_of_their_delete(ledger, database):
    for number in (1, 2):
        move = ledger.add_move(transition="delete", number=number)
        ledger.add_trash(move, f"delete {number}", keep_until=FAR_FUTURE)
    database.call(takeover.mark_rows_restored, move, 1)
    assert ledger.kept_locations() == ["delete 1"]


def test_an_unusual_expiry_keeps_the_trash_since_its_first_run(ledger, database):
    for location, at, keep_until in (("before", NOW - TICK, None), ("first", NOW, None), ("kept", NOW, FAR_FUTURE)):
        ledger.add_trash(ledger.add_move(transition="expire", expired_at=at), location, keep_until=keep_until)
    database.call(expiries.keep_trash, "events", NOW, NOW + TICK)
    assert [item.keep_until for item in ledger.trash()] == [None, NOW + TICK, FAR_FUTURE]


def test_accepting_expiries_keeps_other_trash(ledger, database):
    for unit in (UNIT, FOREIGN):
        move = ledger.add_move(transition="expire", unit=unit)
        ledger.add_trash(move, unit.dataset, keep_until=FAR_FUTURE)
    ledger.add_trash(UNIT, "reconciled", keep_until=FAR_FUTURE)
    database.call(expiries.accept_expiries, "events")
    assert ledger.kept_locations() == ["orders", "reconciled"]
    assert not ledger.reread(move).expiry.is_accepted


def test_swept_expiries_count_towards_an_excess(ledger, database):
    for state in ("COMMITTED", "RECLAIMED", "PLANNED"):
        ledger.add_move(state, "expire", expired_at=NOW)
    ledger.add_move(transition="expire", expired_at=NOW, is_accepted=True)
    ledger.add_move(transition="expire", expired_at=NOW, undone_generation=1)
    assert database.call(expiries.list_recent_runs, "events", NOW) == [(NOW, 2, 0)]


def test_a_resumed_expiry_learns_that_it_is_unusual(ledger, database):
    move = ledger.add_move("VERIFIED", "expire")
    database.call(expiries.update_open_expiries, "events", ExpiryDetails(keep_until=NOW))
    assert ledger.reread(move).expiry.keep_until == NOW


def test_an_undone_or_foreign_discard_does_not_count(ledger, database):
    ledger.add_move(transition="expire")
    ledger.add_move(transition="expire", is_discard=True, undone_generation=1)
    ledger.add_move(transition="expire", unit=FOREIGN, is_discard=True)
    assert database.call(expiries.last_discard_move_id, "events") == 0


def test_the_ledger_refers_to_cold_compacted_and_trashed_files(ledger, database):
    ledger.add_unit()
    ledger.add_unit(LATER, "expired")
    ledger.add_trash()
    database.call(trash.mark_reclaimed, ledger.add_trash(location="swept"), "test")
    database.call(put_compacted, CompactedFile("events", "joined", UNIT.begin, UNIT.end, 1, 1, "", ()))
    is_live = {row[0]: row[-1] for row in database.call(lake_catalog.list_referenced_files)}
    assert is_live == {file_of(UNIT): True, "joined": True, "old": False}
    assert not database.call(lake_catalog.list_unit_files, "events", [file_of(LATER)])


@pytest.mark.parametrize(("add", "count", "lake_count"), [
    pytest.param(lambda ledger: ledger.add_unit(), 1, 1, id="cold"),
    pytest.param(lambda ledger: ledger.add_unit(tier="warm"), 1, 0, id="warm"),
    pytest.param(lambda ledger: ledger.add_unit(tier="expired"), 0, 0, id="expired"),
    pytest.param(lambda ledger: ledger.add_move("PLANNED", "hot-to-warm"), 1, 0, id="leaving"),
    pytest.param(lambda ledger: ledger.add_move("QUARANTINED", "warm-to-cold"), 1, 1, id="being exported"),
    pytest.param(lambda ledger: ledger.add_trash(ledger.add_move()), 1, 1, id="trashed file"),
    pytest.param(lambda ledger: ledger.add_trash(ledger.add_move(), store="hot"), 1, 0, id="trashed table"),
])  # fmt: skip
def test_every_copy_depends_on_the_definition(ledger, database, add, count, lake_count):
    add(ledger)
    assert database.call(definitions.count_dependent_units, "events", in_lake=False, all_trash=False) == count
    assert database.call(definitions.count_dependent_units, "events", in_lake=True, all_trash=False) == lake_count


@pytest.mark.parametrize(("later_move", "is_recorded"), [
    ({}, False), ({"transition": "expire"}, False), ({"transition": "untier", "undone_generation": 1}, False),
    ({"state": "COPIED"}, True), ({"undone_generation": 1}, True), ({"unit": LATER}, True), ({"unit": FOREIGN}, True),
])  # fmt: skip
def test_the_baseline_has_an_undo_whose_rows_have_not_moved_again(ledger, database, later_move, is_recorded):
    ledger.add_move()
    undone = ledger.add_move(undone_generation=1)
    cancelled_delete = ledger.add_move(transition="delete", undone_generation=1)
    mark, _ = marks.add_mark(database, "token", [])
    details = {"moves": [undone.move_id, cancelled_delete.move_id]}
    database.call(append_audit, "operator", "undo", UNIT.dataset, UNIT.begin, details)
    ledger.add_move(**later_move)

    database.call(execute, tiering.sql.read("ledger_7"))

    versions = database.call(read_versions, "events", [UNIT.begin])[UNIT.begin]
    returns = [(version.returned_move_ids, version.hot_mark) for version in versions[:-1]]
    assert returns == ([((undone.move_id,), mark.number)] if is_recorded else [])
    assert versions[-1].cause is Cause.BASELINE


def test_only_a_finished_move_has_published_its_file(ledger, database):
    finished = [ledger.add_move("COMMITTED").move_id, ledger.add_move("RECLAIMED").move_id]
    ledger.add_move("VERIFIED")
    database.run("UPDATE tiering.move SET target = %s", file_of(UNIT))
    assert sorted(database.call(reconciliation.committed_targets, "events")) == finished

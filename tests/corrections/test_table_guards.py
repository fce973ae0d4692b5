"""What happens between the steps of a delete from a table is noticed, and the other rows stay."""

from contextlib import closing

import pytest

from tests.corrections.delete_steps import delete_anna, select_anna, snapshot_anna
from tests.corrections.notes import COLD, HOT, TABLE, TODAY, WARM
from tests.corrections.tiered_notes import (
    CORRECTED,
    DAMAGE_STAGE_TABLES,
    DUE,
    EVERYBODY,
    PEOPLE,
    WITHOUT_ANNA,
    saved_notes,
)
from tests.lifecycle.saved_stores import SavedStores
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import OMIT_COLD_ROWS
from tiering import errors
from tiering.corrections import api
from tiering.corrections.condition import build_condition
from tiering.corrections.repeat import repeat_delete
from tiering.corrections.tables import TableDeletion
from tiering.corrections.unit import _change_hot_rows, delete_from_unit
from tiering.lifecycle.correction import _begin_move, _replace_copy
from tiering.lifecycle.integrity.marks import declare_divergence
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State, Transition


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def notes(saved_stores):
    with saved_notes(saved_stores, TABLE) as opened:
        yield opened


def test_a_rewritten_unit_keeps_the_other_rows(notes):
    delete_anna(notes, COLD)

    assert notes.read(COLD) == WITHOUT_ANNA


@pytest.mark.parametrize("age", [WARM, COLD])
def test_a_damaged_copy_does_not_replace_the_unit(notes, age):
    request, target = snapshot_anna(notes, age)
    notes.sql(DAMAGE_STAGE_TABLES)

    with pytest.raises(errors.FingerprintMismatch):
        delete_from_unit(request, target)

    assert notes.read(age) == EVERYBODY


@pytest.mark.slow
def test_a_rewrite_does_not_hide_a_lost_row(notes):
    notes.lose_warm_row()

    delete_from_unit(*snapshot_anna(notes, WARM))

    assert notes.record(WARM).row_count == len(WITHOUT_ANNA)


def test_a_correction_that_was_merged_after_the_query_stays(notes):
    request, target = snapshot_anna(notes, WARM)
    notes.correct(WARM)
    notes.move(Transition.MERGE)

    delete_from_unit(request, target)

    assert notes.read(WARM) == CORRECTED


def test_hot_rows_that_have_moved_are_left_for_the_next_round(notes):
    notes.write(DUE)
    request, target = snapshot_anna(notes, DUE)
    context, _ = _begin_move(request, target, TableDeletion())
    notes.move(Transition.HOT_TO_WARM)

    assert _change_hot_rows(context, target, TableDeletion()) is None


def test_a_new_hold_stops_each_step(notes):
    notes.correct(WARM)
    request, target = snapshot_anna(notes, WARM)
    context, record = _begin_move(request, target, TableDeletion())
    notes.hold(WARM)

    with pytest.raises(errors.HeldError):
        _replace_copy(context, target, record, TableDeletion())
    with pytest.raises(errors.HeldError):
        _change_hot_rows(context, target, TableDeletion())
    with pytest.raises(errors.HeldError):
        _begin_move(request, target, TableDeletion())

    assert notes.record(WARM).row_count == len(PEOPLE)
    assert notes.read(WARM) == CORRECTED


def test_a_hold_after_the_selection_keeps_the_other_units_too(notes):
    condition = build_condition(notes.stores, notes.dataset, "person = 'anna'", TODAY)
    selection = api.select_rows(notes.stores, notes.dataset, condition.find_keys)
    notes.hold(WARM)

    with pytest.raises(errors.HeldError):
        api.delete(notes.stores, selection, TODAY, "test")

    assert notes.read(HOT) == EVERYBODY


def test_a_hold_that_the_ledger_lacks_stops_a_delete(notes):
    notes.hold_outside_ledger()

    with pytest.raises(errors.HeldError):
        delete_anna(notes, HOT)

    assert notes.sql("SELECT count(*) FROM hot.visits") == [(len(PEOPLE),)]


def test_nothing_is_deleted_while_the_stores_diverge(notes):
    selection = select_anna(notes, HOT)
    request, target = snapshot_anna(notes, WARM)
    declare_divergence(notes.stores, "a restore")

    with pytest.raises(errors.NotReconciled):
        api.delete(notes.stores, selection, TODAY, "test")
    with pytest.raises(errors.NotReconciled):
        delete_from_unit(request, target)

    assert notes.sql(f"{OMIT_COLD_ROWS} SELECT count(*) FROM live.visits WHERE person = 'anna'") == [(2,)]


def test_a_running_move_keeps_its_unit(notes):
    notes.correct(WARM)
    move_id = notes.move(Transition.MERGE, before=MoveStep.SEAL)
    request, target = snapshot_anna(notes, WARM)

    with notes.stores.ledger.lease(move_id, "another run"), pytest.raises(errors.LeaseHeld):
        _begin_move(request, target, TableDeletion())

    assert notes.state(move_id) is State.PLANNED


@pytest.mark.parametrize(("before", "state"), [(MoveStep.SEAL, State.PLANNED), (MoveStep.COMMIT, State.SEALED)])
def test_an_open_move_keeps_the_other_rows_and_has_to_copy_them(notes, before, state):
    notes.write(DUE)
    move_id = notes.move(Transition.HOT_TO_WARM, before)

    delete_from_unit(*snapshot_anna(notes, DUE))

    assert notes.read(DUE) == WITHOUT_ANNA
    assert notes.state(move_id) is state


def test_a_delete_without_its_trash_does_not_count_as_repeated(notes):
    context, _ = _begin_move(*snapshot_anna(notes, WARM), TableDeletion())

    assert not repeat_delete(notes.stores, notes.dataset, context.record, TODAY, "test", has_older_hot_rows=False)


@pytest.mark.slow
def test_a_repeated_delete_keeps_a_hot_row_and_reports_it(notes):
    request, target = snapshot_anna(notes, HOT)
    context, _ = _begin_move(request, target, TableDeletion())
    _change_hot_rows(context, target, TableDeletion())
    notes.write(HOT, ["anna"])

    assert not repeat_delete(notes.stores, notes.dataset, context.record, TODAY, "test", has_older_hot_rows=True)
    assert notes.read(HOT) == EVERYBODY

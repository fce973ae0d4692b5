"""A delete from a collection takes only the selected versions, and lets no older one reappear."""

from contextlib import closing

import pytest

from tests.corrections.delete_steps import delete_anna, snapshot_anna
from tests.corrections.notes import COLD, DOCUMENTS, HOT, TODAY, WARM, time_of
from tests.corrections.tiered_notes import CORRECTED, DUE, PEOPLE, WITHOUT_ANNA, locked_document, saved_notes
from tests.lifecycle.saved_stores import SavedStores
from tiering import errors
from tiering.corrections import api
from tiering.corrections.condition import build_condition
from tiering.corrections.documents import DocumentDeletion
from tiering.corrections.unit import delete_from_unit
from tiering.lifecycle.correction import _begin_move, _replace_copy
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State, Transition


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, module_settings)) as stores:
        yield stores


@pytest.fixture
def notes(saved_stores):
    with saved_notes(saved_stores, DOCUMENTS) as opened:
        yield opened


def redate_anna(notes, age):
    """Hide a moved document by a hot version in another unit."""
    notes.hot.insert_one({"_id": f"anna {age}", "person": "anna", "ts": time_of(DUE), "note": "redated"})


def test_a_rewritten_file_keeps_the_other_documents(notes):
    delete_anna(notes, COLD)

    assert notes.read(COLD) == WITHOUT_ANNA


def test_a_unit_without_the_selected_documents_keeps_its_record(notes):
    notes.write(DUE, ["bert"])
    notes.move(Transition.HOT_TO_WARM)
    notes.write(DUE, ["anna"])
    unit = notes.record(DUE).unit

    delete_from_unit(*snapshot_anna(notes, DUE))

    assert notes.record(DUE).unit == unit


@pytest.mark.parametrize("age", [HOT, WARM])
def test_a_document_that_changed_after_the_last_query_stays(notes, age):
    request, target = snapshot_anna(notes, age)
    collection = notes.hot if age == HOT else notes.warm
    collection.update_one({"person": "anna"}, {"$set": {"note": "corrected"}})

    delete_from_unit(request, target)

    assert notes.read(age) == CORRECTED


def test_a_locked_older_version_does_not_reappear(notes):
    notes.correct(WARM)
    request, target = snapshot_anna(notes, WARM)

    with locked_document(notes.warm, f"anna {WARM}"), pytest.raises(errors.CommitConflict):
        delete_from_unit(request, target)

    assert notes.read(WARM) == CORRECTED


@pytest.mark.slow
def test_an_older_version_in_another_units_file_does_not_reappear(notes):
    redate_anna(notes, COLD)

    delete_anna(notes, DUE)

    assert notes.read(COLD) == WITHOUT_ANNA


@pytest.mark.slow
def test_an_older_version_in_a_held_unit_stays(notes):
    redate_anna(notes, WARM)
    notes.hold(WARM)

    with pytest.raises(errors.HeldError):
        delete_anna(notes, DUE)

    assert notes.warm.count_documents({"person": "anna"}) == 1


def test_a_new_hold_keeps_warm_documents(notes):
    request, target = snapshot_anna(notes, WARM)
    context, record = _begin_move(request, target, DocumentDeletion())
    notes.hold(WARM)

    with pytest.raises(errors.HeldError):
        _replace_copy(context, target, record, DocumentDeletion())

    assert notes.warm.count_documents({"person": "anna"}) == 1


@pytest.mark.parametrize(("age", "where"), [(DUE, "note = 'partial'"), (WARM, "note = 'other'")], ids=["hot", "moved"])
def test_either_part_of_a_split_document_stops_the_selection(notes, age, where):
    notes = notes.with_conflicts()
    notes.hot.insert_one({"_id": f"anna {WARM}", "ts": time_of(DUE), "note": "partial"})
    condition = build_condition(notes.stores, notes.dataset, where, TODAY)
    unit = notes.unit(age)

    with pytest.raises(errors.DocumentConflict):
        api.select_rows(notes.stores, notes.dataset, condition.find_keys, (unit.begin, unit.end))


def test_an_open_move_copies_the_other_documents_again(notes):
    notes.write(DUE)
    move_id = notes.move(Transition.HOT_TO_WARM, before=MoveStep.COMMIT)

    delete_from_unit(*snapshot_anna(notes, DUE))

    assert notes.state(move_id) is State.SEALED


def test_a_unit_that_a_cancelled_merge_has_emptied_is_left_for_the_next_round(notes):
    notes.write(WARM, note="corrected")
    notes.move(Transition.MERGE, before=MoveStep.COMMIT)

    assert _begin_move(*snapshot_anna(notes, WARM), DocumentDeletion()) is None
    assert notes.read(WARM) == dict.fromkeys(PEOPLE, "corrected")

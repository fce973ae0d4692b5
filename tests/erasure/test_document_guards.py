"""An erasure keeps the documents that are held, and waits for those that it cannot erase completely."""

from contextlib import closing

import pytest

from tests.corrections.notes import DOCUMENTS, HOT, TODAY, WARM
from tests.corrections.tiered_notes import DUE, locked_document, saved_notes
from tests.erasure.erasure_steps import BegunErasure
from tests.lifecycle.saved_stores import SavedStores
from tiering import errors
from tiering.erasure import rounds
from tiering.erasure.api import erase_person
from tiering.erasure.plan import DataSubject
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State, Transition

HOT_PLACE = f"hot:{DOCUMENTS}"


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, module_settings)) as stores:
        yield stores


@pytest.fixture
def notes(saved_stores):
    with saved_notes(saved_stores, DOCUMENTS, ages=(HOT, WARM)) as opened:
        yield opened


def test_a_new_hold_on_the_second_unit_keeps_the_documents(notes):
    notes.write(DUE)
    begun = BegunErasure(notes, "anna")
    notes.hold(HOT)

    with pytest.raises(errors.HeldError):
        begun.erase(HOT_PLACE)

    assert notes.hot.count_documents({"person": "anna"}) == 2


def test_a_hold_spares_only_its_own_unit(notes):
    notes.write(DUE)
    notes.hold(DUE)
    begun = BegunErasure(notes, "anna")

    rounds._run_round(notes.stores, begun.plans, begun.locator, begun.erasures, TODAY, "test")

    assert notes.hot.distinct("_id", {"person": "anna"}) == [f"anna {DUE}"]


def test_a_collection_whose_documents_are_all_spared_does_not_count_as_erased(notes):
    begun = BegunErasure(notes, "anna")
    unit = notes.unit(HOT)

    begun.erase(HOT_PLACE, [(unit.begin, unit.end)])

    assert begun.state_of(HOT_PLACE) == "FOUND"


def test_a_document_that_an_upsert_has_split_stops_the_erasure(notes):
    notes = notes.with_conflicts()
    notes.hot.insert_one({"_id": f"anna {WARM}", "note": "partial"})

    with pytest.raises(errors.DocumentConflict):
        erase_person(notes.stores, DataSubject("anna"), "a request", "test", TODAY)

    assert notes.warm.count_documents({"person": "anna"}) == 1


@pytest.mark.slow
def test_an_open_move_has_to_copy_again(notes):
    notes.write(DUE)
    move_id = notes.move(Transition.HOT_TO_WARM, before=MoveStep.COMMIT)

    BegunErasure(notes, "anna").erase(HOT_PLACE)

    assert notes.state(move_id) is State.SEALED


def test_a_move_keeps_its_copy_until_it_has_retired_its_source(notes):
    notes.write(DUE)
    with locked_document(notes.hot, f"bert {DUE}"):
        notes.move(Transition.HOT_TO_WARM)
        begun = BegunErasure(notes, "anna")

        with pytest.raises(errors.CommitConflict, match="has not finished"):
            rounds._run_round(notes.stores, begun.plans, begun.locator, begun.erasures, TODAY, "test")

    assert notes.warm.count_documents({"person": "anna"}) == 2

"""Documents stay where they are until their copy is known to be equal, and their move has finished."""

from contextlib import closing

import bson
import pytest

from tests.corrections.notes import DOCUMENTS, HOT, WARM, time_of
from tests.corrections.tiered_notes import PEOPLE, locked_document, saved_notes
from tests.lifecycle.saved_stores import SavedStores
from tiering import errors
from tiering.lifecycle.documents import collections, merge, retire
from tiering.lifecycle.stores.untier_journal import InsertJournal
from tiering.lifecycle.sweep.run import SweepRun
from tiering.lifecycle.sweep.trash import choose_due_trash
from tiering.model import State, Transition
from tiering.stores.bson.batches import RawBatch


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, module_settings)) as stores:
        yield stores


@pytest.fixture
def notes(saved_stores):
    with saved_notes(saved_stores, DOCUMENTS, ages=(HOT, WARM)) as opened:
        yield opened


@pytest.fixture
def context(notes):
    """The finished move of the warm unit."""
    (move,) = notes.stores.ledger.moves(DOCUMENTS, [State.COMMITTED])
    return notes.context(move.move_id)


def test_a_finished_move_does_not_take_documents_that_were_written_again(notes, context):
    notes.write(WARM)

    retire.retire_source(context)

    assert notes.hot.count_documents({"ts": time_of(WARM)}) == len(PEOPLE)


def test_a_merge_does_not_accept_a_warm_document_that_differs(notes, context):
    notes.correct(WARM)
    (batch,) = collections.hot_collection_of(context).read(context.unit)

    with pytest.raises(errors.FingerprintMismatch):
        merge._verify_batch(context, collections.warm_collection_of(context), batch)


def test_a_locked_document_does_not_count_as_superseded(notes, context):
    warm = collections.warm_collection_of(context)
    (batch,) = warm.read(context.unit)

    with locked_document(notes.warm, f"anna {WARM}"), pytest.raises(errors.CommitConflict):
        collections.move_to_trash(context, warm, batch)

    assert collections.trash_collection(context).count(context.unit) == len(PEOPLE)


def test_the_trash_of_an_unfinished_move_is_not_due(notes):
    notes.correct(WARM)
    with locked_document(notes.hot, f"anna {WARM}"):
        notes.move(Transition.MERGE)
    [(later,)] = notes.sql("SELECT now() + interval '1 year'")

    due_items, kept_results = choose_due_trash(SweepRun(notes.stores, later, later, "test", False), notes.dataset)

    assert due_items == []
    assert "has not finished" in kept_results[0].reason


def test_a_document_that_the_server_alters_does_not_count_as_returned(notes):
    journal = InsertJournal(notes.stores.hot_documents, DOCUMENTS, notes.unit(WARM), 0, lambda *_: False)
    # MongoDB replaces an empty timestamp by the present time.
    batch = RawBatch.from_documents([bson.encode({"_id": "altered", "at": bson.Timestamp(0, 0)})])

    with pytest.raises(errors.FingerprintMismatch):
        journal.insert_once(batch)

    assert notes.hot.count_documents({"_id": "altered"}) == 0

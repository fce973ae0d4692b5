"""What happens while a repair waits for its approval is not undone by it."""

from contextlib import closing

import pytest

from tests.corrections.notes import DATASETS, DEFINITIONS, DOCUMENTS, HOT, TABLE, TODAY, WARM
from tests.corrections.tiered_notes import COLUMNS, CORRECTED, DUE, EVERYBODY, PEOPLE, open_notes, saved_notes
from tests.erasure.erasure_steps import request_for
from tests.lifecycle.saved_stores import SavedStores
from tiering import errors
from tiering.erasure.certificate import open_erasure
from tiering.lifecycle.compliance.compliance_records import add_compliance_records
from tiering.lifecycle.integrity.marks import declare_divergence
from tiering.model import Tier, Transition
from tiering.model.repair import RepairRequest
from tiering.repair.api import Repair
from tiering.repair.documents import DocumentComparison
from tiering.repair.tables import TableComparison
from tiering.stores.ledger.records import UnitRecord

both = pytest.mark.parametrize("name", [TABLE, pytest.param(DOCUMENTS, marks=pytest.mark.slow)])


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, module_settings)) as stores:
        yield stores


@pytest.fixture
def name():
    return TABLE


@pytest.fixture
def notes(saved_stores, name):
    with saved_notes(saved_stores, *DATASETS, ages=(HOT, WARM)) as opened:
        yield opened.of(name)


@pytest.fixture
def compare(notes, name, fresh_settings):
    """A function that compares production with a side copy from before tiering, which has the notes of one age."""
    with open_notes(fresh_settings, {name: DEFINITIONS[name]}) as side:

        def compare_with(age, note="first", *, replaces=False):
            if name == TABLE:
                side.sql(f"CREATE SCHEMA hot; CREATE TABLE hot.visits ({COLUMNS})")
                comparison_class = TableComparison
                request = RepairRequest("hot.visits", TODAY, replaces=replaces)
            else:
                comparison_class = DocumentComparison
                request = RepairRequest(name, TODAY, replaces=replaces, is_collection=True)
            side.write(age, note=note)
            comparison = comparison_class(notes.stores, side.stores, request, [], TODAY, TODAY)
            comparison.compare()
            return Repair(comparison)

        yield compare_with


@both
def test_a_row_that_has_changed_again_is_not_replaced(notes, compare):
    repair = compare(HOT, "earlier", replaces=True)
    notes.correct(HOT)

    repair.apply(TODAY, "test")

    assert notes.read(HOT) == {"anna": "corrected", "bert": "earlier", "carl": "earlier"}


@both
@pytest.mark.slow
def test_a_row_that_was_written_again_and_has_moved_is_not_hidden(notes, compare):
    repair = compare(DUE)
    notes.correct(DUE)
    notes.move(Transition.HOT_TO_WARM)

    repair.apply(TODAY, "test")

    assert notes.read(DUE) == CORRECTED


@both
def test_only_the_missing_rows_of_people_who_were_not_erased_return(notes, compare):
    notes.correct(DUE)
    repair = compare(DUE)
    add_compliance_records(notes.stores, [request_for("bert")])

    repair.apply(TODAY, "test")

    assert notes.read(DUE) == {"anna": "corrected", "carl": "first"}


@both
@pytest.mark.slow
def test_the_rows_of_a_unit_that_has_expired_do_not_return(notes, compare):
    repair = compare(DUE)
    with notes.stores.warm.transaction("expire", "a unit") as connection:
        notes.stores.ledger.put_unit(connection, UnitRecord(notes.unit(DUE), Tier.EXPIRED, "", False, 0, 0))

    (table,) = repair.apply(TODAY, "test").tables

    assert table.counts["expired"] == len(PEOPLE)


def test_the_rows_of_a_held_unit_are_not_replaced(notes, compare):
    repair = compare(WARM, "earlier", replaces=True)
    notes.hold(WARM)

    repair.apply(TODAY, "test")

    assert notes.read(WARM) == EVERYBODY


def test_another_repair_a_restore_and_an_unfinished_erasure_each_stop_it(notes, compare):
    repair = compare(DUE)

    with notes.stores.warm.hold_session_lock("tiering.repair", "repair", "rows"), pytest.raises(errors.LeaseHeld):
        repair.apply(TODAY, "test")
    open_erasure(notes.stores, request_for("anna"))
    with pytest.raises(errors.HeldError):
        repair.apply(TODAY, "test")
    declare_divergence(notes.stores, "a restore")
    with pytest.raises(errors.NotReconciled):
        repair.apply(TODAY, "test")

    assert notes.sql("TABLE hot.visits_late") == []


@pytest.mark.slow
def test_an_unfinished_erasure_stops_the_repair_of_a_table_that_a_subject_refers_to(notes, fresh_settings):
    people = "CREATE TABLE public.people (name text PRIMARY KEY, address text)"
    fill = """INSERT INTO public.people SELECT unnest(%s), %s;
              ALTER TABLE hot.visits ADD FOREIGN KEY (person) REFERENCES public.people"""
    notes.sql(f"{people}; {fill}", (list(PEOPLE), "removed"))
    with open_notes(fresh_settings, {TABLE: DEFINITIONS[TABLE]}) as side:
        side.sql(f"CREATE SCHEMA hot; CREATE TABLE hot.visits ({COLUMNS}); {people}; {fill}", (list(PEOPLE), "earlier"))
        request = RepairRequest("public.people", TODAY, replaces=True, columns=("address",))
        comparison = TableComparison(notes.stores, side.stores, request, [], TODAY, TODAY)
        comparison.compare()
        assert comparison.datasets == []
        open_erasure(notes.stores, request_for("anna"))

        with pytest.raises(errors.HeldError):
            Repair(comparison).apply(TODAY, "test")

    assert notes.sql("SELECT DISTINCT address FROM public.people") == [("removed",)]

"""What happens between an erasure's search and its change of a table is noticed, and other people's rows stay."""

from contextlib import closing

import pytest
from psycopg2 import sql

from tests.corrections.notes import HOT, TABLE, TODAY, WARM
from tests.corrections.tiered_notes import DAMAGE_STAGE_TABLES, DUE, EVERYBODY, PEOPLE, WITHOUT_ANNA, saved_notes
from tests.erasure.erasure_steps import BegunErasure, request_for
from tests.lifecycle.saved_stores import SavedStores
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import OMIT_COLD_ROWS
from tiering import errors
from tiering.erasure import tables, warm_units
from tiering.erasure.api import erase_people, erase_person, reapply_erasures
from tiering.erasure.certificate import open_erasure
from tiering.erasure.plan import DataSubject, ErasureRefused
from tiering.erasure.samples import erase_restored_samples
from tiering.lifecycle import Operation, begin_operation
from tiering.lifecycle.integrity.marks import declare_divergence
from tiering.lifecycle.plan.compliance import ErasureRegistry
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.planning.hot_survey import read_grid
from tiering.lifecycle.undo.undo_requests import undo_moves
from tiering.model import State, Transition
from tiering.stores.ledger.validations import SAMPLES
from tiering.stores.postgres import partitions

ALL_ROWS = sql.SQL("true")


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def notes(saved_stores):
    with saved_notes(saved_stores, TABLE, ages=(HOT, WARM)) as opened:
        yield opened


def find_table(begun, name):
    with begun.stores.warm.transaction("find", name) as connection:
        listed = tables._list_person_tables(begun.stores, begun.column, connection)
    return next(table for table in listed if table.name == name)


def erase_in_place(begun, record):
    table = find_table(begun, record.location)
    warm_units._erase_in_place(begun.stores, begun.column.dataset, record, table, [ALL_ROWS], begun.erasures, "test")


def rebuild(begun, record):
    table = find_table(begun, record.location)
    warm_units._rebuild_warm_unit(begun.stores, begun.column.dataset, record, table, begun.erasures, "test")


def test_a_new_hold_keeps_the_rows_in_every_table_of_its_unit(notes):
    notes.correct(WARM)
    notes.move(Transition.MERGE, before=MoveStep.COMMIT)
    begun = BegunErasure(notes, "anna")
    (plan,) = begun.plans.values()
    places = [rows.place for rows in plan.found if notes.unit(WARM).begin in rows.counts]
    assert {place.partition(".")[0] for place in places} == {"hot", "warm", "tiering_stage"}
    notes.hold(WARM)

    for place in places:
        with pytest.raises(errors.HeldError):
            begun.erase(place)
        assert notes.sql(f"SELECT count(*) FROM {place} WHERE person = 'anna'") == [(1,)]


@pytest.mark.parametrize("erase", [erase_in_place, rebuild])
def test_a_unit_that_has_changed_is_not_recorded_with_its_old_count(notes, erase):
    old_record = notes.record(WARM)
    erase_in_place(BegunErasure(notes, "bert"), old_record)

    erase(BegunErasure(notes, "anna"), old_record)

    assert notes.record(WARM).row_count == len(notes.read(WARM))


def test_a_unit_with_more_rows_than_its_record_is_not_taken_for_empty(notes):
    notes.sql("UPDATE tiering.unit SET row_count = 1")
    record = notes.record(WARM)

    erase_in_place(BegunErasure(notes, "anna"), record)

    assert notes.sql("SELECT person FROM warm.visits ORDER BY person") == [("bert",), ("carl",)]


def test_an_emptied_unit_leaves_the_ledger(notes):
    rebuild(BegunErasure(notes, *PEOPLE), notes.record(WARM))

    assert notes.record(WARM) is None


def test_a_damaged_copy_does_not_replace_the_unit(notes):
    notes.sql(DAMAGE_STAGE_TABLES)

    with pytest.raises(errors.FingerprintMismatch):
        rebuild(BegunErasure(notes, "anna"), notes.record(WARM))

    assert notes.read(WARM) == EVERYBODY


@pytest.mark.slow
def test_a_rebuild_does_not_hide_a_lost_row(notes):
    notes.lose_warm_row()

    rebuild(BegunErasure(notes, "anna"), notes.record(WARM))

    assert notes.record(WARM).row_count == len(WITHOUT_ANNA)


@pytest.mark.parametrize("schema", ["hot", "warm", "tiering_stage"])
@pytest.mark.slow
def test_an_open_move_has_to_copy_again_when_any_of_its_tables_changes(notes, schema):
    notes.correct(WARM)
    move_id = notes.move(Transition.MERGE, before=MoveStep.COMMIT)
    move = notes.context(move_id).record
    places = {"hot": move.source, "warm": notes.record(WARM).location, "tiering_stage": move.target}

    BegunErasure(notes, "anna").erase(places[schema])

    assert notes.state(move_id) is State.SEALED


def test_a_table_counts_as_erased_only_after_its_last_piece(notes):
    begun = BegunErasure(notes, "anna")
    stores = notes.stores
    table = find_table(begun, partitions.hot_partition(notes.unit(HOT)))
    scopes = [sql.SQL("false"), sql.SQL("1 / 0 = 1")]
    grid = read_grid(stores, notes.dataset)

    with pytest.raises(errors.TieringError, match="division by zero"):
        tables._delete_rows(stores, stores.hot, notes.dataset, table, scopes, [], grid, begun.erasures, ())

    assert begun.state_of(table.name) == "FOUND"


def test_a_hold_on_the_second_persons_rows_stops_the_erasure_of_both(notes):
    notes.write(DUE, ["bert"])
    notes.hold(DUE)

    with pytest.raises(ErasureRefused):
        erase_people(notes.stores, [DataSubject("anna"), DataSubject("bert")], "a request", "test", TODAY)

    assert notes.read(HOT) == EVERYBODY


def test_nobody_is_erased_while_the_stores_diverge(notes):
    declare_divergence(notes.stores, "a restore")

    with pytest.raises(errors.NotReconciled):
        erase_person(notes.stores, DataSubject("anna"), "a request", "test", TODAY)

    assert notes.sql(f"{OMIT_COLD_ROWS} SELECT count(*) FROM live.visits WHERE person = 'anna'") == [(2,)]
    assert notes.sql("TABLE tiering.erasure") == []


def test_nobody_is_erased_while_rows_return(notes):
    with begin_operation(notes.stores, Operation.UNDO_MOVE, "test", [notes.dataset]), pytest.raises(errors.LeaseHeld):
        erase_person(notes.stores, DataSubject("anna"), "a request", "test", TODAY)


def test_no_undo_begins_while_an_erasure_is_unfinished(notes):
    open_erasure(notes.stores, request_for("anna"))

    with pytest.raises(errors.HeldError, match="unfinished"):
        undo_moves(notes.stores, notes.dataset, [], TODAY, "test", "a mistake")


def test_without_an_erasure_nothing_is_applied_again(notes):
    assert reapply_erasures(notes.stores, TODAY, "test") == []


def test_a_restored_ledger_need_not_have_samples(notes):
    notes.sql(f"DROP TABLE {SAMPLES} CASCADE")

    assert erase_restored_samples(notes.stores, ErasureRegistry([request_for("anna")]), dry_run=True) == []

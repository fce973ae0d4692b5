"""Conversions, discards, uninstalls and the upkeep of partitions stop before they would lose or hide rows."""

from contextlib import ExitStack
from functools import partial

import pytest

from tests.corrections.notes import HOT, TABLE, TODAY, WARM
from tests.corrections.tiered_notes import DAMAGE_STAGE_TABLES, DUE, EVERYBODY, PEOPLE, saved_notes
from tests.erasure.erasure_steps import request_for
from tiering import errors
from tiering.erasure.certificate import open_erasure
from tiering.lifecycle import install
from tiering.lifecycle.correction import CorrectionRequest
from tiering.lifecycle.integrity.marks import declare_divergence
from tiering.lifecycle.maintenance import convert, discard
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.schema.late_writes import unguard_emptied_unit
from tiering.lifecycle.schema.value_changes import record_changes, require_converted
from tiering.lifecycle.stores.stage_tables import hold_stage_table
from tiering.lifecycle.sweep.leftovers import sweep_stage_tables
from tiering.lifecycle.untier.api import untier_dataset
from tiering.model import State, Transition
from tiering.onboarding.uninstall import run_uninstall
from tiering.stores.postgres import late_guard, partitions

UPPER_CASE = convert.ConvertRequest({"note": "upper(note)"})


@pytest.fixture
def notes(saved_stores):
    with saved_notes(saved_stores, TABLE, ages=(HOT, WARM)) as opened:
        yield opened


def record_conversion(notes):
    return convert._record_request(notes.stores, notes.dataset, UPPER_CASE, TODAY, "test")


def inspect_table(notes):
    record_changes(notes.stores, notes.dataset)


def add_column(notes):
    notes.sql("ALTER TABLE hot.visits ADD mood text")
    record_layout(notes.stores, notes.dataset)


@pytest.mark.parametrize("other_run", [inspect_table, add_column])
def test_a_conversion_does_not_overwrite_what_another_run_has_recorded(notes, other_run):
    with notes.paused("LOCK tiering.hold", record_conversion, notes) as conversion:
        other_run(notes)

    with pytest.raises(errors.CommitConflict, match="inspected the table at the same time"):
        conversion.result()


def test_an_unfinished_conversion_stops_moves_and_untiers(notes):
    notes.write(DUE)
    move_id = notes.move(Transition.HOT_TO_WARM, before=MoveStep.COMMIT)

    record_conversion(notes)

    assert notes.state(move_id) is State.SEALED
    with pytest.raises(errors.IncompatibleColumns):
        require_converted(notes.stores, notes.dataset)
    with pytest.raises(errors.IncompatibleColumns):
        convert.prepare_return(notes.stores, notes.dataset, TODAY, "test")


def test_a_conversion_does_not_hide_a_lost_row(notes):
    notes.lose_warm_row()

    with pytest.raises(errors.FingerprintMismatch):
        convert.convert_dataset(notes.stores, notes.dataset, UPPER_CASE, TODAY, "test")

    assert notes.record(WARM).row_count == len(PEOPLE)


@pytest.mark.parametrize("column", ["note", "person"], ids=["the converted column", "another column"])
def test_a_conversion_keeps_the_old_copy_if_a_value_is_damaged_in_the_new_copy(notes, column):
    rows_before = notes.sql("SELECT * FROM warm.visits ORDER BY 1, 2")
    notes.sql(DAMAGE_STAGE_TABLES.replace("NEW.note := 'damaged'", f"NEW.{column} := NEW.{column} || '!'"))

    with pytest.raises(errors.FingerprintMismatch, match=column):
        convert.convert_dataset(notes.stores, notes.dataset, UPPER_CASE, TODAY, "test")

    assert notes.sql("SELECT * FROM warm.visits ORDER BY 1, 2") == rows_before


def test_a_conversion_accepts_an_expression_whose_result_differs_each_time(notes):
    request = convert.ConvertRequest({"note": "gen_random_uuid()::text"})

    convert.convert_dataset(notes.stores, notes.dataset, request, TODAY, "test")

    assert notes.sql("SELECT count(DISTINCT note) FROM warm.visits") == [(len(PEOPLE),)]


def test_a_new_hold_stops_a_conversion(notes):
    state = record_conversion(notes).state
    converter = convert._build_converter(convert._read_columns(notes.stores, notes.dataset)[1], state)
    notes.hold(WARM)
    request = CorrectionRequest(notes.stores, notes.dataset, 1, TODAY, "test", "", partial(record_layout, notes.stores))

    with pytest.raises(errors.HeldError):
        convert.convert_unit(request, notes.unit(WARM), converter)
    with pytest.raises(errors.HeldError):
        record_conversion(notes)

    assert notes.sql("SELECT DISTINCT note FROM warm.visits") == [("first",)]


def test_a_hold_that_the_ledger_lacks_stops_a_conversion(notes):
    notes.hold_outside_ledger()

    with pytest.raises(errors.HeldError):
        convert.convert_dataset(notes.stores, notes.dataset, UPPER_CASE, TODAY, "test")


def test_the_rows_of_an_intact_table_are_not_discarded(notes):
    with pytest.raises(errors.BadArgument):
        discard.discard_dataset(notes.stores, notes.dataset, TODAY, "test", "a mistake", print)
    with pytest.raises(errors.BadArgument):
        convert.convert_dataset(notes.stores, notes.dataset, convert.ConvertRequest(discards_rows=True), TODAY, "test")

    assert notes.read(WARM) == EVERYBODY


def test_a_discard_waits_for_an_open_move(notes):
    notes.correct(WARM)
    notes.move(Transition.MERGE, before=MoveStep.SEAL)

    with pytest.raises(errors.LeaseHeld):
        discard._open_expiry(notes.stores, notes.dataset, notes.unit(WARM), "", TODAY, "test")


def test_a_hold_stops_each_step_of_a_discard(notes):
    notes.hold(WARM)

    with pytest.raises(errors.HeldError):
        discard._require_unprotected(notes.stores, notes.dataset, TODAY)
    with pytest.raises(errors.HeldError):
        discard._open_expiry(notes.stores, notes.dataset, notes.unit(WARM), "", TODAY, "test")


def test_no_maintenance_begins_while_the_stores_diverge(notes):
    declare_divergence(notes.stores, "a restore")

    with pytest.raises(errors.NotReconciled):
        convert.convert_dataset(notes.stores, notes.dataset, convert.ConvertRequest(), TODAY, "test")
    with pytest.raises(errors.NotReconciled):
        discard.discard_dataset(notes.stores, notes.dataset, TODAY, "test", "a mistake", print)
    with pytest.raises(errors.NotReconciled):
        untier_dataset(notes.stores, notes.dataset, None, None, TODAY, "test")
    with pytest.raises(errors.NotReconciled):
        run_uninstall(notes.stores, "test")


def test_moved_rows_holds_and_erasures_stop_an_uninstall(notes):
    notes.hold(HOT)
    open_erasure(notes.stores, request_for("anna"))

    with pytest.raises(errors.PermanentError, match="outside the hot tier.*legal hold.*erasure has not finished"):
        run_uninstall(notes.stores, "test")

    assert notes.read(WARM) == EVERYBODY


def test_rows_that_the_ledger_does_not_know_stop_an_uninstall(notes):
    notes.sql("DELETE FROM tiering.unit")

    with pytest.raises(errors.PermanentError, match="has rows in warm.visits"):
        run_uninstall(notes.stores, "test")


def test_an_untier_does_not_hide_a_lost_row(notes):
    notes.lose_warm_row()

    (entry,) = untier_dataset(notes.stores, notes.dataset, None, None, TODAY, "test")

    assert "Tiering recorded 3" in entry.problem
    assert notes.record(WARM).row_count == len(PEOPLE)


def is_guarded(notes, age):
    return bool(notes.sql("SELECT FROM tiering.late_unit WHERE begin_at = %s", (notes.unit(age).begin,)))


def test_a_unit_that_has_moved_gets_no_hot_partition(notes):
    unit = notes.unit(WARM)

    install._create_hot_partition(notes.stores, notes.dataset, unit)

    assert notes.sql("SELECT to_regclass(%s)", (partitions.hot_partition(unit),)) == [(None,)]


def test_writes_to_a_unit_that_has_moved_again_stay_guarded(notes):
    unguard_emptied_unit(notes.stores, notes.dataset, notes.unit(WARM))

    assert is_guarded(notes, WARM)


def test_writes_to_a_unit_that_is_moving_again_stay_guarded(notes):
    unit = notes.unit(DUE)
    notes.write(DUE)
    notes.move(Transition.HOT_TO_WARM, before=MoveStep.SEAL)
    with notes.stores.hot.transaction("guard", unit.name) as connection:
        late_guard.add_units(connection, notes.dataset, [(unit.begin, unit.end)])

    unguard_emptied_unit(notes.stores, notes.dataset, unit)

    assert is_guarded(notes, DUE)


def test_a_stage_table_that_is_reserved_after_the_sweeps_listing_stays(notes):
    notes.sql("CREATE TABLE tiering_stage.reserved (); CREATE TABLE tiering_stage.unused ()")

    with ExitStack() as reservation, notes.paused("LOCK tiering.move", sweep_stage_tables, notes.stores, False):
        reservation.enter_context(hold_stage_table(notes.stores.warm, "tiering_stage.reserved", "a test"))

    assert notes.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'tiering_stage'") == [("reserved",)]

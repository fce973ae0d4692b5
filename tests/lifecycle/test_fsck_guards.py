"""`fsck` reports a second copy, a missing one, and a ledger that the other stores contradict."""

import pytest

from tests.corrections.notes import COLD, DEFINITIONS, HOT, TABLE, TODAY
from tests.corrections.tiered_notes import open_notes, saved_notes
from tiering.lifecycle.compliance.audit import check_chain
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.integrity.anchors import write_anchor
from tiering.lifecycle.maintenance.rehydrate import rehydrate
from tiering.lifecycle.plan.audit import ChainAnchor
from tiering.lifecycle.plan.fsck import FindingCode
from tiering.model import Span
from tiering.model.marks import Mark


@pytest.fixture
def notes(saved_stores):
    with saved_notes(saved_stores, TABLE, ages=(HOT, COLD)) as opened:
        yield opened


@pytest.fixture
def read_copy(notes):
    unit = notes.unit(COLD)
    rehydrate(notes.stores, notes.dataset, unit.begin, unit.end, TODAY, Span(days=1), "test")
    [(table,)] = notes.sql("SELECT location FROM tiering.rehydrated")
    return table


def codes(notes):
    return {finding.code for finding in run_fsck(notes.stores, TODAY).findings}


def test_a_missing_read_copy_is_reported(notes, read_copy):
    notes.sql(f"DROP TABLE {read_copy}")

    assert codes(notes) == {FindingCode.MISSING_TABLE}


def test_a_read_copy_of_an_earlier_generation_is_reported(notes, read_copy):
    notes.sql("UPDATE tiering.unit SET generation = generation + 1")

    assert codes(notes) == {FindingCode.TWO_COPIES}


def test_a_hot_partition_of_a_moved_unit_is_reported(notes):
    unit = notes.unit(COLD)
    notes.sql("CREATE TABLE hot.again PARTITION OF hot.visits FOR VALUES FROM (%s) TO (%s)", (unit.begin, unit.end))

    assert codes(notes) == {FindingCode.TWO_COPIES}


def test_a_missing_warm_table_is_reported(notes):
    notes.sql("DROP TABLE warm.visits CASCADE")

    assert codes(notes) == {FindingCode.SCHEMA_DRIFT}


@pytest.mark.parametrize("column", ["row_count", "size_bytes"])
def test_a_file_that_iceberg_describes_differently_is_reported(notes, column):
    notes.sql(f"UPDATE tiering.unit SET {column} = {column} + 1")

    assert FindingCode.LAKE_DIFFERS in codes(notes)


def test_another_key_for_moved_rows_is_reported(notes, saved_stores):
    definition = DEFINITIONS[TABLE].replace("[person, ts]", "[note, ts]")

    with open_notes(saved_stores.settings, {TABLE: definition}) as edited:
        assert codes(edited) == {FindingCode.EDITED_DEFINITION}


def test_an_anchor_of_a_history_that_the_ledger_lacks_is_reported(notes):
    write_anchor(notes.stores.objects, ChainAnchor(1000, "a" * 64), Mark(1000, "b" * 32), TODAY, None)

    assert [finding.code for finding in check_chain(notes.stores)] == [FindingCode.DIVERGED]

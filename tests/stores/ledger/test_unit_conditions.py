"""A statement about one unit, hold or object neither changes nor overlooks another."""

from dataclasses import replace

import pytest

from tests.stores.ledger.rows import EARLIER, FAR_FUTURE, FOREIGN, LATER, NEIGHBOURS, UNIT, file_of
from tests.support.builders import NOW
from tiering import errors
from tiering.model import Fingerprint, TimeFormat
from tiering.model.document_time import TimeField
from tiering.model.trash_name import GIVE_BACK
from tiering.model.versions import ERASURE
from tiering.stores.ledger import (
    audit,
    compacted,
    compliance,
    holds,
    key_ranges,
    object_checks,
    objects,
    read_copies,
    reader_sql,
    superseded,
    survey,
    table_evidence,
    takeover,
    time_formats,
    validations,
)
from tiering.stores.ledger.units import append_audit

CHANGES = {
    "forget": lambda connection, move: takeover.forget_unit(connection, UNIT, ERASURE),
    "cancel": lambda connection, move: takeover.forget_open_move(connection, UNIT),
    "recount": lambda connection, move: takeover.recount_unit(connection, UNIT, 1, ERASURE),
    "untier": lambda connection, move: takeover.mark_moves_undone(connection, UNIT),
    "erasure": lambda connection, move: takeover.reset_for_erasure(connection, "events", UNIT.begin),
    "restored rows": lambda connection, move: takeover.mark_rows_restored(connection, move, 1),
    "superseded": lambda connection, move: superseded.clear_superseded(connection, UNIT),
    "read copy": lambda connection, move: read_copies.pop_copy_record(connection, "events", UNIT.begin),
    "hold": lambda connection, move: holds.set_hold_end(connection, "events", UNIT.begin, UNIT.end),
    "results": lambda connection, move: validations.forget_results(connection, UNIT),
    "samples": lambda connection, move: validations.forget_samples(connection, UNIT),
}
TABLES = ("unit", "move", "trash", "superseded", "rehydrated", "hold", "validation_result", "validation_sample")
ALL_ROWS = " UNION ".join(f"SELECT ARRAY[dataset || '/' || begin_at::date, r::text] FROM tiering.{t} r" for t in TABLES)


def add_failed_result(database, move):
    database.call(validations.put_result, move, ("suite", 1, 1, False), "{}", "[]")


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_of_one_unit_leaves_its_neighbours(ledger, database, name):
    for unit in (*NEIGHBOURS, UNIT):
        move = ledger.add_move("COPIED", unit=unit, number=1)
        ledger.add_unit(unit, "warm")
        ledger.add_trash(move, unit.name, keep_until=FAR_FUTURE)
        ledger.add_read_copy(unit)
        ledger.place_hold(unit.dataset, unit.begin, "a case", "counsel")
        database.call(superseded.put_superseded, unit, [b"key"])
        add_failed_result(database, move)
    before = database.column(ALL_ROWS)

    database.call(CHANGES[name], move)

    after = database.column(ALL_ROWS)
    assert {row[0] for row in before if row not in after} == {UNIT.name}


def test_a_count_of_warm_documents_does_not_change_a_cold_unit(ledger, database):
    record = ledger.add_unit()
    database.call(takeover.recount_unit, UNIT, 1, ERASURE)
    assert ledger.units("events") == [record]


@pytest.mark.parametrize("lifted", [("events", None), ("events", UNIT.begin)], ids=["dataset", "range"])
def test_lifting_one_hold_leaves_the_others(ledger, database, lifted):
    subjects = {("events", None), ("orders", None), *((unit.dataset, unit.begin) for unit in (UNIT, *NEIGHBOURS))}
    for subject in subjects:
        ledger.place_hold(*subject, "a case", "counsel")
    ledger.lift_hold(*lifted, "closed", "counsel")
    assert {(hold.dataset, hold.begin) for hold in ledger.holds()} == subjects - {lifted}
    assert [(row.dataset, row.begin) for row in compliance.hold_rows(database) if row.is_lifted] == [lifted]
    with pytest.raises(errors.NotFound):
        ledger.lift_hold(*lifted, "closed", "counsel")
    ledger.place_hold(*lifted, "an appeal", "counsel")
    assert len(ledger.holds()) == len(subjects)


def test_a_held_range_can_grow_and_is_not_cut_to_its_first_unit(ledger, database):
    for end in (UNIT.end, LATER.end):
        ledger.place_hold("events", UNIT.begin, "a case", "counsel", end=end)
    database.call(holds.set_hold_end, "events", UNIT.begin, UNIT.end)
    assert [hold.end for hold in ledger.holds()] == [LATER.end]


def test_a_unit_is_held_with_the_greatest_length_that_it_has_had(ledger, database):
    ledger.add_unit(EARLIER)
    ledger.add_unit()
    ledger.add_move("RECLAIMED", unit=replace(UNIT, end=LATER.end))
    assert database.call(holds.read_unit_ends, "events") == {EARLIER.begin: EARLIER.end, UNIT.begin: LATER.end}


def test_a_range_has_exactly_the_units_that_overlap_it(ledger, database):
    for unit in (UNIT, *NEIGHBOURS):
        ledger.add_unit(unit)
    assert database.call(survey.count_overlapping_units, UNIT) == 1
    records = database.call(survey.list_unit_records, "events", (UNIT.begin, UNIT.end))
    assert [record.unit for record in records] == [UNIT]
    query = f"SELECT cardinality(units) FROM ({reader_sql.UNITS_OF_RANGE}) r (is_given_back, units)"
    noons = UNIT.begin.replace(hour=12), LATER.begin.replace(hour=12)
    assert database.column(f"DEALLOCATE ALL; PREPARE units AS {query}; EXECUTE units('events', %s, %s, 0)", *noons) == [
        2
    ]


def test_an_open_move_counts_towards_the_end_of_the_moved_time_ranges(ledger, database):
    ledger.add_unit(EARLIER)
    ledger.add_unit()
    assert database.call(table_evidence.read_horizon, "events") == UNIT.end
    ledger.add_move("SEALED", unit=LATER)
    assert database.call(table_evidence.read_horizon, "events") == LATER.end


def test_an_outdated_read_copy_does_not_hide_a_cold_range(ledger, database):
    ledger.add_unit(EARLIER)
    ledger.add_unit(replace(UNIT, generation=2))
    ledger.add_unit(LATER, "warm")
    for unit in (EARLIER, UNIT):
        ledger.add_read_copy(unit)
    assert database.column("SELECT ARRAY[begins, ends] FROM tiering.cold_ranges('events')") == [[UNIT.begin, UNIT.end]]


def test_key_ranges_describe_only_their_own_file(ledger, database):
    old = replace(ledger.add_unit(), fingerprint=Fingerprint(10, ()), sha256="old")
    new = replace(old, location="new", sha256="new")
    database.call(ledger.put_unit, old)
    database.call(key_ranges.put_key_ranges, old, {1: (1, 2)})
    assert database.call(key_ranges.read_key_ranges, [old], 1) == {old.location: [1, 2]}
    database.call(ledger.put_unit, new)
    database.call(key_ranges.put_key_ranges, old, {1: (1, 2)})
    assert database.call(key_ranges.read_key_ranges, [new], 1) == {}


def test_a_superseded_document_is_hidden_only_in_its_own_unit(database):
    for unit in NEIGHBOURS:
        database.call(superseded.put_superseded, unit, [b"\x08\x01"])
    assert database.call(superseded.list_superseded, "events", UNIT.begin) == []


@pytest.mark.parametrize("copy", ["unit", "move", "trash"])
def test_a_time_zone_cannot_change_while_any_copy_was_made_with_it(ledger, database, copy):
    field = TimeField("at", TimeFormat.ISO, "Asia/Shanghai")
    {"unit": ledger.add_unit, "move": lambda: ledger.add_move("COPIED"), "trash": ledger.add_trash}[copy]()
    database.call(time_formats.put_format, UNIT, field)
    database.call(time_formats.forget_unused, "events")
    assert not database.call(time_formats.find_conflict, "events", field)
    assert database.call(time_formats.find_conflict, "events", replace(field, zone="UTC"))


def test_damage_is_remembered_while_its_file_is_live(ledger, database):
    ledger.add_unit()
    ledger.add_unit(LATER, "expired")
    for location in ("joined", "dissolved"):
        file = compacted.CompactedFile("events", location, UNIT.begin, UNIT.end, 1, 1, "", ())
        database.call(compacted.put_compacted, file)
    database.call(compacted.forget_compacted, file)
    for location in (file_of(UNIT), file_of(LATER), "joined", "dissolved"):
        for problem in ("", "wrong_hash"):
            database.call(object_checks.put_check, location, problem)
    database.call(object_checks.prune_checks)
    assert set(database.call(object_checks.list_damaged)) == {file_of(UNIT), "joined"}
    assert not database.call(object_checks.is_live_object, file_of(LATER))


def test_objects_are_selected_and_forgotten_exactly(database):
    own = objects.ObjectRecord("files", "a", "events", UNIT.begin, "etag", 1, NOW, "STANDARD_IA")
    others = [replace(own, key="b", begin=LATER.begin), replace(own, bucket="lake", dataset="orders")]
    database.call(objects.put_objects, [own, *others])
    assert database.call(objects.list_objects, dataset="events", begin=UNIT.begin) == [own]
    assert database.call(objects.list_objects, bucket="files", prefix="a") == [own]
    database.call(objects.forget_objects, "files", ["a"])
    assert database.call(objects.list_objects) == others


def test_a_quarantined_unit_keeps_its_result(ledger, database):
    add_failed_result(database, ledger.add_move("QUARANTINED"))
    for unit in NEIGHBOURS:
        add_failed_result(database, ledger.add_move(unit=unit))
    database.call(validations.prune_results, 1)
    assert {result.unit for result in database.call(validations.list_results)} == {UNIT.name, LATER.name, FOREIGN.name}


def test_samples_are_erased_up_to_the_time_of_the_erasure(ledger, database):
    for unit in (UNIT, LATER, FOREIGN):
        add_failed_result(database, ledger.add_move(unit=unit))
    database.run("UPDATE tiering.validation_sample SET checked_at = begin_at")
    assert database.call(validations.erase_samples, ["events"], dry_run=True) == 2
    assert database.call(validations.erase_samples, ["events"], UNIT.begin) == 1


def test_a_reader_notices_rows_that_return_during_its_read(database):
    before = database.call(audit.audit_position)
    database.call(append_audit, "test", GIVE_BACK, "events", None, {})
    with pytest.raises(errors.NotFound):
        database.call(audit.require_nothing_given_back, "events", before)
    database.call(audit.require_nothing_given_back, "events", database.call(audit.audit_position))

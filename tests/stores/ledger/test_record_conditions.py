"""Marks, claims, erasures, stubs and the audit trail are not overwritten by a stale or unrelated writer."""

import json
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.stores.ledger.rows import EARLIER, TICK, UNIT
from tests.support.builders import NOW
from tiering import errors
from tiering.model import LakeColumn, Pin, Transition
from tiering.model.marks import Divergence, DivergenceKind
from tiering.model.migration import MigrationState
from tiering.sql import LEDGER_VERSION
from tiering.stores.ledger import (
    catalogue,
    columns,
    compliance,
    conflicts,
    erasures,
    installation,
    marks,
    placement,
    table_evidence,
    trash,
)
from tiering.stores.ledger.stubs import StubTables
from tiering.stores.ledger.units import append_audit
from tiering.stores.ledger.version import require_known_version

FIRST_STUB = "1" * 32
SECOND_STUB = "2" * 32


def open_erasure(database, person, erasure_id=None):
    erasure_id = erasure_id or erasures.next_erasure_id(database)
    row = compliance.ErasureRow(erasure_id, "00", person, "a request", "test", NOW, None)
    return erasures.put_erasure(database, row, "test", "erase")


def close_erasure(database, erasure_id, *outstanding):
    certificate = {"closed_at": str(NOW), "subject_hash": "", "places": [], "outstanding": list(outstanding)}
    erasures.close_erasure(database, erasure_id, certificate, "", "test")
    return certificate


def test_a_confirmed_mark_never_goes_back(database):
    for number in (5, 7, 6):
        database.call(marks.confirm_mark, ["lake"], number)
    assert marks.read_state(database).confirmed == {"lake": 7}


def test_only_a_later_reconciliation_ends_a_divergence(database):
    divergence = Divergence("lake", DivergenceKind.DECLARED, "restored", None, "token")
    first, _ = marks.add_mark(database, "first", [])
    second, _ = marks.add_mark(database, "second", [])
    database.call(marks.mark_settled, first.number)
    marks.record_divergences(database, [divergence], first.number)
    assert marks.read_state(database).recorded == (divergence,)
    assert not marks.read_state(database).accepted
    database.call(marks.mark_settled, second.number)
    assert not marks.read_state(database).recorded


def test_a_mark_has_the_end_of_the_newest_unit(ledger, database):
    ledger.add_unit(EARLIER)
    ledger.add_unit()
    assert marks.add_mark(database, "token", ["events", "orders"])[0].horizons == {"events": UNIT.end}


def test_no_number_is_issued_again_after_a_restore(ledger, database):
    for used in (9000, 10):
        marks.skip_numbers(database, used, {"move": used})
    assert ledger.add_move().move_id > 9000
    assert marks.add_mark(database, "token", [])[0].number > 9000


def test_of_two_takeovers_only_the_first_replaces_the_claim(database):
    def claim(token, previous):
        return database.call(installation.replace_claim, "id", json.dumps({"token": token}), previous)

    assert claim("old", "")
    assert claim("first", "old")
    assert not claim("second", "old")


def test_stale_evidence_of_a_table_is_not_recorded(database):
    results = [database.call(table_evidence.put_state, "events", seen, MigrationState(), []) for seen in (0, 1, 1, 0)]
    assert results == [True, True, False, False]


def test_a_stale_pin_is_not_recorded(database):
    pin = Pin("events", None, Transition.HOT_TO_WARM, 1, (), NOW, NOW)
    for shift, expected in ((1, None), (2, pin), (3, pin), (4, None)):
        database.call(placement.put_pin, replace(pin, shift_seconds=shift), expected)
    assert [pin.shift_seconds for pin in placement.list_pins(database)] == [2]


def test_new_columns_of_one_dataset_leave_those_of_another(database):
    database.call(columns.put_columns, "orders", "source", [LakeColumn(1, "id", "integer", 1, True)])
    database.call(table_evidence.put_state, "orders", 0, MigrationState(), [])
    database.call(columns.replace_columns, "events", "source", [])
    assert database.column("SELECT dataset FROM tiering.lake_column") == ["orders"]
    assert database.column("SELECT dataset FROM tiering.table_evidence") == ["orders"]


def test_only_a_complete_and_recent_check_rules_out_conflicts(database):
    day = timedelta(days=1)
    database.call(conflicts.put_conflict_count, "orders", 0)
    database.call(conflicts.put_conflict_count, "events", 1)
    database.call(conflicts.put_conflict_count, "events", 0, is_partial=True)
    assert not database.call(conflicts.has_clean_check, "events", day)
    assert database.call(conflicts.has_clean_check, "orders", day)
    database.run("UPDATE tiering.conflict_check SET checked_at = checked_at - %s", 2 * day)
    assert not database.call(conflicts.has_clean_check, "orders", day)


def test_a_resolution_applies_to_one_dataset(database):
    database.call(conflicts.put_resolutions, "orders", [b"digest"])
    assert not database.call(conflicts.list_resolutions, "events")


def test_a_certificate_closes_one_erasure_once(database):
    first = open_erasure(database, "ann")
    open_erasure(database, "bob")
    certificate = close_erasure(database, first, "redis")
    close_erasure(database, first)
    assert compliance.erasure_certificate(database, first) == certificate
    assert database.call(trash.has_open_erasure)


def test_the_latest_certificate_of_each_person_says_what_is_outstanding(database):
    close_erasure(database, open_erasure(database, "ann"))
    unfinished = close_erasure(database, open_erasure(database, "ann"), "lake")
    close_erasure(database, open_erasure(database, "bob"), "redis")
    close_erasure(database, open_erasure(database, "bob"))
    assert erasures.list_unfinished_certificates(database) == [unfinished]


def test_a_reapplied_erasure_shares_its_id_with_no_other(database):
    restored_id = erasures.next_erasure_id(database) + 10
    assert open_erasure(database, "ann", restored_id) == restored_id
    assert open_erasure(database, "bob", restored_id) > restored_id


def test_an_outcome_applies_to_one_place_of_one_erasure(database):
    first = open_erasure(database, "ann")
    second = open_erasure(database, "bob")
    for erasure_id, place in ((first, "a"), (first, "b"), (second, "a")):
        database.call(erasures.record_place, erasure_id, place, "hot", "events", None, 1)
    database.call(erasures.record_outcome, first, "a", {}, "KEPT")
    assert not erasures.kept_places(database, "ann")
    close_erasure(database, first)
    close_erasure(database, second)
    assert erasures.kept_places(database, "ann") == {"a"}
    assert not erasures.kept_places(database, "bob")


def test_rows_that_are_found_again_are_not_yet_erased(database):
    erasure_id = open_erasure(database, "ann")
    for count in (3, 1):
        database.call(erasures.record_place, erasure_id, "a", "hot", "events", None, count)
    database.call(erasures.record_outcome, erasure_id, "a", {})
    database.call(erasures.record_place, erasure_id, "a", "hot", "events", None, 2)
    (place,) = erasures.list_places(database, erasure_id)
    assert place["state"] == "FOUND"
    assert place["row_count"] == 5


def test_an_object_is_checked_again_for_a_new_erasure(database):
    erasures.put_checked_keys(database, ["file"], "first")
    erasures.put_scanned_piece(database, "piece")
    erasures.forget_scanned_pieces(database)
    assert not erasures.checked_keys(database, "second")
    assert not erasures.list_scanned_pieces(database)


def test_a_compliance_record_is_never_replaced(database):
    for body in (b"first", b"second"):
        compliance.put_records(database, {"holds/1": body})
    assert compliance.record_bodies(database, "holds") == {"holds/1": b"first"}


def test_a_failed_or_future_backup_is_not_the_newest(database):
    statement = """INSERT INTO tiering.backup VALUES
                   (%s, 'lake', 'main', 'full', NULL, '', %s, 'infinity', '', '', %s, NULL, '', 0, 0, 0)"""
    for year, state in ((2001, "PROVEN"), (2002, "VERIFIED"), (2003, "FAILED"), (9000, "PROVEN")):
        database.run(statement, year, NOW.replace(year=year), state)
    assert database.call(catalogue.newest_backup_times)["lake", "main"].year == 2002
    assert database.call(catalogue.newest_backup_times, proven=True)["lake", "main"].year == 2001


@pytest.fixture
def stubs(database):
    tables = StubTables(database)
    for namespace in ("bars", "news"):
        tables.put_identity(namespace, "uuid", has_stubs=False)
        tables.add_packed(namespace, dict.fromkeys((FIRST_STUB, SECOND_STUB), (UNIT.begin, b"")))
    tables.end("bars", [FIRST_STUB])
    return tables


def test_ending_one_stub_keeps_the_others_and_its_documents_can_be_trimmed_again(stubs):
    assert stubs.names("bars") == [SECOND_STUB]
    assert FIRST_STUB in stubs.names("news")
    stubs.add_packed("bars", {FIRST_STUB: (UNIT.end, b"")})
    assert FIRST_STUB in stubs.names("bars")


def test_the_ledger_lists_the_stubs_that_existed_at_the_time_of_a_dump(stubs, database):
    database.run("UPDATE tiering.stub SET ended_at = %s", UNIT.end)
    times = (UNIT.begin - TICK, UNIT.begin, UNIT.end - TICK, UNIT.end)
    assert [len(stubs.names("bars", at)) for at in times] == [0, 2, 2, 0]


def test_a_stub_is_forgotten_only_a_year_after_its_end(stubs, database):
    stubs.forget_ended()
    assert FIRST_STUB in stubs.known_names("bars")
    database.run("UPDATE tiering.stub SET ended_at = ended_at - interval '367 days'")
    (ended_at,) = database.column("SELECT max(ended_at) FROM tiering.stub")
    stubs.forget_ended()
    assert stubs.known_names("bars") == {SECOND_STUB}
    assert stubs.is_forgotten("bars", ended_at)
    assert not stubs.is_forgotten("bars", ended_at + TICK)


def test_a_collection_that_is_trimmed_again_is_no_longer_complete(stubs):
    stubs.put_complete("bars", "complete")
    stubs.put_identity("bars", "uuid")
    assert sorted(stubs.identity_rows()) == [("bars", "uuid", ""), ("news", "uuid", "")]


@pytest.mark.parametrize("statement", [
    "UPDATE tiering.audit SET actor = ''", "DELETE FROM tiering.audit", "TRUNCATE tiering.audit",
    "UPDATE tiering.audit_chain SET hash = ''", "DELETE FROM tiering.audit_chain", "TRUNCATE tiering.audit_chain",
    "INSERT INTO tiering.audit_chain VALUES (9, 0, '')",
])  # fmt: skip
def test_the_audit_trail_is_append_only(database, statement):
    with pytest.raises(errors.AccessDenied):
        database.run(statement)


def test_concurrent_audit_rows_get_consecutive_links(database):
    append = "INSERT INTO tiering.audit (actor, action, dataset) VALUES ('', '', ''); SET CONSTRAINTS ALL IMMEDIATE"
    database.call_overtaken(append, append, append_audit, "test", "hold", "events", None, {})
    assert database.column("SELECT position FROM tiering.audit_chain ORDER BY 1") == [1, 2, 3]


@pytest.mark.parametrize("table", ["unit", "move", "hold"])
def test_the_previous_release_cannot_write(database, table):
    with pytest.raises(errors.TieringError, match="schema version"):
        database.run(
            f"SET LOCAL tiering.ledger_version = {LEDGER_VERSION - 1}; UPDATE tiering.{table} SET dataset = ''"
        )


def test_the_next_ledger_version_is_refused():
    with pytest.raises(errors.LedgerVersionMismatch):
        require_known_version(LEDGER_VERSION + 1)

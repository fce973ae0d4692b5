"""What a delete refuses, what it records, and how it meets erasure."""

from datetime import UTC, datetime

import pytest

from tests.corrections.notes import COLD, DATASETS, HOT, TABLE, WARM, unit_of

slow = pytest.mark.slow


@slow
def test_a_condition_that_is_missing_or_mistyped_deletes_nothing(site):
    site.write(TABLE, [HOT])
    mistyped = [" ", "persn = 'anna'", "length(person)", "person = 'x') OR (true", "true LIMIT 1", "true; SELECT 1"]
    for options in ([], *(["--where", text] for text in mistyped)):
        assert site.tiering("delete", TABLE, *options).code == 2, options
    too_many = site.tiering("delete", TABLE, "--where", "person = person", "--max-rows", 1)
    assert too_many.code == 1
    assert "selects more than the maximum of 1 row. HINT: Nothing was changed." in too_many.err
    assert site.tiering("run", "delete").code == 2
    assert site.delete(TABLE, "person = 'nobody' -- a comment")["number"] is None
    site.check(TABLE)


def test_a_state_table_is_refused_with_the_way_to_delete_from_it(site):
    site.policy_file.write_text(site.policy_file.read_text().replace("lock: false", "state: state"))
    ran = site.tiering("delete", TABLE, "--where", "true")
    assert ran.code == 2
    assert f"Delete directly from hot.{TABLE} with SQL" in ran.err


def test_a_hold_on_one_unit_stops_the_whole_delete(site):
    site.write(TABLE, [HOT, WARM])
    site.ok("hold", "place", unit_of(TABLE, WARM), "--reason", "a lawsuit")
    for options in ([], ["--dry-run"]):
        ran = site.tiering("delete", TABLE, "--where", "person = 'anna'", *options)
        assert ran.code == 1
        assert f"{unit_of(TABLE, WARM)} is under legal hold: a lawsuit" in ran.err
    site.check(TABLE)


@slow
def test_an_object_lock_stops_the_whole_delete(site):
    site.policy_file.write_text(site.policy_file.read_text().replace("lock: false", "lock: true"))
    site.fill(TABLE, (HOT, COLD))
    ran = site.tiering("delete", TABLE, "--where", "person = 'anna'", "--json")
    assert (ran.code, ran.json["error"]["type"]) == (1, "ObjectLocked")
    site.check(TABLE)


@pytest.mark.parametrize("databases", [2])
@slow
@pytest.mark.parametrize("dataset", DATASETS)
def test_an_erasure_finds_the_person_in_the_trash_and_nowhere_in_the_audit_trail(site, dataset):
    person = "person-4711"
    site.write(dataset, [HOT, WARM, COLD], [person])
    site.fill(dataset, (HOT, WARM, COLD))
    done = site.delete(dataset, f"person IN ('{person}', 'anna')", "--reason", "ticket 17")
    audited = "SELECT details->'rows', details->>'reason' FROM tiering.audit WHERE action = 'delete-done'"
    assert site.sql(audited, database="warm") == [(6, "ticket 17")]

    assert site.ok("erase", "--user", person, "--reason", "a request", "--json").json["complete"]
    site.ok("undo", "--delete", done["number"], "--at", datetime.now(UTC))

    site.forget(dataset, lambda who, age, note: who == person)
    site.check(dataset)
    site.ok("erase", "--user", person, "--verify")
    site.check_stores()

"""What an undo, a reconciliation, a move and an erasure do after a delete."""

import pytest

from tests.corrections.notes import COLD, DOCUMENTS, HOT, TABLE, TODAY, WARM, time_of, unit_of
from tests.corrections.stopped_moves import stop_before_commit, stores_of
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.undo.undo_unit import return_unit
from tiering.model import Transition
from tiering.recovery.plan.reconcile import parse_hot_trash

pytestmark = pytest.mark.slow
on_documents = pytest.mark.parametrize("dataset", [DOCUMENTS])


def move_and_delete(site, age):
    """Give Anna's document a time in another unit, and delete it there."""
    with site.mongo() as database:
        document = {"_id": f"anna {age}", "person": "anna", "ts": time_of(1), "note": "moved", "more": {"of": "anna"}}
        database[DOCUMENTS].insert_one(document)
    assert site.delete(DOCUMENTS, "note = 'moved'")["row_count"] == 1
    site.forget(DOCUMENTS, lambda person, days, note: (person, days) == ("anna", age))


@on_documents
@pytest.mark.parametrize(("age", "is_merged_first"), [(COLD, True), (COLD, False), (WARM, True)])
def test_an_undo_does_not_bring_back_a_document_that_was_deleted_in_another_unit(site, age, is_merged_first):
    site.fill(DOCUMENTS, (HOT, age))
    if is_merged_first:
        site.write(DOCUMENTS, [age], note="corrected")
        site.run(DOCUMENTS, "merge")
    move_and_delete(site, age)
    if not is_merged_first:
        site.write(DOCUMENTS, [age], ["bert"], "corrected")
        site.run(DOCUMENTS, "merge")

    for transition in ("merge", "warm-to-cold") if age == COLD else ("merge",):
        [undone] = site.ok("undo", unit_of(DOCUMENTS, age), "--json").json["units"]
        assert undone["transition"] == transition
        site.check(DOCUMENTS)


@on_documents
def test_an_undo_does_not_bring_back_the_warm_documents_of_a_killed_delete(site):
    site.fill(DOCUMENTS, (HOT, WARM))
    site.write(DOCUMENTS, [WARM], note="corrected")
    site.run(DOCUMENTS, "merge")
    site.delete(DOCUMENTS, f"person = 'anna' AND ts < '{time_of(1)}'")
    site.forget(DOCUMENTS, lambda person, age, note: (person, age) == ("anna", WARM))
    site.sql(  # the ledger as it is before the delete's commit
        """UPDATE tiering.move SET state = 'VERIFIED', details = details - 'before' WHERE transition = 'delete';
           UPDATE tiering.unit SET generation = 2, row_count = 2"""
    )

    with stores_of(site, DOCUMENTS) as (stores, dataset):
        lifecycle.finish_interrupted_moves(stores, dataset, TODAY, "test")
        assert return_unit(stores, dataset, time_of(WARM).replace(hour=0), TODAY, "test", "a test")

    site.check(DOCUMENTS)


@pytest.mark.parametrize("has_deleted_keys", [True, False])
def test_reconcile_says_when_it_returns_to_a_copy_from_before_a_delete(site, has_deleted_keys):
    site.fill(TABLE, (HOT, COLD))
    number = site.delete(TABLE, "person = 'anna'")["number"]
    [rewritten] = [key for key in site.lake_keys(f"lake/{TABLE}/") if "-g2-" in key]
    site.destroy_object(rewritten)
    if not has_deleted_keys:
        for (table,) in site.sql("SELECT location FROM tiering.trash WHERE location LIKE '%deleted'"):
            site.sql(f"DROP TABLE {table}")

    done = site.tiering("reconcile", "--json")

    is_reported = f"has the rows of delete {number} again" in done.out
    assert (done.code, done.json["lost_rows"]) == ((0, 0) if has_deleted_keys else (3, 1))
    assert (is_reported, site.count(TABLE, "person = 'anna'")) == ((False, 0) if has_deleted_keys else (True, 1))


@pytest.mark.parametrize("databases", [1, 2])
def test_an_undo_refuses_a_row_that_conflicts_on_another_unique_index(site):
    site.write(TABLE, [HOT], ["anna"])
    site.sql(f"CREATE UNIQUE INDEX ON hot.{TABLE} (note, ts)")
    number = site.delete(TABLE, "true")["number"]
    site.sql(f"INSERT INTO hot.{TABLE} VALUES ('bert', %s, 'first')", (time_of(HOT),))

    refused = site.tiering("undo", "--delete", number, "--json")

    assert refused.code != 0
    assert "would violate a unique" in refused.out
    site.sql(f"DELETE FROM hot.{TABLE}")
    site.ok("undo", "--delete", number)
    site.check(TABLE)


def test_an_undo_gives_back_the_values_that_a_trigger_would_change(site):
    site.fill(TABLE, (HOT, WARM))
    number = site.delete(TABLE, "person = 'anna'")["number"]
    site.sql(
        f"""CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.note := ''new''; RETURN NEW; END';
            CREATE TRIGGER stamp BEFORE INSERT ON hot.{TABLE} FOR EACH ROW EXECUTE FUNCTION stamp();
            CREATE CONSTRAINT TRIGGER later AFTER INSERT ON hot.{TABLE} INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION stamp()"""
    )

    site.ok("undo", "--delete", number)

    site.check(TABLE)
    assert site.sql("SELECT DISTINCT tgenabled FROM pg_trigger WHERE tgname = 'stamp'") == [("O",)]


@pytest.mark.parametrize("databases", [2])
@pytest.mark.parametrize("next_run", ["move", "delete"])
def test_the_move_of_a_unit_that_a_killed_delete_has_emptied_is_closed(site, next_run):
    where = f"ts < '{time_of(1)}'"
    site.write(TABLE, [HOT, WARM])
    stop_before_commit(site, TABLE, Transition.HOT_TO_WARM)
    site.delete(TABLE, where)
    site.forget(TABLE, lambda person, age, note: age == WARM)
    site.sql(  # the ledger as it is before the delete's last commit
        """UPDATE tiering.move SET state = 'SEALED', details = details - 'undone' WHERE transition = 'hot-to-warm';
           DELETE FROM tiering.trash WHERE location LIKE '%hot'""",
        database="warm",
    )

    if next_run == "move":
        site.run(TABLE, "hot-to-warm")
    else:
        site.delete(TABLE, where)

    assert site.sql("SELECT FROM tiering.move WHERE state NOT IN ('COMMITTED', 'RECLAIMED')", database="warm") == []
    site.write(TABLE, [WARM], ["carl"])
    site.run(TABLE, "hot-to-warm")
    site.check(TABLE)
    site.check_stores()


@pytest.mark.parametrize("databases", [2])
def test_inserts_succeed_in_a_unit_that_an_erasure_has_emptied(site):
    site.write(TABLE, [WARM, COLD], ["person-4711"])
    site.write(TABLE, [HOT])
    site.run(TABLE, "hot-to-warm", "warm-to-cold")
    site.ok("erase", "--user", "person-4711", "--reason", "a request")

    for age in (WARM, COLD):
        site.sql(f"INSERT INTO hot.{TABLE} VALUES ('carl', %s, 'new') ON CONFLICT DO NOTHING", (time_of(age),))

    assert site.count(TABLE, "person = 'carl'") == 2


def test_the_trash_of_a_dataset_with_the_longest_name_keeps_its_whole_name(site):
    name = "n" * 40
    at = time_of(WARM)
    definition = f"  {name}: {{class: user_data, time_column: ts, key: [id, ts], unit: 1h}}\n"
    site.policy_file.write_text(site.policy_file.read_text() + definition)
    site.sql(f"CREATE TABLE hot.{name} (id int, ts timestamptz, PRIMARY KEY (id, ts)) PARTITION BY RANGE (ts)")
    site.ok("install", "--at", TODAY)
    site.sql("SELECT setval(pg_get_serial_sequence('tiering.move', 'move_id'), 2000000000)")
    site.sql(f"INSERT INTO hot.{name} VALUES (1, %s), (2, %s), (3, %s)", (at, at, TODAY))
    site.run(name, "hot-to-warm")

    number = site.delete(name, "id = 1")["number"]

    trash = site.sql("SELECT 'tier_trash.' || tablename FROM pg_tables WHERE schemaname = 'tier_trash'")
    assert sorted(trash) == sorted(site.sql("SELECT location FROM tiering.trash"))
    with stores_of(site, name) as (_, dataset):
        parsed = [parse_hot_trash(dataset, table, "deleted") for (table,) in trash]
    assert [(found[0], found[1].begin) for found in parsed if found] == [(number, at)]
    site.ok("undo", "--delete", number)
    assert site.count(name) == 3

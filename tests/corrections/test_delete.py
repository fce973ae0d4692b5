"""`tiering delete` and its undo, compared with a dictionary of the rows."""

from datetime import datetime

import pytest

from tests.corrections.notes import COLD, COMPRESSED, DATASETS, DOCUMENTS, HOT, OLDER, TABLE, WARM, time_of, unit_of

both = pytest.mark.parametrize("dataset", DATASETS)
on_documents = pytest.mark.parametrize("dataset", [DOCUMENTS])
slow = pytest.mark.slow


def is_anna(person, age, note):
    return person == "anna"


@slow
@pytest.mark.parametrize(("dataset", "databases"), [(TABLE, 1), (DOCUMENTS, 2)])
def test_rows_go_from_every_tier_and_an_undo_keeps_what_was_written_since(site, dataset):
    site.write(dataset, [OLDER + 1], ["bert"])
    site.fill(dataset, (HOT, WARM, COMPRESSED, COLD, OLDER))
    site.ok("compact", "--dataset", dataset)
    site.ok("rehydrate", dataset, "--from", time_of(COLD), "--to", time_of(COLD - 0.1), "--for", "1d")
    site.write(dataset, [WARM, COLD], ["anna"], "corrected")

    preview = site.delete(dataset, "person = 'anna'", "--dry-run")
    site.check(dataset)
    done = site.delete(dataset, "person = 'anna'")
    gone = site.forget(dataset, is_anna)

    assert preview["units"] == done["units"]
    assert (done["row_count"], {row["person"] for row in preview["examples"]}) == (5, {"anna"})
    site.check(dataset)
    site.check_stores()
    assert site.generations(dataset) == {WARM: 2, COMPRESSED: 2, COLD: 2, OLDER: 2, OLDER + 1: 1}

    site.write(dataset, [HOT, COMPRESSED, COLD], ["anna", "carl"], "written since")
    site.run(dataset, "merge")
    site.ok("undo", "--delete", done["number"])
    site.expected[dataset] = gone | site.expected[dataset]
    site.check(dataset)
    assert site.tiering("undo", "--delete", done["number"]).code == 1
    site.run(dataset, "merge")
    assert site.sweep_at_once().code == 0
    site.check(dataset)
    site.check_stores()
    assert site.sql("SELECT FROM pg_tables WHERE schemaname IN ('tier_trash', 'tiering_stage')") == []
    if dataset == DOCUMENTS:
        with site.mongo() as database:
            assert [name for name in database.list_collection_names() if name.startswith("trash_")] == []


@both
def test_the_condition_applies_to_the_newest_version_and_all_versions_go(site, dataset):
    site.fill(dataset, (HOT, WARM))
    site.write(dataset, [WARM], ["anna"], "corrected")

    assert site.delete(dataset, f"note = 'first' AND ts < '{time_of(1)}'")["row_count"] == 1
    site.forget(dataset, lambda person, age, note: (person, age) == ("bert", WARM))
    site.check(dataset)
    assert site.delete(dataset, "note = 'corrected'")["row_count"] == 1
    site.forget(dataset, lambda person, age, note: age == WARM)
    site.check(dataset)


@slow
@pytest.mark.parametrize(("dataset", "databases"), [(TABLE, 1), (TABLE, 2), (DOCUMENTS, 1)])
def test_a_unit_may_become_empty_and_be_filled_again(site, dataset):
    site.fill(dataset)
    done = site.delete(dataset, f"ts < '{time_of(1)}'")
    gone = site.forget(dataset, lambda person, age, note: age > 1)
    site.run(dataset, "hot-to-warm", "warm-to-cold")
    site.check(dataset)
    site.check_stores()
    assert site.generations(dataset) == {}

    if dataset == TABLE:  # this is refused while the unit may have rows that PostgreSQL cannot read
        site.sql(f"INSERT INTO hot.{TABLE} VALUES ('anna', %s, 'again') ON CONFLICT DO NOTHING", (time_of(COLD),))
    site.write(dataset, [WARM, COLD], ["anna"], "again")
    site.run(dataset, "hot-to-warm", "warm-to-cold")
    site.check(dataset)
    site.ok("undo", "--delete", done["number"])
    site.expected[dataset] = gone | site.expected[dataset]
    site.run(dataset, "hot-to-warm", "merge")
    site.sweep_at_once()
    assert site.ok("reconcile", "--json").json["repairs"] == []
    site.check(dataset)
    site.check_stores()


@slow
@both
def test_an_undo_of_a_unit_takes_its_delete_before_its_earlier_moves(site, dataset):
    site.fill(dataset, (HOT, COLD))
    site.delete(dataset, "person = 'anna'")
    site.forget(dataset, lambda person, age, note: (person, age) == ("anna", HOT))

    undone = [site.ok("undo", unit_of(dataset, COLD), "--json").json["units"] for _ in range(2)]

    assert [(one["transition"], one["returns_to"]) for (one,) in undone] == [
        ("delete", "cold"),
        ("warm-to-cold", "warm"),
    ]
    site.check(dataset)
    site.check_stores()


@slow
@both
def test_rows_stay_deleted_if_the_lake_loses_the_rewritten_object(site, dataset):
    site.fill(dataset, (HOT, COLD))
    site.sweep_at_once()
    site.delete(dataset, "person = 'anna'")
    site.forget(dataset, is_anna)
    [rewritten] = [key for key in site.lake_keys(f"lake/{dataset}/") if "-g2-" in key]
    site.destroy_object(rewritten)

    assert site.ok("reconcile", "--json").json["losses"] == []

    site.check(dataset)
    site.run(dataset, "merge")
    site.check(dataset)


@on_documents
@slow
def test_a_document_whose_time_changed_leaves_no_older_version_behind(site):
    site.fill(DOCUMENTS, (HOT, WARM, COLD))
    with site.mongo() as database:
        moved = (
            {"_id": f"anna {age}", "person": "anna", "ts": time_of(1), "note": "moved", "more": {"of": "anna"}}
            for age in (WARM, COLD)
        )
        database[DOCUMENTS].insert_many(moved)

    assert site.delete(DOCUMENTS, "note = 'moved'")["row_count"] == 2

    site.forget(DOCUMENTS, lambda person, age, note: person == "anna" and age != HOT)
    site.check(DOCUMENTS)
    site.run(DOCUMENTS, "merge")
    site.check(DOCUMENTS)
    site.check_stores()


@on_documents
@slow
def test_documents_without_a_usable_time_or_with_the_earliest_one(site):
    site.write(DOCUMENTS, [HOT])
    with site.mongo() as database:
        times = ({}, {"ts": "yesterday"}, {"ts": datetime.min})
        database[DOCUMENTS].insert_many({"_id": {"n": n}, "note": "odd", **time} for n, time in enumerate(times))
    site.run(DOCUMENTS, "hot-to-warm")

    done = site.delete(DOCUMENTS, "note = 'odd'")

    assert (done["row_count"], site.count(DOCUMENTS)) == (3, 2)
    site.ok("undo", "--delete", done["number"])
    assert site.count(DOCUMENTS, "note = 'odd'") == 3


@slow
def test_keys_of_any_type_and_rows_without_a_usable_time(site):
    site.policy_file.write_text(
        site.policy_file.read_text()
        + "  odd: {class: user_data, time_column: ts, key: [t, b, n, d, f, u, day, ts], unit: 1d}\n"
    )
    site.sql("""CREATE TABLE hot.odd (t text, b bytea, n numeric, d numeric(9, 2), f real, u uuid, day date,
                ts timestamptz, wrong boolean, PRIMARY KEY (t, b, n, d, f, u, day, ts)) PARTITION BY RANGE (ts)""")
    site.ok("install")
    site.sql(
        r"""INSERT INTO hot.odd
            SELECT t || wrong, '\x00ff5c', n, d, 0.1, gen_random_uuid(), day, ts::timestamptz, wrong
            FROM (VALUES (E'a\tb\\N\n%%''', 9.50, 1.25, date '0044-03-15 BC'), ('', 1e-50, 'NaN', 'infinity'))
                 v (t, n, d, day),
                 unnest(%s) ts, unnest(ARRAY[true, false]) wrong""",
        ([*(str(time_of(age)) for age in (HOT, WARM, COLD)), "infinity", "0100-01-01 BC"],),
    )
    site.run("odd", "hot-to-warm", "warm-to-cold")

    done = site.delete("odd", "wrong")

    assert (done["row_count"], site.count("odd", "wrong"), site.count("odd")) == (10, 0, 10)
    site.ok("undo", "--delete", done["number"])
    assert (site.count("odd", "wrong"), site.count("odd")) == (10, 20)


@slow
def test_an_undo_follows_columns_that_were_renamed_and_added(site):
    site.fill(TABLE, (HOT, COLD))
    done = site.delete(TABLE, "person = 'anna'")
    site.sql(f"ALTER TABLE hot.{TABLE} RENAME note TO remark; ALTER TABLE hot.{TABLE} ADD stars integer DEFAULT 3")
    site.ok("undo", "--delete", done["number"])
    assert site.count(TABLE, "person = 'anna' AND remark = 'first' AND stars = 3") == 2


@slow
def test_a_delete_and_its_undo_need_no_install_after_a_column_was_added(site):
    site.fill(TABLE, (HOT, COMPRESSED))
    site.sql(f"ALTER TABLE hot.{TABLE} ADD stars integer DEFAULT 3")
    done = site.delete(TABLE, "person = 'anna'")
    assert (site.count(TABLE, "stars = 3"), site.count(TABLE, "person = 'anna'")) == (2, 0)
    site.run(TABLE, "compress")
    site.sql(f"ALTER TABLE hot.{TABLE} ADD likes integer DEFAULT 4")
    site.ok("undo", "--delete", done["number"])
    assert site.count(TABLE, "stars = 3 AND likes = 4") == 4


@slow
def test_a_delete_works_under_a_publication_of_all_tables(site):
    site.fill(TABLE, (HOT, WARM))
    site.sql("CREATE PUBLICATION everything FOR ALL TABLES")
    site.delete(TABLE, "person = 'anna'")
    site.forget(TABLE, is_anna)
    site.check(TABLE)

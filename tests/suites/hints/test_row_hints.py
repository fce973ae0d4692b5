"""The hints that delete, correct, release or bring back rows, followed as printed and compared with a plain table."""

import csv
import re

import psycopg2
import pytest

from tests.suites.hints.following import (
    CHILD,
    CHILD_ENTRY,
    PARTITIONS,
    follow,
    printed_command,
    printed_commands,
    refusal_of,
    remedies_of,
)
from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.shop import REPLACING, write_suite
from tiering import errors
from tiering.access import open_sync_access
from tiering.context import open_current_stores
from tiering.monitor.data_map import collect_maps
from tiering.monitor.docs import DataDocs
from tiering.monitor.plan.attention import data_issues

pytestmark = pytest.mark.slow

WITH_CHILD = ("datasets:\n", f"datasets:\n{CHILD_ENTRY}")
PARTITIONED = {"key": "PRIMARY KEY (id, at)", "partitions": PARTITIONS}


def sql_hint(site, statement):
    with pytest.raises(psycopg2.Error) as refusal:
        site.own(statement)
    return refusal.value.diag.message_hint


def fsck_remedy(site, code):
    findings = site.tiering("fsck", "--deep", "--at", NOW, "--json").json["findings"]
    return next(finding["remedy"] for finding in findings if finding["code"] == code)


def test_the_client_sends_a_delete_of_a_family_to_the_command(create):
    site = create(WITH_CHILD, change=CHILD).tier()
    with site.entered(), open_sync_access() as access, pytest.raises(errors.BadArgument) as refusal:
        access.delete("t", days_ago(700), NOW, where={"owner": "u1"})
    follow(site, refusal.value.hint, "delete", CONDITION="owner = 'u1'")
    site.twin("DELETE FROM t WHERE owner = 'u1'")
    site.assert_same_answer("t", "child")


@pytest.mark.parametrize("wrong", [("convert", "t", "--discard-rows"), ("discard", "t")], ids=["convert", "discard"])
def test_rows_of_a_table_that_still_exists_are_deleted_and_come_back(create, wrong):
    site = create().tier()
    deleted = follow(site, refusal_of(site, *wrong), "delete", CONDITION="v % 2 = 0")
    assert site.query("SELECT id FROM t ORDER BY id") == site.twin("SELECT id FROM t WHERE v % 2 = 1 ORDER BY id")
    follow(site, deleted.err, "undo")
    site.assert_returns()


def test_a_new_table_with_the_old_name_keeps_only_its_own_rows(create):
    site = create().tier()
    site.both("""DROP TABLE t CASCADE; CREATE TABLE t (id int PRIMARY KEY, at timestamptz NOT NULL, v int, owner text);
                 CREATE INDEX ON t (at); INSERT INTO t VALUES (1, '2025-01-05Z', 77, 'new')""")
    follow(site, refusal_of(site, "discard", "t"), "--discard-rows")
    site.assert_returns()


def test_the_rows_of_a_dropped_table_are_discarded_and_come_back(create):
    site = create().tier()
    site.own("DROP TABLE t CASCADE")
    site.twin("DELETE FROM t WHERE id >= 20")
    discarded = follow(site, refusal_of(site, "untier", "t"), "discard")
    assert site.query_remains("SELECT count(*) FROM t") == [(0,)]
    follow(site, discarded.err, "undo")
    site.assert_same_remains("t")


def test_a_hold_is_lifted_as_the_refusal_says(create):
    site = create().tier()
    site.ok("hold", "place", "t/2025-01-01", "--reason", "a case")
    site.both("ALTER TABLE t ALTER v TYPE bigint USING v * 100")
    convert = ("convert", "t", "--set", "v = v * 100")
    hint = refusal_of(site, *convert)
    (hold,) = site.ok(*printed_command(hint, "list"), "--json").json["holds"]
    follow(site, hint, "lift", HOLD=hold["name"], TEXT="closed")
    site.ok(*convert)
    site.assert_returns()


@pytest.mark.parametrize("is_mistake", [True, False], ids=["undo", "accept"])
def test_an_unusual_expiry_is_undone_or_accepted(create, is_mistake):
    site = create().tier()
    site.set_policy(("retention: 10y", "retention: 1y"))
    warning = site.ok("run", "expire", "--dataset", "t", "--at", NOW).err
    if is_mistake:
        site.set_policy()
        follow(site, warning, "undo")
    else:
        follow(site, warning, "sweep")
        site.twin("DELETE FROM t WHERE id < 10")
    site.assert_returns()


@pytest.mark.parametrize("source", ["run", "explain", "overview", "data docs"])
def test_a_quarantined_unit_is_corrected_and_released(create, tmp_path, source):
    write_suite(tmp_path / "suite.json", "v")
    suite = ("unit: 1mo", f"unit: 1mo, suite: {tmp_path / 'suite.json'}")
    site = create(suite, change="UPDATE t SET v = -1 WHERE id = 5")
    hint = site.run("t").err
    if source == "explain":
        units = site.ok("explain", "t", "--at", NOW, "--json").json["units"]
        hint = "\n".join(reason["text"] for unit in units for reason in unit["reasons"])
    elif source == "overview":
        with site.entered(), open_current_stores() as stores:
            (hint,) = [item.remedy for item in data_issues(collect_maps(stores))]
    elif source == "data docs":
        with site.entered(), open_current_stores() as stores:
            _, page = DataDocs(stores.warm, tmp_path / "deployments" / "policies.yaml").get("validations/t/2025-01-01")
        hint = page.decode()
    site.both("UPDATE t SET v = 5 WHERE id = 5")
    follow(site, hint, "release", UNIT="t/2025-01-01")
    site.tier().assert_returns()


def test_a_value_that_cannot_return_is_corrected_and_released(create):
    domain = """CREATE FUNCTION is_allowed(int) RETURNS bool RETURN true;
                CREATE DOMAIN allowed AS int CHECK (is_allowed(VALUE)); ALTER TABLE t ALTER v TYPE allowed;
                CREATE OR REPLACE FUNCTION is_allowed(int) RETURNS bool RETURN $1 <> 5"""
    site = create(change=domain)
    hint = site.run("t").err
    site.both("UPDATE t SET v = 500 WHERE id = 5")
    follow(site, hint, "release")
    site.tier().assert_returns()


@pytest.mark.parametrize("keeps_all", [True, False], ids=["append-only", "corrected"])
def test_rows_that_share_a_key_are_corrected_or_all_kept(create, keeps_all):
    acknowledged = ("unit: 1mo", "unit: 1mo, acknowledge: [unindexed_key]")
    site = create(acknowledged, key="CHECK (true)", change="INSERT INTO t SELECT id, at, -1, owner FROM t WHERE id = 5")
    site.run("t")
    site.ok("release", "t", "--force", "--reason", "they are real")
    release, untier, install, resume = printed_commands(site.run("t").err)
    if keeps_all:
        site.ok(*untier)
        site.set_policy(("key: [id]", "append_only: true"))
        site.ok(*install)
        site.ok(*resume)
    else:
        site.both("UPDATE t SET id = 55 WHERE v = -1")
        site.ok(*release)
    site.tier()
    rows = "SELECT id, v FROM t ORDER BY id, v"
    assert site.query(rows) == site.twin(rows)


@pytest.mark.parametrize("answer", ["delete", "fsck", "release"])
def test_a_repeated_unique_value_is_deleted_once_or_kept_twice(create, answer):
    site = create(change="CREATE UNIQUE INDEX natural_key ON t (v)").tier()
    site.twin("DROP INDEX natural_key")
    site.both(f"{REPLACING} INSERT INTO t VALUES (55, '2025-01-20Z', 5, 'again')")
    hint = site.run("t", "merge").err
    if answer == "release":
        follow(site, hint, "release", "--force", TEXT="both are real")
    else:
        hint = fsck_remedy(site, "reused_key") if answer == "fsck" else hint
        follow(site, hint, "delete", DATASET="t", CONDITION="id = 5")
        site.twin("DELETE FROM t WHERE id = 5")
    site.move("t", "merge")
    assert site.count("t") == 10
    site.assert_same_answer("t")


def test_withheld_rows_and_their_children_are_exported_before_they_are_dropped(create, tmp_path):
    site = create(WITH_CHILD, change=CHILD).tier()
    site.own("ALTER TABLE t ADD CHECK (v <> 5)")
    refusal_of(site, "untier", "t")
    hint = refusal_of(site, "withheld", "t", "--where", "id = 5", "--set", "id = 500")
    for dataset, column in (("t", "id"), ("child", "t_id")):
        follow(site, hint, "--out", DATASET=dataset, FILE="rows.csv")
        with (tmp_path / "rows.csv").open() as file:
            exported = [(int(row["id"]),) for row in csv.DictReader(file)]
        assert exported == site.twin(f"SELECT id FROM {dataset} WHERE {column} = 5")
    follow(site, hint, "--drop", CONDITION="id = 5")
    site.twin("DELETE FROM t WHERE id = 5")
    site.assert_all_in_place("t", "child")


def test_a_child_returns_with_its_parent_and_both_move_again(create):
    site = create(WITH_CHILD, change=CHILD).tier()
    returned = follow(site, refusal_of(site, "untier", "child"), "untier")
    site.assert_all_in_place("t", "child")
    units = site.ok("explain", "t", "--at", NOW, "--json").json["units"]
    explanation = "\n".join(reason["text"] for unit in units for reason in unit["reasons"])
    assert printed_command(explanation, "--resume-tiering") == printed_command(returned.err, "--resume-tiering")
    follow(site, returned.err, "--resume-tiering")
    site.tier().assert_same_answer("t", "child")


def test_tiering_resumes_after_the_withheld_rows_of_a_partition_are_corrected(create):
    site = create(("key: [id]", "key: [id, at]"), **PARTITIONED).tier()
    site.own("ALTER TABLE t ADD CHECK (v <> 5)")
    refusal_of(site, "untier", "t")
    hint = refusal_of(site, "untier", "t", "--resume-tiering")
    withheld = printed_command(refusal_of(site, *printed_command(hint, "untier")), "withheld")
    site.ok(*withheld, "--where", "v = 5", "--set", "v = 500")
    site.twin("UPDATE t SET v = 500 WHERE v = 5")
    site.ok("untier", "t", "--resume-tiering")
    site.tier().assert_same_answer("t")


def test_uninstall_leaves_every_row_in_the_table(create):
    site = create().tier()
    follow(site, refusal_of(site, "uninstall", "--yes"), "untier")
    site.ok("uninstall", "--yes")
    site.assert_all_in_place("t")


def test_the_owners_table_in_our_schema_is_moved_out_before_uninstall(create):
    site = create()
    site.own("CREATE TABLE tiering.notes AS TABLE t")
    site.twin("CREATE TABLE notes AS TABLE t")
    table, clause = re.search(
        r"were not created by Tiering: .*?(tiering\.\w+)\. Move them with (.*)\.", refusal_of(site, "uninstall")
    ).groups()
    site.own(f'ALTER TABLE {table} {clause} "Shop"')
    site.ok("uninstall", "--yes")
    site.assert_all_in_place("t", "notes")


def test_a_dataset_leaves_the_policy_with_every_row_in_its_table(create):
    other = ("datasets:\n", "datasets:\n  u: {class: shop, table: Shop.u, time_column: at, key: [id], unit: 1mo}\n")
    site = create(other, change="CREATE TABLE u (LIKE t INCLUDING ALL)").tier()
    without_table = ("  t: {", "  # t: {")
    site.set_policy(without_table)
    remedy = fsck_remedy(site, "unknown_dataset")
    site.set_policy()
    follow(site, remedy, "untier", DATASET="t")
    site.sweep_at_once()
    site.set_policy(without_table)
    site.ok("fsck", "--at", NOW)
    site.assert_all_in_place("t")


def test_a_late_row_is_deleted_with_the_row_that_it_replaces(create):
    site = create(("key: [id]", "key: [id, at], late: replace"), **PARTITIONED).tier()
    site.own("INSERT INTO t VALUES (5, '2025-01-01 05:00Z', 500, 'corrected')")
    follow(site, sql_hint(site, "DELETE FROM t WHERE id = 5"), "delete", DATASET="t", CONDITION="id = 5")
    site.twin("DELETE FROM t WHERE id = 5")
    site.assert_returns()


@pytest.mark.parametrize("new_time", ["2025-01-20 00:00:00Z", "2025-01-01 05:00:00Z"], ids=["free", "taken"])
def test_a_late_row_gets_a_new_key_only_if_no_cold_row_has_it(create, new_time):
    site = create(("key: [id]", "key: [id, at]"), **PARTITIONED).tier()
    site.both("INSERT INTO t VALUES (5, '2025-03-03Z', 500, 'late')")
    update = f"UPDATE t SET at = '{new_time}' WHERE v = 500"
    hint = sql_hint(site, update)
    search = printed_command(hint, "query", SQL=f"SELECT id FROM t WHERE id = 5 AND t.at = '{new_time}'")
    if site.ok(*search, "--json").json["rows"]:
        with pytest.raises(psycopg2.errors.UniqueViolation):
            site.twin(update)
    else:
        site.own(f"INSERT INTO t VALUES (5, '{new_time}', 500, 'late')")
        follow(site, hint, "delete", DATASET="t", CONDITION="id = 5 AND t.at = '2025-03-03 00:00:00Z'")
        site.twin(update)
    rows = "SELECT id, t.at::date::text, v FROM t ORDER BY id, t.at"
    assert site.query(rows) == site.twin(f"SET TimeZone = UTC; {rows}")


def test_rows_that_must_not_replace_cold_rows_are_loaded_from_a_file(create, tmp_path):
    site = create(("key: [id]", "key: [id, at], guard_constraints: false"), **PARTITIONED).tier()
    insert = "INSERT INTO t VALUES (5, '2025-01-01 05:00Z', 500, 'x'), (55, '2025-01-20Z', 55, 'y')"
    insert += " ON CONFLICT DO NOTHING"
    (tmp_path / "rows.csv").write_text("id,at,v,owner\n5,2025-01-01T05:00Z,500,x\n55,2025-01-20T00:00Z,55,y\n")
    load = printed_command(sql_hint(site, insert), "load", FILE="rows.csv", DATASET="t")
    site.ok(*load, "--on-conflict", "skip")
    site.twin(insert)
    site.assert_returns()


@pytest.mark.parametrize("is_recorded", [True, False], ids=["remove", "by hand"])
def test_samples_are_removed_and_the_owners_rows_stay(fresh_settings, tmp_path, is_recorded):
    site = FewDatasets.on(without_mongo(fresh_settings), tmp_path, "market_bars")
    site.add_bars(days_ago(1), 3)
    rows = "SELECT * FROM hot.market_bars ORDER BY symbol"
    owners_rows = site.sql(rows)
    if is_recorded:
        follow(site, site.ok("seed", "--symbols", 1, "--days", 1, "--at", NOW, "--yes").err, "--remove")
    else:
        site.add_bars(days_ago(1), 2, first=10)
        site.sql("UPDATE hot.market_bars SET source = 'seed' WHERE symbol IN ('S10', 'S11')")
        preview = printed_command(refusal_of(site, "seed", "--remove"), "delete")
        site.ok(*preview)
        site.ok(*(word for word in preview if word != "--dry-run"))
    assert site.sql(rows) == owners_rows


def test_a_table_without_samples_is_filled_from_a_file(create, tmp_path):
    site = create().tier()
    (tmp_path / "rows.csv").write_text("id,at,v,owner\n55,2025-01-20T00:00Z,55,new\n")
    follow(site, refusal_of(site, "seed"), "load", FILE="rows.csv", NAME="t")
    site.twin("INSERT INTO t VALUES (55, '2025-01-20Z', 55, 'new')")
    site.assert_returns()


def test_an_expired_unit_is_brought_back_for_its_late_rows(create):
    site = create(("key: [id]", "key: [id, at]"), **PARTITIONED).tier()
    site.set_policy(("retention: 10y", "retention: 1y"))
    site.move("t", "expire")
    site.set_policy()
    site.both("INSERT INTO t VALUES (55, '2025-01-20Z', 55, 'late')")
    units = site.ok("explain", "t", "--all", "--at", NOW, "--json").json["units"]
    follow(site, "\n".join(reason["text"] for unit in units for reason in unit["reasons"]), "undo")
    site.move("t", "merge")
    site.assert_returns()


def test_a_new_foreign_key_is_kept_by_bringing_the_rows_back(create):
    site = create(WITH_CHILD, change=CHILD).tier()
    site.both("CREATE TABLE other (id int PRIMARY KEY, t_id int REFERENCES t); INSERT INTO other VALUES (1, 25)")
    follow(site, site.tiering("install").err, "untier")
    site.both("INSERT INTO other VALUES (2, 5)")
    site.assert_all_in_place("t", "child", "other")


def test_children_that_moved_without_a_subject_are_erased_after_they_are_back(create):
    two_keys = """ALTER TABLE t ADD code text COLLATE public.any_case UNIQUE; UPDATE t SET code = 'c' || id;
                  UPDATE t SET owner = 'person-number-' || id % 3;
                  CREATE TABLE child (id int PRIMARY KEY, code text COLLATE public.any_case REFERENCES t (code));
                  CREATE INDEX ON child (code); INSERT INTO child SELECT id, code FROM t"""
    collation = """CREATE COLLATION IF NOT EXISTS public.any_case
                   (provider = icu, locale = 'und-u-ks-level2', deterministic = false);"""
    site = create(WITH_CHILD, change=collation + two_keys).tier()
    site.add_key("t", "subject: owner")
    site.ok("install")
    erase = ("erase", "--user", "person-number-1", "--reason", "asked")
    untier = printed_command(refusal_of(site, *erase), "untier")
    assert printed_command(remedies_of(site, "subject"), "untier") == untier
    site.ok(*untier)
    site.sweep_at_once()
    site.ok(*erase)
    site.twin("DELETE FROM child WHERE id % 3 = 1; DELETE FROM t WHERE id % 3 = 1")
    site.assert_all_in_place("t", "child")

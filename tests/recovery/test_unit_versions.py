"""The history of time ranges: who writes it, that it stays small and anonymous, and what a crash leaves of it."""

import ast
import re
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

import tiering
from tests.corrections.notes import COLD, HOT, OLDER, TABLE, TODAY, NotesInstallation, unit_of
from tests.recovery.restored_notes import (
    ANNA,
    BERT,
    PARTITIONED_TABLE,
    assert_exact,
    assert_rows,
    named_ranges,
    reconcile,
    start_from_the_bucket,
)
from tests.suites.history.kill import run_killed
from tests.support import undone
from tiering.context import open_current_stores
from tiering.lifecycle.integrity import advance_marks
from tiering.lifecycle.sweep.api import VERSION_OBJECTS_MAX
from tiering.model.marks import VERSIONS_PER_MARK
from tiering.model.versions import Cause, Change
from tiering.stores.ledger.versions import VERSIONS_KEPT

SOURCES = sorted(Path(tiering.__file__).parent.rglob("*.py"))


@pytest.fixture
def site(fresh_settings, tmp_path):
    site = NotesInstallation.create(fresh_settings, tmp_path, TABLE)
    site.write(TABLE, (HOT, COLD, OLDER), (ANNA, BERT))
    site.run(TABLE, "hot-to-warm", "warm-to-cold")
    return site


def test_only_functions_that_append_a_version_change_a_unit():
    writers = {}
    for path in SOURCES:
        if "tiering.unit" not in (text := path.read_text()):
            continue
        for node in ast.walk(ast.parse(text)):
            source = ast.unparse(node) if isinstance(node, ast.FunctionDef) else ""
            if re.search(r"(INSERT INTO|UPDATE|DELETE FROM) tiering\.unit\b", source):
                writers[node.name] = "append_version(" in source
    # The range of keys only describes the file that is already recorded.
    assert writers == {"put_unit": True, "forget_unit": True, "set_document_count": True, "put_key_ranges": False}


def test_every_writer_says_what_caused_its_version():
    calls = [
        (path.name, len(node.args))
        for path in SOURCES
        if "ledger.put_unit(" in path.read_text()
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("ledger.put_unit")
    ]
    assert len(calls) > 5
    assert [name for name, argument_count in calls if argument_count < 3] == []


@pytest.mark.slow
def test_the_history_has_no_value_of_a_row(site):
    site.ok("update", TABLE, "--set", "note = 'a secret'", "--where", f"person = '{ANNA}'")
    site.delete(TABLE, f"person = '{BERT}'")

    s3 = site.s3()
    keys = [*site.lake_keys("_versions/"), *site.lake_keys("_marks/")]
    texts = [s3.get_object(Bucket=site.setting("lake_bucket"), Key=key)["Body"].read().decode() for key in keys]
    texts += [text for (text,) in site.sql("SELECT v::text FROM tiering.unit_version v")]
    assert any('"cause": "update"' in text for text in texts)
    assert [text for text in texts if ANNA in text or BERT in text or "secret" in text] == []


@pytest.mark.slow
def test_the_sweep_bounds_the_history_and_the_bucket_still_has_what_is_needed(site, stack):
    site.delete(TABLE, "ts < '2024-02-09'")
    site.forget(TABLE, lambda person, age, note: age != COLD)
    [(key,)] = site.sql("SELECT substring(location FROM '/(lake/.*)') FROM tiering.trash WHERE store = 'lake'")
    deleted_file = site.s3().get_object(Bucket=site.setting("lake_bucket"), Key=key)["Body"].read()
    with site.entered(), open_current_stores() as stores:
        [record] = stores.ledger.units(TABLE)
        for _ in range(VERSION_OBJECTS_MAX):
            with stores.warm.transaction("repeat", "a version") as connection:
                stores.ledger.put_unit(connection, record, Change(Cause.STORE))
            advance_marks(stores)

    assert site.sweep_at_once().code == 0

    assert site.sql("SELECT count(*) FROM tiering.unit_version GROUP BY begin_at ORDER BY 1") == [
        (3,),
        (VERSIONS_KEPT,),
    ]
    assert len(site.lake_keys("_versions/")) == 1
    site.s3().put_object(Bucket=site.setting("lake_bucket"), Key=key, Body=deleted_file)
    start_from_the_bucket(site, TABLE, stack)
    assert_exact(site, TABLE)


@pytest.mark.slow
def test_a_delete_that_is_killed_after_its_commit_is_reported_if_only_the_bucket_is_left(site, stack):
    changes = count(1)
    with site.mongo() as database:
        world = SimpleNamespace(site=site, directory=site.directory, mongo=lambda _: database)
        while site.sql("SELECT count(*) FROM tiering.unit") == [(2,)]:
            assert run_killed(world, ("delete", TABLE, "--where", "ts < '2024-02-09'"), next(changes)) is None
    assert site.sql("SELECT cause FROM tiering.unit_version WHERE NOT is_copied") == [("delete",)]
    start_from_the_bucket(site, TABLE, stack)

    done = reconcile(site)

    assert (done.code, named_ranges(done)) == (3, {unit_of(TABLE, OLDER)})


@pytest.mark.slow
def test_a_history_that_one_restore_abandoned_is_not_followed_after_the_next(site, stack):
    with undone.in_postgres(site):
        site.ok("update", TABLE, "--set", "note = 'wrong'", "--where", "true")
    assert reconcile(site).code == 0
    site.forget(TABLE, lambda person, age, note: age == HOT)

    start_from_the_bucket(site, TABLE, stack)

    assert_exact(site, TABLE)


@pytest.mark.slow
def test_rows_are_recovered_if_the_ledger_and_the_bucket_have_lost_more_than_a_mark_carries(
    fresh_two_database_settings, tmp_path
):
    site = NotesInstallation.create(fresh_two_database_settings, tmp_path, TABLE)
    site.write(TABLE, (HOT, *range(COLD, COLD + VERSIONS_PER_MARK + 2)))
    with undone.in_postgres(site), undone.in_lake(site):
        site.run(TABLE, "hot-to-warm")
        site.delete(TABLE, "ts < '2024-01-24' AND person = 'anna'")

    done = reconcile(site)

    assert (done.code, named_ranges(done)) == (3, {"", unit_of(TABLE, COLD + VERSIONS_PER_MARK + 1)})
    assert "1 result not verified" in done.err
    assert_rows(site, TABLE)
    assert site.tiering("fsck", "--deep", "--at", TODAY).code == 0


def assert_recovered_with_a_report(site, stack, *ages):
    site.forget(TABLE, lambda person, age, note: age == HOT)
    start_from_the_bucket(site, TABLE, stack)
    done = reconcile(site)
    assert (done.code, named_ranges(done)) == (3, {unit_of(TABLE, age) for age in ages})
    assert_rows(site, TABLE)


@pytest.mark.slow
def test_the_file_of_an_undone_delete_is_used_if_only_the_bucket_is_left(site, stack):
    site.ok("undo", "--delete", site.delete(TABLE, "ts < '2024-02-09'")["number"])

    assert_recovered_with_a_report(site, stack, OLDER)


@pytest.mark.slow
def test_a_file_that_a_restore_had_set_aside_is_used_if_only_the_bucket_is_left(site, stack):
    site.write(TABLE, [OLDER + 1])
    with undone.in_postgres(site):
        site.run(TABLE, "hot-to-warm", "warm-to-cold")
    assert reconcile(site).code == 0

    assert_recovered_with_a_report(site, stack, OLDER + 1)


@pytest.mark.slow
def test_rows_that_expired_by_mistake_are_recovered_if_only_the_bucket_is_left(site, stack):
    policy = site.policy_file.read_text()
    site.policy_file.write_text(policy.replace("retention: 1000y", "retention: 31d"))
    site.run(TABLE, "expire")
    assert site.sql("SELECT DISTINCT tier FROM tiering.unit") == [("expired",)]
    site.policy_file.write_text(policy)

    assert_recovered_with_a_report(site, stack, COLD, OLDER)


@pytest.mark.slow
def test_a_missing_file_is_used_once_it_is_back(site, stack):
    old_keys = set(site.lake_keys())
    site.delete(TABLE, f"ts < '2024-02-09' AND person = '{ANNA}'")
    site.forget(TABLE, lambda person, age, note: age == HOT or (person, age) == (ANNA, OLDER))
    [key] = set(site.lake_keys()) - old_keys
    place = {"Bucket": site.setting("lake_bucket"), "Key": key}
    contents = site.s3().get_object(**place)["Body"].read()
    site.destroy_object(key)
    start_from_the_bucket(site, TABLE, stack)
    assert named_ranges(reconcile(site)) == {unit_of(TABLE, OLDER)}

    site.s3().put_object(**place, Body=contents)

    assert_exact(site, TABLE)


@pytest.mark.slow
def test_a_dataset_that_joins_the_policy_after_the_first_reconciliation_is_recovered(site, stack):
    policy = site.policy_file.read_text()
    site.policy_file.write_text(policy.replace(f"  {TABLE}:", "  others:"))
    undone.lose_databases(site, stack)
    site.sql(PARTITIONED_TABLE.replace(TABLE, "others"))
    site.ok("take-over", "--confirm", site.ok("take-over", "--json").json["phrase"])
    site.ok("install", "--at", TODAY)
    assert reconcile(site).code == 0
    site.policy_file.write_text(policy + policy.partition("datasets:\n")[2].replace(TABLE, "others"))
    site.sql(PARTITIONED_TABLE.partition(";")[2])
    site.ok("install", "--at", TODAY)
    site.forget(TABLE, lambda person, age, note: age == HOT)

    assert_exact(site, TABLE)


@pytest.mark.slow
def test_a_gap_in_the_history_of_the_bucket_is_noticed(site, stack):
    old_keys = set(site.lake_keys("_versions/"))
    site.delete(TABLE, "ts < '2024-02-09'")
    [key] = set(site.lake_keys("_versions/")) - old_keys
    with site.entered(), open_current_stores() as stores:
        [record] = stores.ledger.units(TABLE)
        with stores.warm.transaction("repeat", "a version") as connection:
            for _ in range(VERSIONS_PER_MARK):
                stores.ledger.put_unit(connection, record, Change(Cause.STORE))
        advance_marks(stores)
    site.destroy_object(key)
    start_from_the_bucket(site, TABLE, stack)

    done = reconcile(site)

    assert (done.code, done.json["lost_rows"]) == (3, 2)

"""The hints about migrations and policy edits, followed as printed. The twin gets the migration exactly once."""

import psycopg2
import pytest

from tests.suites.hints.following import (
    CHILD,
    CHILD_ENTRY,
    follow,
    printed_command,
    printed_commands,
    refusal_of,
    remedies_of,
)
from tiering.policy.inventory import COLUMNS_MAX

pytestmark = pytest.mark.slow

WITH_CHILD = ("datasets:\n", f"datasets:\n{CHILD_ENTRY}")
WITH_SUBJECT = ("unit: 1mo", "unit: 1mo, subject: owner")
ADD_FILLED = "ALTER TABLE t ADD w int DEFAULT (random() * 0)::int + 7"
"""The default is volatile, so PostgreSQL records no value for the rows that have moved."""


def test_a_parents_subject_is_migrated_once_after_the_rows_are_back(create):
    site = create(WITH_CHILD, WITH_SUBJECT, change=CHILD).tier()
    migration = "UPDATE t SET owner = 'x' || owner"
    site.both(migration)
    hint = refusal_of(site, "convert", "t", "--set", "owner = 'x' || owner")
    keep, untier, convert, resume = printed_commands(hint)
    site.own("UPDATE t SET owner = substr(owner, 2)")
    site.ok(*keep)
    site.ok(*untier)
    site.own(migration)
    site.ok(*convert)
    site.ok(*resume)
    site.tier().assert_returns("child")


def test_a_key_gets_a_new_type_and_new_values_once_after_the_rows_are_back(create):
    site = create().tier()
    migration = "ALTER TABLE t ALTER id TYPE text USING 'k' || id"
    site.both(migration)
    hint = refusal_of(site, "convert", "t", "--set", "id = 'k' || id")
    keep, untier, convert, resume = printed_commands(hint)
    site.own("ALTER TABLE t ALTER id TYPE int USING substr(id, 2)::int")
    site.ok(*keep)
    site.ok(*untier)
    site.own(migration)
    site.ok(*convert)
    site.ok(*resume)
    site.tier().assert_returns()


@pytest.mark.parametrize("has_key", [True, False], ids=["key", "append-only"])
def test_filling_an_added_column_keeps_the_values_of_rows_that_moved_later(create, has_key):
    site = create() if has_key else create(("key: [id]", "append_only: true"), key="CHECK (true)")
    site.tier().both(ADD_FILLED)
    site.ok("install")
    site.both("INSERT INTO t VALUES (50, '2026-02-05Z', 50, 'u0', 99)")
    site.tier()
    follow(site, refusal_of(site, "query", "SELECT sum(w) FROM t"), "--set", EXPRESSION=7)
    site.assert_returns()


def test_a_subject_that_was_added_later_is_filled_and_then_erased(create):
    site = create().tier()
    site.both("ALTER TABLE t ADD person text DEFAULT 'person-number-' || (random() * 0)::int")
    site.both("INSERT INTO t VALUES (50, '2026-02-05Z', 50, 'u0', 'somebody-else')")
    site.tier().add_key("t", "subject: person")
    erase = ("erase", "--user", "person-number-0", "--reason", "asked")
    follow(site, site.tiering(*erase).out, "--set", EXPRESSION="'person-number-' || 0")
    site.ok(*erase)
    site.twin("DELETE FROM t WHERE person = 'person-number-0'")
    site.assert_same_answer("t")


def test_a_new_type_is_converted_as_doctor_and_a_move_say(create):
    site = create().tier()
    site.both("ALTER TABLE t ALTER v TYPE text; INSERT INTO t VALUES (50, '2026-02-05Z', '50', 'u0')")
    assert printed_commands(site.run("t").err)[0] in printed_commands(remedies_of(site, "migrations"))
    follow(site, remedies_of(site, "migrations"), "convert")
    site.tier().assert_returns()


def test_a_view_that_is_out_of_date_works_again_after_its_hint(create):
    site = create().tier()
    site.both("ALTER TABLE t ALTER owner TYPE varchar(20)")
    warm_and_hot = "SELECT id, owner FROM {}.t WHERE at >= '2026-01-01Z' ORDER BY id"
    with pytest.raises(psycopg2.Error) as refusal:
        site.sql(warm_and_hot.format("live"))
    install, convert = printed_commands(str(refusal.value))
    site.tiering(*install)
    site.ok(*convert)
    assert site.sql(warm_and_hot.format("live")) == site.sql(warm_and_hot.format("twin"))


def test_a_conversion_that_stopped_at_a_value_changes_no_row_twice(create):
    site = create().tier()
    site.both("ALTER TABLE t ALTER v TYPE bigint USING v * 100")
    failure = refusal_of(site, "convert", "t", "--set", "v = v * 100 + 0 / (id - 15)")
    follow(site, failure, "--set", DATASET="t", COLUMN="v", EXPRESSION="v * 100")
    site.assert_returns()


def test_an_unfinished_conversion_is_finished_as_doctor_says(create):
    site = create().tier()
    site.both("ALTER TABLE t ALTER v TYPE bigint USING v * 100")
    site.sql("CREATE TABLE public.divisor AS SELECT 15 AS failing_id")
    expression = "v = v * 100 + 0 / (id - (SELECT failing_id FROM public.divisor))"
    refusal_of(site, "convert", "t", "--set", expression)
    site.sql("UPDATE public.divisor SET failing_id = -1")
    follow(site, remedies_of(site, "migrations"), "convert")
    site.assert_returns()


def test_a_dropped_column_is_left_behind(create):
    site = create().tier()
    site.both("ALTER TABLE t DROP v")
    follow(site, refusal_of(site, "untier", "t"), "--discard")
    site.assert_returns()


def test_a_table_that_was_created_again_without_a_column_takes_its_rows_back(create):
    site = create().tier()
    site.own("""CREATE TABLE copy (id int PRIMARY KEY, at timestamptz NOT NULL, owner text); CREATE INDEX ON copy (at);
                INSERT INTO copy SELECT id, at, owner FROM t; DROP TABLE t CASCADE; ALTER TABLE copy RENAME TO t""")
    site.twin("ALTER TABLE t DROP v")
    follow(site, refusal_of(site, "install"), "--discard")
    site.assert_returns()


def test_the_time_column_is_changed_after_the_rows_are_back(create):
    site = create(change="ALTER TABLE t ADD seen timestamptz; UPDATE t SET seen = at + interval '1 day'").tier()
    edit = ("time_column: at", "time_column: seen")
    site.set_policy(edit)
    hint = refusal_of(site, "install")
    site.set_policy()
    follow(site, hint, "untier")
    site.set_policy(edit)
    site.ok("install")
    site.assert_returns()


def test_a_view_that_a_failed_install_has_disabled_works_again_after_its_hint(create):
    site = create(change="ALTER TABLE t ADD seen timestamptz; UPDATE t SET seen = at + interval '1 day'")
    site.set_policy(("time_column: at", "time_column: seen"))
    site.sql("ALTER TABLE tiering.audit ADD CONSTRAINT fails CHECK (action <> 'redefine')")
    refusal_of(site, "install")
    site.sql("ALTER TABLE tiering.audit DROP CONSTRAINT fails")
    rows = "SELECT id, v, seen FROM {}.t ORDER BY id"
    with pytest.raises(psycopg2.Error, match="is out of date") as refusal:
        site.sql(rows.format("live"))
    follow(site, str(refusal.value), "install")
    assert site.sql(rows.format("live")) == site.sql(rows.format("twin"))


def test_a_dataset_is_renamed_after_the_rows_are_back(create):
    site = create().tier()
    edit = ("  t: {", "  renamed: {")
    site.set_policy(edit)
    hint = refusal_of(site, "install")
    site.set_policy()
    follow(site, hint, "untier")
    assert site.sweep_at_once().code == 0
    site.set_policy(edit)
    site.ok("install")
    site.move("renamed", "hot-to-warm", "warm-to-cold")
    assert site.query("SELECT id, v FROM renamed ORDER BY id") == site.twin("SELECT id, v FROM t ORDER BY id")


def test_columns_above_the_limit_are_added_again_under_a_new_name(create):
    site = create().tier()
    # The ledger's entry for the last of many dropped columns. Installing that many real ones takes a minute.
    site.sql(f"""INSERT INTO tiering.lake_column (dataset, field_id, name, pg_type, attnum, source, is_live)
                 SELECT dataset, {COLUMNS_MAX}, 'dropped', pg_type, {COLUMNS_MAX}, source, false
                 FROM tiering.lake_column WHERE name = 'v'""")
    site.both("ALTER TABLE t ADD newest int; UPDATE t SET newest = id WHERE id >= 20")
    hint = refusal_of(site, "install")
    assert "a new name" in hint
    site.own("CREATE TABLE saved AS SELECT id, newest FROM t; ALTER TABLE t DROP newest")
    follow(site, refusal_of(site, *printed_command(hint, "untier")), "--discard")
    follow(site, hint, "untier")
    assert site.sweep_at_once().code == 0
    site.set_policy(("  t: {", "  renamed: {"))
    site.own("ALTER TABLE t ADD newest int; UPDATE t SET newest = saved.newest FROM saved WHERE saved.id = t.id")
    follow(site, hint, "install")
    site.move("renamed", "hot-to-warm", "warm-to-cold")
    assert site.count("t") == 10
    rows = "SELECT id, v, newest FROM {} ORDER BY id"
    assert site.query(rows.format("renamed")) == site.twin(rows.format("t"))

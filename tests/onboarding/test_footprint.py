"""Our objects do not stand in the way of the application's migrations, tables and publications."""

import psycopg2
import pytest

from tests.support.setups.application import OneTableApplication
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW

ENUM = "CREATE TYPE st AS ENUM ('new', 'done', 'unused')"
REPLACE_ENUM = """ALTER TYPE st RENAME TO st_old; CREATE TYPE st AS ENUM ('done', 'failed', 'new');
                  DROP INDEX open_rows;
                  ALTER TABLE t ALTER s TYPE st USING s::text::st, ALTER past TYPE st[] USING past::text::st[]"""
pytestmark = pytest.mark.usefixtures("shared_connections")
slow = pytest.mark.slow


def open_with_enum(settings, directory, tier, is_partitioned=False):
    columns = "s st, past st[]"
    values = "(enum_range(NULL::st))[n % 3], '{new}'"
    site = OneTableApplication.create(
        without_mongo(settings), directory, columns, values, before=ENUM, is_partitioned=is_partitioned
    )
    site.both("CREATE INDEX open_rows ON t (id) WHERE s = 'new'")
    site.ok("install")
    site.move("t", "hot-to-warm", tier, at="2025-06-01T00:00Z" if tier == "compress" else NOW)
    assert site.count("t") == 10
    return site


def assert_way_back(site):
    site.assert_same_answer("t")
    site.ok("fsck", "--deep", "--at", "2025-06-01T00:00Z")
    site.ok("untier", "t")
    site.assert_all_in_place("t")
    site.ok("uninstall")


@slow
@pytest.mark.parametrize(
    ("tier", "is_partitioned"),
    [
        ("hot-to-warm", True),
        ("compress", False),
        ("warm-to-cold", False),
    ],
)
def test_an_enum_is_replaced_between_the_commands_that_the_failure_names(
    fresh_settings, tmp_path, tier, is_partitioned
):
    site = open_with_enum(fresh_settings, tmp_path, tier, is_partitioned)
    site.sql("GRANT SELECT ON live.t TO PUBLIC")
    migration = f"{REPLACE_ENUM}; DROP TYPE st_old"
    if tier == "compress":  # a migration without a transaction stops half way
        site.both(REPLACE_ENUM)
        migration = "DROP TYPE st_old"
    with pytest.raises(psycopg2.Error, match="tiering enum-migration --help"):
        site.own(migration)
    for _ in range(2):
        site.ok("enum-migration", "begin")
    assert "tiering enum-migration end" in site.run("t").err
    with pytest.raises(psycopg2.Error, match="tiering enum-migration end"):
        site.sql("TABLE live.t")
    site.both(migration)
    assert "has lost enum labels" in site.tiering("query", "SELECT past FROM t").err
    site.ok("enum-migration", "end")
    site.ok("convert", "t")
    site.assert_same_answer("t")
    assert site.sql("SELECT DISTINCT has_table_privilege('public', 'live.t', 'SELECT') FROM live.t") == [(True,)]
    assert_way_back(site)


@slow
@pytest.mark.parametrize("tier", ["compress", "warm-to-cold"])
def test_an_enum_is_dropped_for_good(fresh_settings, tmp_path, tier):
    site = open_with_enum(fresh_settings, tmp_path, tier)
    site.ok("enum-migration", "begin")
    site.both("DROP INDEX open_rows; ALTER TABLE t ALTER s TYPE text, DROP past; DROP TYPE st")
    site.ok("enum-migration", "end")
    site.ok("convert", "t", "--discard", "past")
    assert_way_back(site)


@slow
def test_warm_rows_with_a_lost_label_are_converted_after_the_migration(fresh_settings, tmp_path):
    site = open_with_enum(fresh_settings, tmp_path, "hot-to-warm")
    site.ok("enum-migration", "begin")
    expression = "replace(s::text, 'done', 'failed')"
    site.both(REPLACE_ENUM.replace("'done', ", "").replace("s::text", expression) + "; DROP TYPE st_old")
    assert "tiering convert t" in site.tiering("enum-migration", "end").err
    site.ok("convert", "t", "--set", f"s = {expression}")
    assert site.sql("TABLE live.t ORDER BY id") == site.twin("TABLE t ORDER BY id")
    assert_way_back(site)


@slow
def test_a_swapped_table_can_be_dropped_at_once(fresh_settings, tmp_path):
    site = OneTableApplication.create(without_mongo(fresh_settings), tmp_path, "v int", "n")
    site.ok("install")
    site.move("t", "hot-to-warm")
    site.both("""ALTER TABLE t RENAME TO previous; CREATE TABLE t (LIKE previous INCLUDING ALL);
                 INSERT INTO t TABLE previous; DROP TABLE previous""")
    with pytest.raises(psycopg2.Error, match="tiering install"):  # a view cannot tell a copy from another table
        site.sql("TABLE live.t")
    site.ok("install")
    assert site.sql("TABLE live.t ORDER BY id") == site.twin("TABLE t ORDER BY id")
    assert_way_back(site)


@slow
def test_install_refuses_before_it_adds_tables_to_a_publication(fresh_settings, tmp_path):
    site = OneTableApplication.create(without_mongo(fresh_settings), tmp_path, "v int", "n", is_partitioned=True)
    site.own("CREATE PUBLICATION everything FOR ALL TABLES; CREATE PUBLICATION feed FOR TABLE t")
    published = site.sql("SELECT count(*) FROM pg_publication_tables")
    assert "publication everything" in site.tiering("install").err
    assert site.sql("SELECT count(*) FROM pg_publication_tables") == published
    refusal = site.tiering("install", "--allow-publication", "everything").err
    assert "publication feed" in refusal
    site.sql(refusal.split("`")[1])
    site.ok("install")
    assert "publication everything" in site.tiering("doctor", "--json").out


def test_the_role_tiering_goes_on_creating_its_tables_in_public(fresh_settings, tmp_path):
    site = OneTableApplication.create(without_mongo(fresh_settings), tmp_path, "v int", "n")
    before = site.sql("SHOW search_path")
    site.ok("install")
    site.sql("CREATE TABLE audit (id int); INSERT INTO audit VALUES (1)")
    assert site.sql("SELECT current_user::text, id FROM public.audit") == [("tiering", 1)]
    site.ok("uninstall")
    assert site.sql("SHOW search_path") == before

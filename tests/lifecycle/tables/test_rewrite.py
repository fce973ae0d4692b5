"""Merges, deletes, conversions and erasures rewrite a cold unit from lake to lake. The oracle is a twin table."""

from contextlib import contextmanager

import pytest

from tests.support.setups.cold_table import OLD_TIME, ColdTable
from tests.support.setups.installation import NOW
from tests.support.wait import wait_until
from tiering.context import load_policies
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.steps import run_group
from tiering.model import Transition
from tiering.stores.opening import open_stores

slow = pytest.mark.slow

DELETE = ("delete", "t", "--where", "id BETWEEN 10 AND 19", "--yes")
CONVERT = ("convert", "t", "--set", "v = v + 1")
ERASE = ("erase", "--user", 7000010, "--reason", "a request")
TWO_BATCHES = 17_000


@pytest.fixture
def site(fresh_settings, tmp_path):
    return ColdTable.configured(fresh_settings, tmp_path)


@contextmanager
def count_writes(stack, site):
    """Count the bytes by which tables grow, also temporary and unlogged ones, and those of the inserts in the WAL."""
    [(database,)] = site.sql("SELECT oid FROM pg_database WHERE datname = current_database()")
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:

        def select(statement):
            cursor.execute(f"SELECT {statement}")
            return cursor.fetchone()[0]

        def count_table_bytes():
            sessions = f"count(*) FROM pg_stat_activity WHERE datid = {database} AND backend_type = 'client backend'"
            wait_until(lambda: not select(sessions), "all sessions have reported their statistics")
            return select("sum(extend_bytes) FROM pg_stat_io WHERE backend_type = 'client backend'")

        cursor.execute("CREATE EXTENSION IF NOT EXISTS pg_walinspect")
        select(f"pg_create_physical_replication_slot('counted_{connection.get_backend_pid()}', true, true)")
        bytes_before = count_table_bytes()
        first_lsn = select("pg_current_wal_flush_lsn()")
        counts = {}
        yield counts
        counts["table_bytes"] = count_table_bytes() - bytes_before
        counts["wal_bytes"] = select(
            f"""sum(block_data_length) FROM pg_get_wal_block_info('{first_lsn}', pg_current_wal_flush_lsn(), false)
                WHERE reldatabase = {database} AND record_type ~ 'INSERT' AND relfilenode >= 16384"""
        )


@pytest.mark.parametrize("row_count", [3_000, 30_000])
def test_a_small_change_costs_postgresql_the_same_at_any_size(stack, site, row_count):
    site.fill(row_count)
    site.write_late(row_count - 1, -1)
    site.twin("DELETE FROM t WHERE id BETWEEN 10 AND 19")
    with count_writes(stack, site) as merge:
        site.move("t", "merge")
    with count_writes(stack, site) as delete:
        site.ok(*DELETE)
    site.both("UPDATE t SET v = v + 1")
    with count_writes(stack, site) as convert:
        site.ok(*CONVERT)
    print(merge, delete, convert)
    # The keys of the larger unit alone would take 1.5 MB, and the rows of the smaller one 400 kB of WAL.
    assert max(merge["table_bytes"], delete["table_bytes"]) < 750_000
    assert max(counts["wal_bytes"] for counts in (merge, delete, convert)) < 100_000
    site.assert_returns()


@slow
@pytest.mark.parametrize(
    ("id_type", "spelling"), [("numeric", "5.00"), ("float8", "-0"), ("text COLLATE public.numbers", "005")]
)
def test_postgresql_decides_which_keys_are_equal(site, id_type, spelling):
    site.sql("CREATE COLLATION public.numbers (provider = icu, locale = 'und-u-kn', deterministic = false)")
    site.fill(40, id_type)
    site.write_late(spelling, -1)
    site.move("t", "merge")
    assert site.query("SELECT count(*) FROM t") == [(41,)]
    site.assert_returns()


@slow
@pytest.mark.parametrize("last_move", ["hot-to-warm", "warm-to-cold"])
@pytest.mark.parametrize(("index", "note"), [("(note)", "note 8"), ("(lower(note)) WHERE v > 0", "NOTE 8")])
def test_a_unique_value_is_free_only_for_the_row_that_replaces_its_holder(site, index, note, last_move):
    site.fill(40, partitions="", more_ddl=f"CREATE UNIQUE INDEX ON t {index}", last_move=last_move)
    site.write_late(8, 1, note)
    site.move("t", "merge")
    site.own(f"INSERT INTO t (id, at, v, note) VALUES (99, {OLD_TIME}, 1, 'note 8')")
    assert site.merge().code != 0
    [(problem,)] = site.sql("SELECT problem FROM tiering.move WHERE state = 'QUARANTINED'")
    assert "repeat 1 value of the unique index" in problem


@slow
@pytest.mark.parametrize("last_move", ["hot-to-warm", "warm-to-cold"])
def test_rewrites_follow_migrations_and_each_other(fresh_two_database_settings, tmp_path, last_move):
    site = ColdTable.configured(fresh_two_database_settings, tmp_path)
    for database in ("hot", "warm"):
        [(name,)] = site.sql("SELECT current_database()", database=database)
        site.sql(f"ALTER DATABASE {name} SET tiering.piece_bytes = 8192", database=database)
    site.fill(300, "int", last_move=last_move)
    site.both(
        """ALTER TABLE t ADD until timestamptz DEFAULT 'infinity', DROP token;
           ALTER TABLE t RENAME price TO cost; ALTER TABLE t ADD price numeric(20, 4) DEFAULT 1.5"""
    )
    site.ok("convert", "t", "--discard", "token")
    site.write_late(14, -1)
    site.write_late(500, -2)
    site.move("t", "merge")
    site.both("UPDATE t SET cost = CASE WHEN cost = 'NaN' THEN v WHEN v % 2 = 0 THEN numeric 'NaN' END")
    site.ok("convert", "t", "--set", "cost = CASE WHEN COST = 'NaN' THEN v WHEN \"v\" % 2 = 0 THEN numeric 'NaN' END")
    site.ok("undo", "--delete", site.ok(*DELETE, "--json").json["number"])
    site.move("t", "merge")
    site.ok(*ERASE)
    site.twin("DELETE FROM t WHERE person = 7000010")
    site.assert_returns()


@slow
def test_a_conversion_keeps_the_tables_constraints_across_batches(site):
    site.fill(TWO_BATCHES)
    cases = {
        (f"id % {TWO_BATCHES - 1}", "v", "at"): "duplicate key",
        ("id", "nullif(v, 5)", "at"): "not-null",
        ("id", "v", "at + interval '1 month'"): "check constraint",
        ("-id", "v", "at"): "",
    }
    for (new_id, new_value, new_time), cause in cases.items():
        options = ["--set", f"id = {new_id}", "--set", f"v = {new_value}", "--set", f"at = {new_time}"]
        result = site.tiering("convert", "t", *options)
        assert (result.code, cause in result.err) == (1 if cause else 0, True), result.err
    site.twin("UPDATE t SET id = -id")
    site.assert_returns()


@slow
@pytest.mark.parametrize("command", [("run", "merge", "--dataset", "t", "--at", NOW), DELETE, CONVERT, ERASE])
def test_a_file_that_differs_from_its_recorded_fingerprint_is_not_replaced(site, command):
    site.fill(40)
    site.write_late(3, -1)
    site.sql("""UPDATE tiering.unit SET fingerprint = jsonb_set(fingerprint, '{columns,3,2}', '"1"')""")
    locations = site.sql("SELECT location FROM tiering.unit")
    result = site.tiering(*command)
    assert result.code != 0
    assert "column v: hash" in result.err + result.out
    assert site.sql("SELECT location FROM tiering.unit") == locations


@slow
@pytest.mark.parametrize("event", ["migration", "upgrade"])
def test_a_merge_that_was_interrupted_after_its_copy_survives(site, fresh_settings, event):
    site.fill(40)
    site.write_late(3, -1)
    policy_file = site.directory / "deployments" / "policies.yaml"
    with open_stores(fresh_settings, load_policies(policy_file)) as stores:
        plan = lifecycle.plan_dataset(stores, lifecycle.require_dataset(stores, "t"), NOW, [Transition.MERGE])
        steps = [MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY]
        assert run_group(stores, lifecycle.begin_moves(stores, plan), NOW, "test", steps).done
    if event == "migration":
        site.both("ALTER TABLE t RENAME note TO remark; ALTER TABLE t ADD extra int DEFAULT 4")
    else:  # releases up to 0.4 record neither
        site.sql("UPDATE tiering.move SET details = details - 'kept_fingerprint' - 'written_columns'")
    site.move("t", "merge")
    assert site.sql("SELECT generation FROM tiering.unit") == [(2,)]
    site.assert_returns()


@slow
@pytest.mark.parametrize("lost_prefixes", [("-g2-", "-g3-", "-g4-"), ("-g",)], ids=["rewritten files", "all files"])
def test_a_lake_that_loses_files_keeps_a_delete_between_two_merges(site, lost_prefixes):
    site.fill(40)
    site.write_late(3, -1)
    site.move("t", "merge")
    site.ok(*DELETE)
    site.twin("DELETE FROM t WHERE id BETWEEN 10 AND 19")
    site.write_late(99, -2)
    site.move("t", "merge")
    for key in site.lake_keys():
        if any(prefix in key for prefix in lost_prefixes):
            site.destroy_object(key)
    assert site.ok("reconcile", "--json", "--at", NOW).json["losses"] == []
    site.assert_returns()

"""Tables that are dropped or replaced, and `tiering discard`. The twins lose the rows that were hot."""

import subprocess

import pytest
from psycopg2.errors import DependentObjectsStillExist

from flows.lifecycle import warm_to_cold
from tests.suites.history.flow_calls import call_flow
from tests.suites.runbooks.pages import Shell, follows
from tests.support.setups.installation import NOW, OMIT_COLD_ROWS, days_ago
from tests.support.setups.shop import DROP_GUARD, FAMILY, OrdersInstallation, write_suite
from tests.support.stale_reads import query_site_as_stored
from tiering import errors
from tiering.access import open_sync_access

slow = pytest.mark.slow

TABLE = "CREATE TABLE t (id int, gone int, owner text, at timestamptz, PRIMARY KEY (id, at))"
PARTITIONS = """ PARTITION BY RANGE (at);
CREATE TABLE t1 PARTITION OF t FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
CREATE TABLE t2 PARTITION OF t FOR VALUES FROM ('2026-01-01Z') TO ('2026-02-01Z');
CREATE TABLE t3 PARTITION OF t DEFAULT"""
ROWS = """INSERT INTO t (id, owner, at)
SELECT n, 'first-owner-' || n % 5,
       ('{2025-01-01Z,2026-01-01Z,2026-06-01Z}'::timestamptz[])[1 + n / 10] + n * interval '1h'
FROM generate_series(0, 29) n"""
"""10 rows each become cold, become warm and compressed, and stay hot."""

SECOND_OWNER = "INSERT INTO t VALUES (1, 0, 'second', '2026-06-10Z'), (2, 0, 'second', '2025-01-10Z')"
ENTRY = "  t: {class: shop, table: Shop.t, time_column: at, key: [id], unit: 1mo, subject: owner}\n"


class TwoTenants(OrdersInstallation):
    policy = f"""
shop: {{hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 6mo, retention: 10y}}
sweep: {{undo_window: 1d, grace: 1d}}
datasets:
{ENTRY}  other: {{class: shop, table: globex.t, time_column: at, key: [id], unit: 1mo}}
"""

    @classmethod
    def open(cls, settings, directory, table=TABLE):
        site = cls.configured(settings, directory)
        for schema in ('"Shop"', "twin", "globex"):
            site.sql(f"CREATE SCHEMA {schema}; SET search_path = {schema}; {table}; {ROWS}")
        site.sql("UPDATE globex.t SET owner = 'globex'")
        site.ok("install")
        site.move("t", "hot-to-warm", "warm-to-cold", "compress")
        return site

    def drop(self):
        self.sql('DROP SCHEMA "Shop" CASCADE; DELETE FROM twin.t WHERE id >= 20')

    def drop_with_types(self):
        self.sql(DROP_GUARD)
        self.drop()

    def create_again(self, table=TABLE):
        self.own(f'CREATE SCHEMA "Shop"; {table}; {SECOND_OWNER}')

    def remedies(self):
        remarks = self.tiering("doctor", "--json").json["remarks"]
        return " ".join(remark["remedy"] for remark in remarks if remark["server"] in ("t", "Shop.t"))

    def is_asking(self):
        ran = self.tiering("query", "SELECT count(*) FROM t")
        assert bool(ran.code) == ("--keep-rows" in ran.err), ran.err
        return bool(ran.code)


@pytest.fixture
def site(fresh_settings, tmp_path):
    return TwoTenants.open(fresh_settings, tmp_path)


@pytest.mark.parametrize(
    ("answer", "table"),
    [("--discard-rows", TABLE), pytest.param("--keep-rows", TABLE + PARTITIONS, marks=slow)],
    ids=["discard", "keep"],
)
def test_a_new_table_inherits_moved_rows_only_on_request(fresh_settings, tmp_path, answer, table):
    site = TwoTenants.open(fresh_settings, tmp_path, table)
    number = site.ok("delete", "t", "--where", "id = 25", "--json").json["number"]
    site.drop()
    site.create_again(table)
    assert site.is_asking()
    site.ok("install")
    assert answer in site.remedies()
    assert "Only if they do, run" in site.remedies()
    assert answer in site.tiering("untier", "t").err
    with pytest.raises(Exception, match="dropped or replaced"):
        site.sql("TABLE live.t")
    site.ok("convert", "t", answer)
    if answer == "--discard-rows":
        assert "--discard-rows" in site.tiering("undo", "--delete", number).err
        site.ok("undo", "--delete", site.ok("delete", "t", "--where", "id = 1", "--json").json["number"])
    assert len(site.sql(f"{OMIT_COLD_ROWS} TABLE live.t")) == (2 if answer == "--discard-rows" else 12)
    site.ok("untier", "t")
    assert site.count("t") == (2 if answer == "--discard-rows" else 22)


@slow
def test_no_former_row_reaches_a_new_table_with_the_same_keys_before_the_answer(fresh_settings, tmp_path):
    site = TwoTenants.open(fresh_settings, tmp_path, TABLE + PARTITIONS)
    site.add_key("t", "late: replace")
    number = site.ok("delete", "t", "--where", "id = 12", "--json").json["number"]
    site.own(f"DROP TABLE t; {TABLE} PARTITION BY RANGE (at); CREATE TABLE rest PARTITION OF t DEFAULT")
    site.own("INSERT INTO t SELECT id, gone, 'second', at FROM twin.t WHERE id >= 20")
    site.ok("install")
    assert "tiering install" not in site.tiering("doctor", "--json").out
    with pytest.raises(Exception, match="dropped or replaced"):
        site.sql("TABLE live.t")
    with site.entered(), open_sync_access() as access, pytest.raises(errors.IncompatibleColumns, match="--keep-rows"):
        access.read("t", days_ago(600), days_ago(400), budget=600)
    for words in (("undo", "--delete", number), ("undo", "t/2025-01-01"), ("discard", "t")):
        assert "--discard-rows" in site.tiering(*words).err
    assert site.count("t") == 10
    assert site.own("INSERT INTO t (id, at) VALUES (10, '2026-01-01 10:00Z') RETURNING owner") == [(None,)]
    site.ok("convert", "t", "--keep-rows", "--keep", "owner")
    assert site.own("INSERT INTO t (id, at) VALUES (11, '2026-01-01 11:00Z') RETURNING owner") == [("first-owner-1",)]


@slow
@pytest.mark.parametrize("has_sample", [True, False])
def test_a_restore_from_a_dump_is_no_replacement(site, stack, has_sample):
    def restore(*selection):
        url = site.setting("hot_pg_url")
        dump = subprocess.check_output([stack.postgres.bin / "pg_dump", *selection, url])
        site.drop()
        site.ok("install")
        if not selection:
            site.sql("DROP SCHEMA twin, globex, hot, warm, live, tiering, tier_trash, tiering_stage CASCADE")
        subprocess.check_output([stack.postgres.bin / "psql", "--set", "ON_ERROR_STOP=1", url], input=dump)

    if not has_sample:
        site.own("DELETE FROM t")
        site.ok("install")
    restore()
    assert not site.is_asking()
    site.ok("install")
    restore("--schema", '"Shop"')
    assert site.is_asking() is not has_sample, "without a sample, only the owner knows if one table is a copy"


def test_moved_rows_of_a_dropped_table_are_deleted_and_erased_but_not_queried(site):
    site.both("ALTER TABLE t DROP gone")
    site.ok("install")
    site.drop()
    site.assert_same_remains("t")
    assert [len(row) for row in site.query_remains("SELECT * FROM t")] == [3] * 20
    for engine in ("auto", "duckdb", "postgres"):
        answer = site.tiering("query", "--engine", engine, "SELECT count(*) FROM t")
        assert (answer.code, answer.out) == (1, "")
        assert "Shop.t was dropped" in answer.err
    number = site.ok("delete", "t", "--where", "id % 5 = 0", "--json").json["number"]
    assert site.ok("erase", "--user", "first-owner-1", "--reason", "asked", "--json").json["complete"]
    site.twin("DELETE FROM t WHERE id % 5 < 2")
    site.assert_same_remains("t")
    assert "create the table" in site.tiering("undo", "--delete", number).err
    assert "tiering discard t" in site.tiering("untier", "t").err


@slow
def test_a_dropped_table_stops_no_other_dataset(site, session_prefect, caplog):
    site.drop()
    assert "tiering discard t" in site.ok("install").err + caplog.text
    site.ok("run", "hot-to-warm", "--at", NOW)
    ran = call_flow(session_prefect, site, warm_to_cold, data_class="shop", at=NOW)
    assert (ran.code, len(ran.json["receipts"])) == (0, 1), ran.err
    for command in ("plan", "explain t", "status", "placement", "compact", "sweep", "reconcile", "fsck --deep", "undo"):
        site.ok(*command.split())
    assert "tiering discard t" in site.remedies()
    site.assert_same_remains("t")


def test_a_discard_respects_holds_can_be_undone_and_ends_the_dataset(site):
    assert "only works on a table that you have dropped" in site.tiering("discard", "t").err
    site.own("ALTER TABLE t RENAME TO renamed")
    assert site.tiering("discard", "t").code == 2
    assert "renamed" in site.tiering("delete", "t", "--where", "true").err
    site.drop()
    site.ok("hold", "place", "t/2026-01-01", "--reason", "audit")
    assert "legal hold" in site.tiering("discard", "t").err
    site.ok("hold", "lift", "t/2026-01-01", "--reason", "done")
    assert [unit["rows"] for unit in site.ok("discard", "t", "--dry-run", "--json").json["units"]] == [10, 10]
    site.assert_same_remains("t")
    site.ok("discard", "t")
    assert site.query_remains("SELECT id FROM t") == []
    site.ok("undo", "t", "--expired")
    site.assert_same_remains("t")
    site.ok("discard", "t")
    site.set_policy((ENTRY, ""))
    assert "wait until the cleanup has deleted" in site.remedies()
    site.set_policy()
    assert site.sweep_at_once().code == 0
    assert site.lake_keys() == []
    assert "Remove t from the policy" in site.remedies()
    site.set_policy((ENTRY, ""))
    site.ok("fsck", "--at", NOW)
    site.ok("uninstall")


@slow
@pytest.mark.parametrize("table", [TABLE, TABLE + PARTITIONS], ids=["rows", "partitions"])
def test_a_table_that_is_created_after_a_discard_starts_anew(fresh_settings, tmp_path, table):
    site = TwoTenants.open(fresh_settings, tmp_path, table)
    site.drop()
    site.ok("discard", "t")
    site.create_again(table)
    site.twin(f"TRUNCATE t; {SECOND_OWNER}")
    assert "inherits" in site.ok("undo", "t", "--expired", "--dry-run").err
    site.move("t", "merge", "expire")
    site.assert_same_answer("t")
    assert site.sweep_at_once().code == 0
    site.move("t", "merge", "warm-to-cold")
    assert site.count("t") == 1
    site.ok("untier", "t")
    site.assert_all_in_place("t")


@slow
def test_a_schema_with_a_type_of_moved_rows_is_dropped_only_after_they_are_discarded(fresh_settings, tmp_path):
    site = TwoTenants.configured(fresh_settings, tmp_path)
    site.set_policy(("  other:", "#"))
    site.own(f"""CREATE SCHEMA "Shop"; CREATE TYPE state AS ENUM ('new'); {TABLE}; ALTER TABLE t ADD s state; {ROWS}""")
    site.ok("install")
    site.move("t", "hot-to-warm")
    site.own("DROP TABLE t")
    site.ok("install")
    with pytest.raises(DependentObjectsStillExist):
        site.sql('DROP SCHEMA "Shop" CASCADE')
    site.ok("discard", "t")
    site.ok("install")
    site.sql('DROP SCHEMA "Shop" CASCADE')
    assert site.sweep_at_once().code == 0


@slow
def test_cold_values_outlive_a_type_that_was_dropped_with_the_table(fresh_settings, tmp_path):
    table = f"CREATE TYPE state AS ENUM ('new'); {TABLE}; ALTER TABLE t ADD state state, ALTER state SET DEFAULT 'new'"
    site = TwoTenants.open(fresh_settings, tmp_path, table)
    site.drop_with_types()
    assert "types of state were dropped" in site.tiering("delete", "t", "--where", "state IS NULL").err
    site.ok("delete", "t", "--where", "id % 5 = 0")
    site.create_again(table)
    assert "--keep state" in site.tiering("convert", "t", "--keep-rows").err
    site.ok("convert", "t", "--keep-rows", "--keep", "state")
    site.ok("untier", "t")
    assert site.own("SELECT count(*), count(state) FROM t") == [(18, 10)]


@slow
@pytest.mark.parametrize("runs_meanwhile", [False, True])
def test_a_restored_table_fails_until_the_loss_of_a_column_is_accepted(fresh_settings, tmp_path, runs_meanwhile):
    table = f"CREATE TYPE state AS ENUM ('new'); {TABLE}; ALTER TABLE t ADD state state, ALTER state SET DEFAULT 'new'"
    site = TwoTenants.open(fresh_settings, tmp_path, table)
    site.drop_with_types()
    if runs_meanwhile:
        site.ok("install")
    site.own(f'CREATE SCHEMA "Shop"; {table}; {ROWS} WHERE n >= 20')
    site.own("INSERT INTO t (id, at) VALUES (30, '2026-11-10Z')")  # the warm unit is then due
    query = ("query", "SELECT count(state) FROM t")
    move = ("run", "to-cold", "--dataset", "t", "--at", days_ago(-150))
    for words in (query, move, (*query, "--engine", "postgres"), ("untier", "t")):
        refused = site.tiering(*words)
        assert refused.code, words
        assert "--keep state" in refused.err
    with pytest.raises(Exception, match="lost its values"):
        site.sql(f"{OMIT_COLD_ROWS} TABLE live.t")
    assert site.query("SELECT count(id) FROM t") == [(31,)]
    site.ok("convert", "t", "--keep", "state")
    site.ok(*move)
    site.ok("untier", "t")
    assert site.own("SELECT count(*), count(state) FROM t") == [(31, 21)]


@slow
def test_sealed_rows_of_a_quarantined_partition_are_discarded_too(fresh_two_database_settings, tmp_path):
    site = TwoTenants.open(fresh_two_database_settings, tmp_path, TABLE + PARTITIONS)
    write_suite(tmp_path / "deployments" / "positive.json", "id")
    site.add_key("t", "suite: positive.json")
    site.both("""INSERT INTO t VALUES (-1, 0, '', '2025-01-20Z'), (-2, 0, '', '2025-03-20Z'), (-3, 0, '', '2025-03-21Z')
                 ON CONFLICT (id, at) DO UPDATE SET gone = EXCLUDED.gone, owner = EXCLUDED.owner""")
    assert site.run("t").code == site.run("t", "merge").code == 3
    site.drop()
    site.move("t", "hot-to-warm")
    site.ok("delete", "t", "--where", "id = -3")
    site.twin("DELETE FROM t WHERE id = -3")
    site.assert_same_remains("t")
    assert sum(unit["rows"] for unit in site.ok("discard", "t", "--json").json["units"]) >= 22
    assert site.query_remains("SELECT id FROM t") == site.sql("TABLE hot.t_sealed") == []
    site.ok("fsck", "--at", NOW)
    site.own(f'CREATE SCHEMA "Shop"; {TABLE}{PARTITIONS}')
    site.ok("undo", "t", "--expired")
    site.assert_same_answer("t")


@slow
def test_a_family_ends_from_a_child_upwards(fresh_settings, tmp_path):
    shop = OrdersInstallation.open(fresh_settings, tmp_path)
    write_suite(tmp_path / "deployments" / "positive.json", "id")
    shop.add_key("notes", "suite: positive.json")
    shop.both("INSERT INTO notes VALUES (-1, 2, 'keeps January in the late table')")
    assert shop.run("orders").code == 3
    shop.own("DELETE FROM twin.notes WHERE id IN (SELECT id FROM notes); DROP TABLE notes")
    assert "there is no table Shop.notes" in shop.run("orders").err
    shop.assert_same_remains(*FAMILY)
    shop.ok("discard", "notes")
    assert shop.query_remains("SELECT id FROM notes") == shop.sql("TABLE hot.notes_late") == []
    shop.assert_same_answer("orders", "items")
    assert shop.ok("erase", "--user", "buyer-number-1", "--reason", "asked", "--json").json["complete"]
    shop.own("DROP TABLE orders CASCADE")
    for engine in ("duckdb", "postgres"):
        answer = shop.tiering("query", "--engine", engine, "SELECT max(order_id) FROM items")
        assert (answer.code, answer.out) == (1, "")
        assert "Shop.orders was dropped" in answer.err
    assert shop.query_remains("SELECT max(order_id) FROM items") == [(600,)]
    shop.ok("fsck", "--deep", "--at", NOW)
    shop.own("DROP TABLE items")
    join = "SELECT count(*) FROM orders o JOIN items ON order_id = o.id WHERE o.id <= 600 AND buyer <> 'buyer-number-1'"
    assert shop.query_remains(join) == shop.twin(join)
    for command in ("install", "status", "plan", "reconcile", "discard orders", f"fsck --at {NOW.isoformat()}"):
        shop.ok(*command.split())
    assert shop.query_remains("SELECT id FROM orders UNION SELECT id FROM items") == []
    assert "Shop.notes does not exist" in shop.tiering("undo", "orders", "--expired").err
    assert query_site_as_stored(shop, join) == shop.twin(join)


@slow
def test_a_table_in_our_schema_can_be_dropped_too(fresh_settings, tmp_path):
    site = TwoTenants.configured(fresh_settings, tmp_path)
    site.set_policy(("table: Shop.t, time_column: at, key: [id]", "time_column: at, key: [id, at]"), ("  other:", "#"))
    site.sql(f"CREATE SCHEMA hot; SET search_path = hot; {TABLE} PARTITION BY RANGE (at)")
    site.ok("install", "--at", NOW)
    site.sql(f"SET search_path = hot; {ROWS}")
    site.move("t", "hot-to-warm", "warm-to-cold")
    site.sql("DROP TABLE hot.t CASCADE")
    for command in ("install", "run hot-to-warm", "sweep", "delete t --where id>5"):
        site.ok(*command.split())
    assert site.query_remains("SELECT count(*) FROM t") == [(6,)]
    site.ok("discard", "t")
    assert site.query_remains("SELECT count(*) FROM t") == [(0,)]


@slow
def test_rows_deleted_before_a_discard_return_only_after_its_undo(site):
    number = site.ok("delete", "t", "--where", "id = 25", "--json").json["number"]
    site.drop()
    site.ok("discard", "t")
    site.create_again()
    assert "before `tiering discard`" in site.tiering("undo", "--delete", number).err
    assert site.count("t") == 2
    site.ok("undo", "t", "--expired")
    site.ok("undo", "--delete", number)
    assert site.count("t") == 3


@slow
def test_the_undo_of_a_delete_warns_of_a_new_table_and_of_a_lost_column(fresh_settings, tmp_path, caplog):
    table = f"CREATE TYPE state AS ENUM ('new'); {TABLE}; ALTER TABLE t ADD state state"
    site = TwoTenants.configured(fresh_settings, tmp_path)
    site.set_policy(("  other:", "#"))
    site.own(f'CREATE SCHEMA "Shop"; {table}; {ROWS}')
    site.ok("install")
    number = site.ok("delete", "t", "--where", "id = 25", "--json").json["number"]
    assert "inherits" not in site.ok("undo", "--delete", number, "--dry-run").err
    site.sql(f'{DROP_GUARD}; DROP SCHEMA "Shop" CASCADE')
    site.create_again(table)
    assert "inherits" in site.ok("undo", "--delete", number, "--dry-run").err
    messages = site.ok("undo", "--delete", number).err + caplog.text
    assert "inherits" in messages
    assert "without their values of state," in messages


@slow
def test_the_undo_of_a_move_warns_of_a_lost_column(fresh_settings, tmp_path, caplog):
    table = f"CREATE TYPE state AS ENUM ('new'); {TABLE}; ALTER TABLE t ADD state state"
    site = TwoTenants.open(fresh_settings, tmp_path, table)
    site.drop_with_types()
    assert "without their values of state," in site.ok("undo", "t/2025-01-01").err + caplog.text


@slow
@follows("dropped-tables")
def test_the_runbook_discards_and_keeps_the_moved_rows(site):
    def count_former_rows():
        return site.query_remains("SELECT count(*) FROM t WHERE owner <> 'second'")[0][0]

    shell = Shell(site.directory, prepared=False)
    name = {"acme_events": "t"}
    site.drop()
    for commands, row_count in ((slice(1), 20), (slice(1, 2), 0), (slice(2, 3), 20)):
        shell.follow("dropped-tables", "Dropping or replacing a tiered table", only=commands, fill=name)
        assert count_former_rows() == row_count

    site.create_again()
    shell.follow("dropped-tables", "A new table with the same name", only="--keep-rows", fill=name)
    assert count_former_rows() == 20
    site.own(f"DROP TABLE t; {TABLE}")
    shell.follow("dropped-tables", "A new table with the same name", only="--discard-rows", fill=name)
    assert count_former_rows() == 0

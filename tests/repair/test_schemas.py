"""Repairs of schemas with triggers, cycles and reused keys.

tests/suites/twin/test_repair_schemas.py draws such schemas.
"""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from tests.suites.hints.following import printed_options
from tests.suites.twin.mistakes import SUM
from tests.support.setups.installation import NOW
from tests.support.setups.plain_schemas import open_applications, trigger
from tests.support.wait import wait_until
from tiering.policy.inventory import SKIP_TRIGGER

pytestmark = pytest.mark.slow

ACCOUNTS = """
    CREATE TABLE accounts (id serial PRIMARY KEY, name text, balance int DEFAULT 0);
    CREATE TABLE entries (id serial PRIMARY KEY, account_id int REFERENCES accounts ON DELETE CASCADE, amount int);
    CREATE TABLE settings (account_id int PRIMARY KEY REFERENCES accounts ON DELETE CASCADE, is_on bool);"""
ROWS = """INSERT INTO accounts (name) VALUES ('ann'), ('bob'); UPDATE settings SET is_on = true;
          INSERT INTO entries (account_id, amount) VALUES (1, 60), (1, 40), (2, 5);"""
COUNTER = ("counter", "AFTER INSERT OR UPDATE OR DELETE", "entries", SUM)
DYNAMIC_SUM = """EXECUTE 'UPDATE ' || 'accounts' || ' SET balance = balance + $1 WHERE id = $2'
                 USING coalesce(new.amount, -old.amount), coalesce(new.account_id, old.account_id)"""
DEFAULTS = trigger("defaults", "AFTER INSERT", "accounts", "INSERT INTO settings VALUES (new.id, false)")
PLAIN = ACCOUNTS + ROWS
CUSTOMERS = """CREATE TABLE customers (id int PRIMARY KEY, email text, updated_at timestamptz);
               INSERT INTO customers SELECT n, n FROM generate_series(1, 1500) n;"""
CYCLE = """
    CREATE TABLE orgs (id int PRIMARY KEY, owner_id int NOT NULL);
    CREATE TABLE users (id int PRIMARY KEY, org_id int NOT NULL REFERENCES orgs {0});
    INSERT INTO orgs SELECT n, n FROM generate_series(0, {1} - 1) n;
    INSERT INTO users SELECT n, n % {1} FROM generate_series(0, 2 * {1}) n;
    SET CONSTRAINTS ALL IMMEDIATE; ALTER TABLE orgs ADD FOREIGN KEY (owner_id) REFERENCES users {0}"""
SCRIPTS = {
    **dict.fromkeys(("updated", "restarted", "overrun", "taken", "parents", "intact", "differs"), PLAIN),
    **dict.fromkeys(("balance", "dropped"), ACCOUNTS + trigger(*COUNTER) + DEFAULTS + ROWS),
    "large": ACCOUNTS + DEFAULTS + "INSERT INTO accounts (name) SELECT generate_series(1, 1500)",
    **dict.fromkeys(("resumed", "amounts", "refused", "evened", "once"), ACCOUNTS + trigger(*COUNTER) + ROWS),
    "many": ACCOUNTS + trigger(*COUNTER) + ROWS + "INSERT INTO accounts (name) SELECT generate_series(1, 1100)",
    **dict.fromkeys(("cleared", "relinked"), PLAIN.replace("CASCADE, amount", "SET NULL, amount")),
    **dict.fromkeys(("unwritten", "orphaned"), PLAIN),
    "parts": ACCOUNTS
    + "CREATE TABLE mails (account_id int);"
    + trigger("greet", "AFTER INSERT", "accounts", "INSERT INTO mails VALUES (new.id)")
    + ROWS
    + "INSERT INTO entries (account_id, amount) SELECT 1 + n % 2, n FROM generate_series(1, 50000) n",
    "keyless": PLAIN + "CREATE TABLE tags (id int REFERENCES accounts ON DELETE CASCADE); INSERT INTO tags VALUES (1)",
    "retyped": PLAIN,
    "dynamic": ACCOUNTS + trigger(*COUNTER[:3], DYNAMIC_SUM) + ROWS,
    "swapped": PLAIN + "ALTER TABLE accounts ADD UNIQUE (name);" + trigger("idle", "AFTER INSERT", "accounts", "NULL"),
    "timed": """CREATE TABLE bills (id int PRIMARY KEY, name text, created_at timestamptz, due_at timestamptz);
                INSERT INTO bills VALUES (1, 'a', '2020-01-01 0:0:1.5Z', '2020-01-31 23:59:59.999Z'),
                    (2, 'b', '2020-01-01 0:0:2.5Z', '2020-02-01 0:0:0.5Z'), (3, 'c', '2020-01-01 0:0:3.5Z', NULL),
                    (4, 'd', NULL, NULL), (5, 'e', '2020-01-01 0:0:5.5Z', '2020-02-01 0:0:0.5Z');
                CREATE TABLE lines (id int PRIMARY KEY, bill_id int REFERENCES bills, n int);
                INSERT INTO lines VALUES (1, 1, 1), (2, 2, 1), (3, 3, 1), (4, 3, 0), (5, 5, 1);
                CREATE TABLE options (bill_id int REFERENCES bills, n int, PRIMARY KEY (bill_id, n));
                INSERT INTO options VALUES (4, 0), (4, 1)""",
    "ring": """CREATE TABLE rings (id int PRIMARY KEY); INSERT INTO rings VALUES (1);
               CREATE TABLE links AS SELECT n AS id, (n + 1) % 50001 AS next, 1 AS ring
                                     FROM generate_series(0, 50000) n;
               ALTER TABLE links ADD PRIMARY KEY (id), ADD FOREIGN KEY (next) REFERENCES links,
                                 ADD FOREIGN KEY (ring) REFERENCES rings;"""
    + trigger("idle", "AFTER INSERT", "links", "NULL"),
    "clause": ACCOUNTS + trigger(*COUNTER, SKIP_TRIGGER) + ROWS,
    "ruled": PLAIN
    + "CREATE TABLE mails (id int UNIQUE); CREATE RULE greet AS ON INSERT TO accounts DO INSERT INTO mails SELECT 1",
    "stamped": CUSTOMERS + trigger("stamp", "BEFORE UPDATE", "customers", "new.updated_at = now()"),
    "failing": CUSTOMERS,
    "django": CYCLE.format("DEFERRABLE INITIALLY DEFERRED", 3),
    "rigid": CYCLE.format("", 1200),
    "coded": """CREATE TABLE shops (id int PRIMARY KEY, code text UNIQUE); INSERT INTO shops VALUES (1, 'a');
                CREATE TABLE sales (id int PRIMARY KEY, code text REFERENCES shops (code));
                INSERT INTO sales VALUES (1, 'a')""",
    "personal": """CREATE TABLE homes (id int PRIMARY KEY); INSERT INTO homes VALUES (1), (2);
                   CREATE TABLE people (id text PRIMARY KEY, home_id int REFERENCES homes);
                   INSERT INTO people VALUES ('person-one', 1), ('person-two', 2);
                   ALTER TABLE public.visits ADD FOREIGN KEY (person) REFERENCES people""",
}


@pytest.fixture(scope="module")
def apps(module_settings, tmp_path_factory):
    with open_applications(module_settings, tmp_path_factory.mktemp("site"), SCRIPTS) as applications:
        yield applications


def repair_overtaken(app, table, paused_table, statement):
    """Run a repair, and a statement when the repair is about to write to a table."""

    def overtake(blocker):
        waiting = f"SELECT 1 FROM pg_locks WHERE relation = '{paused_table}'::regclass AND NOT granted"
        wait_until(lambda: app.own(waiting))
        app.own(statement)
        blocker.commit()

    with ThreadPoolExecutor(1) as pool, app.site.uncommitted(f"LOCK {app.schema}.{paused_table} IN SHARE MODE") as lock:
        overtaking = pool.submit(overtake, lock)
        ran = app.repair(table)
        overtaking.result()
    return ran


def test_a_balance_is_not_doubled_and_a_setting_not_reset(apps):
    app = apps["balance"]
    app.own("DELETE FROM accounts")
    assert "trigger defaults on balance.accounts, trigger counter" in app.refuse("accounts").err
    assert "counter" in app.repair("accounts", "--dry-run").json["obstacles"][0]
    assert "count the rows twice" in app.refuse("accounts", "--fire", "all").err
    assert "changes balance" in app.refuse("accounts", "--fire", "counter", "--suppress", "all").err
    assert "adds rows to balance.settings" in app.refuse("accounts", "--fire", "all", "--suppress", "counter").err
    assert app.repair("accounts", "--suppress", "all").code == 0
    app.both(ROWS)  # the triggers work again
    app.assert_equals_twin()


def test_a_large_repair_stops_before_it_commits_a_default_row(apps):
    apps["large"].own("DELETE FROM accounts")
    assert "adds rows to large.settings" in apps["large"].refuse("accounts", "--fire", "all").err


def test_no_batch_of_parents_is_committed_before_a_counter_fires(apps):
    apps["many"].own("DELETE FROM accounts")
    assert "changes balance" in apps["many"].refuse("accounts", "--fire", "counter").err


def test_a_balance_outside_the_compared_columns_is_not_doubled(apps):
    apps["many"].own("DELETE FROM accounts")
    options = ["--replace", "--column", "name", "--insert-missing", "--fire", "all"]
    assert "changes rows of many.accounts" in apps["many"].refuse("accounts", *options).err


@pytest.mark.parametrize("table", ["accounts", "entries"])
def test_a_balance_that_an_interrupted_repair_has_restored_is_not_doubled(apps, table):
    app = apps["resumed"]
    app.own("DELETE FROM accounts; INSERT INTO accounts TABLE resumed_twin.accounts")
    assert "changes balance" in app.refuse(table, "--fire", "counter").err
    assert app.repair(table, "--suppress", "counter").code == 0
    app.assert_equals_twin()


def test_a_repair_that_fires_a_trigger_writes_nothing_if_one_row_is_refused(apps):
    apps["refused"].own("DELETE FROM accounts; ALTER TABLE entries ADD CONSTRAINT large CHECK (amount > 5)")
    assert '"large"' in apps["refused"].refuse("accounts", "--fire", "counter").err


def test_a_refused_transaction_of_updates_runs_once(apps):
    app = apps["once"]
    app.own(  # a sequence also counts the statements that are rolled back
        """UPDATE entries SET amount = 0; CREATE SEQUENCE tries;
           ALTER TABLE entries ADD CONSTRAINT never CHECK (nextval('tries') < 0) NOT VALID"""
    )
    assert "never" in app.refuse("entries", "--replace", "--column", "amount", "--fire", "counter").err
    assert app.own("SELECT last_value, is_called FROM tries") == [(1, True)]


def test_replaced_amounts_do_not_leave_the_balance_behind(apps):
    app = apps["amounts"]
    app.own("UPDATE entries SET amount = 0")
    options = ["--replace", "--column", "amount"]
    fire = printed_options(app.refuse("entries", *options, "--suppress", "all").err, "--fire")
    assert fire == ["--fire", "counter"]
    assert app.repair("entries", *options, *fire).code == 0
    app.assert_equals_twin()


def test_a_balance_that_has_its_earlier_value_by_chance_is_not_trusted(apps):
    apps["evened"].own("DELETE FROM entries WHERE id = 3; INSERT INTO entries VALUES (4, 2, 5)")
    assert "trigger counter" in apps["evened"].refuse("entries", "--suppress", "all").err


def test_a_balance_that_dynamic_sql_keeps_is_not_left_behind(apps):
    app = apps["dynamic"]
    app.own("DELETE FROM entries WHERE id = 1")
    assert "runs other code" in app.refuse("entries", "--suppress", "all").err
    assert app.repair("entries", "--fire", "counter").code == 0
    app.assert_equals_twin()


def test_a_unique_value_is_given_up_first_also_if_a_trigger_fires(apps):
    app = apps["swapped"]
    app.own("DELETE FROM accounts WHERE id = 1; UPDATE accounts SET name = 'ann'")
    assert app.repair("accounts", "--replace", "--fire", "idle").code == 0
    app.assert_equals_twin()


def test_cleared_references_do_not_go_to_another_row_with_their_parents_key(apps):
    app = apps["cleared"]
    app.own("DELETE FROM accounts WHERE id = 1; INSERT INTO accounts VALUES (1, 'somebody else')")
    app.own("UPDATE accounts SET name = 'robert' WHERE id = 2; UPDATE entries SET amount = 0 WHERE account_id = 2")
    for options in (["--column", "account_id"], []):
        assert app.refuse("entries", "--replace", *options).json["flagged_keys"] == {"cleared.accounts": ["1"]}


def test_a_reused_parent_key_is_flagged_despite_a_constant_time_or_a_default_row(apps):
    app = apps["timed"]
    app.own(
        """DELETE FROM lines WHERE n = 1; DELETE FROM options WHERE n = 1; UPDATE bills SET name = 'other';
           UPDATE bills SET created_at = created_at + '1 day' WHERE id < 5"""
    )
    assert app.refuse("bills").json["flagged_keys"] == {"timed.bills": ["1", "2", "3", "4"]}


def test_the_verdict_names_a_table_that_was_left_out(apps):
    app = apps["keyless"]
    app.own("DELETE FROM accounts")
    ran = app.site.tiering("repair", "keyless.accounts", "--to", app.backed_up_at, "--yes")
    assert (ran.code, "repaired (not checked: keyless.tags)" in ran.out) == (3, True)


def test_a_parent_that_cannot_be_compared_gets_children_only_on_request(apps):
    app = apps["retyped"]
    app.own("DELETE FROM entries; ALTER TABLE accounts ALTER balance TYPE bigint")
    options = printed_options(app.refuse("entries").err, "--same-rows")
    assert app.repair("entries", *options).json["unchecked"] == ["retyped.accounts"]
    app.assert_equals_twin()


def test_the_dry_run_foresees_what_is_too_large_for_one_transaction(apps):
    apps["ring"].own("TRUNCATE rings CASCADE")
    fired, tied = apps["ring"].repair("rings", "--fire", "all", "--dry-run").json["obstacles"]
    assert "trigger idle" in fired
    assert "tie together" in tied

    app = apps["ring"]
    for table in ("rings", "links"):
        assert app.repair(table, *printed_options(tied, "--into"), f"ring.{table}_before").code == 0
        app.own(f"INSERT INTO {table} TABLE {table}_before; DROP TABLE {table}_before")
    app.assert_equals_twin()


def test_a_trigger_that_skips_moves_raises_the_balance_again(apps):
    app = apps["clause"]
    app.own("DELETE FROM entries WHERE account_id = 1")
    app.refuse("entries")
    assert "`--fire counter`" in app.refuse("entries", "--suppress", "all").err
    assert app.repair("entries", "--fire", "all").code == 0
    app.assert_equals_twin()


def test_a_rule_is_named_and_foreign_keys_hold_while_it_is_suppressed(apps):
    app = apps["ruled"]
    app.own("DELETE FROM accounts")
    assert "rule greet" in app.refuse("accounts").err
    app.own("ALTER TABLE accounts ADD CONSTRAINT k FOREIGN KEY (id) REFERENCES mails (id)")
    assert 'constraint "k"' in app.refuse("accounts", "--suppress", "greet").err
    app.own("ALTER TABLE accounts DROP CONSTRAINT k")
    assert app.repair("accounts", "--suppress", "greet").code == 0
    app.assert_equals_twin()


def test_dropped_tables_return_without_firing_triggers_or_gaining_rights(apps):
    app = apps["dropped"]
    app.own("DROP TABLE accounts, entries, settings")
    assert app.repair("accounts", "--where", "id > 0").code == 0
    app.assert_equals_twin()
    assert app.own("SELECT has_table_privilege('pg_database_owner', 'accounts', 'SELECT')") == [(False,)]


def test_the_repair_of_a_column_inserts_only_on_request(apps):
    app = apps["updated"]
    app.own("UPDATE accounts SET name = ''")
    app.both("DELETE FROM entries WHERE id = 1; DELETE FROM accounts WHERE id = 2")
    ran = app.repair("accounts", "--replace", "--column", "name")
    app.assert_equals_twin()
    assert [(table["inserted"], table["replaced"]) for table in ran.json["tables"]] == [(0, 1)]
    ran = app.repair("accounts", "--replace", "--column", "name", "--insert-missing")
    assert [table["inserted"] for table in ran.json["tables"]] == [1, 2, 0]


@pytest.mark.parametrize("name", ["django", "rigid"])
def test_a_cycle_returns_together_in_bounded_transactions(apps, name):
    app = apps[name]
    app.own("WITH gone AS (DELETE FROM users WHERE org_id > 0) DELETE FROM orgs WHERE id > 0")
    planned = app.repair("orgs", "--where", "id > 0", "--dry-run")
    app.repair("orgs", "--where", "id > 0")
    app.assert_equals_twin()
    assert "cycle" in planned.err
    assert max(app.own("SELECT count(*) FROM users WHERE org_id > 0 GROUP BY xmin::text")) <= (1000,)


def test_a_missing_parent_is_shown_and_returns_with_the_selected_rows(apps):
    app = apps["parents"]
    app.own("DELETE FROM accounts")
    app.twin("DELETE FROM accounts WHERE id = 2")
    planned = app.repair("entries", "--where", "account_id = 1", "--dry-run")
    app.repair("entries", "--where", "account_id = 1")
    app.assert_equals_twin()
    assert [table["counts"]["missing"] for table in planned.json["tables"]] == [1, 2]


@pytest.mark.parametrize(("name", "count", "evidence"), [("restarted", 1, "was restarted"), ("overrun", 3, "none of")])
def test_children_do_not_go_to_another_row_with_their_parents_key(apps, name, count, evidence):
    app = apps[name]
    app.own(
        f"TRUNCATE accounts RESTART IDENTITY CASCADE; INSERT INTO accounts (name) SELECT generate_series(1, {count})"
    )
    assert app.refuse("accounts").json["flagged_keys"][f"{name}.accounts"][0] == "1"
    assert evidence in app.refuse("entries").err
    assert evidence in app.repair("accounts", "--dry-run").err
    assert app.repair("accounts", "--same-rows").code == 0


def test_children_do_not_go_to_another_row_with_their_parents_unique_value(apps):
    apps["coded"].own("TRUNCATE shops CASCADE; INSERT INTO shops VALUES (2, 'a')")
    assert "another row has the value" in apps["coded"].refuse("shops").err


def test_a_key_that_is_used_again_during_the_approval_gets_no_children(apps):
    app = apps["taken"]
    app.own("DELETE FROM accounts")
    with app.site.compare("taken.accounts", app.backed_up_at) as repair:
        app.own("INSERT INTO accounts VALUES (1, 'somebody else')")
        report = repair.apply(NOW, "test")
    assert not app.own("TABLE entries")
    assert "used again" in report.problems["nothing was written"]


def test_the_column_of_an_updated_at_trigger_is_named_before_any_write(apps):
    app = apps["stamped"]
    app.own("UPDATE customers SET email = '' WHERE id < 20")
    assert "it sets updated_at" in app.refuse("customers", "--replace").err
    assert app.repair("customers", "--replace", "--column", "email").code == 0
    app.assert_equals_twin("updated_at")
    assert app.repair("customers", "--replace", "--suppress", "stamp").code == 0
    app.assert_equals_twin()


@pytest.mark.parametrize("row_count", [150, 1500])
def test_rows_that_all_fail_for_one_cause_take_few_transactions(apps, row_count):
    app = apps["failing"]
    app.own(  # a sequence also counts the statements that are rolled back
        """DROP SEQUENCE IF EXISTS tries CASCADE; CREATE SEQUENCE tries; DELETE FROM customers;
           ALTER TABLE customers ADD CONSTRAINT never CHECK (nextval('tries') < 0)"""
    )
    assert "never" in app.refuse("customers", "--where", f"id <= {row_count}").err
    assert app.own("SELECT last_value FROM tries")[0][0] < 70


def test_a_row_that_differs_after_the_last_write_is_named(apps):
    app = apps["differs"]
    app.own("DELETE FROM accounts")
    ran = repair_overtaken(app, "accounts", "entries", "UPDATE accounts SET balance = 1 WHERE id = 2")
    assert ran.code == 1
    assert ran.json["flagged_keys"] == {"differs.accounts": ["2"]}


def test_a_time_after_the_mistake_is_not_called_repaired(apps):
    app = apps["intact"]
    ran = app.site.ok("repair", "intact.accounts", "--to", app.backed_up_at, "--where", "id = 9", "--yes")
    assert "repaired" not in ran.out
    assert "earlier time" in ran.err


def test_a_condition_is_checked_before_a_backup_is_needed_and_not_run(apps):
    app = apps["intact"]

    def repair(condition, *options):
        too_early = app.backed_up_at - timedelta(days=1)
        return app.site.tiering(
            "repair", "intact.entries", "--to", too_early, "--where", condition, "--yes", *options
        ).err

    assert '"acount_id" does not exist' in repair("acount_id = 7")
    assert "syntax error" in repair("id = = 7")
    assert "no logical backup" in repair("true); COMMIT; DELETE FROM intact.entries WHERE (true")
    assert "no logical backup" in repair("1 / 0 = 1", "--keep-hours", 1)
    app.assert_equals_twin()


def test_a_lost_lock_against_erasures_stops_the_writes(apps):
    app = apps["personal"]
    app.own("DELETE FROM people")
    terminate = """SELECT pg_terminate_backend(pid, 60000) FROM pg_locks JOIN pg_stat_activity USING (pid)
                   WHERE datname = current_database() AND locktype = 'advisory'
                     AND objid::bigint = hashtextextended('tiering.erase', 0) & 4294967295"""
    ran = repair_overtaken(app, "people", "people", terminate)
    assert not app.own("TABLE people")
    assert "its lock was lost" in ran.err


def test_a_repair_that_leaves_rows_out_names_the_option_that_writes_them(apps):
    app = apps["unwritten"]
    app.own("UPDATE entries SET amount = 0 WHERE id = 1")
    replace = printed_options(app.repair("entries").err, "--replace")
    app.own("DELETE FROM entries WHERE id = 2")
    options = [*replace, "--column", "amount"]
    insert = printed_options(app.repair("entries", *options).err, "--insert-missing")
    assert app.repair("entries", *options, *insert).code == 0
    app.assert_equals_twin()


@pytest.mark.parametrize("answer", ["parent first", "--where", "--insert-missing"])
def test_earlier_values_that_refer_to_a_missing_row_return_as_advised(apps, answer):
    app = apps["orphaned"]
    app.own("UPDATE entries SET account_id = 1; DELETE FROM accounts WHERE id = 2; UPDATE entries SET amount = 0")
    options = ["--replace", "--column", "account_id", "--column", "amount"]
    hint = app.refuse("entries", *options).err
    if answer == "--insert-missing":
        options += printed_options(hint, answer)
    else:
        if answer == "--where":
            assert app.repair("entries", *options, *printed_options(hint, answer), "account_id = 1").code == 0
            untouched = [(3, 1, 0)]
            assert app.own("TABLE entries ORDER BY id") == app.twin("TABLE entries ORDER BY id LIMIT 2") + untouched
        assert app.repair("accounts").code == 0
    assert app.repair("entries", *options).code == 0
    app.assert_equals_twin()


def test_cleared_references_are_set_again_and_a_later_change_stays(apps):
    app = apps["relinked"]
    app.both("INSERT INTO accounts VALUES (3, 'cy'); UPDATE entries SET account_id = 3 WHERE id = 3")
    app.own("DELETE FROM accounts WHERE id = 1")
    options = printed_options(app.repair("accounts").err, "--replace")
    assert app.repair("entries", *(word.replace("CONDITION", "account_id = 1") for word in options)).code == 0
    app.assert_equals_twin()


def test_tables_that_are_too_large_for_one_transaction_fire_their_trigger_in_parts(apps):
    app = apps["parts"]
    app.own("TRUNCATE accounts, mails CASCADE")
    hint = app.refuse("accounts", "--fire", "greet").err
    for account in (1, 2):
        part = [*printed_options(hint, "--where"), f"id = {account}", *printed_options(hint, "--keep-hours"), 1]
        assert app.repair("accounts", "--fire", "greet", *part).code == 0
    app.assert_equals_twin()


# This test is the last, because its erasure forbids --keep-hours for the backup that all tests share.
def test_a_kept_copy_is_used_again_until_an_erasure_whose_rows_need_no_parents(apps):
    app = apps["personal"]
    app.own("DELETE FROM people; DELETE FROM homes")
    kept = app.site.list_scratch()
    with app.site.compare("personal.people", app.backed_up_at):
        assert app.site.list_scratch() == kept
    killed_keeper = """import os, pathlib, sys, tiering.embedded
with tiering.embedded.scratch_directory(pathlib.Path(sys.argv[1]), "tiering-scratch-kept-"): os._exit(0)"""
    subprocess.run([sys.executable, "-c", killed_keeper, app.site.setting("scratch_dir")], check=True)
    app.site.ok("erase", "--user", "person-one", "--reason", "a request")
    assert not app.site.list_scratch()
    assert "was erased after" in app.repair("people", "--keep-hours", 1).out
    app.twin("DELETE FROM people WHERE home_id = 1; DELETE FROM homes WHERE id = 1")
    assert app.repair("people").code == 0
    app.assert_equals_twin()

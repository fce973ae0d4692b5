"""`tiering init --older-than`: what it drafts and prints, and what a slip leaves behind."""

import re

import pytest
import yaml

from tests.suites.hints.following import follow, printed_options, refusal_of
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation
from tiering.context import load_policies

OLDER = ("--older-than", "90d", "--at", NOW)


@pytest.fixture
def site(fresh_settings, tmp_path):
    """An installation with an order for each day of the 1,000 days before 2026-05-01, and an item for each order."""
    site = Installation.configured(without_mongo(fresh_settings), tmp_path)
    (tmp_path / "deployments/policies.yaml").unlink()
    site.sql(
        """CREATE TABLE orders (id int PRIMARY KEY, user_id int, status text, created_at timestamptz NOT NULL);
           CREATE TABLE items (id int PRIMARY KEY, order_id int NOT NULL REFERENCES orders ON DELETE CASCADE);
           CREATE INDEX ON orders (created_at); CREATE INDEX ON items (order_id);
           INSERT INTO orders
           SELECT n, n, 'paid', timestamptz '2026-05-01Z' - n * interval '24 h' FROM generate_series(1, 1000) n;
           INSERT INTO items SELECT id, id FROM orders"""
    )
    return site


def read_draft(site):
    return yaml.safe_load((site.directory / "policies.yaml").read_text())


def test_the_age_counts_from_today_and_the_output_is_short(site):
    ran = site.ok("init", "orders", *OLDER)

    draft = read_draft(site)
    assert list(draft) == ["history", "prices", "datasets"]
    assert draft["history"] == {"warm_to_cold": "90d", "retention": "never"}
    assert draft["datasets"]["orders"]["unit"] == "7d"
    [(count,)] = site.sql("SELECT count(*) FROM orders WHERE created_at < '2026-03-12Z'")
    assert f"created_at < 2026-03-12 {count}" in " ".join(ran.out.split())
    assert ran.err.splitlines() == ["Wrote policies.yaml with 2 datasets.", "Next: `tiering run`"]
    assert "move_when" in ran.out
    assert "subject" not in ran.out
    assert "subject" in (site.directory / "policies.yaml").read_text()


def test_the_default_age_is_a_year_from_today(site):
    ran = site.ok("init", "orders", "--at", NOW)

    assert read_draft(site)["history"]["warm_to_cold"] == "1y"
    assert "created_at < 2025-06-01" in ran.out


def test_a_slip_leaves_no_file(site):
    site.sql("CREATE TABLE timeless (id int PRIMARY KEY)")
    for words, code in (("order", 2), ("timeless", 3), ("--min-mb 100", 3)):
        assert site.tiering("init", *words.split(), *OLDER).code == code, words
        assert not (site.directory / "policies.yaml").exists(), words
    assert site.tiering("init", "timeless", *OLDER, "--json").json["file"] is None


def test_another_file_must_be_named_by_the_variable(site):
    assert (
        "`export TIERING_POLICIES='my orders.yaml'`" in site.ok("init", "orders", *OLDER, "--out", "my orders.yaml").err
    )


def run_draft(site):
    """Install the drafted policy, and move what is due."""
    with (site.directory / ".env").open("a") as file:
        file.write("TIERING_POLICIES=policies.yaml\n")
    site.ok("install", "--at", NOW)
    site.ok("run", "to-cold", "--at", NOW)


@pytest.mark.slow
def test_the_printed_rows_move_with_empty_children(site):
    site.sql("DELETE FROM orders WHERE created_at < '2026-03-01Z'")
    for number in range(15):
        site.sql(f"""CREATE TABLE c{number} (id int PRIMARY KEY, at date, order_id int NOT NULL REFERENCES orders);
                     CREATE INDEX ON c{number} (order_id)""")

    ran = site.ok("init", "orders", *OLDER)
    assert len(read_draft(site)["datasets"]) == 17
    assert len((ran.out + ran.err).split()) < 120
    bound, count = re.search(r"created_at < (\S+) +(\d+)", ran.out).groups()
    staying = site.sql(f"SELECT id FROM orders WHERE created_at >= '{bound}Z' ORDER BY 1")
    run_draft(site)
    assert site.sql("SELECT id FROM orders ORDER BY 1") == staying
    assert site.count("orders") == len(staying) + int(count)


@pytest.mark.parametrize(
    ("column", "value", "odd_values"),
    [
        ("timestamptz", "at", ["'infinity'", "'0044-03-15 BC'", "'0001-01-01Z'", "'9999-12-31Z'", "NULL"]),
        ("date", "at", ["'-infinity'", "'5000000-01-01'", "'1970-01-01'"]),
        ("bigint", "extract(epoch FROM at)", ["0", "-1", "-1", "253402300799"]),
        ("float8", "extract(epoch FROM at)", ["'NaN'", "1e308"]),
    ],
)
def test_placeholders_for_no_time_do_not_block(site, column, value, odd_values):
    site.sql(f"""CREATE TABLE logs (id int PRIMARY KEY, created_at {column}, valid_until date DEFAULT '5000000-01-01');
                 INSERT INTO logs SELECT 10 * (1000 - id), {value} FROM (SELECT id, created_at AS at FROM orders) o""")
    for number, odd_value in enumerate(odd_values, 1):
        site.sql(f"INSERT INTO logs SELECT 100 * n + {number}, {odd_value} FROM generate_series(1, 70) n")
    site.ok("init", "logs", *OLDER)
    assert read_draft(site)["datasets"]["logs"]["time_column"] == "created_at"


def test_a_history_row_is_as_old_as_its_history_date(site):
    site.sql("""CREATE TABLE versions (history_id int PRIMARY KEY, created_at timestamptz NOT NULL,
                                       history_date timestamptz NOT NULL);
                INSERT INTO versions SELECT -id, created_at, created_at + '1 h' FROM orders""")
    site.ok("init", "versions", *OLDER)
    assert read_draft(site)["datasets"]["versions"]["time_column"] == "history_date"


def test_a_chosen_column_can_hold_time_ordered_ids_without_being_the_key(site):
    site.sql("""CREATE TABLE hits (tenant int, id uuid, PRIMARY KEY (tenant, id));
                INSERT INTO hits VALUES (1, '018cc251-f400-7000-8000-000000000000')""")
    site.ok("init", "hits", "--time-column", "id", *OLDER)
    assert read_draft(site)["datasets"]["hits"]["time_format"] == "uuid7"


@pytest.mark.slow
def test_the_printed_options_accept_a_doubtful_child_and_a_trigger(site):
    site.sql("""DELETE FROM orders WHERE created_at < '2026-03-01Z';
                CREATE TABLE refunds (id int PRIMARY KEY, order_id int REFERENCES orders);
                INSERT INTO refunds SELECT id, id FROM orders;
                CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
                CREATE TRIGGER audit AFTER DELETE ON items FOR EACH ROW EXECUTE FUNCTION nothing()""")
    blocked = site.tiering("init", "orders", *OLDER)
    assert (blocked.code, blocked.out.count("\n- ")) == (3, 2)

    options = [*printed_options(blocked.out, "--child"), *printed_options(blocked.out, "--acknowledge")]
    site.ok("init", "orders", *OLDER, *options)
    run_draft(site)
    assert site.sql("SELECT id FROM refunds ORDER BY 1") == site.sql("SELECT id FROM orders ORDER BY 1")
    assert site.count("refunds") == 61 > site.sql("SELECT count(*) FROM refunds")[0][0]


def test_further_tables_are_added_with_their_own_age(site):
    for name in "abcd":
        site.sql(f"CREATE TABLE {name} (id int PRIMARY KEY, at date)")
    file = site.directory / "policies.yaml"
    site.ok("init", "orders", *OLDER)
    site.ok("init", "a", *OLDER)
    site.ok("init", "b", "--older-than", "1y")
    file.write_text(file.read_text().replace("retention: never  #", "retention: 2y  #"))
    site.ok("init", "c", *OLDER)
    policies = {dataset.name: dataset.policy for dataset in load_policies(file).datasets}
    rules = {name: (str(policies[name].warm_to_cold), str(policies[name].retention)) for name in "abc"}
    assert rules == {"a": ("90d", "2y"), "b": ("1y", "None"), "c": ("90d", "None")}


def add_second_time_and_table(site):
    site.sql("""DELETE FROM orders WHERE created_at < '2026-03-01Z';
                ALTER TABLE orders ADD paid_at timestamptz; UPDATE orders SET paid_at = created_at + '1 h';
                CREATE TABLE audit_log AS SELECT id, created_at FROM orders;
                ALTER TABLE audit_log ADD PRIMARY KEY (id)""")


def test_drafting_again_replaces_only_the_tables_own_entries(site):
    add_second_time_and_table(site)
    file = site.directory / "policies.yaml"
    hint = site.ok("init", "orders", *OLDER).out
    site.ok("init", "audit_log", *OLDER)
    edited = file.read_text().replace("  audit_log:", "  # mine\n  audit_log:")
    file.write_text(edited.replace("unit: 7d", "unit: 7d\n    subject: user_id", 1))
    before = read_draft(site)

    options = [word.replace("COLUMN", "paid_at") for word in printed_options(hint, "--time-column")]
    ran = site.ok("init", "orders", *OLDER, *options)
    assert 'subject: "user_id"' in " ".join(ran.out.split())
    del before["datasets"]["orders"]["subject"]
    before["datasets"]["orders"]["time_column"] = "paid_at"
    assert read_draft(site) == before
    assert ("# mine" in file.read_text(), "created_at was chosen" in file.read_text()) == (True, False)

    site.sql(
        "CREATE TABLE refunds (id int PRIMARY KEY, order_id int REFERENCES orders); INSERT INTO refunds TABLE items"
    )
    assert (site.tiering("init", "orders", *OLDER).code, read_draft(site)) == (3, before)

    site.sql("DROP TABLE items, refunds")
    assert "items is no longer its child" in site.ok("init", "orders", "--older-than", "1y").out
    datasets = load_policies(file).datasets
    assert {dataset.name: str(dataset.policy.warm_to_cold) for dataset in datasets} == {
        "audit_log": "90d",
        "orders": "1y",
    }


@pytest.mark.slow
def test_a_dataset_with_moved_rows_is_neither_dropped_nor_redefined(site):
    add_second_time_and_table(site)
    file = site.directory / "policies.yaml"
    site.ok("init", "orders", "audit_log", *OLDER)
    run_draft(site)
    before = file.read_text()
    for words in (
        ("orders", *OLDER, "--time-column", "paid_at"),
        ("orders", "audit_log", *OLDER, "--time-column", "orders=paid_at", "--force"),
        ("orders", "--force"),
        ("orders", *OLDER, "--force"),
    ):
        refused = site.tiering("init", *words)
        assert (refused.code, "moved rows" in refused.err, file.read_text()) == (2, True, before), refused
    assert "moved rows: audit_log" in refused.err

    site.sql("CREATE TABLE visits (id int PRIMARY KEY, at date)")
    follow(site, refused.err, "--older-than", TABLE="visits", AGE="90d")
    site.ok("install", "--at", NOW)
    site.ok("init", "visits", "--older-than", "1y")
    assert site.count("audit_log") == 61 > site.sql("SELECT count(*) FROM audit_log")[0][0]
    file.write_text("datasets: [")
    assert "moved rows: audit_log" in refusal_of(site, "init", "orders", *OLDER, "--force")
    site.ok("init", "orders", "audit_log", *OLDER, "--force")
    assert site.count("audit_log") == 61


def test_an_added_table_keeps_the_age_rule_of_its_class_and_a_new_class_ages_by_the_calendar(site):
    site.sql("CREATE TABLE a (id int PRIMARY KEY, at date); CREATE TABLE b (LIKE a INCLUDING ALL)")
    file = site.directory / "policies.yaml"
    site.ok("init", "orders", *OLDER)
    file.write_text(f"age_from: newest_row\n{file.read_text()}")
    follow(site, refusal_of(site, "init", "a"), "--add-to")
    site.ok("init", "b", *OLDER)
    assert [dataset.name for dataset in load_policies(file).datasets if dataset.ages_by_calendar] == ["b"]


def test_a_new_class_chooses_the_calendar_if_the_policy_chooses_nothing(site):
    site.sql("CREATE TABLE a (id int PRIMARY KEY, at date)")
    site.ok("init", "orders", *OLDER)
    site.ok("init", "a", "--older-than", "13d")
    policies = load_policies(site.directory / "policies.yaml")
    assert [policies.dataset(name).age_from for name in ("orders", "a")] == [None, "calendar"]

"""In a database in Shanghai with day-first dates, SQL and constraints mean what they do in psql.

tests/suites/twin/local_times.py draws queries, deletes, updates and conversions. This has the other commands.
"""

import asyncio
import re
import shlex
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from pymongo import MongoClient

from tests.suites.history.kill import run_killed
from tests.suites.upgrade.releases import check_out, python_of
from tests.support.setups.access_client import EASY
from tests.support.setups.installation import NOW
from tests.support.setups.mistakes import BACKUPS, BackedUpShop
from tests.support.stale_reads import query_site_as_stored
from tiering.access import open_access

slow = pytest.mark.slow

# Each order is from 03:00 in Shanghai, which is the previous day in UTC. The order 0 is recent.
TABLE = """
    CREATE TABLE orders (id int PRIMARY KEY, created_at timestamptz NOT NULL, day date, due text, due_on date,
                         shipped_at timestamp, CONSTRAINT local_day CHECK (day = created_at::date));
    CREATE INDEX ON orders (created_at);
    INSERT INTO orders SELECT n, ts, ts, '05/03/24', NULL, ts FROM (
        SELECT n, timestamptz '2024-03-01 03:00' + (n - 1) * interval '20 days' FROM generate_series(1, 6) n
        UNION ALL SELECT -n, timestamptz '2026-06-15 03:00' - n * interval '1 day' FROM generate_series(0, 11) n
    ) t (n, ts)"""
BEFORE_MARCH = "created_at < '2024-03-01'"


class ShanghaiShop(BackedUpShop):
    policy = """
shop: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 6mo, retention: 20y}
datasets:
  orders: {class: shop, table: Shop.orders, time_column: created_at, unit: 1mo, key: [id]}
  clicks: {class: shop, collection: clicks, time_column: ts, key: [_id], unit: 1mo, overrides: {compression: never}}
"""
    policy += BACKUPS

    def set_database(self, setting):
        [(name,)] = self.sql("SELECT current_database()")
        self.sql(f"ALTER DATABASE {name} SET {setting}")

    def install_and_move(self):
        self.ok("install")
        self.move("orders", "hot-to-warm", "warm-to-cold")
        assert self.count("orders") == 12
        return self

    def run_release(self, commit, *words):
        """Run a command of an earlier release, and return its exit code."""
        return self.run_build(check_out(commit), *words, python=python_of(commit)).code

    def count_selected(self, *words):
        ran = self.ok(*words, "--dry-run", "--json")
        return ran.json["row_count"], flatten(ran.err)

    def assert_returns(self):
        self.ok("untier", "orders")
        self.assert_all_in_place("orders")


def flatten(text):
    return " ".join(text.split())


def command_in(text, beginning):
    """Return the words of the command or option that a message shows in backticks."""
    return shlex.split(re.search(rf"`({beginning}[^`]*)`", flatten(text))[1])


@pytest.fixture
def shop(fresh_settings, tmp_path):
    site = ShanghaiShop.configured(fresh_settings, tmp_path)
    site.set_database("TimeZone = 'Asia/Shanghai'")
    site.set_database("DateStyle = 'ISO, DMY'")
    site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    site.both(TABLE)
    return site


def test_a_delete_and_an_update_select_what_psql_does_and_name_the_zone(shop):
    shop.install_and_move()
    for condition, count in {BEFORE_MARCH: 0, "created_at > '01/06/26'": 12}.items():
        assert shop.twin(f"SELECT count(*) FROM orders WHERE {condition}") == [(count,)]
        for words in (("delete", "orders"), ("update", "orders", "--set", "due_on = due::date")):
            selected, notes = shop.count_selected(*words, "--where", condition)
            assert selected == count
            assert "the time zone Asia/Shanghai" in notes
    shop.assert_returns()


@slow
def test_an_installation_of_0_7_uses_the_databases_zone_after_the_upgrade(shop):
    assert shop.run_release("0e131b9b", "install") == 0
    shop.install_and_move()
    assert shop.count_selected("delete", "orders", "--where", BEFORE_MARCH)[0] == 0


@slow
@pytest.mark.parametrize(("command", "choice"), [("delete", "utc"), ("delete", "database"), ("update", "utc")])
def test_a_change_that_0_9_began_is_finished_in_the_zone_in_which_it_began(shop, command, choice):
    """The condition selects the orders 2 to 4 in UTC, and also the order 1 in Shanghai."""
    condition = "created_at >= '2024-03-01' AND id BETWEEN 1 AND 4"
    words = [command, "orders", "--where", condition, "--reason", "test", "--yes"]
    if command == "update":
        words += ["--set", "due_on = created_at::date", "--set", "day = day"]
    assert shop.run_release("e029a591b", "install", "--sql-settings", choice) == 0
    assert shop.run_release("e029a591b", "run", "hot-to-warm", "--dataset", "orders", "--at", NOW.isoformat()) == 0
    shop.sql("ALTER TABLE tiering.audit ADD CONSTRAINT stop CHECK (begin_at <> '2024-03-01Z') NOT VALID")
    assert shop.run_release("e029a591b", *words) != 0
    shop.sql("ALTER TABLE tiering.audit DROP CONSTRAINT stop")

    shop.ok("install")
    unchanged = "SELECT id FROM orders WHERE id BETWEEN 1 AND 4 AND due_on IS NULL ORDER BY id"
    assert query_site_as_stored(shop, unchanged) == [(1,), (2,)]
    assert "stopped halfway" in shop.tiering("query", unchanged).err
    shop.ok(*words)

    zone = "UTC" if choice == "utc" else "Asia/Shanghai"
    shop.twin("ALTER TABLE orders DROP CONSTRAINT local_day")
    change = "DELETE FROM orders" if command == "delete" else "UPDATE orders SET due_on = created_at::date"
    shop.twin(f"SET TimeZone = '{zone}'; {change} WHERE {condition}")
    assert shop.count_selected("delete", "orders", "--where", "created_at::date = day AND id = 5")[0] == 1
    shop.assert_returns()


@slow
def test_constraints_use_the_databases_settings(shop, tmp_path):
    shop.ok("install")
    before = shop.back_up()
    shop.ok("backups", "verify", "--store", "postgresql", "--prove")
    shop.install_and_move()

    deleted = shop.ok("delete", "orders", "--where", "id IN (0, 1)", "--reason", "a mistake", "--yes", "--json").json
    shop.ok("undo", "--delete", deleted["number"])
    shop.own("DELETE FROM orders WHERE id = -1")
    shop.repair("orders", before)
    shop.ok("update", "orders", "--set", "day = day", "--where", "id IN (0, 2)", "--reason", "no change", "--yes")
    in_utc = "day = created_at AT TIME ZONE 'UTC'"
    refused = shop.tiering("update", "orders", "--set", in_utc, "--where", "id = 2", "--yes")
    assert "local_day" in refused.err

    header = "id,created_at,day\n"
    (tmp_path / "wrong.csv").write_text(f"{header}100,2026-06-14T19:00:00Z,2026-06-14\n")
    assert "local_day" in shop.tiering("load", tmp_path / "wrong.csv", "--dataset", "orders").err
    (tmp_path / "right.csv").write_text(f"{header}100,2026-06-14T19:00:00Z,2026-06-15\n")
    shop.ok("load", tmp_path / "right.csv", "--dataset", "orders")

    async def write():
        at = datetime(2026, 6, 14, 19, tzinfo=UTC)
        async with open_access(budgets=EASY) as access:
            for number, mode in ((101, "real_time"), (102, "analytical")):
                row = {"id": number, "created_at": at, "day": at.date() + timedelta(days=1)}
                await access.write("orders", [row | dict.fromkeys(("due", "due_on", "shipped_at"))], mode=mode)

    with shop.entered():
        asyncio.run(write())
    shop.twin("INSERT INTO orders SELECT generate_series(100, 102), '2026-06-14T19:00:00Z', '2026-06-15'")
    shop.assert_returns()


@slow
def test_withheld_rows_are_selected_and_corrected_in_the_databases_zone(shop):
    shop.install_and_move()
    shop.twin("UPDATE orders SET due_on = created_at::date WHERE created_at::date = '2024-03-01'")
    shop.both("ALTER TABLE orders ADD CHECK (id <> 1 OR due_on IS NOT NULL)")
    assert shop.tiering("untier", "orders").code != 0

    listed = shop.ok("withheld", "orders", "--where", "created_at::date = '01/03/24'", "--json").json
    assert [row[:2] for row in listed["rows"]] == [["1", "2024-02-29 19:00:00+00"]]
    shop.ok("withheld", "orders", "--where", "created_at::date = '2024-03-01'", "--set", "due_on = created_at::date")
    shop.assert_returns()


@slow
def test_a_repair_selects_in_the_databases_zone(shop):
    shop.ok("install")
    before = shop.back_up()
    shop.own("DELETE FROM orders WHERE id = 1")
    shop.repair("orders", before, "--where", "created_at::date = '01/03/24'")
    shop.assert_all_in_place("orders")


@slow
@pytest.mark.parametrize("zone", ["Asia/Shanghai", "UTC"])
def test_a_cast_is_repeated_in_the_zone_of_its_migration(shop, zone):
    """Rails and Django migrate in UTC whatever the database's zone is. psql does not."""
    shop.install_and_move()
    shop.both(f"SET TimeZone = '{zone}'; ALTER TABLE orders ALTER shipped_at TYPE timestamptz")
    shop.both("UPDATE orders SET due_on = created_at::date WHERE id <= 0")
    shop.twin("UPDATE orders SET due_on = created_at::date")
    words = ["convert", "orders", "--set", "due_on = created_at::date"]

    refused = shop.tiering(*words)

    assert refused.code != 0
    words += command_in(refused.err, "--set") if zone == "UTC" else ["--set", "shipped_at = shipped_at"]
    shop.ok(*words)
    shop.assert_returns()


@slow
def test_a_cast_that_was_confirmed_in_utc_needs_no_option(shop):
    shop.install_and_move()
    shop.both("SET TimeZone = UTC; ALTER TABLE orders ALTER shipped_at TYPE timestamptz")
    shop.assert_returns()


@slow
@pytest.mark.parametrize("key_type", ["numeric(12, 0)", "text"])
def test_constraints_use_the_databases_zone_while_a_key_is_cast(shop, key_type):
    shop.install_and_move()
    shop.both(f"ALTER TABLE orders ALTER id TYPE {key_type}")
    shop.assert_returns()


@slow
def test_a_time_column_is_cast_in_utc_while_constraints_use_the_databases_zone(shop):
    shop.both("ALTER TABLE orders DROP CONSTRAINT local_day, ADD paid_at timestamptz")
    shop.both("UPDATE orders SET paid_at = created_at")
    shop.both("ALTER TABLE orders ADD CHECK (day = paid_at::date)")
    shop.install_and_move()
    shop.both("ALTER TABLE orders ALTER created_at TYPE timestamp USING created_at AT TIME ZONE 'UTC'")
    shop.assert_returns()


@slow
def test_a_trigger_stores_the_local_time(shop):
    shop.own("""ALTER TABLE orders ADD updated_at timestamp;
                CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql
                  AS 'BEGIN NEW.updated_at = now(); RETURN NEW; END';
                CREATE TRIGGER touch BEFORE UPDATE ON orders FOR EACH ROW
                  WHEN (current_setting('tiering.moving', true) IS DISTINCT FROM 'on') EXECUTE FUNCTION touch()""")
    shop.ok("install")
    shop.install_and_move()
    words = "update", "orders", "--set", "due = 'soon'", "--where", "id IN (0, 1)", "--reason", "a test", "--yes"
    [(began_at,)] = shop.sql("SELECT localtimestamp")
    shop.ok(*words, "--fire", "touch")
    shop.ok("untier", "orders")
    touched = shop.own(f"SELECT id FROM orders WHERE updated_at BETWEEN '{began_at}' AND localtimestamp ORDER BY id")
    assert touched == [(0,), (1,)]


@slow
@pytest.mark.parametrize("command", ["convert", "update"])
def test_interrupted_work_is_finished_in_the_zone_in_which_it_began(shop, command, request):
    shop.install_and_move()
    words = [command, "orders", "--set", "due_on = created_at::date"]
    words += ["--where", "id > 0", "--reason", "test", "--yes"] if command == "update" else []
    policies = shop.directory / "deployments" / "policies.yaml"
    with (shop.directory / ".env").open("a") as settings:  # the killed command runs in another directory
        settings.write(f"TIERING_POLICIES='{policies}'\n")
    database = MongoClient(shop.setting("hot_mongo_url")).get_default_database()
    request.addfinalizer(database.client.close)
    world = SimpleNamespace(site=shop, directory=shop.directory, mongo=lambda _: database)
    changed = "SELECT count(due_on) FROM orders"
    for change in range(1, 200, 2):
        assert run_killed(world, words, change) is None
        if query_site_as_stored(shop, changed) != [(0,)]:
            break
    assert query_site_as_stored(shop, changed) < [(6,)]

    shop.set_database("TimeZone = UTC")
    shop.own("ALTER TABLE orders DROP CONSTRAINT local_day")
    shop.ok(*words)

    shop.set_database("TimeZone = 'Asia/Shanghai'")
    shop.twin("UPDATE orders SET due_on = created_at::date WHERE id > 0")
    shop.assert_returns()


@slow
def test_documents_are_selected_in_the_databases_zone_or_not_at_all(shop):
    with shop.mongo() as database:
        database.clicks.insert_many([{"ts": datetime(2024, 2, 29, 19, tzinfo=UTC)}, {"ts": NOW}])
    shop.ok("install")
    assert shop.count_selected("delete", "clicks", "--where", "ts < '2024-03-01'")[0] == 0

    refused = shop.tiering("delete", "clicks", "--where", "ts > '01/01/27'", "--reason", "test", "--yes")
    assert "'2024-03-05'" in refused.err
    shop.set_database("TimeZone = 'UTC-8'")  # DuckDB would take this for a zone west of Greenwich
    refused = shop.tiering("delete", "clicks", "--where", "ts < '2024-03-01'", "--reason", "test", "--yes")
    assert "does not know the database's time zone" in flatten(refused.err)
    assert shop.query("SELECT count(*) FROM clicks") == [(2,)]


@slow
def test_a_hold_on_dates_says_that_they_are_in_utc(shop):
    shop.ok("install")
    words = "hold", "place", "orders", "--reason", "a case"
    assert "midnight UTC" in flatten(shop.ok(*words, "--from", "2024-03-01", "--to", "2024-04-01").err)
    assert (
        "midnight UTC" not in shop.ok(*words, "--from", "2024-03-01T00:00+08:00", "--to", "2024-04-01T00:00+08:00").err
    )


@slow
def test_a_file_must_state_the_zone_of_its_times(shop, tmp_path):
    """COPY would read them as times in Shanghai, so reading them as UTC would shift them by eight hours."""
    shop.ok("install")
    file = tmp_path / "orders.csv"
    load = ("load", file, "--dataset", "orders")
    file.write_text("id,created_at\n100,2026-06-15 03:00\n")

    refused = shop.tiering(*load)
    assert refused.code == 1
    assert "--zone Asia/Shanghai" in flatten(refused.err)
    shop.ok(*load, "--zone", "Asia/Shanghai")
    file.write_text("id,created_at\n101,2026-06-14 19:00\n")
    shop.ok(*load, "--zone", "UTC")
    file.write_text("id,created_at\n102,2026-06-14T19:00Z\n")
    shop.ok(*load)

    loaded = shop.sql("""SELECT created_at FROM "Shop".orders WHERE id >= 100""")
    assert loaded == [(datetime(2026, 6, 14, 19, tzinfo=UTC),)] * 3

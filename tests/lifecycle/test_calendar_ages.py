"""The rows of an idle table move and expire, but not on the word of one clock."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.suites.hints.following import CHILD, CHILD_ENTRY, PARTITIONS, TwinTable, follow, printed_command, remedies_of
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation
from tests.support.undone import lose_databases
from tiering.context import open_current_stores
from tiering.monitor.early_moves import check_early_moves
from tiering.monitor.overdue_rows import collect_overdue_rows
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys
from tiering.stores.ledger.confirmed_time import put_confirmed_time, read_clock
from tiering.stores.postgres.time_survey import SMALL_BYTES_MAX

pytestmark = pytest.mark.slow

ONE_YEAR = ("retention: 10y", "retention: 1y")
WITH_CHILD = ("datasets:\n", f"datasets:\n{CHILD_ENTRY}")
THREE_YEARS_OLD = "UPDATE t SET at = at - interval '3 years';"
"""The newest row is then from June 2023, three years before `NOW`."""
OLD_PARTITIONS = PARTITIONS.replace("2025", "2022").replace("2026", "2023")


@pytest.fixture
def create(fresh_settings, tmp_path):
    return lambda *replacements, **options: TwinTable.create(fresh_settings, tmp_path, *replacements, **options)


def tiers(site, dataset="t"):
    return [unit["tier"] for unit in site.ok("explain", dataset, "--at", NOW, "--json").json["units"]]


def alerts(site):
    with site.entered(), open_current_stores() as stores:
        return firing_keys(evaluate_rules({}, collect_overdue_rows(stores, datetime.now(UTC)).values, 0))


def clock_of(site):
    with site.entered(), open_current_stores() as stores, stores.warm.transaction("read", "clock") as connection:
        return read_clock(connection)


def record_last_run(site, at):
    """To Tiering, a record from long ago is the same as a clock that has jumped since the last run."""
    with site.entered(), open_current_stores() as stores, stores.warm.transaction("set", "clock") as connection:
        put_confirmed_time(connection, at)


@pytest.mark.parametrize("is_partitioned", [False, True], ids=["with a child", "partitioned"])
def test_a_table_whose_newest_row_is_three_years_old_moves_completely_and_expires(create, is_partitioned):
    if is_partitioned:
        tables = ("t",)
        site = create(key="PRIMARY KEY (id, at)", partitions=OLD_PARTITIONS, change=THREE_YEARS_OLD)
    else:
        tables = ("t", "child")
        site = create(WITH_CHILD, change=THREE_YEARS_OLD + CHILD)
    site.move("t", "hot-to-warm", "warm-to-cold")
    assert [site.count(name) for name in tables] == [0] * len(tables)
    assert [tiers(site, name) for name in tables] == [["cold"] * 3] * len(tables)
    site.assert_same_answer(*tables)

    site.set_policy(("retention: 10y", "retention: 3y"))
    site.move("t", "expire")
    site.twin("DELETE FROM t WHERE id < 20")
    site.assert_same_answer(*tables)
    site.set_policy(ONE_YEAR)
    site.move("t", "expire")
    site.twin("DELETE FROM t")
    site.assert_same_answer(*tables)


def test_a_collection_whose_newest_document_is_three_years_old_moves_completely_and_expires(fresh_settings, tmp_path):
    class Clicks(OrdersInstallation):
        policy = """
shop: {warm_to_cold: 3mo, retention: 1y, move_when: {is_open: false}}
datasets:
  clicks: {class: shop, collection: clicks, time_column: at, key: [_id], unit: 1mo}
"""

    site = Clicks.configured(fresh_settings, tmp_path)
    with site.mongo() as database:
        database.clicks.insert_many({"_id": n, "at": datetime(2023, 6, n), "is_open": n == 9} for n in range(1, 10))
        site.ok("install")
        site.move("clicks", "to-cold")
        assert [document["_id"] for document in database.clicks.find()] == [9]
        database.clicks.update_many({}, {"$set": {"is_open": False}})
        site.move("clicks", "to-cold")
        assert not database.clicks.count_documents({})
    assert (tiers(site, "clicks"), site.query("SELECT count(*) FROM clicks")) == (["cold"], [(9,)])
    site.move("clicks", "expire")
    assert site.query("SELECT count(*) FROM clicks") == [(0,)]


def test_a_run_with_a_wrong_time_has_no_lasting_effect(create):
    site = create()
    site.ok("run", "--at", NOW + timedelta(days=400))
    assert site.count("t") == 0
    site.both(f"INSERT INTO t VALUES (99, '{NOW - timedelta(days=1)}', 0, 'new')")
    site.ok("run", "--at", NOW)
    assert site.count("t") == 1

    with site.entered(), open_current_stores() as stores:
        firing = firing_keys(evaluate_rules({}, collect_overdue_rows(stores, NOW).values, 0))
        [remark] = check_early_moves(stores, NOW)
    assert firing == [("MovedTooEarly", "t")]
    follow(site, remark.remedy, "untier", "--from")
    follow(site, remark.remedy, "untier", "--resume-tiering")
    site.ok("run", "--at", NOW)
    young = "SELECT id FROM t WHERE at > '2026-04-01Z' ORDER BY id"
    assert site.own(young) == site.twin(young)
    assert site.count("t") > 1
    site.assert_same_answer("t")
    with site.entered(), open_current_stores() as stores:
        assert not list(check_early_moves(stores, NOW))


def test_a_jump_of_the_clock_holds_expiry_back_until_a_person_confirms_the_date(create):
    site = create(ONE_YEAR, WITH_CHILD, change=THREE_YEARS_OLD + CHILD)
    last_run_at = datetime(2023, 6, 20, tzinfo=UTC)
    record_last_run(site, last_run_at)
    site.move("t", "hot-to-warm", "warm-to-cold")
    site.both(f"INSERT INTO t VALUES (99, '{clock_of(site).server_now}', 0, 'written by the same wrong clock')")
    for _ in range(2):
        refusal = site.run("t", "expire")
        assert refusal.code == 1
        assert "Cannot expire 2 units of t" in refusal.err
    site.twin("DELETE FROM t WHERE id < 10")  # these were past their retention at the last run
    site.assert_same_answer("t", "child")
    assert clock_of(site).recorded_at == last_run_at
    assert site.ok("plan", "--at", NOW, "--json").json["notes"]["t"][-1]["code"] == "unconfirmed_date"
    assert "confirm-date" in remedies_of(site, "retention")
    assert alerts(site) == [("RetentionOverdue", "t")]

    assert site.tiering(*printed_command(refusal.err, "confirm-date", TODAY="2023-06-21")).code == 2
    assert clock_of(site).recorded_at == last_run_at
    follow(site, refusal.err, "confirm-date", TODAY=clock_of(site).server_now.date())
    assert not alerts(site)
    site.move("t", "expire")
    site.twin("DELETE FROM t WHERE id < 99")
    site.assert_same_answer("t", "child")
    assert site.sql("SELECT count(*) FROM tiering.audit WHERE action = 'confirm-date'", database="warm") == [(1,)]


def test_a_monthly_run_confirms_the_time_and_a_mistyped_year_expires_nothing(create):
    site = create(ONE_YEAR, change="DELETE FROM t; INSERT INTO t VALUES (1, '2200-01-05Z', 1, 'u')")
    began_at = clock_of(site).server_now
    record_last_run(site, began_at - timedelta(days=32))
    site.move("t", "hot-to-warm", at="2226-06-15T00:00Z")
    assert began_at <= clock_of(site).recorded_at <= clock_of(site).server_now
    refusal = site.tiering("run", "expire", "--at", "2226-06-15T00:00Z")
    assert (refusal.code, "Cannot expire 1 unit of t" in refusal.err) == (1, True)
    site.assert_same_answer("t")


def test_a_clock_that_goes_back_leaves_the_confirmed_time(create):
    site = create()
    later = clock_of(site).server_now + timedelta(days=400)
    record_last_run(site, later)
    site.move("t", "expire")
    assert clock_of(site).recorded_at == later


def test_tenants_expire_by_the_calendar_up_to_the_confirmed_time(create):
    by_tenant = ("unit: 1mo", "unit: 1mo, tenant_retention: {column: owner, keep: {u1: 1y}}")
    site = create(by_tenant, change=THREE_YEARS_OLD)
    record_last_run(site, datetime(2023, 6, 20, tzinfo=UTC))
    assert site.run("t", "expire").code == 1
    site.twin("DELETE FROM t WHERE owner = 'u1' AND id < 10")
    site.assert_same_answer("t")
    site.ok("confirm-date", clock_of(site).server_now.date())
    site.move("t", "expire")
    site.twin("DELETE FROM t WHERE owner = 'u1'")
    site.assert_same_answer("t")


def test_with_ages_from_the_newest_row_an_idle_table_keeps_its_rows_without_an_alert(create):
    site = create(ONE_YEAR, ("shop: {", "age_from: newest_row\nshop: {"), change=THREE_YEARS_OLD)
    site.move("t", "hot-to-warm", "expire")
    assert tiers(site) == ["expired", "warm", "hot"]
    assert not alerts(site)


def test_a_large_idle_table_without_an_index_on_the_time_moves_completely_and_expires(create):
    large = """DROP INDEX t_at_idx; ALTER TABLE t SET (fillfactor = 10);
               INSERT INTO t SELECT n, '2023-06-02Z', n, repeat('u', 500) FROM generate_series(100, 9000) n;
               ANALYZE t"""
    site = create(ONE_YEAR, change=THREE_YEARS_OLD + large)
    assert site.own("SELECT pg_relation_size('t')")[0][0] > SMALL_BYTES_MAX
    site.move("t", "hot-to-warm")
    assert not site.count("t")
    site.assert_same_answer("t")
    assert not site.ok("run", "hot-to-warm", "--at", NOW, "--json").json["receipts"]
    site.move("t", "expire")
    assert site.query("SELECT count(*) FROM t") == [(0,)]


def test_a_new_ledger_for_a_used_lake_expires_nothing_until_the_policy_chooses(create, stack):
    site = create(change=THREE_YEARS_OLD)
    site.move("t", "hot-to-warm", "warm-to-cold")
    lose_databases(site, stack)
    site.sql('CREATE SCHEMA "Shop"')
    site.own("CREATE TABLE t (id int PRIMARY KEY, at timestamptz NOT NULL, v int, owner text)")
    site.set_policy(ONE_YEAR)
    site.ok("take-over", "--confirm", site.ok("take-over", "--json").json["phrase"])
    site.ok("install")
    site.ok("reconcile")
    site.move("t", "expire")
    assert tiers(site) == ["expired", "cold", "cold"]
    assert alerts(site) == [("AgeRuleMissing", "t")]

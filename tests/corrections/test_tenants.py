"""Retention by tenant: its cost, its guards and its lookup. tests/suites/twin/test_tenants.py draws whole histories."""

import pytest

from tests.corrections.stopped_moves import stop_before_commit, stores_of
from tests.suites.hints.following import follow
from tests.suites.twin.tenants import LOOKUP, POLICY, YOUNG_DAY, KeylessChild, TenantTable, time_of
from tests.support.setups.few_datasets import without_mongo
from tiering.context import reuse_stores
from tiering.corrections import api as corrections
from tiering.corrections.condition import build_condition
from tiering.corrections.tenants.plan import DueUnit
from tiering.errors import PolicyError
from tiering.lifecycle.planning import survey_dataset
from tiering.model import Transition, Unit
from tiering.policy.parser import parse_policies

KEPT_UNITS = "SELECT count(DISTINCT begin_at) FROM tiering.trash WHERE keep_until IS NOT NULL"


class UuidFamily(TenantTable):
    """Each order has a namesake whose key sorts beside it, but is a UUIDv4."""

    tables = {
        "orders": "(id int, tenant int, at timestamptz, uid uuid PRIMARY KEY)",
        "items": "(id int PRIMARY KEY, order_uid uuid REFERENCES orders ON DELETE RESTRICT)",
    }
    entry = {"table": "public.orders", "key": ["uid"], "time_column": "uid", "time_format": "uuid7"}
    children = {"items": {"parent": "orders", "table": "public.items", "key": ["id"]}}

    def insert(self, rows):
        orders = []
        for number, tenant, at, _ in rows:
            millis = int(at.timestamp() * 1000)
            orders.append((number, tenant, at, f"{millis:012x}70008{number:015x}"))
            orders.append((-number, tenant, None, f"{millis:012x}40008{number:015x}"))
        super().insert(orders)
        self.both("INSERT INTO items SELECT id, uid FROM orders ON CONFLICT DO NOTHING")


@pytest.fixture
def form():
    return TenantTable


@pytest.fixture
def site(form, fresh_settings, tmp_path):
    with reuse_stores():
        yield form.create(without_mongo(fresh_settings), tmp_path)


@pytest.mark.parametrize("form", [KeylessChild])
def test_listed_tenants_expire_with_their_children_as_planned_and_can_return(site):
    site.rule = {"keep": {"1": "10d", "2": "20d"}}
    site.set_policy()
    site.write(0)
    site.write(1)
    site.move_until(0, "hot-to-warm")
    (planned,) = site.ok("plan", "--at", time_of(21), "--json").json["tenant_expiries"]
    assert planned["rows"] == {"orders/2024-01-01": 2, "orders/2024-01-02": 1}
    assert "3 rows in 2 units would expire" in site.ok("explain", "orders", "--at", time_of(21)).err

    assert site.expire(21, is_undone=True)["rows"] == planned["rows"]
    assert site.sql(KEPT_UNITS) == [(0,)]
    assert "is unusual" in site.expire(21)["warnings"][0]
    assert site.sql(KEPT_UNITS) == [(2,)]


@pytest.mark.slow
def test_only_units_with_due_rows_are_read_again_and_rewritten(site):
    site.write(0, [1, 2, 4])
    site.write(1, [3, 4])
    site.write(2, [4])
    site.move_until(1, "hot-to-warm", "warm-to-cold")
    site.both("INSERT INTO orders SELECT n, 4, %s FROM generate_series(100, 21000) n", (time_of(YOUNG_DAY),))
    expiry = site.expire(13)
    assert (expiry["rows"], expiry["warnings"]) == ({"orders/2024-01-01": 1}, [])
    assert site.sql("SELECT generation FROM tiering.unit ORDER BY begin_at") == [(2,), (1,)]

    site.sql("INSERT INTO accounts SELECT n, 'free' FROM generate_series(10, 100000) n; ANALYZE accounts")
    assert site.expire(14)["searched_units"] == 0
    site.set_plans(3, "free")
    assert site.expire(15)["searched_units"] == 1
    site.write(2, [1])
    assert site.expire(19)["rows"] == {"orders/2024-01-03": 1}


@pytest.mark.slow
def test_a_large_expiry_is_unusual_only_if_it_is_sudden_and_stays_so_after_a_crash(site):
    site.write(0, [1] * 20 + [3] * 20)
    site.write(1, [3] + [4] * 20)
    site.write(-1, [4])
    site.expire(10)
    assert site.expire(11)["rows"] == {"orders/2024-01-01": 20}
    assert site.sql(KEPT_UNITS) == [(0,)]

    site.set_plans(3, "free")
    assert site.interrupt_expiry(12, 3).code == 1
    assert site.expire(12)["rows"] == {"orders/2024-01-02": 1}
    site.sweep_at_once()
    assert site.sql(f"{KEPT_UNITS} AND reclaimed_at IS NULL") == [(2,)]
    site.ok("sweep", "--accept-expiry", "orders")
    assert site.sql(KEPT_UNITS) == [(0,)]


@pytest.mark.slow
def test_a_doubtful_lookup_deletes_nothing_of_that_tenant(site):
    site.rule = {"lookup": LOOKUP}
    site.set_policy()
    site.write(0, range(1, 10))
    plans = [["10d"], [None], ["0d"], ["30"], ["-1d"], ["10d", "1y"], ["10d", None], ["20y"]]
    for tenant, values in enumerate(plans, start=1):
        site.set_plans(tenant, *values)
    ran = site.run_expiry(100)
    assert ran.code == 1
    assert "3 rows without a valid retention" in ran.err
    assert "1 row beyond" in ran.err
    site.twin("DELETE FROM orders WHERE tenant = 1")

    site.sql("TRUNCATE accounts; ALTER TABLE accounts ALTER plan TYPE interval USING NULL")
    assert "is empty" in site.run_expiry(100).err
    site.sql("INSERT INTO accounts VALUES (2, '2 months 1 day 5 hours'), (3, '1 year')")
    site.twin("DELETE FROM orders WHERE tenant = 2")
    assert site.run_expiry(100).code == 0
    site.sql("DROP TABLE accounts")
    ran = site.run_expiry(399)
    assert ran.code == 1
    assert "public.accounts cannot be read" in ran.err
    site.compare()


@pytest.mark.slow
def test_a_backlog_waits_for_the_disk_budget(site):
    site.set_policy(("grace: 1d", "grace: 1d, disk_budget: 1kB"))
    site.write(0)
    site.write(1)
    (expiry,) = site.run_expiry(13).json["tenant_expiries"]
    assert (list(expiry["rows"]), list(expiry["waiting"])) == (["orders/2024-01-01"], ["orders/2024-01-02"])
    site.ok("sweep", "--accept-expiry", "orders", "--at", time_of(15))
    site.expire(15)


@pytest.mark.slow
def test_no_cascade_reaches_a_row_that_stays(site):
    site.write(0, [1, 4])
    site.sql("ALTER TABLE orders ADD follows int REFERENCES orders ON DELETE CASCADE")
    site.sql("UPDATE orders SET follows = 2 WHERE id = 3")
    assert "orders_follows_fkey" in site.run_expiry(13).err
    site.compare()
    site.sql("UPDATE orders SET follows = 3")
    assert site.expire(13)["rows"]


@pytest.mark.slow
@pytest.mark.parametrize("form", [KeylessChild])
def test_sealed_parents_take_their_children_and_reconcile_repeats_the_delete(site):
    site.write(0)
    stop_before_commit(site, "orders", Transition.HOT_TO_WARM)
    assert site.expire(13)["rows"]
    site.move_until(0, "hot-to-warm", "warm-to-cold")
    old_keys = set(site.lake_keys())
    assert site.expire(21)["rows"]
    for key in set(site.lake_keys()) - old_keys:
        site.destroy_object(key)
    assert site.ok("reconcile", "--at", time_of(21), "--json").out.count("applied to that copy again") == 2
    site.compare()


@pytest.mark.slow
@pytest.mark.parametrize("form", [KeylessChild])
def test_no_undo_returns_to_a_copy_that_would_double_rows_without_a_key(site):
    site.write(0)
    site.move_until(0, "hot-to-warm", "warm-to-cold")
    site.expire(13, is_undone=True)
    assert site.tiering("undo", "items/2024-01-01").code == 1
    site.compare()


@pytest.mark.slow
@pytest.mark.parametrize("form", [UuidFamily])
def test_only_keys_with_a_time_expire(site):
    for day in range(3):
        site.write(day, [1, 4])
    site.move_until(1, "hot-to-warm")
    site.move_until(0, "warm-to-cold")
    assert list(site.expire(13, is_undone=True)["rows"].values()) == [1, 1, 1]
    site.expire(13)


@pytest.mark.slow
@pytest.mark.parametrize("form", [KeylessChild])
def test_a_parent_that_is_corrected_and_moves_during_a_delete_keeps_its_children(site):
    site.write(0, [1, 1])
    site.write(1, [1])

    def correct_older_unit(finished_unit):
        if finished_unit == "orders/2024-01-02":
            site.both("UPDATE orders SET tenant = 4 WHERE id = 2")
            site.move_until(0, "hot-to-warm")

    with stores_of(site, "orders") as (stores, orders):
        condition = build_condition(stores, orders, "tenant = 1", time_of(2))
        selection = corrections.select_rows(stores, orders, condition.find_keys)
        corrections.delete(stores, selection, time_of(2), "test", progress=correct_older_unit)
    site.twin("DELETE FROM orders WHERE tenant = 1")
    site.compare()


@pytest.mark.slow
@pytest.mark.parametrize("form", [KeylessChild])
def test_children_do_not_return_if_their_parents_cannot(site):
    site.write(0, [1, 4])
    site.both("DELETE FROM items WHERE id = 3")  # so the children have no unit left that could expire
    site.move_until(0, "hot-to-warm")
    number = site.expire(13)["number"]
    site.set_policy(("10y", "30d"))
    site.run_expiry(100)
    assert "has expired since" in site.tiering("undo", "--delete", number).err
    assert (site.count("orders"), site.count("items")) == (1, 2)

    site.set_policy()
    site.ok("undo", "orders", "--expired")
    # As after a sweep that was killed between the tables.
    site.sql("UPDATE tiering.trash SET reclaimed_at = now() WHERE dataset = 'orders'")
    assert "has permanently removed the deleted rows" in site.tiering("undo", "--delete", number).err
    site.compare()


@pytest.mark.slow
@pytest.mark.parametrize("form", [KeylessChild])
def test_an_undo_names_the_interrupted_delete_that_has_the_children(site):
    site.write(0)
    site.move_until(0, "hot-to-warm")
    assert site.interrupt_expiry(13, 3).code == 1
    [(first_number,)] = site.sql("SELECT details->'delete' FROM tiering.move WHERE transition = 'delete'")
    (expiry,) = site.run_expiry(13).json["tenant_expiries"]
    assert f"undo --delete {first_number}" in site.tiering("undo", "--delete", expiry["number"]).err
    assert "was interrupted" in site.ok("undo", "--delete", first_number).err
    site.ok("undo", "--delete", expiry["number"])
    site.compare()
    site.ok("untier", "orders")
    site.compare_hot()


@pytest.mark.slow
def test_a_change_of_plans_is_sudden_after_runs_that_searched_nothing(site):
    site.write(0, [4])
    site.move_until(0, "hot-to-warm")
    site.write(50, [3])
    site.expire(11)
    site.set_plans(1)
    site.set_plans(2)
    assert site.expire(99)["searched_units"] == 0
    site.set_plans(3, "free")
    assert "is unusual" in str(site.expire(100)["warnings"])


@pytest.mark.slow
def test_nothing_expires_from_a_replaced_table_until_its_owner_answers(site):
    site.write(0)
    site.move_until(0, "hot-to-warm")
    site.sql(f"DROP TABLE orders CASCADE; CREATE TABLE orders {site.tables['orders']}")
    site.write(YOUNG_DAY, [1])
    assert "--keep-rows" in site.run_expiry(13).err
    site.ok("convert", "orders", "--keep-rows")
    assert site.count("orders", "tenant = 1") == 2
    assert site.run_expiry(13).code == 0
    assert site.count("orders", "tenant = 1") == 1


@pytest.mark.slow
def test_units_are_read_again_when_another_column_takes_the_tenants_name(site):
    site.both("ALTER TABLE orders ADD account int DEFAULT 1")
    site.write(0, [4])
    site.move_until(0, "hot-to-warm")
    assert not site.expire(13)["rows"]
    site.both("ALTER TABLE orders RENAME tenant TO old_tenant; ALTER TABLE orders RENAME account TO tenant")
    assert site.expire(13)["rows"]


@pytest.mark.slow
def test_a_newest_row_that_only_the_statistics_have_makes_nothing_due(site):
    with (site.directory / "deployments" / "policies.yaml").open("a") as policy:
        policy.write("\nage_from: newest_row\n")  # only this rule reads the newest row from the statistics
    site.sql("DROP INDEX orders_at_idx; CREATE INDEX ON orders USING brin (at)")
    site.sql("ALTER TABLE orders SET (fillfactor = 10, autovacuum_enabled = off)")
    site.write(0, [1, 2])
    site.both("INSERT INTO orders SELECT n, 4, %s FROM generate_series(100, 25000) n", (time_of(15),))
    site.write(YOUNG_DAY, [4])  # a second one makes its time a most common value
    site.both("ANALYZE orders; DELETE FROM orders WHERE at > %s", (time_of(YOUNG_DAY),))
    with stores_of(site, "orders") as (stores, orders):
        _, estimated_newest = survey_dataset(stores, orders, is_routine=True)
    assert estimated_newest > time_of(YOUNG_DAY)
    assert site.run_expiry(100).code == 0
    site.expire_twin(15)
    site.compare()


def test_a_large_unit_is_deleted_in_ranges_that_cover_it():
    due = DueUnit(Unit("orders", time_of(0), time_of(3)), 4_000_000, 2_500_000, 0)
    assert due.split() == [(time_of(day), time_of(day + 1)) for day in range(3)]


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ("keep: {free: 30d}}, lock: true", "Remove either `lock`"),
        ("keep: {free: 11y}}", "longer than the dataset's"),
        ("keep: {free: 0d}}", "cannot be zero"),
        ("keep: {010: 30d}}", "in quotes"),
        ("keep: {}}", "must be a mapping"),
        ("lookup: {key: id, value: plan}}", "either `table` or `collection`"),
    ],
)
def test_the_policy_refuses(keys, cause):
    entry = f"class: saas, time_column: at, key: [at], unit: 1d, tenant_retention: {{column: tenant, {keys}"
    with pytest.raises(PolicyError, match=cause):
        parse_policies(f"{POLICY}{{orders: {{{entry}}}}}", "policies.yaml")


@pytest.mark.slow
@pytest.mark.parametrize("is_mistake", [True, False], ids=["undo", "accept"])
def test_an_unusual_expiry_of_tenants_is_undone_or_accepted_as_advised(site, is_mistake):
    site.write(0)
    site.move_until(0, "hot-to-warm", "warm-to-cold")
    site.write(1)
    (expiry,) = site.run_expiry(30).json["tenant_expiries"]
    (warning,) = expiry["warnings"]
    if is_mistake:
        site.set_policy(("10d", "5y"), ("20d", "5y"))
        follow(site, warning, "undo")
        assert site.run_expiry(30).code == 0
    else:
        follow(site, warning, "sweep")
        assert site.sql(KEPT_UNITS) == [(0,)]
        site.expire_twin(30)
    site.ok("untier", "orders")
    site.compare_hot()

"""What `install`, `init` and `plan` say to someone who sets up an application's tables."""

import pytest

from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(fresh_settings, tmp_path):
    return OrdersInstallation.open(fresh_settings, tmp_path)


def test_no_table_of_ours_or_of_another_schema_is_suggested(shop):
    for table in ("public.audit", "public.events"):
        shop.set_policy(("Shop.events", table))
        error = shop.tiering("install").err
        assert "no such table" in error
        assert "Did you mean" not in error


def test_init_names_the_root_of_a_partition_or_an_inheriting_table(shop):
    shop.sql("""CREATE TABLE plans (id int, plan text, at timestamptz, PRIMARY KEY (id, plan)) PARTITION BY LIST (plan);
                CREATE TABLE free PARTITION OF plans FOR VALUES IN ('free');
                INSERT INTO plans VALUES (1, 'free', '2025-01-01Z'), (2, 'free', '2026-06-15Z')""")
    assert "partition of public.plans" in shop.tiering("init", "free", "--out", "draft.yaml").err
    shop.sql("CREATE TABLE person (); CREATE TABLE emp () INHERITS (person); CREATE TABLE boss () INHERITS (emp)")
    assert "inherits from public.person" in shop.tiering("init", "public.boss", "--out", "draft.yaml").err
    shop.set_policy(("events: {class: shop, table: Shop.events", "free: {class: shop, table: public.free"))
    shop.move("free", "hot-to-warm")
    assert shop.sql("SELECT id FROM plans") == [(2,)]


def test_a_plan_counts_the_children(shop):
    shop.set_policy(("hot_to_warm: 3mo, compression: 3mo, ", ""))
    plan = shop.ok("plan", "--dataset", "orders", "--at", NOW, "--json").json
    shop.move("orders", "warm-to-cold")
    [(row_count,)] = shop.sql("SELECT sum(row_count)::int FROM tiering.unit")
    [(lake_bytes,)] = shop.sql("SELECT sum(size_bytes)::int FROM tiering.unit WHERE dataset <> 'orders'")
    assert plan["totals"]["row_count"] == pytest.approx(row_count, rel=0.1)
    assert lake_bytes / 2 < sum(child["lake_bytes"] for child in plan["children"]) < lake_bytes * 2

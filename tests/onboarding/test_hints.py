"""What `install`, `init` and `plan` say to someone who sets up an application's tables."""

import secrets
from urllib.parse import urlsplit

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
    entry = "free: {class: shop, acknowledge: [unindexed_key], table: public.free"
    shop.set_policy(("events: {class: shop, table: Shop.events", entry))
    shop.move("free", "hot-to-warm")
    assert shop.sql("SELECT id FROM plans") == [(2,)]


def test_init_does_not_advise_lifting_forced_row_security(shop):
    role = f"owner_{secrets.token_hex(4)}"
    shop.own(f"""CREATE ROLE {role} LOGIN PASSWORD 'secret'; GRANT USAGE ON SCHEMA "Shop" TO {role};
                 ALTER TABLE events OWNER TO {role}, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY""")
    url = urlsplit(shop.setting("hot_pg_url"))
    settings = shop.directory / ".env"
    settings.write_text(settings.read_text().replace(url.netloc, f"{role}:secret@{url.hostname}:{url.port}"))
    report = shop.tiering("init", "Shop.events", "--out", "draft.yaml", "--json").out
    assert "BYPASSRLS" in report
    assert "NO FORCE" not in report


def test_a_primary_key_in_another_order_is_named_before_a_row_moves(shop, caplog):
    shop.sql("CREATE TABLE hot.t (id int, at timestamptz, PRIMARY KEY (at, id)) PARTITION BY RANGE (at)")
    entry = "datasets:\n  t: {class: shop, time_column: at, key: [id, at], unit: 1mo}"
    shop.set_policy(("datasets:", entry))
    assert "key: [at, id]" in shop.ok("install", "--at", NOW).err + caplog.text
    shop.sql("INSERT INTO hot.t VALUES (1, '2026-01-01Z'), (2, '2026-06-01Z')")
    assert "key: [at, id]" in shop.run("t").err
    shop.set_policy(("datasets:", entry.replace("id, at", "at, id")))
    shop.move("t", "hot-to-warm")
    assert shop.sql("SELECT tier, row_count FROM tiering.unit") == [("warm", 1)]


def test_a_plan_counts_the_children(shop):
    shop.set_policy(("hot_to_warm: 3mo, compression: 3mo, ", ""))
    plan = shop.ok("plan", "--dataset", "orders", "--at", NOW, "--json").json
    shop.move("orders", "warm-to-cold")
    [(row_count,)] = shop.sql("SELECT sum(row_count)::int FROM tiering.unit")
    [(lake_bytes,)] = shop.sql("SELECT sum(size_bytes)::int FROM tiering.unit WHERE dataset <> 'orders'")
    assert plan["totals"]["row_count"] == pytest.approx(row_count, rel=0.1)
    assert lake_bytes / 2 < sum(child["lake_bytes"] for child in plan["children"]) < lake_bytes * 2

"""The runbook for a lost database without a backup. The oracle is what the table had before its rows moved."""

import pytest

from tests.suites.runbooks.pages import Shell, follows
from tests.support.setups.installation import Installation
from tests.support.setups.shop import FAMILY, TABLES, OrdersInstallation
from tests.support.undone import lose_databases
from tiering import errors
from tiering.access import open_sync_access
from tiering.policy.spans import EARLIEST, LATEST

pytestmark = pytest.mark.slow

PAGE = "only-the-bucket"
POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 6mo, retention: 20y}
datasets:
  page_views: {class: web, table: public.page_views, time_column: seen_at, key: [id], unit: 1mo}
"""
COLUMNS = "id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, seen_at timestamptz NOT NULL, visit serial"
ROWS = "SELECT id, seen_at, visit, amount, tags FROM page_views WHERE seen_at < '2026-01-01' ORDER BY id"


def add_views(site, month):
    site.sql(
        f"""INSERT INTO page_views (seen_at, amount, tags)
            SELECT timestamptz '{month}-01Z' + n * interval '1 h', n / 7.0, ARRAY['a', n::text]
            FROM generate_series(1, 50) n"""
    )


@pytest.fixture
def lost(fresh_settings, stack, tmp_path):
    """Return an installation with a new, empty database, and the rows that the old one had in the lake."""
    site = Installation.configured(fresh_settings, tmp_path)
    (tmp_path / "deployments" / "policies.yaml").write_text(POLICY)
    site.sql(f"CREATE TABLE page_views (price int DEFAULT 1, {COLUMNS}, amount numeric, tags text[])")
    site.ok("install")
    for month in ("2025-01", "2026-06"):
        add_views(site, month)
    rows = site.sql(ROWS)
    site.move("page_views", "hot-to-warm", "warm-to-cold")
    site.sql("ALTER TABLE page_views DROP price, ADD channel text DEFAULT 'web'")
    add_views(site, "2025-02")
    rows += site.sql(ROWS)
    site.move("page_views", "hot-to-warm", "warm-to-cold")
    lose_databases(site, stack)
    return site, rows


@follows("only-the-bucket", "1. Create the tables", "2. Take the bucket over", "3. Reconcile", "4. Bring the rows back")
def test_rows_come_back_from_the_bucket_with_their_columns_and_sequences(lost):
    site, rows = lost
    shell = Shell(site.directory)
    count = ("query", "SELECT count(*) FROM page_views")
    schema = f"CREATE TABLE page_views (tags text[], {COLUMNS}, total numeric, channel text DEFAULT 'web')"
    (site.directory / "schema.sql").write_text(schema)
    shell.follow(PAGE, "1. Create the tables")
    assert site.tiering(*count).code != 0

    phrase = site.ok("take-over", "--json").json["phrase"]
    shell.follow(PAGE, "2. Take the bucket over", fill={"replace …": phrase})
    assert site.tiering(*count).code != 0

    shell.follow(PAGE, "3. Reconcile", only="install")
    refused = site.tiering(*count)
    assert (refused.code, "tiering reconcile" in refused.err) == (1, True)
    with site.entered(), open_sync_access() as access, pytest.raises(errors.NotReconciled):
        access.read("page_views", EARLIEST, LATEST, budget=120)
    assert "no lake file has the column total" in site.tiering("reconcile").err
    site.sql("ALTER TABLE page_views RENAME total TO amount")
    shell.follow(PAGE, "3. Reconcile", only="reconcile")
    assert site.count("page_views") == 100
    refused = site.tiering("query", "SELECT count(channel) FROM page_views")
    assert refused.code == 1
    assert "channel of page_views has unknown values in rows before 2025-02-01" in refused.err

    site.ok("convert", "page_views", "--discard", "price", "--set", "channel = coalesce(channel, 'web')")
    shell.follow(PAGE, "4. Bring the rows back")
    assert site.sql(ROWS) == rows
    assert site.sql("INSERT INTO page_views (seen_at) VALUES ('2026-06-15Z') RETURNING id, visit") == [(151, 151)]
    site.ok("untier", "page_views", "--resume-tiering")
    site.move("page_views", "hot-to-warm", "warm-to-cold")
    assert (site.sql(ROWS), site.count("page_views")) == ([], 101)


def test_parents_and_children_come_back_into_two_new_databases(fresh_two_database_settings, stack, tmp_path):
    shop = OrdersInstallation.open(fresh_two_database_settings, tmp_path)
    shop.own("ALTER TABLE orders DROP number")
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    lose_databases(shop, stack)
    shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    shop.both(TABLES)
    shop.both("ALTER TABLE orders DROP number")
    shop.own("TRUNCATE orders RESTART IDENTITY CASCADE")
    shop.twin("DELETE FROM notes WHERE item_id > 1201; DELETE FROM items WHERE id = 1")
    shop.twin("DELETE FROM orders WHERE id > 600")
    shop.ok("take-over", "--confirm", shop.ok("take-over", "--json").json["phrase"])
    shop.ok("install")
    assert "tiering reconcile" in shop.tiering("query", "SELECT count(*) FROM notes").err
    shop.ok("reconcile")
    shop.assert_same_answer(*FAMILY)
    shop.ok("convert", "orders", "--discard", "number")
    shop.ok("untier", "orders")
    shop.assert_all_in_place(*FAMILY)
    assert shop.own("INSERT INTO orders DEFAULT VALUES RETURNING id") == [(601,)]

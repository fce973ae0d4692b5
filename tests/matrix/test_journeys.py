"""One journey on each older PostgreSQL. `make engines` fetches them, one in the distribution's own build."""

import re
import shutil
import signal
from contextlib import closing

import pytest
from pydantic import SecretStr

from tests.support.servers.pgbackrest import installed_programs
from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.servers.stock_postgres import StockServer, find_fetched, on_path
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.shop import OrdersInstallation
from tiering.backup.stores.postgres.programs import major_version

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("postgres-14"), reason="run `make engines`")]
POLICY = """
shop: {hot_to_warm: 1mo, compression: 1mo, warm_to_cold: 6mo, retention: 50y}
datasets:
  orders: {class: shop, table: Shop.orders, time_column: at, key: [id], unit: 1mo, subject: buyer, cold_rows: read}
  carts: {class: shop, table: Shop.carts, time_column: at, key: [id], unit: 1mo, subject: buyer}
backup_strategy:
  postgresql: {full: every 1h, retention: 7d}
"""
# The erasure empties `carts`, and ANALYZE keeps the statistics of an empty table.
TABLES = """
CREATE TABLE orders (id serial PRIMARY KEY, buyer text, total numeric, at timestamptz NOT NULL);
CREATE INDEX ON orders (at);
CREATE TABLE carts (LIKE orders INCLUDING INDEXES);
INSERT INTO orders (buyer, total, at) SELECT 'buyer-' || n % 3, n / 7.0, at
FROM generate_series(1, 30) n, unnest('{2025-01-05Z, 2026-03-05Z, 2026-06-15Z}'::timestamptz[]) at;
INSERT INTO carts SELECT * FROM orders WHERE buyer = 'buyer-1';
ANALYZE orders, carts
"""
ERASE = ("erase", "--user", "buyer-1", "--reason", "a request", "--json")


class Shop(OrdersInstallation):
    policy = POLICY

    @classmethod
    def create(cls, url, settings, directory):
        urls = dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(url))
        shop = cls.configured(without_mongo(settings).model_copy(update=urls), directory)
        shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        shop.both(TABLES)
        return shop

    def assert_history_equals_twin(self):
        assert self.sql("TABLE history.orders ORDER BY id") == self.twin("TABLE orders ORDER BY id")


@pytest.fixture(scope="module")
def debian_programs():
    with installed_programs() as programs:
        yield programs


@pytest.fixture
def server(major, debian_programs, stack):
    """It needs `stack`, so that the embedded servers are chosen before PATH changes."""
    programs = debian_programs if major_version(debian_programs) == major else find_fetched(major)
    with on_path(programs), StockServer(programs) as server:
        server.create()
        [(version,)] = server.sql("SELECT version()")
        print(version)
        assert version.startswith(f"PostgreSQL {major}.")
        yield server


@pytest.mark.parametrize("major", [14, 15, 16, 17])
def test_move_read_erase_back_up_and_restore(major, server, fresh_settings, tmp_path):
    with closing(SiteLakeService()) as service:
        server.sql("CREATE DATABASE shop")
        url = server.url("tiering").removesuffix("postgres") + "shop"
        shop = Shop.create(url, service.configure(fresh_settings), tmp_path)
        shop.ok("install")
        service.start(shop)
        shop.move("orders", "hot-to-warm", "warm-to-cold", "compress")
        assert shop.sql("SELECT tier FROM tiering.unit ORDER BY 1") == [("cold",), ("warm",)]

        shop.both("INSERT INTO orders (buyer, total, at) VALUES ('late', 1, '2025-01-06Z')")
        shop.assert_history_equals_twin()
        shop.move("orders", "merge")
        assert shop.count("orders") == 30

        shop.ok(*ERASE)
        shop.twin("DELETE FROM orders WHERE buyer = 'buyer-1'")
        shop.assert_history_equals_twin()
        assert shop.sql("SELECT FROM pg_stats s WHERE schemaname <> 'twin' AND s::text LIKE '%buyer-1%'") == []

        orders = shop.twin("TABLE orders ORDER BY id")
        assert shop.ok("backup", "postgresql", "--json").json["backups"][0]["state"] == "PROVEN"
        if major == 14:  # it has logical backups only
            server.sql("DROP DATABASE shop WITH (FORCE)")
            server.sql("CREATE DATABASE shop")
            shop.ok("recover", "--to", "latest", "--into", "postgresql=env:TIERING_HOT_PG_URL")
        else:
            server.stop(signal.SIGQUIT)
            shutil.rmtree(server.data)
            shop.ok("restore", "--store", "postgresql", "--into", server.data)
            server.start(server.etc)
        assert shop.sql("TABLE history.orders ORDER BY id") == orders


@pytest.mark.parametrize("major", [17])
def test_without_a_superuser_both_remedies_for_statistics_work(server, fresh_settings, tmp_path):
    server.sql("CREATE ROLE owner LOGIN PASSWORD 'a-password'; ALTER DATABASE postgres OWNER TO owner")
    shop = Shop.create(server.url("owner"), fresh_settings, tmp_path)
    shop.set_policy((", cold_rows: read", ""))
    shop.ok("install")
    shop.own("DELETE FROM orders")
    remedies = {hit["place"]: hit["text"] for hit in shop.tiering(*ERASE).json["proof"]["hits"]}
    assert remedies.keys() == {"Shop.orders.buyer", "Shop.carts.buyer"}
    server.sql(re.search("`(.+)`", remedies["Shop.carts.buyer"])[1])
    shop.own("INSERT INTO orders (buyer, at) VALUES ('another', '2026-06-15Z'); ANALYZE orders")
    shop.ok(*ERASE)

"""The small shop that the journeys on other PostgreSQL versions use."""

from pydantic import SecretStr

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.shop import OrdersInstallation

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

"""The ways to start that earlier releases documented give the result that they showed."""

import pytest

from tests.suites.handbook.shop import open_shop

pytestmark = pytest.mark.slow

ORDERS = """
CREATE TABLE orders (id bigint PRIMARY KEY, created_at timestamptz NOT NULL);
CREATE INDEX ON orders (created_at);
INSERT INTO orders SELECT n, timestamptz '2024-01-01 00:00Z' + n * interval '1 hour' FROM generate_series(0, 2903) n;
ANALYZE orders;
"""
STRAY_POLICY = """
defaults: 0.9
stray: {warm_to_cold: 1d, retention: 2d}
datasets:
  orders: {class: stray, table: public.orders, time_column: created_at, key: [id], unit: 1mo}
"""


def count_rows(shop, table):
    return shop.shell.run(f"tiering query 'SELECT count(*) FROM {table}' --json").json["rows"][0][0]


@pytest.mark.parametrize(
    "start",
    [
        # The README of 0.8.0.
        "export TIERING_POLICIES=policies.yaml; tiering init orders --after 1mo && tiering stack up",
        # The same without the variable, which used to create the trading tables.
        "tiering init orders --after 1mo && tiering stack up",
        "tiering stack up && tiering init orders --after 1mo",
    ],
)
def test_the_trial_with_an_embedded_s3_server_moves_two_months(start):
    with open_shop() as shop:
        shop.sql(ORDERS)
        shop.shell.run(f"export TIERING_HOT_PG_URL={shop.url} TIERING_WARM_PG_URL={shop.url}")
        shop.shell.run(start)
        installed = shop.shell.run("tiering install --json").json["installed"]
        assert [entry["dataset"] for entry in installed] == ["orders"]
        shop.shell.run("tiering run to-cold")
        assert (shop.sql("SELECT count(*) FROM orders"), count_rows(shop, "orders")) == ([(1464,)], 2904)
        assert not (shop.directory / "lake").exists()


def test_a_trading_stack_keeps_its_policy_beside_a_stray_file_also_after_a_restart_without_its_settings():
    with open_shop() as shop:
        shop.shell.run("tiering stack up && tiering install && tiering seed --class market_data --symbols 1 --days 1")
        installed = shop.shell.run("tiering install --json").json
        bar_count = count_rows(shop, "market_bars")
        shop.policy.write_text(STRAY_POLICY)
        for restart in (
            "true",
            "tiering stack down && tiering stack up",
            "tiering stack down && rm .env && tiering stack up",
        ):
            shop.shell.run(restart)
            assert shop.shell.run("tiering install --json").json == installed
            assert count_rows(shop, "market_bars") == bar_count > 0
            assert "TIERING_POLICIES" not in (shop.directory / ".env").read_text()
        plans = shop.shell.run("tiering plan --json").json["plans"]
        assert "orders" not in [plan["dataset"] for plan in plans]

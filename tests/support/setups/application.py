"""An application with one table `t`, of which 300 rows are due, and its twin."""

import re

from tests.support.setups.shop import OrdersInstallation

POLICY = """
shop: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 6mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  t: {class: shop, table: Shop.t, time_column: at, key: [id, at], unit: 1mo}
"""
PARTITIONS = """PARTITION BY RANGE (at);
CREATE TABLE t_old PARTITION OF t FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
CREATE TABLE t_new PARTITION OF t FOR VALUES FROM ('2026-06-01Z') TO ('2026-07-01Z')"""


class OneTableApplication(OrdersInstallation):
    @classmethod
    def create(cls, settings, directory, columns, values, *, before="", is_partitioned=False):
        """Create the table with further columns, whose `values` are SQL over the id `n`. Nothing is installed."""
        site = cls.configured(settings, directory)
        site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        site.both(
            f"""{before};
            CREATE TABLE t (id int, at timestamptz, {columns}, PRIMARY KEY (id, at)) {PARTITIONS * is_partitioned};
            INSERT INTO t SELECT n, CASE WHEN n <= 300 THEN timestamptz '2025-01-10Z' ELSE '2026-06-15Z' END, {values}
            FROM generate_series(1, 310) n"""
        )
        return site

    def set_policy(self):
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(POLICY)

    def acknowledge(self, refusal):
        """Add the `acknowledge` key that a refusal proposes to the policy."""
        [key] = set(re.findall(r"`(acknowledge: .*?)`", refusal))
        (self.directory / "deployments" / "policies.yaml").write_text(POLICY.replace("unit:", f"{key}, unit:"))

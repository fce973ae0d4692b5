"""A partitioned table whose January 2025 is in the lake, beside a plain twin."""

from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation

TABLE = """
CREATE TABLE t (id {id_type} NOT NULL, at timestamptz NOT NULL, person bigint, v int NOT NULL, price numeric(12, 2),
                due date, token uuid, tags text[], note text, PRIMARY KEY (id, at))"""

PARTITIONS = """ PARTITION BY RANGE (at);
CREATE TABLE t1 PARTITION OF t FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
CREATE TABLE t2 PARTITION OF t DEFAULT"""

OLD_TIME = "'2025-01-05Z'"

ROWS = f"""
INSERT INTO t
SELECT n, {OLD_TIME}, 7000000 + n / 3, n, CASE n % 7 WHEN 0 THEN 'NaN' ELSE n / 4.0 END,
       CASE n % 5 WHEN 0 THEN date 'infinity' WHEN 1 THEN date '2020-01-01' + n END, md5(n::text)::uuid,
       ARRAY['a b', (n % 3)::text], 'note ' || n
FROM generate_series(0, {{row_count}} - 1) n;
INSERT INTO t (id, at, v) VALUES (0, '2026-06-10Z', 0)"""
"""The old rows share their time, so that only the whole key tells them apart. NaN and infinity go into `_exact`."""

POLICY = """
shop: {hot_to_warm: 3mo, warm_to_cold: 6mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  t: {class: shop, table: Shop.t, time_column: at, key: [id, at], unit: 1mo, subject: person, late: replace}
"""


class ColdTable(OrdersInstallation):
    policy = POLICY

    def fill(self, row_count, id_type="bigint", partitions=PARTITIONS, more_ddl="", last_move="warm-to-cold"):
        self.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        self.own(TABLE.format(id_type=id_type) + partitions)
        self.twin(TABLE.format(id_type=id_type))
        self.both(f"{more_ddl}; {ROWS.format(row_count=row_count)}")
        self.ok("install")
        self.move("t", *dict.fromkeys(["hot-to-warm", last_move]))
        assert self.count("t") == 1
        return self

    def write_late(self, id_text, value, note="late"):
        """Add a row to the old month, or replace the one with that key."""
        self.twin(f"DELETE FROM t WHERE id = '{id_text}' AND at = {OLD_TIME}")
        insert = f"INSERT INTO t (id, at, v, price, note) VALUES ('{id_text}', {OLD_TIME}, {value}, 'NaN', '{note}')"
        self.both(f"SET tiering.late = 'replace'; {insert}")

    def merge(self):
        return self.tiering("run", "merge", "--dataset", "t", "--at", NOW)

    def assert_returns(self):
        """Compare every value as text, in which 1.0 is not 1.00, after a deep check and the way back."""
        self.ok("fsck", "--deep", "--at", NOW)
        self.ok("untier", "t")
        select = 'SELECT t::text COLLATE "C" FROM t ORDER BY 1'
        assert self.own(select) == self.twin(select)

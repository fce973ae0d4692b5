"""An owner's hypertable of bars, with one old compressed week and daily candles, beside a plain twin."""

from datetime import timedelta

from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Transition

POLICY = """
market: {warm_to_cold: 30d, retention: 90y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  bars: {class: market, table: Shop.bars, time_column: ts, key: [symbol, ts], unit: 7d, late: replace}
"""
UNIT = "bars/2026-01-01"
TABLE = """CREATE TABLE bars (symbol text, ts timestamptz, open float8, close numeric(12, 2), volume bigint,
                              PRIMARY KEY (symbol, ts))"""
HYPERTABLE = """SELECT public.create_hypertable('bars', 'ts');
                ALTER TABLE bars SET (timescaledb.compress, timescaledb.compress_segmentby = 'symbol')"""
ROWS = """
    INSERT INTO bars SELECT 'S' || s, timestamptz '{day}Z' + m / 240 * interval '1 day' + m % 240 * interval '1 min',
                            100 + h % 100 / 100.0, 100 + h / 100 % 100 / 100.0, h / 10000 % 10000
    FROM generate_series(1, {symbols}) s, generate_series(0, {minutes} - 1) m, abs(hashint4(s * 2000 + m)::bigint) h"""
CANDLES = """SELECT symbol, public.time_bucket('1 day', ts) AS day, max(close) AS high, sum(volume) AS volume
             FROM {}.bars GROUP BY 1, 2"""
TOTALS = """SELECT symbol, count(*)::text, sum(close)::text, sum(volume * extract(minute FROM ts)::int)::text, max(open)
            FROM bars GROUP BY 1"""


class Bars(OrdersInstallation):
    policy = POLICY

    def create(self, symbols=20, minutes=480, hypertable=HYPERTABLE):
        self.sql('CREATE EXTENSION IF NOT EXISTS timescaledb SCHEMA public; CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        self.both(TABLE)
        self.own(hypertable)
        self.both(ROWS.format(day="2026-01-01", symbols=symbols, minutes=minutes))
        self.both(ROWS.format(day="2026-06-15", symbols=2, minutes=5))
        self.own("ANALYZE bars")
        self.compress()
        return self

    def compress(self):
        self.own("SELECT public.compress_chunk(public.show_chunks('bars', older_than => timestamptz '2026-06-01Z'))")

    def add_candles(self, start_offset="'7 days'"):
        select = CANDLES.format('"Shop"')
        self.sql(f"CREATE MATERIALIZED VIEW public.candles WITH (timescaledb.continuous) AS {select}")
        if start_offset:
            self.sql(
                f"""SELECT add_continuous_aggregate_policy('candles', {start_offset}::interval, interval '1 day',
                                                           interval '1 day', initial_start => now() + '1 year')"""
            )

    def refresh_candles(self):
        self.sql("CALL refresh_continuous_aggregate('candles', NULL, NULL)")

    def candles(self):
        return self.sql("SELECT * FROM candles WHERE day < '2026-06-01Z' ORDER BY 1, 2")

    def export(self):
        return self.run("bars", "warm-to-cold")

    def export_until(self, last_step):
        with self.entered(), open_current_stores() as stores:
            plan = lifecycle.plan_dataset(stores, stores.policies.dataset("bars"), NOW, [Transition.HOT_TO_WARM])
            steps = list(MoveStep)[: list(MoveStep).index(last_step) + 1]
            lifecycle.run_moves(stores, lifecycle.begin_moves(stores, plan), NOW, "test", steps)

    def sweep(self):
        self.ok("sweep", "--at", NOW + timedelta(days=2), "--yes")

    def routes(self):
        """Say how each move out of the table has ended, oldest first."""
        statement = """SELECT CASE WHEN details ? 'outdated_at' THEN 'outdated' WHEN details ? 'chunks_stamp'
                                   THEN 'chunks' ELSE 'rows' END
                       FROM tiering.move WHERE transition = 'hot-to-warm' ORDER BY move_id"""
        return [route for (route,) in self.sql(statement)]

    def tiers(self):
        return [tier for (tier,) in self.sql("SELECT tier FROM tiering.unit ORDER BY begin_at")]

    def count_old_rows(self):
        return self.count("bars WHERE ts < '2026-06-01Z'")

    def size_bytes(self):
        return self.own("SELECT public.hypertable_size('bars')")[0][0]

    def usage(self):
        """Return the WAL position and the size of the database, in bytes."""
        return self.sql("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint, pg_database_size(current_database())")[0]

    def assert_same_totals(self):
        assert set(self.query(TOTALS)) == set(self.twin(TOTALS))

    def assert_returns_equal(self):
        self.ok("untier", "bars")
        assert self.own("TABLE bars EXCEPT ALL TABLE twin.bars") == []
        assert self.count("bars") == self.count("twin.bars")

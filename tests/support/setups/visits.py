"""An owner's compressed hypertable beside its plain twin. It needs the fixture `native_timescale`."""

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.shop import OrdersInstallation

POLICY = """
web: {hot_to_warm: 30d, warm_to_cold: 60d, retention: 10y}
datasets:
  visits: {class: web, table: Shop.visits, time_column: at, key: [person, at], unit: 1d, subject: person}
backup_strategy:
  postgresql: {method: logical, full: every 1h, retention: 7d}
"""
ANN = "7000007"
ROWS = """INSERT INTO visits SELECT 7000000 + p, timestamptz '{day}Z' + m * interval '1 min', m
          FROM generate_series(1, {people}) p, generate_series(0, 239) m"""
OLD_DAY = "2026-01-05"
NEW_DAY = "2026-06-14"


class Visits(OrdersInstallation):
    """Each person has 240 rows a day. 500 people exceed TimescaleDB's default limit of 100,000 decompressed rows."""

    policy = POLICY

    @classmethod
    def create(cls, settings, directory, *, people=500, days=(NEW_DAY,), segmentby="person", id_type="text"):
        site = cls.configured(without_mongo(settings), directory)
        site.sql('CREATE EXTENSION IF NOT EXISTS timescaledb; CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        site.both(f"CREATE TABLE visits (person {id_type}, at timestamptz, clicks int, PRIMARY KEY (person, at))")
        site.own(
            f"""SELECT public.create_hypertable('visits', 'at', chunk_time_interval => interval '1 day');
                ALTER TABLE visits SET (timescaledb.compress, timescaledb.compress_segmentby = '{segmentby}',
                                        timescaledb.compress_orderby = 'at')"""
        )
        for day in days:
            site.both(ROWS.format(day=day, people=people))
        site.own("ANALYZE visits")
        site.compress()
        site.ok("install")
        return site

    def compress(self, table="visits"):
        self.own(f"SELECT public.compress_chunk(public.show_chunks('{table}'))")

    def size_bytes(self):
        return self.own("SELECT public.hypertable_size('visits')")[0][0]

    def wal_position(self):
        return self.sql("SELECT pg_current_wal_insert_lsn() - '0/0'")[0][0]

    def erase(self, name=ANN):
        return self.tiering("erase", "--user", name, "--reason", "a request", "--json")

    def assert_equals_twin(self):
        assert self.own("TABLE visits EXCEPT ALL TABLE twin.visits") == []
        assert self.own("TABLE twin.visits EXCEPT ALL TABLE visits") == []

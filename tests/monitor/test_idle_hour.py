"""What runs when nothing is due reads almost nothing of a large table, and still finds every due row."""

import time
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation
from tests.support.wait import wait_until
from tiering.cli.lifecycle.transitions import shown_name
from tiering.context import load_policies
from tiering.model.watched import Series
from tiering.monitor.data import collect_data
from tiering.monitor.pages.sources import PageSources
from tiering.monitor.plan.freshness import FreshnessTracker
from tiering.settings import load_settings
from tiering.stores.opening import open_stores

SLOW = pytest.mark.slow
POLICY = """
shop: {hot_to_warm: 3mo, compression: 4mo, warm_to_cold: 6mo, retention: 10y}
datasets:
  events: {class: shop, table: Shop.events, time_column: at, key: [id], unit: 1mo}
"""
CHILD = "  notes: {parent: events, table: Shop.notes, key: [id]}\n"

ROWS = 12_000
"""At ten to a page, just enough for a table to count as large."""
COLUMNS = "id serial, at timestamptz, body char(100) DEFAULT ''"
SPARSE = "WITH (fillfactor = 20, autovacuum_enabled = off)"
ORDINARY = f"CREATE TABLE events ({COLUMNS}, PRIMARY KEY (id)) {SPARSE};"
PARTITIONED = f"""CREATE TABLE events ({COLUMNS}, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
                  CREATE TABLE others PARTITION OF events DEFAULT {SPARSE};"""
SPRING = f"CREATE TABLE spring PARTITION OF events FOR VALUES FROM ('2026-04-01Z') TO ('2026-07-01Z') {SPARSE};"
NOTES = f"""CREATE TABLE notes (id int PRIMARY KEY REFERENCES events, body char(100) DEFAULT '') {SPARSE};"""
BTREE = "CREATE INDEX ON events (at);"
BRIN = "CREATE INDEX ON events USING brin (at) WITH (pages_per_range = 8);"
JANUARY = "at < '2026-02-01Z'"


class Events(OrdersInstallation):
    policy = POLICY

    @classmethod
    def create(cls, settings, directory, tables):
        site = cls.configured(without_mongo(settings), directory)
        site.sql('CREATE SCHEMA "Shop"')
        site.own(tables)
        site.policy += CHILD if NOTES in tables else ""
        site.set_policy()
        return site

    def add(self, count, days=60, end=NOW):
        self.own(
            f"""INSERT INTO events (at) SELECT timestamptz '{end}' - interval '{days} d' * n / {count}
                FROM generate_series({count - 1}, 0, -1) n"""
        )

    def vacuum(self):
        tables = self.sql("SELECT relid::regclass::text FROM pg_stat_user_tables WHERE schemaname = 'Shop'")
        self.sql(f"VACUUM ANALYZE {', '.join(name for (name,) in tables)}")

    def flush_counters(self):
        """A backend reports its counters before it leaves pg_stat_activity."""
        others = """SELECT FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
                    AND backend_type IN ('client backend', 'parallel worker')"""
        wait_until(lambda: not self.sql(others), "the other sessions have ended")

    def rows_read_by(self, work):
        """Count the rows and B-tree entries that something reads of the owner's tables."""
        total = """SELECT sum(CASE amname WHEN 'btree' THEN pg_stat_get_tuples_returned(c.oid) WHEN 'heap'
                              THEN pg_stat_get_tuples_returned(c.oid) + pg_stat_get_tuples_fetched(c.oid) END)::bigint
                   FROM pg_class c JOIN pg_am m ON m.oid = relam WHERE relnamespace = '"Shop"'::regnamespace"""
        self.flush_counters()
        [(before,)] = self.sql(total)
        work()
        self.flush_counters()
        return self.sql(total)[0][0] - before

    def open_stores(self):
        settings = load_settings()
        return open_stores(settings, load_policies(settings.policies))

    def idle_for_an_hour(self):
        with self.entered(), self.open_stores() as stores:
            for _ in range(12):
                collect_data(stores, NOW)
            pages = PageSources(load_settings(), stores)
            for source in (pages.data, pages.units("events")):
                assert source.refresh().wait(time.monotonic() + 600).value
        for transition in ("hot-to-warm", "compress", "warm-to-cold", "expire"):
            assert self.ok("run", shown_name(transition), "--at", NOW, "--json").json["receipts"] == []
        for command in (["plan"], ["explain", "events"], ["placement"], ["sweep"]):
            self.ok(*command, "--at", NOW)
        for command in ("scrub", "compact"):
            self.ok(command)
        assert "checked" in self.tiering("fsck").out  # by the real clock, the trash is overdue
        for command in ("status", "doctor"):
            assert "events" in self.tiering(command).out

    def planned_rows(self, at):
        [plan] = self.ok("plan", "--at", at, "--json").json["plans"]
        return [move["row_count"] for move in plan["moves"]]


@pytest.mark.parametrize(
    "tables",
    [
        pytest.param(ORDINARY + BTREE, id="B-tree"),
        pytest.param(ORDINARY + BRIN, id="BRIN"),
        pytest.param(ORDINARY + NOTES, id="no index, and a child", marks=SLOW),
        pytest.param(PARTITIONED + SPRING, id="partition", marks=SLOW),
        pytest.param(PARTITIONED + BRIN, id="default partition with BRIN", marks=SLOW),
    ],
)
def test_an_idle_hour_reads_under_a_hundredth(fresh_settings, tmp_path, tables):
    site = Events.create(fresh_settings, tmp_path, tables)
    site.add(50, 10, NOW - timedelta(days=140))
    reads = []
    for count, end in ((ROWS, NOW - timedelta(days=30)), (9 * ROWS, NOW)):
        site.add(count, 30, end)
        if NOTES in tables:
            site.own("INSERT INTO notes SELECT id FROM events ON CONFLICT DO NOTHING")
        site.vacuum()
        site.ok("install")
        site.move("events", "hot-to-warm", "compress")
        reads.append(site.rows_read_by(site.idle_for_an_hour))
    assert 0 < reads[1] < 10 * ROWS / 100
    assert reads[1] < 2 * reads[0]


@SLOW
def test_a_new_partition_without_statistics_is_not_read_at_each_poll(fresh_settings, tmp_path):
    winter = f"CREATE TABLE winter PARTITION OF events FOR VALUES FROM ('2026-03-01Z') TO ('2026-04-01Z') {SPARSE};"
    site = Events.create(fresh_settings, tmp_path, PARTITIONED + SPRING + winter)
    site.add(ROWS, 10, NOW - timedelta(days=80))
    site.vacuum()
    site.add(2000, 1)
    site.ok("install")
    assert site.rows_read_by(site.idle_for_an_hour) < 2000


@pytest.mark.parametrize("index", [pytest.param(BRIN, id="BRIN", marks=SLOW), pytest.param("", id="no index")])
def test_a_row_that_no_estimate_shows_is_found(fresh_settings, tmp_path, index):
    site = Events.create(fresh_settings, tmp_path, ORDINARY + index)
    site.add(1000, 10, NOW - timedelta(days=140))
    site.add(ROWS)
    site.vacuum()
    site.ok("install")
    assert site.planned_rows(NOW) == [pytest.approx(1000, rel=0.1)]
    site.move("events", "hot-to-warm")
    assert site.count("events") == ROWS
    assert site.rows_read_by(lambda: site.move("events", "hot-to-warm")) < ROWS / 100, "despite the stale statistics"

    site.own("UPDATE events SET at = '2025-07-07Z' WHERE id = 3000")
    site.own(
        """UPDATE events SET body = 'a sampled row'
           WHERE ctid = (SELECT (sample -> 0 ->> 'ctid')::tid FROM tiering.table_evidence)"""
    )
    site.add(20, 0)
    assert site.rows_read_by(lambda: site.move("events", "hot-to-warm", at=NOW + timedelta(hours=1))) < ROWS / 100
    site.move("events", "hot-to-warm", at=NOW + timedelta(days=9))
    assert site.count(f"events WHERE {JANUARY}") == 0

    site.own("UPDATE events SET at = '2026-01-20Z' WHERE id = 4000")
    site.add(20, 0)
    site.move("events", "merge", at=NOW + timedelta(days=9))
    assert site.count(f"events WHERE {JANUARY}") == 0
    assert site.query("SELECT count(*) FROM events") == [(ROWS + 1040,)]


@SLOW
def test_a_move_with_only_brin_reads_its_unit_and_not_the_table(fresh_settings, tmp_path):
    site = Events.create(fresh_settings, tmp_path, ORDINARY + BRIN)
    site.add(2000, 10, NOW - timedelta(days=140))
    site.add(10 * ROWS)
    site.vacuum()
    site.ok("install")
    # The search and the seal each read the unit, and each sample for migrations is about as large.
    assert site.rows_read_by(lambda: site.move("events", "hot-to-warm")) < 8 * 2000
    assert site.count("events") == 10 * ROWS


@SLOW
@pytest.mark.parametrize(
    ("column", "keys"),
    [
        ("date USING at::date", "time_zone: UTC"),
        ("timestamp", "time_zone: Asia/Shanghai"),
        ("bigint USING extract(epoch FROM at) * 1000", "time_format: epoch_millis"),
    ],
)
def test_each_type_of_time_is_estimated_with_and_without_statistics(fresh_settings, tmp_path, column, keys):
    site = Events.create(fresh_settings, tmp_path, ORDINARY + BRIN)
    site.add(ROWS, 10, NOW - timedelta(days=140))
    site.add(ROWS)
    site.own(f"INSERT INTO events (at) VALUES (NULL); ALTER TABLE events ALTER at TYPE {column}")
    site.add_key("events", keys)
    site.ok("install")
    assert site.planned_rows(NOW) == [pytest.approx(ROWS, rel=0.2)]
    site.vacuum()
    assert site.planned_rows(NOW) == [pytest.approx(ROWS, rel=0.05)]
    site.move("events", "expire")
    assert site.planned_rows(NOW) == [ROWS]
    assert "1 row with a time outside" in site.ok("explain", "events", "--json").out


@pytest.mark.parametrize(
    "tables", [pytest.param(ORDINARY + BRIN, id="BRIN"), pytest.param(PARTITIONED + SPRING, id="partition", marks=SLOW)]
)
def test_a_deleted_row_in_the_statistics_expires_nothing(fresh_settings, tmp_path, tables):
    site = Events.create(fresh_settings, tmp_path, tables)
    site.policy = f"age_from: newest_row\n{site.policy}"  # only this rule reads the newest row from the statistics
    site.set_policy()
    later = NOW + timedelta(days=4000)
    site.add(50, 10, NOW - timedelta(days=140))
    site.add(50, 10, NOW - timedelta(days=170))
    site.add(ROWS)
    site.ok("install")
    site.move("events", "merge", "hot-to-warm")

    def count_expiries(at):
        return len(site.ok("run", "expire", "--at", at, "--json").json["receipts"])

    site.add(ROWS, 0, later)
    site.vacuum()
    site.own(f"DELETE FROM events WHERE at = '{later}'")
    assert count_expiries(later) == 0

    site.add(1, 0, later)
    assert count_expiries(NOW.replace(year=2036, month=1)) == 1
    site.add(20, 0)
    assert count_expiries(later) == 1, "although the last rows are old"


def test_rows_in_reused_space_keep_a_table_fresh(fresh_settings, tmp_path):
    site = Events.create(fresh_settings, tmp_path, ORDINARY + BRIN)
    site.add(ROWS)
    site.own("DELETE FROM events WHERE id <= 6000")
    site.vacuum()
    site.ok("install")
    tracker = FreshnessTracker()

    def poll(hours):
        site.flush_counters()
        with site.entered(), site.open_stores() as stores:
            sample = collect_data(stores, NOW + timedelta(hours=hours), tracker=tracker)
        return sample.values.get(Series("data_freshness", "events"))

    assert poll(0) is None
    site.add(1, 0, NOW + timedelta(hours=5))
    assert [poll(5), poll(6)] == [0, 3600]
    with site.entered(), site.open_stores() as stores:
        overview = PageSources(load_settings(), stores).data.refresh().wait(time.monotonic() + 600).value
    assert overview.space["events"].reusable_bytes > ROWS / 10 * 8192 / 2


@SLOW
def test_a_small_newest_partition_is_not_read_at_every_poll(fresh_settings, tmp_path):
    site = Events.create(fresh_settings, tmp_path, PARTITIONED + SPRING.replace("fillfactor = 20, ", ""))
    site.add(ROWS)
    site.own("INSERT INTO events (at) SELECT '2026-04-02Z' FROM generate_series(1, 100)")
    site.ok("install")

    def poll():
        with site.entered(), site.open_stores() as stores:
            assert collect_data(stores, NOW + timedelta(hours=1)).values[Series("data_freshness", "events")] == 3600

    poll()
    site.flush_counters()
    site.vacuum()
    assert site.rows_read_by(poll) <= 10


@SLOW
def test_a_sample_that_is_kept_still_shows_a_migration(fresh_settings, tmp_path):
    site = Events.create(fresh_settings, tmp_path, ORDINARY)
    site.add(50, 10, NOW - timedelta(days=140))
    site.add(ROWS)
    site.vacuum()
    site.ok("install")
    site.move("events", "hot-to-warm", "hot-to-warm")
    site.own("UPDATE events SET body = 'migrated'")
    assert "was updated throughout the table" in site.tiering("doctor", "--json").out


@SLOW
def test_a_collection_is_not_counted(fresh_settings, tmp_path):
    site = Events.configured(fresh_settings, tmp_path)
    site.set_policy(
        ("compression: 4mo, ", ""),
        ("table: Shop.events", "hot: mongodb, collection: events, late: accept"),
        ("key: [id]", "key: [_id]"),
    )
    count = 50_000
    now = datetime.now(UTC)  # the monitor would count documents that are due
    with site.mongo() as database:
        database.events.insert_many({"at": now - timedelta(minutes=n)} for n in range(count))
        site.ok("install")
        database.command("profile", 2)
        site.idle_for_an_hour()
        database.command("profile", 0)
        entries = list(database.system.profile.find({"ns": f"{database.name}.events"}))
        assert 0 < sum(max(e.get("keysExamined", 0), e.get("docsExamined", 0)) for e in entries) < count / 100
        database.events.insert_one({"at": now - timedelta(days=140)})
    assert site.planned_rows(now) == [1]

"""An owner's partitioned tables and collections, with `warm_to_cold` alone, beside twins that are never tiered."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime

import psycopg2
import pytest
from pymongo import MongoClient

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import REPLACING, OrdersInstallation
from tiering import errors
from tiering.stores.postgres import locks

slow = pytest.mark.slow
TIMES = {
    "timestamptz": ("{}", ""),
    "timestamp": ("({})::timestamp", "time_zone: Europe/Berlin"),
    "date": ("({})::date", ""),
    "bigint": ("(1000 * extract(epoch FROM {}))::bigint", "time_format: epoch_millis"),
    "integer": ("extract(epoch FROM {})::integer", "time_format: epoch_seconds"),
}
UNTIL_JANUARY = {"months": ("2025-01", "2026-06"), "rows": 500}
"""Two due units, one with a partition and one without."""
JANUARY = """SELECT relacl::text, ARRAY(SELECT split_part(pg_get_indexdef(indexrelid), ' ON ', 2) FROM pg_index
                                       WHERE indrelid = c.oid ORDER BY 1),
                    ARRAY(SELECT pg_get_constraintdef(oid) FROM pg_constraint
                          WHERE conrelid = c.oid AND contype <> 'c' ORDER BY 1)
             FROM pg_class c WHERE relname = 'P2025-01'"""


class PartitionedInstallation(OrdersInstallation):
    """Has 800 views from December to February, of which December's have no partition, and one recent view."""

    def set_policy(self, entry=None):
        (self.directory / "deployments").mkdir(exist_ok=True)
        datasets = f"views: {{class: telemetry, time_column: at, unit: 1mo, {entry}}}" if entry else ""
        text = f"telemetry: {{warm_to_cold: 6mo, retention: 20y}}\ndatasets: {{{datasets}}}\n"
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def create(self, kind="timestamptz", months=("2025-01", "2025-02", "2026-06"), rows=800):
        self.value = TIMES[kind][0].format
        self.set_policy(f"table: Shop.views, key: [id], subject: who, {TIMES[kind][1]}")
        self.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        self.both("CREATE TABLE pages (id int PRIMARY KEY); INSERT INTO pages VALUES (1), (2)")
        table = f"""CREATE TABLE views (id serial, at {kind}, who text, page int REFERENCES pages, n int CHECK (n > 0),
                    next int GENERATED ALWAYS AS (page + 1) STORED, PRIMARY KEY (at, id))"""
        self.twin(table)
        self.own(f"{table} PARTITION BY RANGE (at); CREATE TABLE others PARTITION OF views DEFAULT")
        for month in months:
            self.add_partition(month)
        at = self.value("CASE n WHEN 1 THEN '2026-06-15' ELSE timestamptz '2024-12-20' + n % 800 * interval '2 h' END")
        self.both(f"""SET TimeZone = 'Europe/Berlin'; INSERT INTO views (at, who, page, n)
                      SELECT {at}, 'visitor-number-' || n % 7, 1 + n % 2, n FROM generate_series(1, {rows + 1}) n""")

    def add_partition(self, month, more=""):
        begin, end = (self.value(f"timestamptz '{month}-01' + interval '{n} month'") for n in (0, 1))
        self.own(f"""SET TimeZone = 'Europe/Berlin';
                     CREATE TABLE "P{month}" PARTITION OF views FOR VALUES FROM ({begin}) TO ({end}) {more}""")

    def write_late(self):
        at = self.value("timestamptz '2025-01-10'")
        self.both(f"SET TimeZone = 'Asia/Tokyo'; INSERT INTO views (at, n) VALUES ({at}, 5)")

    def partitions(self):
        statement = "SELECT relname FROM pg_class WHERE relispartition AND pg_partition_root(oid) = 'views'::regclass"
        return sorted(name for (name,) in self.own(statement))

    def to_lake(self):
        self.ok("run", "to-cold", "--at", NOW)
        assert self.count("views") == 1
        assert self.sql("SELECT DISTINCT tier FROM tiering.unit") == [("cold",)]
        self.assert_same_answer("views")


@pytest.fixture
def owner(fresh_settings, tmp_path):
    return PartitionedInstallation.configured(without_mongo(fresh_settings), tmp_path)


@pytest.mark.parametrize(
    "kind", ["bigint", *(pytest.param(kind, marks=slow) for kind in ("timestamp", "date", "integer"))]
)
def test_partitions_of_local_months_go_to_the_lake_and_back(owner, kind):
    owner.create(kind, **UNTIL_JANUARY)
    owner.own("""CREATE INDEX by_who ON "P2025-01" (who) WHERE n > 1; GRANT SELECT ON "P2025-01" TO PUBLIC;
                 ALTER TABLE "P2025-01" ADD UNIQUE (id), ADD CONSTRAINT own FOREIGN KEY (page) REFERENCES pages""")
    before = owner.partitions()
    january = owner.own(JANUARY)
    owner.ok("install")
    owner.ok("run", "hot-to-warm", "--at", NOW)
    assert owner.partitions() == before
    owner.to_lake()
    owner.write_late()
    owner.to_lake()
    owner.ok("fsck", "--at", NOW)
    owner.write_late()
    owner.ok("untier", "views")
    owner.assert_all_in_place("views")
    assert (owner.partitions(), owner.own(JANUARY)) == (before, january)


@slow
def test_the_offset_of_a_time_option_counts(owner):
    owner.create("timestamp", **UNTIL_JANUARY)
    owner.set_policy("table: Shop.views, key: [id], time_zone: Europe/Berlin, storage: {STANDARD_IA: 7mo}")
    owner.ok("install")
    owner.to_lake()
    owner.ok("run", "storage-class", "--at", NOW)
    first_hour_in_berlin = ("--from", "2024-12-31T23:00Z", "--to", "2025-01-01T00:00Z", "--json")

    def selected():
        objects = owner.ok("objects", "list", *first_hour_in_berlin).json["objects"]
        units = owner.ok("rehydrate", "views", "--at", NOW, *first_hour_in_berlin).json["units"]
        return [entry["begin"][:7] for entry in objects], [entry["unit"]["begin"][:7] for entry in units]

    assert selected() == (["2025-01"], ["2025-01"])


@slow
def test_rows_leave_a_table_without_partitions_in_batches(owner):
    owner.create("date", months=(), rows=6000)
    owner.ok("install")
    owner.to_lake()
    owner.write_late()
    owner.to_lake()
    owner.ok("untier", "views")
    owner.assert_all_in_place("views")
    assert owner.partitions() == ["others"]


@slow
def test_migrations_go_on_and_a_partition_may_be_created_again(owner):
    owner.create()
    owner.twin("DELETE FROM views WHERE at < '2024-12-31 23:00Z'")
    owner.own("DROP TABLE others")
    owner.ok("install")
    owner.both("ALTER TABLE views DROP CONSTRAINT views_n_check, ADD channel text NOT NULL DEFAULT 'web'")
    owner.to_lake()
    owner.add_partition("2025-01")
    owner.write_late()
    owner.both("ALTER TABLE views ALTER id TYPE bigint, DROP n; ALTER TABLE views RENAME channel TO way")
    owner.both("CREATE INDEX ON views (who); DROP SEQUENCE views_id_seq CASCADE")
    owner.assert_same_answer("views")
    owner.to_lake()
    owner.ok("fsck", "--at", NOW)
    owner.add_partition("2025-02")
    owner.own(f"{REPLACING} DELETE FROM pages WHERE id = 1")
    owner.ok("convert", "views", "--discard", "n")
    refused = owner.tiering("untier", "views")
    assert refused.code
    assert "views_page_fkey" in refused.out + refused.err
    owner.assert_same_answer("views")
    owner.own("INSERT INTO pages VALUES (1)")
    owner.ok("untier", "views")
    owner.assert_all_in_place("views")


@slow
@pytest.mark.parametrize("kind", ["timestamp", "bigint"])
def test_a_saved_plan_undo_and_erasure(owner, kind):
    owner.create(kind, **UNTIL_JANUARY)
    owner.ok("install")
    assert " to-cold " in owner.ok("plan", "--at", NOW, "--out", owner.directory / "plan.json").out
    owner.ok("plan", "--apply", owner.directory / "plan.json", "--at", NOW)
    assert owner.sql("SELECT DISTINCT tier FROM tiering.unit") == [("cold",)]
    [(name,)] = owner.sql(
        "SELECT 'views/' || to_char(min(begin_at) AT TIME ZONE 'UTC', 'YYYY-MM-DD') FROM tiering.unit"
    )
    owner.ok("undo", name, "--reason", "test", "--at", NOW)
    owner.ok("erase", "--user", "visitor-number-1", "--reason", "asked", "--at", NOW)
    owner.twin("DELETE FROM views WHERE who = 'visitor-number-1'")
    owner.assert_same_answer("views")
    owner.ok("reconcile")
    owner.ok("fsck", "--at", NOW, "--deep")


@slow
def test_partitions_that_can_never_move_are_reported_and_read(owner):
    owner.create()
    owner.add_partition("2024-06", "PARTITION BY HASH (id)")
    owner.own("""CREATE TABLE leaf PARTITION OF "P2024-06" FOR VALUES WITH (MODULUS 1, REMAINDER 0);
                 CREATE TABLE oldest PARTITION OF views FOR VALUES FROM (MINVALUE) TO ('2020-01-01');
                 CREATE VIEW january AS TABLE "P2025-01";""")
    owner.both("INSERT INTO views (at) VALUES ('2024-06-10'), ('2019-01-01')")
    owner.ok("install")
    for command in (("doctor",), ("plan", "--at", NOW)):
        said = owner.tiering(*command, "--json").out
        assert all(cause in said for cause in ("partitions of its own", "MINVALUE", "views read it directly"))
    assert "views read it directly" in owner.run("views", "warm-to-cold").err
    assert owner.partitions() == ["P2024-06", "P2025-01", "P2026-06", "leaf", "oldest", "others"]
    owner.assert_same_answer("views")


@slow
def test_a_wrong_name_or_time_is_refused(owner):
    owner.create("bigint", months=())
    for entry, remedy in (
        ("table: shop.Views", "Did you mean Shop.views?"),
        ("table: Shop.views", "time_format"),
        ("table: Shop.views, time_format: epoch_seconds", "epoch_millis"),
        ("table: Shop.views, time_format: epoch_micros", "epoch_millis"),
    ):
        owner.set_policy(f"{entry}, key: [id]")
        assert remedy in owner.tiering("install").err


@slow
def test_a_writer_passes_while_a_lock_is_sought_behind_a_long_transaction(owner):
    owner.create()
    url = owner.setting("hot_pg_url")
    with (
        closing(psycopg2.connect(url)) as ours,
        ThreadPoolExecutor(1) as pool,
        owner.uncommitted("TABLE pages") as first,
    ):
        is_polling = f"SELECT query ~ 'pg_locks' FROM pg_stat_activity WHERE pid = {ours.get_backend_pid()}"
        locking = pool.submit(locks.lock_briefly, ours, "Shop.views", "Shop.pages")
        while not locking.done() and owner.sql(is_polling) != [(True,)]:
            pass
        with owner.uncommitted("TABLE pages"):  # it is not among the awaited, so the lock is requested behind it
            first.commit()
            while not locking.done():
                owner.own("SET lock_timeout = '1min'; LOCK views IN ROW EXCLUSIVE MODE")
        assert isinstance(locking.exception(), errors.CommitConflict)


@slow
def test_a_collection_keeps_its_name_and_lends_its_indexes(fresh_settings, tmp_path):
    owner = PartitionedInstallation.configured(fresh_settings, tmp_path)
    acknowledged = 'acknowledge: ["unique:who_1", "ttl:gone_1"]'
    owner.set_policy(f"collection: pageViews, key: [_id], fields: {{who: text}}, subject: who, {acknowledged}")
    with MongoClient(owner.setting("hot_mongo_url")) as client:
        database = client.get_default_database()
        database.pageViews.create_index("who", unique=True, collation={"locale": "de"})
        database.pageViews.create_index("gone", expireAfterSeconds=0)
        database.pageViews.create_index([("title", "text")])
        times = [datetime(year, 6, 1, tzinfo=UTC) for year in (2024, 2025, 2026)]
        database.pageViews.insert_many({"at": at, "who": f"visitor-of-{at.year}"} for at in times)
        owner.ok("install")
        owner.ok("run", "to-cold", "--at", NOW)
        indexes = database.warm_views.index_information()
        assert indexes.keys() == {*database.pageViews.index_information(), "tiering_collection"}
        assert not any({"unique", "expireAfterSeconds"} & index.keys() for index in indexes.values())
        assert owner.sql("SELECT tier FROM tiering.unit") == [("cold",)] * 2
        owner.ok("erase", "--user", "visitor-of-2026", "--reason", "asked", "--at", NOW)
        assert database.pageViews.count_documents({}) == 0
        assert owner.query("SELECT count(*) FROM views") == [(2,)]

"""A query of a history view gives the twin's rows, and the service reads only what can match."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psycopg2
import pytest

from tests.lake_service.slices import BEGIN, POLICY, SlicedTable
from tests.support.servers.faulty_proxy import Fault, FaultyProxy
from tests.support.setups.installation import NOW
from tests.support.setups.shop import REPLACING
from tests.support.wait import wait_until
from tiering.context import open_current_stores
from tiering.query.api import query

DAY_ROWS = 400
FIRST_ID = 7_000_001
HOT_ID = 7_009_000
UID = "rpad(lpad(to_hex({} * 1000000::bigint), 8, '0'), 32, 'a')::uuid"


class DailyTable(SlicedTable):
    @classmethod
    def create(cls, settings, directory, days):
        """Make some days of 2025 cold. All columns of the key increase with the time."""
        site = cls.configured(settings, directory)
        site.settings = settings.model_copy(update={"policies": directory / "deployments" / "policies.yaml"})
        site.settings.policies.write_text(
            POLICY.replace("[id], unit: 1mo", "[id, code, uid, mail], unit: 1d, subject: code")
        )
        site.sql(
            f"""CREATE EXTENSION postgres_fdw; CREATE EXTENSION citext;
            CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
            CREATE TABLE t (id bigint, at timestamptz NOT NULL, code varchar(20), uid uuid, mail citext,
                            name text COLLATE caseless, dev int, PRIMARY KEY (id, code, uid, mail));
            CREATE INDEX ON t (at);
            INSERT INTO t SELECT {FIRST_ID} + n, timestamptz '{BEGIN}' + n % {DAY_ROWS} * interval '1 minute'
                                                 + (ARRAY{days})[1 + n / {DAY_ROWS}] * interval '24 hours',
                'user' || 1000 + n, {UID.format("n")}, 'm' || n, 'n' || n, n % 200
            FROM generate_series(0, {len(days) * DAY_ROWS - 1}) n;
            INSERT INTO t SELECT {HOT_ID} + n, '{NOW}', 'z', md5('')::uuid, 'z' FROM generate_series(0, 199) n;
            CREATE TABLE twin AS TABLE t"""
        )
        site.ok("install", "--at", NOW)
        site.move("t", "warm-to-cold")
        site.sql("VACUUM ANALYZE t")
        return site

    def create_slice(self):
        """These tests read the views themselves."""

    def measure(self, service, statement, counters=("files", "rows")):
        """Compare a statement on `<t>` with the twin, and return what it adds to the service's counters."""
        before = service.counts.copy()
        rows = self.sql(statement.replace("<t>", "history.t"))
        assert sorted(rows, key=str) == sorted(self.sql(statement.replace("<t>", "twin")), key=str), statement
        return tuple(service.counts[name] - before[name] for name in counters)

    def count_with_duckdb(self, where):
        """Return the matching rows, and the files that `tiering query` reads for them."""
        places = {}
        with self.entered(), open_current_stores() as stores:
            rows = query(stores, f"SELECT id FROM t WHERE {where}", progress=places.__setitem__)
        return rows.num_rows, places["cold files"]


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    """Two slices of three files."""
    return DailyTable.create(module_settings, tmp_path_factory.mktemp("daily"), [28, 29, 30, 31, 32, 33])


def test_only_the_files_that_can_match_are_read(site):
    files_and_rows = {
        f"id = {HOT_ID}": (0, 0),
        f"id = {FIRST_ID}": (1, 1),
        f"id IN ({FIRST_ID + 399}, {FIRST_ID + 800}, {FIRST_ID + 2399}, NULL)": (3, 3),
        f"id = (SELECT {FIRST_ID + 400})": (1, 1),
        f"id = ANY (ARRAY(SELECT {FIRST_ID} + generate_series(1, 150)))": (1, 150),
        f"{FIRST_ID + 2390} < id": (1, 9),
        "code IN ('user1005', 'a,\"b')": (1, 1),
        f"uid = {UID.format(2300)}": (1, 1),
        "at >= '2025-01-30 08:00+08' AND at < '2025-01-31Z'": (1, 400),
        "at IN ('2025-01-29 00:05Z', '2025-01-31Z')": (2, 2),
        "dev = 5 AND id % 2 = 0": (6, 12),
        "mail = 'M5'": (6, 2400),
        "name = 'N5'": (6, 2400),
        "code = 'USER1005' COLLATE caseless": (6, 2400),
        "code = 'user1005 '::char(9)": (1, 1),
        "code = ANY (ARRAY['user1005', 'a']::char(9)[])": (6, 2400),
        f"id = {FIRST_ID} OR dev = 7": (6, 2400),
        f"id NOT IN ({FIRST_ID}, 5) AND at < 'infinity'": (6, 2400),
    }
    with site.served() as service:
        assert {
            where: site.measure(service, f"SELECT * FROM <t> WHERE {where}") for where in files_and_rows
        } == files_and_rows
        assert site.measure(service, "SELECT at FROM <t> ORDER BY at DESC LIMIT 3", ["scans"]) == (1,)


def test_a_hot_key_needs_no_service(site):
    with site.served() as service:
        assert site.measure(service, f"SELECT * FROM <t> WHERE id IN ({HOT_ID}, 5)", ["connections"]) == (0,)


@pytest.mark.slow
def test_each_use_of_the_view_and_each_rescan_has_its_own_hints(site):
    ids = f"unnest(ARRAY[{FIRST_ID}, NULL, {FIRST_ID + 2000}, {FIRST_ID + 1}]) n"
    with site.served() as service:
        assert site.measure(service, f"SELECT (SELECT code FROM <t> WHERE id = n) FROM {ids}") == (3, 3)
        for statement in (
            f"SELECT * FROM {ids}, LATERAL (SELECT min(at), max(at) FROM <t> WHERE id = n) times",
            f"SELECT * FROM {ids}, LATERAL (SELECT at FROM <t> WHERE id <= n ORDER BY at DESC LIMIT 2) newest",
            "SELECT (SELECT code FROM <t> WHERE id = a.id AND dev <> 6) FROM <t> a WHERE dev IN (5, 6) AND id % 3 = 0",
            "WITH w AS NOT MATERIALIZED (TABLE <t>) SELECT a.id, b.id FROM w a, w b WHERE a.dev = 1 AND b.dev = 2",
            f"SELECT (SELECT min(id) || max(at)::text FROM <t> WHERE n > 0) FROM {ids}",
            "SELECT id FROM <t> WHERE dev = 3 FOR UPDATE",
            f"SELECT count(*) FROM <t> WHERE id IN {tuple(range(FIRST_ID, FIRST_ID + 70_000, 2))}",
        ):
            site.measure(service, statement)


@pytest.mark.slow
def test_the_key_and_the_time_are_sent_only_if_they_are_needed(site):
    def bytes_per_row(statement):
        with site.served() as service, closing(FaultyProxy(f"//{service.address}")) as proxy:
            site.sql(f"ALTER SERVER tiering_lake OPTIONS (SET port '{proxy.url.rpartition(':')[2]}')")
            with proxy.fault(Fault("down", after_bytes=1 << 30)):
                [row_count] = site.measure(service, statement, ["rows"])
                return proxy._passed["down"] // row_count

    nulls = 7 + 5 * 4  # a message's header, and a length for each of the key's columns
    assert bytes_per_row("SELECT count(*) FROM <t>") == nulls
    assert bytes_per_row("SELECT count(*) FROM <t> WHERE id % 2 = 0") == nulls + len(str(FIRST_ID))


@pytest.mark.slow
def test_a_hint_that_cannot_be_used_is_ignored(site):
    with site.served() as service:
        site.measure(service, f"SELECT * FROM <t> WHERE id = {FIRST_ID} + ((SELECT 5) = ANY ('{{5}}'))::int")


@pytest.mark.slow
@pytest.mark.parametrize("outer_rows", [3, 30])
@pytest.mark.parametrize("has_hash_join", [True, False])
def test_a_join_reads_the_lake_once(site, outer_rows, has_hash_join):
    statement = f"""SET enable_hashjoin = {has_hash_join};
        CREATE TEMP TABLE pick AS SELECT {FIRST_ID} + n AS id, n FROM generate_series(0, 199) n; ANALYZE pick;
        SELECT code FROM pick JOIN <t> USING (id) WHERE n / {outer_rows} = 0"""
    with site.served() as service:
        assert site.measure(service, statement) == (6, 2400)


@pytest.mark.slow
def test_the_planner_knows_the_row_counts_also_after_analyze(site):
    true_counts = {"true": 2600, "dev = 5": 12, "at < '2025-01-30Z'": 400}
    if site.sql("SELECT current_setting('server_version_num')::int < 180000") == [(True,)]:
        true_counts = {"true": 2600 + 2 * 1200}  # the two empty partitions count as slices
    with site.served():
        site.sql("ANALYZE hot.t_sealed, warm.t")
        for _ in range(2):
            for where, row_count in true_counts.items():
                [([plan],)] = site.sql(f"EXPLAIN (FORMAT json) SELECT * FROM history.t WHERE {where}")
                assert plan["Plan"]["Plan Rows"] == pytest.approx(row_count, rel=0.1, abs=20), where
            site.sql("ANALYZE")


@pytest.mark.slow
def test_tiering_query_skips_the_same_files(site):
    [(uid,)] = site.sql(f"SELECT upper({UID.format(2300)}::text)")
    assert site.count_with_duckdb(f"id IN ({FIRST_ID}, {FIRST_ID + 2399}, {HOT_ID})") == (3, 2)
    assert site.count_with_duckdb("code = 'user1400'") == site.count_with_duckdb(f"uid = '{uid}'") == (1, 1)
    assert site.count_with_duckdb("mail = 'm5'") == site.count_with_duckdb("code = 'USER1400' COLLATE NOCASE") == (1, 6)


@pytest.mark.slow
def test_ranges_follow_the_files_and_forget_an_erased_key(fresh_settings, tmp_path):
    site = DailyTable.create(fresh_settings, tmp_path, [0, 1])
    lookup = "SELECT * FROM <t> WHERE id = {}".format
    recorded = """SELECT concat(ARRAY(SELECT u FROM tiering.unit u), ARRAY(SELECT details FROM tiering.move),
                                ARRAY(SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE contype = 'c'))"""
    with site.served() as service:
        for table in ("t", "twin"):
            site.sql(f"INSERT INTO {table} VALUES (-987654321, '{BEGIN}', 'alice', md5('a')::uuid, 'a')")
        site.sql(f"{REPLACING} INSERT INTO t SELECT * FROM twin WHERE id = {FIRST_ID}")
        site.measure(service, "SELECT count(*) FROM <t>")  # needs the keys, to hide the replaced row
        site.move("t", "merge")
        assert site.measure(service, lookup(-987654321)) == (1, 1)
        site.sql(f"UPDATE tiering.unit SET fingerprint = fingerprint - 'key_ranges' WHERE begin_at = '{BEGIN}'")
        assert site.measure(service, lookup(FIRST_ID)) == (1, 1)  # as for a file of an earlier release
        assert site.measure(service, lookup(HOT_ID)) == (1, 0)
        site.ok("compact")
        assert site.measure(service, lookup(HOT_ID)) == (0, 0)

        assert "alice" in site.sql(recorded)[0][0]
        site.ok("erase", "--user", "alice", "--reason", "a test")
        site.sql("DELETE FROM twin WHERE code = 'alice'")
        [(text,)] = site.sql(recorded)
        assert [key for key in ("alice", "987654321") if key in text] == []
        assert site.measure(service, lookup(-987654321), ["connections"]) == (0,)

        site.sql("ALTER TABLE t ALTER id TYPE bigint USING id * 2; UPDATE twin SET id = id * 2")
        site.tiering("install", "--at", NOW)
        site.refusal(f"SELECT * FROM history.t WHERE id = {2 * FIRST_ID}")
        site.ok("convert", "t", "--set", "id = id * 2")
        assert site.measure(service, lookup(2 * FIRST_ID)) == (1, 1)


@pytest.mark.slow
def test_open_cursors_hold_no_place(site):
    with site.served(readers=2, linger_seconds=0.01, wait_seconds=20) as service, ExitStack() as sessions:
        cursors = [sessions.enter_context(site.session()) for _ in range(3)]
        for cursor in cursors:
            cursor.execute("BEGIN; DECLARE c CURSOR FOR SELECT id FROM history.t WHERE at < '2026-01-01Z'; FETCH c")
        site.measure(service, "SELECT count(*) FROM <t>")
        cursors[0].execute("FETCH ALL c")
        assert cursors[0].rowcount == 2399


@pytest.mark.slow
def test_one_role_cannot_take_every_place(site):
    # The condition waits for the lock while the first slice is partly read.
    stalled = "SELECT count(*) FROM history.t WHERE at < '2026-01-01Z' AND pg_advisory_lock_shared(dev) IS NOT NULL"
    with site.served(readers=2, wait_seconds=0) as service, ThreadPoolExecutor(1) as pool, site.session() as blocker:
        blocker.execute("SELECT pg_advisory_lock(0)")
        pool.submit(site.sql, stalled)
        wait_until(lambda: service.counts["rows"])
        assert site.refusal("SELECT count(*) FROM history.t").startswith("53300")
        site.measure(service, "SET ROLE pg_read_all_data; SELECT count(*) FROM <t>")


@pytest.mark.slow
def test_a_cancel_is_answered_while_the_object_store_hangs(site):
    is_hanging = threading.Event()
    is_over = threading.Event()

    def hang():
        is_hanging.set()
        is_over.wait()

    with (
        closing(FaultyProxy(site.settings.s3_url)) as proxy,
        site.served(site.settings.model_copy(update={"s3_url": proxy.url})) as service,
        site.session() as cursor,
        ThreadPoolExecutor(1) as pool,
        ExitStack() as cleanup,
    ):
        cleanup.callback(is_over.set)
        proxy.before[b".parquet"] = hang
        reading = pool.submit(cursor.execute, "SELECT count(*) FROM history.t")
        wait_until(is_hanging.is_set)
        proxy.held_up[b".parquet"] = 60  # its retries too
        site.sql("SELECT pg_cancel_backend(%s)", [cursor.connection.info.backend_pid])
        assert isinstance(reading.exception(), psycopg2.errors.QueryCanceled)
        assert service.counts["errors"] == 1  # without this answer, postgres_fdw gives up after 30 seconds
        proxy.held_up.clear()
        cursor.execute("SELECT count(*) FROM history.t")
        assert (cursor.fetchone(), service.counts["connections"]) == ((2600,), 1)


@pytest.mark.slow
def test_only_the_log_names_the_store_that_failed(site):
    with (
        closing(FaultyProxy(site.settings.s3_url)) as proxy,
        site.served(site.settings.model_copy(update={"s3_url": proxy.url})) as service,
        proxy.fault(Fault()),
    ):
        refusal = site.refusal("SELECT count(*) FROM history.t")
    assert refusal.startswith("58000")
    assert [part for part in ("127.0.0.1", ".parquet", site.settings.lake_bucket) if part in refusal] == []
    assert ".parquet" in service.log[-1]

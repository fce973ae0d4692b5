"""`tiering query --engine postgres`, compared with a database that is never tiered."""

from collections import Counter
from contextlib import closing

import pyarrow.parquet as pq
import pytest

from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.reporting import DASHBOARD, TPCH, ReportingInstallation
from tiering.context import open_current_stores
from tiering.query.postgres.api import query
from tiering.query.postgres.loading import QueryOptions

slow = pytest.mark.slow


@pytest.fixture
def events(fresh_settings, tmp_path):
    with ReportingInstallation.open(fresh_settings, tmp_path, DASHBOARD) as site:
        yield site


def read(site, statement, progress=lambda *_: None):
    with site.entered(), open_current_stores() as stores:
        result = query(stores, statement, QueryOptions(NOW, pytest.fail, progress))
    return list(zip(*(column.to_pylist() for column in result.columns), strict=True))


def count_loads(site, statement):
    """Require the twin's answer, and return how many lake files were read and how many rows were loaded."""
    counts = Counter()
    assert read(site, statement, lambda place, count: counts.update({place: count})) == site.twin(statement), statement
    return counts["cold files"], counts["temporary table"]


def run(site, statement, *options):
    return site.tiering("query", statement, "--engine", "postgres", *options)


def test_the_command_gives_postgresqls_answer(site):
    site.add_bars(days_ago(0), 7)
    ran = run(site, "SELECT count(*) / 2 AS half FROM market_bars WHERE symbol ~ '^S'; -- a comment", "--json")
    engine = {"engine": "postgres", "engine_reason": "this engine was chosen"}
    assert ran.json == {"columns": ["half"], "rows": [[3]], "row_count": 1, **engine}
    assert run(site, "SELECT count(*) FROM hot.market_bars_late").code == 2


@slow
def test_tpch_equals_the_twin(fresh_two_database_settings, tmp_path):
    with ReportingInstallation.open(fresh_two_database_settings, tmp_path, TPCH) as site:
        comparison = site.compare(TPCH.queries(), lambda statement: read(site, statement))
        assert len(comparison.equal) == 22, str(comparison)
        count_loads(site, "SELECT * FROM lineitem WHERE l_orderkey = 3 ORDER BY l_linenumber")
        assert read(site, "SELECT count(*) FROM lineitem WHERE orders_o_orderdate < '1993-01-01'") == site.twin(
            "SELECT count(*) FROM lineitem JOIN orders ON o_orderkey = l_orderkey WHERE o_orderdate < '1993-01-01'"
        )
        too_large = run(site, "SELECT max(l_comment) FROM lineitem", "--max-temp-mb", 1)
        assert (too_large.code, "more than 1 MB" in too_large.err) == (1, True)


@slow
def test_the_dashboard_equals_the_twin(events):
    comparison = events.compare(DASHBOARD.queries(), lambda statement: read(events, statement))
    assert (len(comparison.equal), list(comparison.failed)) == (27, ["qualified_name"]), str(comparison)


@slow
def test_only_the_rows_that_a_statement_can_reach_are_loaded(events):
    events.both("INSERT INTO events (id, created_at, user_id, amount) VALUES (0, 'infinity', 1, 'NaN')")
    expected_loads = {
        "created_at < '2025-07-01' AND id > 0": (1, 120),
        "created_at >= date '2026-03-31' + 1": (0, 835),
        "created_at > now() + interval '500 years'": (0, 1),
        "created_at < 'infinity'": (2, 4001),
        "id IN (5, 3999) AND city <> 'a AND (b'": (1, 2),
        "city = 'x'') AND (id = 5'": (2, 0),
        "uid = md5('5')::uuid": (2, 1),
        "id = 5 OR qty = 1": (2, 4001),
        "city < 'c'": (2, 4001),
        "id = (SELECT max(id) FROM users)": (2, 4001),
        "id = 5 AND EXISTS (SELECT FROM events WHERE id = 7)": (1, 2),
        "id = 5 AND (SELECT count(*) FROM events) > 4000": (2, 4001),
        "false": (0, 0),
    }
    select = "SELECT id, md5(e::text) FROM events e WHERE {} ORDER BY id"
    assert {where: count_loads(events, select.format(where)) for where in expected_loads} == expected_loads


INDIRECT_READERS = """
CREATE VIEW sales AS SELECT * FROM events;
CREATE FUNCTION counted() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT count(*) FROM events); END';
CREATE FUNCTION folded() RETURNS bigint IMMUTABLE LANGUAGE sql AS 'SELECT count(*) FROM events';
CREATE FUNCTION first_time() RETURNS timestamptz STABLE LANGUAGE sql SET search_path = public
    AS 'SELECT min(created_at) FROM events';
CREATE FUNCTION caught(OUT n bigint) LANGUAGE plpgsql
    AS 'BEGIN n := counted(); RAISE division_by_zero; EXCEPTION WHEN division_by_zero THEN END';
"""


def assert_indirect_reads_fail(site):
    site.sql(INDIRECT_READERS)
    values = [f"(SELECT count(*) FROM {name})" for name in ("sales", "live.events")]
    values += ["counted()", "folded()", "caught()", "query_to_xml('TABLE events', true, true, '')"]
    values += ["table_to_xml('events', true, true, '')"]
    statements = [f"SELECT {value} FROM events WHERE id = 5" for value in values]
    for statement in (*statements, "SELECT id FROM events WHERE created_at <= first_time()"):
        ran = run(site, statement)
        assert (ran.code, "public.events" in ran.err) == (2, True), (statement, ran)


@slow
def test_a_statement_neither_gets_a_short_answer_nor_writes(events):
    assert_indirect_reads_fail(events)
    events.sql("CREATE SEQUENCE numbers")
    for statement in (
        "",
        "SELECT ctid FROM events",
        "DELETE FROM events RETURNING id",
        "WITH gone AS (DELETE FROM users RETURNING id) TABLE gone",
        "SELECT 1; COMMIT; DELETE FROM users",
        "SELECT 1 AS c0) a; DELETE FROM users; COMMIT; SELECT * FROM (SELECT 1",
        "SELECT nextval('numbers')",
        "SELECT * INTO copied FROM users",
    ):
        assert run(events, statement).code == 2, statement
    assert events.sql("SELECT count(*), nextval('numbers') FROM users") == [(500, 1)]


@slow
def test_tiered_and_untiered_tables_have_one_snapshot(events):
    statement = "SELECT (SELECT count(*) FROM events), (SELECT count(*) FROM users)"

    def write(place, count):
        events.sql("""INSERT INTO users VALUES (0);
                      INSERT INTO events (id, created_at, user_id) SELECT max(id) + 1, now(), 0 FROM events""")

    assert read(events, statement, write) == events.twin(statement)


@slow
def test_results_keep_their_values_in_every_format(site, tmp_path):
    values = {
        "true": ("bool", True),
        "NULL::numeric": ("decimal128(38, 0)", None),
        "-1.50": ("decimal128(38, 2)", "-1.50"),
        "'NaN'::numeric": ("string", "NaN"),
        "1e40": ("string", "1" + "0" * 40),
        "date '0044-03-15 BC'": ("string", "0044-03-15 BC"),
        "timestamp 'infinity'": ("string", "infinity"),
        "date '2026-01-02'": ("date32[day]", "2026-01-02"),
        "ROW(1, 'a')": ("string", "(1,a)"),
        "ARRAY[1, NULL]": ("string", "{1,NULL}"),
        "'50%;'": ("string", "50%;"),
    }
    statement = "SELECT " + ", ".join(f"{value} AS c{number}" for number, value in enumerate(values))
    assert run(site, statement, "--json").json["rows"] == [[value for _, value in values.values()]]
    for suffix in ("csv", "tsv.gz", "json", "jsonl", "xlsx", "parquet"):
        assert run(site, statement, "--out", tmp_path / f"out.{suffix}").code == 0, suffix
    assert list(map(str, pq.read_schema(tmp_path / "out.parquet").types)) == [kind for kind, _ in values.values()]
    assert run(site, f"{statement} WHERE false").code == 0
    assert read(site, r"SELECT '\x00'::bytea, ''::bytea, '-infinity'::real") == [(b"\0", b"", float("-inf"))]


@slow
def test_the_live_views_are_used_while_the_lake_service_answers(fresh_settings, tmp_path):
    service = SiteLakeService()
    count = "SELECT count(*) FROM events"
    settings = service.configure(fresh_settings)
    with ReportingInstallation.open(settings, tmp_path, DASHBOARD, dataset_keys="cold_rows: read") as site:
        assert count_loads(site, count) == (2, 4000)
        with closing(service):
            service.start(site)
            site.sql(f"ALTER DATABASE {site.sql('SELECT current_database()')[0][0]} SET tiering.cold_rows = omit")
            assert count_loads(site, count) == (0, 0)
            comparison = site.compare(DASHBOARD.queries(), lambda statement: read(site, statement))
            assert (len(comparison.equal), list(comparison.failed)) == (27, ["qualified_name"]), str(comparison)
            assert_indirect_reads_fail(site)
            site.both("ALTER TABLE events ADD stars integer DEFAULT 3")
            assert count_loads(site, "SELECT sum(stars) FROM events") == (2, 4000)

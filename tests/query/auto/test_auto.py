"""Which engine `auto` chooses, and the statements that release 0.8.0 answered wrongly or refused."""

import json

import pyarrow.parquet as pq
import pytest

from tests.query.auto.statements import IN_DUCKDB, IN_POSTGRES, WITH_A_LAST_STEP
from tiering.model.choices import QueryEngine
from tiering.query.plan.syntax import BadQuery

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("statement", [*IN_POSTGRES, *IN_DUCKDB, *WITH_A_LAST_STEP])
def test_the_result_is_the_plain_tables(site, statement):
    answer = site.assert_as_twin(statement, "Europe/Berlin")
    assert answer.engine == (QueryEngine.POSTGRES if statement in IN_POSTGRES else QueryEngine.DUCKDB), answer.reason
    assert ("to PostgreSQL" in answer.reason) == (statement in WITH_A_LAST_STEP), answer.reason
    other = site.ask(statement.replace("public.", ""), "Europe/Berlin", QueryEngine.POSTGRES)
    assert answer.rows.schema == other.rows.schema


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT id, price, due FROM special ORDER BY id",
        "SELECT id FROM special WHERE price > 3 ORDER BY id",
        "SELECT id FROM special WHERE due > '2025-01-01' ORDER BY id",
        "SELECT id FROM special WHERE due < '2025-01-01' AND created_at < '2026-01-01' ORDER BY id",
        "SELECT count(price), count(due), max(price), sum(price) FROM special",
        "SELECT count(*) FROM special WHERE price IS NULL",
        "SELECT count(price), '_exact' FROM special",
        "SELECT extract(year FROM due) FROM special WHERE id = 2",
        "SELECT due FROM special WHERE id = 2",
        "SELECT due::timestamp FROM special WHERE id = 2",
    ],
)
def test_a_value_that_duckdb_cannot_hold_is_left_to_postgresql(site, statement):
    answer = site.ask(statement)
    assert (answer.engine, site.last_warnings) == (QueryEngine.POSTGRES, [])
    texts = f"SELECT r::text FROM ({statement}) r"
    assert answer.rows.equals(site.ask(statement, engine=QueryEngine.POSTGRES).rows)
    site.assert_as_twin(texts)


@pytest.mark.parametrize(
    "zone", ["GMT-8", "GMT+05:30", "UTC+8", "CET", "America/Vancouver", "America/Winnipeg", "Africa/Casablanca"]
)
def test_dates_follow_postgresqls_rules_for_a_zone(site, zone):
    times = "created_at + interval '4800 hours 30 minutes'"  # up to December 2026, when several zones changed
    site.assert_as_twin(f"SELECT id, ({times})::date, extract(hour FROM {times}) FROM mixed ORDER BY id", zone)
    site.assert_as_twin(f"SELECT id, ({times}) AT TIME ZONE '{zone}' FROM mixed ORDER BY id")


def test_postgresqls_errors_are_raised(site):
    for expression, cause in (
        ("1 / (id - 5)", "division by zero"),
        ("id * 2147483647", "integer out of range"),
        ("id = 'x'", "invalid input syntax"),
        ("(SELECT id FROM labels)", "more than one row"),
        ("nothing", 'column "nothing" does not exist'),
    ):
        with pytest.raises(BadQuery, match=cause):
            site.ask(f"SELECT {expression} FROM mixed")
    site.assert_as_twin("SELECT CASE WHEN id < 0 THEN 1 / (id - id) END FROM mixed")


def test_a_function_with_side_effects_is_never_called(site):
    site.sql("""CREATE SEQUENCE calls; CREATE VIEW locking AS SELECT pg_try_advisory_lock(120) AS is_locked;
                CREATE FUNCTION note_call(int) RETURNS bigint LANGUAGE sql AS 'SELECT nextval(''calls'')';
                CREATE DOMAIN noted AS int CHECK (note_call(VALUE) > 0); CREATE DOMAIN also_noted AS noted""")
    for statement in (
        "SELECT note_call(id) FROM mixed",
        "SELECT is_locked FROM locking",
        "SELECT id::also_noted FROM mixed",
        "SELECT pg_terminate_backend(0)",
        "SELECT * FROM pg_sleep(3600)",
        "EXPLAIN ANALYZE SELECT set_config('work_mem', '1MB', false)",
    ):
        with pytest.raises(BadQuery, match="side effects"):
            site.ask(statement)
    assert site.sql("SELECT is_called FROM calls") == [(False,)]
    assert site.ask("SELECT count(*) FROM mixed WHERE random() < 2").rows.to_pylist() == [{"count": 240}]


def test_a_statement_that_only_duckdb_understands_needs_that_engine(site):
    for statement, rows in {
        "SELECT strftime(max(created_at), '%Y') FROM mixed": [("2026",)],
        "SELECT id / 2, s._exact FROM special s WHERE id = 5": [(2.5, None)],
    }.items():
        with pytest.raises(BadQuery, match="--engine duckdb"):
            site.ask(statement)
        site.ask(statement, engine=QueryEngine.DUCKDB)
        assert (site.last_rows, site.last_warnings) == (rows, [])
    site.ask("SHOW TABLES")
    assert (site.last_rows, site.last_warnings) == ([("mixed",), ("special",)], [])


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT a_int4, count(*), sum(a_numeric) FROM mixed WHERE created_at >= '2025-11-01' AND id > 5 GROUP BY 1",
        "SELECT id FROM mixed WHERE created_at::date = '2025-05-02' AND a_text IN ('a', 'b')",
        "SELECT id FROM mixed WHERE date_trunc('month', created_at) = '2025-05-01' AND a_numeric > 1",
        "SELECT id FROM mixed ORDER BY created_at DESC LIMIT 3",
        "SELECT max(created_at) FROM mixed",
        "SELECT a_int8 FROM mixed WHERE id IN (7, 9) AND short IN ('a', 'b')",
        "SELECT id FROM labels WHERE id > 3 AND EXISTS (SELECT * FROM mixed WHERE mixed.id = labels.id)",
    ],
)
@pytest.mark.parametrize("zone", ["UTC", "Asia/Shanghai"])
def test_as_much_is_pushed_down_as_with_duckdb(site, statement, zone):
    def describe(engine):
        site.ask(f"EXPLAIN {statement}", zone, engine)
        lines = [line for (line,) in site.last_rows]
        assert lines[-1].startswith("Run in DuckDB")
        # Without their values, because the margins around a date may differ.
        return [line.split()[:4] if "Pushed" in line else line for line in lines[:-1]]

    pushed = describe(QueryEngine.AUTO)
    assert pushed == describe(QueryEngine.DUCKDB)
    assert any(line[0] == "Pushed" for line in pushed)


def test_explain_says_why_postgresql_runs_a_statement_and_what_it_fetches(site):
    statement = "SELECT props -> 'a' FROM mixed WHERE created_at >= '2026-02-01'"
    fetched = []
    site.ask(f"EXPLAIN {statement}", progress=lambda *step: fetched.append(step))
    *_, units, engine = [line for (line,) in site.last_rows]
    assert (", 0 of " in units, fetched) == (True, [])
    assert engine.startswith("Run in PostgreSQL: the operator jsonb -> text is not known")
    site.ask(f"EXPLAIN ANALYZE {statement}", progress=lambda *step: fetched.append(step))
    row_count = len(site.ask_twin(statement)[1])
    assert f"rows={row_count} " in site.last_rows[-1][0]
    assert ("temporary table", row_count) in fetched


def test_the_default_engine_is_auto(site, tmp_path):
    answer = site.ok("query", "SELECT max(id) / 2, count(*) FROM mixed", "--json").json
    assert (answer["rows"], "warnings" in answer, answer["engine"]) == ([[119, 240]], False, "duckdb")
    assert json.loads(site.ok("query", IN_POSTGRES[0], "--json").out)["engine"] == "postgres"
    for exported in (
        "SELECT id, id, a_int2 * 2, a_uuid, amount FROM mixed ORDER BY 1",
        "SELECT amount FROM mixed WHERE false",
        "SELECT due FROM special WHERE id = 2",
        IN_POSTGRES[6],
        WITH_A_LAST_STEP[2],
    ):
        site.ok("query", exported, "--out", tmp_path / "rows.parquet")
        file = pq.ParquetFile(tmp_path / "rows.parquet").read()
        expected = site.ask(exported, engine=QueryEngine.POSTGRES).rows
        assert [column.to_pylist() for column in file.columns] == [column.to_pylist() for column in expected]
        assert file.schema.types == expected.schema.types

"""The engines beside an untiered twin: `auto` gives PostgreSQL's answer, and `duckdb` gives DuckDB's."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.setups.reporting import DASHBOARD, TPCH, ReportingInstallation, is_same_value
from tiering.context import load_policies
from tiering.errors import PermanentError
from tiering.model.choices import QueryEngine
from tiering.query import QueryOptions, run_query
from tiering.query.plan.syntax import BadQuery
from tiering.stores.opening import open_stores

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    with ReportingInstallation.open(module_settings, tmp_path_factory.mktemp("site"), DASHBOARD, TPCH) as opened:
        policies = load_policies(opened.directory / "deployments" / "policies.yaml")
        with open_stores(module_settings, policies) as opened.stores:
            yield opened


def run(site, statement, engine=QueryEngine.DUCKDB, **options):
    """Return the rows and the warnings."""
    warnings = []
    result = run_query(site.stores, statement, engine, QueryOptions(None, warnings.append, **options)).rows
    return list(zip(*(column.to_pylist() for column in result.columns), strict=True)), warnings


def test_duckdb_answers_tpch_as_postgresql_does(site):
    assert len(site.compare(TPCH.queries(), lambda statement: run(site, statement)[0]).equal) == 22


def test_auto_answers_every_report_as_postgresql_does(site):
    def read(statement):
        rows, warnings = run(site, statement, QueryEngine.AUTO)
        assert warnings == []
        return rows

    queries = DASHBOARD.queries() | TPCH.queries()
    assert len(site.compare(queries, read).equal) == len(queries)


def count(condition):
    return f"count(*) FILTER (WHERE {condition})"


DIFFERENCES = (  # the expression, and how to get PostgreSQL's result from DuckDB
    ("sum(qty / 2)", "sum(qty // 2)"),
    (count(r"path LIKE '%user\_list%'"), count(r"path LIKE '%user\_list%' ESCAPE '\'")),
    (count("path SIMILAR TO '/api/%'"), count("regexp_full_match(path, '/api/.*')")),
    ("sum(amount)::float", "sum(amount)::float8"),
    ("min(amount * 0.001)::numeric", "min(amount * 0.001)::numeric(38, 10)"),
    (
        "percentile_cont(0.5) WITHIN GROUP (ORDER BY amount) FILTER (WHERE id < 3)",
        "percentile_cont(0.5) WITHIN GROUP (ORDER BY amount::float8) FILTER (WHERE id < 3)",
    ),
    ("max(extract(second FROM created_at))", "max(extract(microseconds FROM created_at)) * 0.000001"),
    ("sum(round(latency))", "sum(round_even(latency, 0))"),
    (count("ratio > 0.1"), count("ratio::float8 > 0.1")),
    ("max(ratio * 3)", "max(ratio::float8 * 3)"),
    ("max(created_at) AT TIME ZONE 'UTC+8'", "max(created_at) AT TIME ZONE 'Etc/GMT+8'"),
    (count("city::varchar(3) = 'Gie'"), count("left(city, 3) = 'Gie'")),
    ("max(country)", "rpad(max(country), 3, ' ')"),
    (count("upper(city) = 'GIEẞEN'"), None),
    ("max(substring(path FROM '1'))", "max(regexp_extract(path, '1'))"),
    (count("(qty, id) > (5, 9)"), count("qty > 5 OR qty = 5 AND id > 9")),
)


@pytest.mark.parametrize(("expression", "remedy"), DIFFERENCES, ids=range(len(DIFFERENCES)))
def test_auto_removes_a_difference(site, expression, remedy):
    statement = f"SELECT {expression} FROM events"
    expected = site.twin(statement)
    rows, warnings = run(site, statement)
    assert not is_same_value(rows, expected)
    rows, warnings = run(site, statement, QueryEngine.AUTO)
    assert (is_same_value(rows, expected), warnings) == (True, []), (rows, expected)
    if remedy:
        assert is_same_value(run(site, f"SELECT {remedy} FROM events")[0], expected)


def test_auto_reads_an_array_that_is_text_to_duckdb(site):
    statement = f"SELECT {count('array_length(tags, 1) IS NULL')} FROM events"
    with pytest.raises(PermanentError, match=r"array_length\(VARCHAR"):
        run(site, statement)
    assert run(site, statement, QueryEngine.AUTO) == (site.twin(statement), [])


SAME = (
    "SELECT count(*) FROM events WHERE path !~ '^/api/'",
    "SELECT count(*), (SELECT count(*) FROM public.events) FROM events WHERE id = 5",
    "SELECT public.users.plan, max(e.qty) FROM public.users, public.events e WHERE users.id = user_id GROUP BY 1",
    "WITH events AS (SELECT * FROM public.events WHERE id < 9) SELECT max(qty), count(*) FROM events WHERE id > 2",
    "WITH events AS (SELECT 1 AS qty), users AS (SELECT 1) SELECT max(qty), count(*) FROM public.events, users",
    "WITH users AS (SELECT * FROM users WHERE id < 9) SELECT count(*) FROM users",
    "SELECT user_id, count(*) FROM public.events WHERE user_id = 7 GROUP BY events.user_id",
    "SELECT count(*), count(plan) FROM events LEFT JOIN users USING (id) WHERE id > 400",
    "SELECT count(*) FROM events AS e (user_id, ts, id) WHERE id = 7",
    "SELECT id + 1 AS id FROM events WHERE id = 3999",
)


@pytest.mark.parametrize("statement", SAME, ids=range(len(SAME)))
def test_an_ordinary_statement_has_the_same_answer_in_duckdb(site, statement):
    rows, warnings = run(site, statement)
    assert is_same_value(sorted(rows), sorted(site.twin(statement)))
    assert not warnings


@pytest.mark.parametrize("name", ["temp.events", "temp.main.events", "query_table('events')"])
def test_a_filter_does_not_reach_another_use_of_its_table(site, name):
    assert run(site, f"SELECT count(*), (SELECT count(*) FROM {name}) FROM events WHERE id = 5")[0] == [(1, 4000)]


def test_refused_sql_has_a_hint_that_works(site):
    for expression, hint, remedy in (
        (count("ok AND props ->> 'plan' = 'a'"), "parentheses", count("ok AND (props ->> 'plan') = 'a'")),
        (count("created_at > '2026-03-01 00:00+08'"), "seconds", count("created_at > '2026-03-01 00:00:00+08'")),
        (count("""props @> '{"plan": "a"}'"""), "->>", count("(props ->> 'plan') = 'a'")),
        ("to_char(max(created_at), 'YYYY-MM')", "strftime", "strftime(max(created_at), '%Y-%m')"),
        (
            "date_bin('7 days', min(created_at), '2026-01-05')",
            "time_bucket",
            "time_bucket(interval '7 days', min(created_at), timestamptz '2026-01-05')",
        ),
    ):
        if hint in ("parentheses", "seconds"):  # DuckDB reads these as PostgreSQL does
            remedy = expression
        else:
            with pytest.raises(BadQuery) as refused:
                run(site, f"SELECT {expression} FROM events")
            assert hint in refused.value.hint
        assert run(site, f"SELECT {remedy} FROM events")[0] == site.twin(f"SELECT {expression} FROM events")


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT id FROM events WHERE created_at > current_date + 36500 - 7",
        "SELECT id FROM events WHERE created_at > CURRENT_TIMESTAMP + 100 * interval '1 year'",
        "SELECT id FROM events WHERE created_at BETWEEN to_timestamp(1781000000) AND to_timestamp(1782000000)",
        "SELECT date_trunc('day', created_at) AS created_at FROM events WHERE created_at > '2026-06-10 12:00'",
        "SELECT plan FROM events JOIN users ON users.id = user_id WHERE created_at > '2026-06-10' AND plan = 'pro'",
        "SELECT id FROM public.events WHERE public.events.created_at > '2026-06-10'",
    ],
)
def test_common_time_filters_are_pushed_down(site, statement):
    fetched = Counter()
    rows, _ = run(site, statement, progress=lambda place, count: fetched.update({place: count}))
    assert sorted(rows) == sorted(site.twin(statement))
    assert (fetched["cold files"], fetched["warm"], fetched["late"] < 100) == (0, 0, True)


def test_explain_reads_rows_only_with_analyze(site):
    statement = "SELECT plan, max(kind) FROM events JOIN users USING (id) WHERE created_at < '2025-06-30' GROUP BY 1"
    fetched = Counter()
    lines, _ = run(site, f"EXPLAIN {statement}", progress=lambda place, count: fetched.update({place: count}))
    assert fetched.total() == 0
    assert any(line.startswith("  Units: 0 of") and " warm, 1 of" in line for (line,) in lines)
    lines, _ = run(site, f"explain analyze {statement}")
    assert any("GROUP_BY (rows=3 " in line for (line,) in lines)
    for refused in ("EXPLAIN ANALYZE DELETE FROM events", "EXPLAIN (FORMAT xml) SELECT 1", "EXPLAIN SELECT nothing"):
        with pytest.raises(BadQuery):
            run(site, refused)

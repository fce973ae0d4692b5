"""How DuckDB is opened: offline, and alike in every environment."""

from __future__ import annotations

import subprocess
import sys

import duckdb
import pytest

from tiering import errors
from tiering.query.plan.undefined import write_domain_checks
from tiering.query.stores.duck import create_probe, duckdb_connection, map_errors, run_select

pytestmark = pytest.mark.slow


def test_no_extension_is_downloaded() -> None:
    with duckdb_connection() as engine:
        query = "SELECT current_setting('autoinstall_known_extensions'), current_setting('autoload_known_extensions')"
        assert engine.execute(query).fetchall() == [(False, False)]


def test_duckdb_has_its_own_meaning() -> None:
    statement = "SELECT 'ab' ~ 'a', sqrt(-1)::text, list_transform([1], lambda x: x + 1)"
    with duckdb_connection() as engine:
        assert engine.execute(statement).fetchall() == duckdb.connect().execute(statement).fetchall()


@pytest.mark.parametrize(
    "call",
    ["sqrt(-1)", "ln(0)", "log(-2)", "log(1, 2)", "log(2, 0)", "log2(0)", "acos(2)", "atanh(-2)", "cot(0)", "gamma(0)"],
)
def test_an_undefined_argument_is_an_error_with_the_domain_checks(call: str) -> None:
    with duckdb_connection() as engine, pytest.raises(duckdb.Error, match=r"undefined|cannot take|zero|range"):
        engine.execute(f"{write_domain_checks()}; SELECT 1 WHERE {call} > 100").fetchall()


def test_functions_keep_their_values_with_the_domain_checks() -> None:
    calls = "sqrt(2.25), sqrt('4'), sqrt(NULL), log(100), log(2, 8), isnan(acos('nan'))"
    with duckdb_connection() as engine:
        engine.execute(write_domain_checks())
        assert engine.execute(f"SELECT {calls}").fetchone() == (1.5, 2, None, 2, 3, True)


@pytest.mark.parametrize(
    "value",
    [
        "InvalidObjectState",
        'a\nConnectionError: {"kind": "timeout"}\nb',
        'a\nConnectionError: {"kind": "x", "cause": "HTTP request for \\q", "hint": ""}\nb',
    ],
)
def test_a_value_in_an_error_is_not_taken_for_a_failed_request(value: str) -> None:
    refusal = pytest.raises(errors.PermanentError, match="Could not convert", check=lambda exc: not exc.hint)
    with duckdb_connection() as engine, refusal, map_errors("query", "SQL"):
        engine.execute("SELECT $1::int", [value])


def test_a_process_that_froze_its_objects_exits_cleanly() -> None:
    script = "import gc; from tiering.query.stores import duck; engine = duck.duckdb_connection(); gc.freeze()"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_probe_notes_only_its_evaluation_and_leaves_the_result_lazy() -> None:
    with duckdb_connection() as engine:
        probe, is_evaluated = create_probe(engine, "probe")
        statement = f"SELECT sum(coalesce(nullif(range, {{}}), {probe('range')})) FROM range(5000)"
        run_select(engine, statement.format(-1)).to_arrow_table()
        assert not is_evaluated()
        # DuckDB evaluates a materialized relation at once, and keeps all its rows in memory.
        relation = engine.sql(statement.format(4000))
        assert relation.type == "QUERY_RELATION"
        relation.fetchall()
        assert is_evaluated()


def test_a_probe_in_a_correlated_subquery_leaves_the_joins_their_conditions() -> None:
    with duckdb_connection() as engine:
        probe, _ = create_probe(engine, "probe")
        engine.execute("CREATE TABLE orders AS SELECT range AS id, nullif(range % 7, 0) AS n FROM range(1000)")
        engine.execute(f"CREATE VIEW items AS SELECT id, coalesce(n, {probe('n')}) AS n FROM orders")
        subquery = "SELECT 1 FROM items other WHERE other.id = items.id AND other.n > 2"
        statement = f"EXPLAIN SELECT count(*) FROM orders, items WHERE orders.id = items.id AND EXISTS ({subquery})"
        ((_, plan),) = engine.execute(statement).fetchall()
        assert "cross" not in plan.lower()

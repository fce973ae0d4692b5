"""How DuckDB is opened: offline, alike in every version, and only with signed extensions."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import duckdb
import pytest
from pydantic import SecretStr

from tests.support.iceberg_reader import require_extension_wheels
from tiering import errors
from tiering.query.stores.duck import _extension_path, create_probe, duckdb_connection, map_errors, run_select
from tiering.stores.objects.s3 import S3Objects

pytestmark = pytest.mark.slow

NOWHERE = S3Objects("http://127.0.0.1:1", "none", SecretStr("key"), SecretStr("secret"), "us-east-1")


def test_no_extension_is_downloaded_and_a_missing_one_is_named() -> None:
    with duckdb_connection(NOWHERE) as engine:
        query = "SELECT current_setting('autoinstall_known_extensions'), current_setting('autoload_known_extensions')"
        assert engine.execute(query).fetchall() == [(False, False)]
        assert engine.filesystem_is_registered("s3") == (_extension_path("httpfs") is None)
    with pytest.raises(errors.SettingsError, match="Install duckdb-extension-spatial=="):
        duckdb_connection(NOWHERE, extensions=["spatial"])


def test_operators_mean_the_same_in_every_version() -> None:
    with duckdb_connection(None) as engine:
        row = engine.execute("SELECT 'ab' ~ 'a', 1 % 0, 1 // 0, list_transform([1], x -> x + 1)").fetchone()
    assert row == (False, None, None, [2])


@pytest.mark.parametrize(
    "call",
    ["sqrt(-1)", "ln(0)", "log(-2)", "log(1, 2)", "log(2, 0)", "log2(0)", "acos(2)", "atanh(-2)", "cot(0)", "gamma(0)"],
)
def test_an_undefined_argument_is_an_error_in_every_version(call: str) -> None:
    with duckdb_connection(None) as engine, pytest.raises(duckdb.Error, match=r"undefined|cannot take|zero|range"):
        engine.execute(f"SELECT 1 WHERE {call} > 100").fetchall()


def test_functions_keep_their_values_in_every_version() -> None:
    calls = "sqrt(2.25), sqrt('4'), sqrt(NULL), log(100), log(2, 8), isnan(acos('nan')), 1 / 0"
    with duckdb_connection(None) as engine:
        assert engine.execute(f"SELECT {calls}").fetchone() == (1.5, 2, None, 2, 3, True, float("inf"))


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
    with duckdb_connection(None) as engine, refusal, map_errors("query", "SQL"):
        engine.execute("SELECT $1::int", [value])


def test_corrupt_extension_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_extension_wheels()
    genuine = _extension_path("avro")
    damaged = tmp_path / "duckdb_extension_avro" / genuine.relative_to(genuine.parents[2])
    damaged.parent.mkdir(parents=True)
    shutil.copyfile(genuine, damaged)
    (tmp_path / "duckdb_extension_avro" / "__init__.py").touch()
    with damaged.open("r+b") as file:
        file.seek(genuine.stat().st_size // 2)
        (byte,) = file.read(1)
        file.seek(-1, 1)
        file.write(bytes([byte ^ 1]))
    with monkeypatch.context() as patched:
        patched.syspath_prepend(tmp_path)
        for _ in range(2):
            with pytest.raises(errors.StoreUnavailable, match="signature"):
                duckdb_connection(NOWHERE, extensions=["avro"])
    for _ in range(2):
        duckdb_connection(NOWHERE, extensions=["httpfs", "avro"]).close()


def test_a_process_that_froze_its_objects_exits_cleanly() -> None:
    script = "import gc; from tiering.query.stores import duck; engine = duck.duckdb_connection(None); gc.freeze()"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_probe_notes_only_its_evaluation_and_leaves_the_result_lazy() -> None:
    with duckdb_connection(None) as engine:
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
    with duckdb_connection(None) as engine:
        probe, _ = create_probe(engine, "probe")
        engine.execute("CREATE TABLE orders AS SELECT range AS id, nullif(range % 7, 0) AS n FROM range(1000)")
        engine.execute(f"CREATE VIEW items AS SELECT id, coalesce(n, {probe('n')}) AS n FROM orders")
        subquery = "SELECT 1 FROM items other WHERE other.id = items.id AND other.n > 2"
        statement = f"EXPLAIN SELECT count(*) FROM orders, items WHERE orders.id = items.id AND EXISTS ({subquery})"
        ((_, plan),) = engine.execute(statement).fetchall()
        assert "cross" not in plan.lower()

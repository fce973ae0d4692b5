"""Startup: a command imports only what it needs, and handles Ctrl-C from its first import on."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from pathlib import Path

import psycopg2
import pytest

from tests.support.commands import AT, Run, environment
from tests.support.setups.few_datasets import write_policy
from tests.support.setups.table_dataset import POLICIES
from tests.support.wait import run_program
from tiering.cli.lifecycle.transitions import shown_name
from tiering.settings import Settings

NEVER = {"prefect", "great_expectations", "pandas", "pyarrow", "pyiceberg", "duckdb", "sqlalchemy", "numpy", "numba"}
NEVER |= {"alembic"}
DRIVERS = {"psycopg2", "pymongo", "botocore", "boto3", "redis", "asyncpg"}
LIGHT = {"cli", "model", "policy", "embedded", "upgrade", "config", "context", "process"}
"""Of the other packages, only the pure `plan` may be imported."""

LISTS_IMPORTS = """
import atexit, sys
sys.argv[0] = "tiering"
atexit.register(lambda: print("imported:", *sorted(sys.modules), file=sys.stderr))
from tiering.cli.main import main
main()
"""


def imported_by(directory: Path, settings: Settings | None, *arguments: str) -> set[str]:
    """Run a command in a new process and return the modules that it imported."""
    variables = environment(settings) if settings else os.environ | {"PYTHONPATH": str(POLICIES.parents[1])}
    done = run_program([sys.executable, "-c", LISTS_IMPORTS, *arguments], directory, variables)
    assert done.returncode == 0, done.stderr
    line = done.stderr.splitlines()[-1]
    assert line.startswith("imported:"), f"printed while Python was shutting down: {done.stderr[-2000:]}"
    return set(line.split()[1:])


def packages(modules: set[str]) -> set[str]:
    return {module.partition(".")[0] for module in modules}


@pytest.mark.parametrize("arguments", ["--help", "plan --help", "query --help", "hold place --help", "policies lint"])
def test_commands_without_a_server_import_no_driver(tmp_path: Path, arguments: str) -> None:
    words = [*arguments.split(), *([str(POLICIES)] if "lint" in arguments else [])]
    found = imported_by(tmp_path, None, *words)
    assert not packages(found) & (NEVER | DRIVERS)
    library = [module.split(".")[1:] for module in found if module.startswith("tiering.")]
    assert not [path for path in library if path[0] not in LIGHT and path[1:2] not in ([], ["plan"])]


def test_help_of_one_command_imports_no_other(tmp_path: Path) -> None:
    found = imported_by(tmp_path, None, "plan", "--help")
    assert "tiering.cli.lifecycle.plan" in found
    assert not found & {
        "tiering.cli.lifecycle.moves",
        "tiering.cli.embedded",
        "tiering.cli.recovery",
        "tiering.cli.startup",
    }


@pytest.mark.slow
def test_read_only_commands_import_no_data_libraries(
    run: Run,
    fresh_settings: Settings,
    tmp_path: Path,
) -> None:
    assert run("install").returncode == 0
    for words in (["plan", "--json"], ["explain", "market_bars", "--json"], ["hold", "list"]):
        found = imported_by(tmp_path, fresh_settings, *words)
        assert packages(found) & NEVER == set(), words
        assert "tiering.lifecycle.api" not in found, words


@pytest.mark.slow
def test_moves_and_queries_import_only_what_they_need(run, fresh_settings, tmp_path):
    assert run("install", "--class", "market_data").returncode == 0
    assert run("seed", "--symbols", "1", "--days", "1", "--class", "market_data", "--at", AT).returncode == 0
    for step in ("hot-to-warm", "warm-to-cold"):
        found = imported_by(tmp_path, fresh_settings, "run", shown_name(step), "--dataset", "market_bars", "--at", AT)
        assert not packages(found) & {"great_expectations", "prefect"}
    assert "pyiceberg.io.pyarrow" in found, "a file was committed"
    found = imported_by(tmp_path, fresh_settings, "query", "SELECT count(*) FROM market_bars")
    assert not found & {"great_expectations", "pandas", "pyiceberg", "sqlalchemy", "pymongo"}
    # This one leaves objects of DuckDB to the garbage collector.
    assert "duckdb" in imported_by(tmp_path, fresh_settings, "query", "SELECT 1/0", "--engine", "duckdb")


@pytest.mark.slow
def test_a_query_gives_the_same_values_without_pandas(run, fresh_settings, tmp_path):
    """Only a process of its own hides pandas, and the other tests of queries run in this one."""
    assert run("install", "--class", "market_data").returncode == 0
    values = "interval '1 month 2 days 3.5 seconds' AS a, timestamptz '2024-01-01' AS b, 1.50 AS c"
    nanoseconds = "'2024-01-01 00:00:00.123456789'::timestamp_ns AS d"
    in_duckdb = [f"SELECT {values}, {nanoseconds}", "--engine", "duckdb"]
    variables = environment(fresh_settings)
    for arguments in (in_duckdb, [f"SELECT {values}", "--engine", "postgres"]):
        for options in (["--json"], ["--out", "-"]):
            words = ["query", *arguments, *options]
            done = run_program([sys.executable, "-c", LISTS_IMPORTS, *words], tmp_path, variables)
            assert done.returncode == 0, done.stderr
            assert done.stdout.splitlines() == run(*words).stdout.splitlines()
    imported_by(tmp_path, fresh_settings, "query", *in_duckdb, "--out", "values.xlsx")


@pytest.mark.slow
def test_policy_of_tables_imports_no_other_driver_and_an_idle_run_no_arrow(run, fresh_settings, tmp_path, monkeypatch):
    policy = write_policy(tmp_path / "policies.yaml", "market_bars")
    monkeypatch.setenv("TIERING_POLICIES", policy)
    monkeypatch.delenv("TIERING_HOT_MONGO_URL")
    monkeypatch.delenv("TIERING_WARM_MONGO_URL")
    assert run("install", "--at", AT).returncode == 0

    def packages_of(*words):
        return packages(imported_by(tmp_path, None, *words))

    unneeded = {"pymongo", "redis", "boto3", "numba", "pyarrow"}
    assert not packages_of("status") & unneeded
    assert not packages_of("plan") & unneeded
    assert not packages_of("run", "hot-to-warm", "--at", AT) & unneeded
    with closing(psycopg2.connect(fresh_settings.hot_pg_url.get_secret_value())) as connection, connection:
        statement = "INSERT INTO hot.market_bars VALUES ('A', 'US', '1m', %s, 1, 1, 1, 1, 1, 1, 'test')"
        connection.cursor().executemany(statement, [["2024-05-01T15:00Z"], [AT]])
    assert packages_of("run", "hot-to-warm", "--at", AT) & unneeded == {"numba", "pyarrow"}


PRESSES_CTRL_C = """
import signal, sys, weakref
signal.signal(signal.SIGINT, signal.default_int_handler)  # a background process ignores SIGINT
module, where = sys.argv[1:3]
sys.argv[:3] = ["tiering"]

class Lock:  # Python's import locks are finalised by such callbacks
    pass

def press(event, arguments):
    global module
    if event == "import" and arguments[0] == module:
        module = None
        if where == "callback":
            lock = Lock()
            noted = weakref.ref(lock, lambda _: signal.raise_signal(signal.SIGINT))
            del lock
        else:
            signal.raise_signal(signal.SIGINT)

sys.addaudithook(press)
from tiering.cli.main import main
main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "where"),
    [
        ("tiering.cli.commands", "code"),
        ("typer", "code"),
        ("tiering.cli.common", "code"),
        ("tiering.cli.common", "callback"),
        ("tiering.settings", "code"),
        ("tiering.settings", "callback"),
        ("tiering.stores.opening", "code"),
    ],
)
def test_ctrl_c_during_import_exits_with_130_and_one_line(tmp_path: Path, module: str, where: str) -> None:
    named = dict.fromkeys(("HOT_PG_URL", "WARM_PG_URL"), "postgresql://nobody@127.0.0.1:1/none")
    named |= dict.fromkeys(("S3_URL", "S3_ACCESS_KEY", "S3_SECRET_KEY"), "http://127.0.0.1:1")
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    variables |= {f"TIERING_{name}": value for name, value in named.items()}
    variables |= {"TIERING_POLICIES": str(POLICIES), "PYTHONPATH": str(POLICIES.parents[1])}
    done = run_program([sys.executable, "-c", PRESSES_CTRL_C, module, where, "plan"], tmp_path, variables)
    assert (done.returncode, done.stderr) == (130, "interrupted; the next run resumes any unfinished work\n")

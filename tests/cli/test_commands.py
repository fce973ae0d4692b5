"""The `tiering` command as users and scripts run it: its exit code, stdout and stderr."""

from __future__ import annotations

import os
import subprocess
import sys
from datetime import datetime
from pathlib import Path

import pytest
from pydantic import SecretStr
from pyiceberg.catalog.sql import SqlCatalog

from tests.support.commands import AT, Install, Run, document, environment, run_in_process
from tests.support.setups.table_dataset import POLICIES
from tests.support.wait import run_program
from tiering.cli.lifecycle.transitions import shown_name
from tiering.lifecycle import api as lifecycle
from tiering.model import Transition
from tiering.policy.parser import parse_policies
from tiering.settings import Settings
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import execute


def call(variables: dict[str, str], directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tiering.cli", *arguments]
    return run_program(command, directory, variables)


@pytest.mark.slow
def test_registered_lake_is_readable_through_another_catalog(
    run: Run, install: Install, fresh_settings: Settings, tmp_path: Path
) -> None:
    def load_bar(symbol: str, day: str) -> None:
        bar = f"symbol,market,timeframe,ts,open,high,low,close,source\n{symbol},US,1m,{day}T10:00Z,2,3,1,2,test\n"
        (tmp_path / "bar.csv").write_text(bar)
        assert run("load", "bar.csv", "--on-conflict", "replace").returncode == 0

    install("market_bars")
    load_bar("OLD", "2022-01-05")
    load_bar("NEW", "2024-06-20")
    properties = {
        "uri": f"sqlite:///{tmp_path}/theirs.db",
        "s3.endpoint": fresh_settings.s3_url,
        "s3.access-key-id": fresh_settings.s3_access_key.get_secret_value(),
        "s3.secret-access-key": fresh_settings.s3_secret_key.get_secret_value(),
        "s3.region": fresh_settings.s3_region,
    }
    named = {name.upper().replace("-", "_").replace(".", "__"): value for name, value in properties.items()}
    variables = os.environ | {f"PYICEBERG_CATALOG__THEIRS__{name}": v for name, v in named.items()}

    def register() -> dict[str, str]:
        # PyIceberg reads its variables once, when it is imported.
        done = document(call(variables, tmp_path, "lake", "register", "theirs", "--json"))
        return {row["table"]: row["result"] for row in done["tables"]}

    for transition in ("hot-to-warm", "warm-to-cold"):
        assert run("run", shown_name(transition), "--dataset", "market_bars", "--at", AT).returncode == 0
    assert register() == {"market_bars": "registered"}
    assert register() == {"market_bars": "unchanged"}
    load_bar("LATE", "2022-01-05")
    assert run("run", "merge", "--dataset", "market_bars", "--at", AT).returncode == 0
    assert register() == {"market_bars": "refreshed"}
    printed = {row["table"]: row["metadata"] for row in document(run("lake", "tables", "--json"))["tables"]}
    theirs = SqlCatalog("theirs", **properties).load_table(("lake", "market_bars"))
    assert theirs.metadata_location == printed["market_bars"]
    assert theirs.scan().to_arrow().num_rows > 0
    refused = run("lake", "register", "nobody")
    assert refused.returncode == 2
    assert "PYICEBERG_CATALOG__" in refused.stderr


def test_full_lifecycle_through_commands(run: Run, tmp_path: Path) -> None:
    assert run("install", "--json", "--at", AT).returncode == 0
    seeded = document(run("seed", "--symbols", "2", "--days", "1", "--at", AT, "--json"))
    moving = [d.name for d in parse_policies(POLICIES.read_text(), "p").datasets if d.state == "moves"]
    assert {s["dataset"]: s["rows"] > 0 for s in seeded["seeded"]} == {
        name: True for name in moving if name not in ("index_bars", "originals", "performance_metrics", "audit_log")
    }, "index bars and metrics come from files, originals from the platform, and the audit log would be locked"
    planned = document(run("plan", "--dataset", "market_bars", "--at", AT, "--json"))
    assert {m["transition"] for m in planned["plans"][0]["moves"]} == {"hot-to-warm"}
    count = "SELECT count(*) AS n FROM market_bars"
    rows = document(run("query", count, "--json"))["rows"]

    held = next(m["unit"]["begin"][:10] for m in planned["plans"][0]["moves"])
    assert run("hold", "place", f"market_bars/{held}", "--reason", "case 1").returncode == 0
    assert document(run("hold", "list", "--json"))["holds"][0]["reason"] == "case 1"
    for transition in ("hot-to-warm", "compress", "warm-to-cold", "archive", "expire"):
        done = run("run", shown_name(transition), "--dataset", "market_bars", "--at", AT, "--json")
        assert done.returncode == 0, done.stderr
        assert not document(done)["failed"]
    assert document(run("query", count, "--json"))["rows"] == rows, "the only unit past its retention is held"
    explained = document(run("explain", "market_bars", f"market_bars/{held}", "--at", AT, "--json"))
    assert {r["code"] for r in explained["units"][0]["reasons"]} == {"held"}
    assert run("hold", "lift", f"market_bars/{held}", "--reason", "closed").returncode == 0
    done = run("run", "expire", "--dataset", "market_bars", "--at", AT, "--json")
    assert document(done)["receipts"][0]["state"] == "COMMITTED"
    assert document(run("sweep", "--at", "2024-07-01T00:00Z", "--dry-run", "--json"))["swept"]
    done = run("fsck", "--deep", "--json", "--at", AT)
    assert done.returncode == 0, done.stdout
    assert document(done)["clean"]


@pytest.mark.slow
def test_load_and_query_keep_digits(run: Run, install: Install, tmp_path: Path) -> None:
    install("market_bars")
    file = tmp_path / "bars.csv"
    file.write_text("symbol,timeframe,ts,close\nA,1d,2024-06-19,0.12345678\n")
    constants = ("--set", "market=US", "--set", "source=test")
    assert document(run("load", str(file), *constants, "--json"))["inserted"] == 1
    answer = document(run("query", "SELECT symbol, ts, close FROM market_bars", "--json"))
    assert answer["columns"] == ["symbol", "ts", "close"]
    assert answer["rows"] == [["A", "2024-06-19T00:00:00Z", "0.12345678"]]
    shown = run("query", "SELECT close FROM market_bars")
    assert "0.12345678" in shown.stdout
    exact = run("query", "SELECT 0.00012345::float8, timestamptz '2024-01-05 01:02:03.5Z' FROM market_bars")
    assert exact.stdout.split()[-3:] == ["0.00012345", "2024-01-05", "01:02:03.500000Z"]
    written = run("query", "SELECT * FROM market_bars", "--out", "again.csv")
    assert (written.returncode, "again.csv" in written.stdout) == (0, True), written.stderr
    assert document(run("load", "again.csv", "--dataset", "market_bars", "--json"))["unchanged"] == 1
    file.write_text("symbol,timeframe,ts,close\nA,1d,2024-06-19,lots\n")
    done = run("load", str(file), *constants, "--json")
    assert (done.returncode, document(done)["error"]["cause"][:22]) == (1, "1 bad row: line 2: clo")


@pytest.mark.slow
def test_a_quarantined_unit_exits_with_3_and_is_released(run: Run, install: Install, tmp_path: Path) -> None:
    install("market_bars")
    head = "symbol,market,timeframe,ts,open,high,low,close,source\n"
    file = tmp_path / "bars.csv"
    bad = "".join(f"A,US,1d,2024-05-{day},2,1,3,2,t\n" for day in (20, 21, 22))
    file.write_text(head + bad + "A,US,1d,2024-06-19,1,1,1,1,t\n")
    assert run("load", str(file)).returncode == 0
    done = run("run", "hot-to-warm", "--at", AT)
    assert done.returncode == 3
    assert "tiering release market_bars/2024-05-20" in done.stderr
    assert run("release", "market_bars/2024-05-20", "--force").returncode == 2
    assert run("release", "market_bars/2024-05-20", "--force", "--reason", "as sent").returncode == 0
    released = document(run("release", "market_bars", "--force", "--reason", "as sent", "--json"))["released"]
    assert [one["unit"][:22] for one in released] == ["market_bars/2024-05-21", "market_bars/2024-05-22"]
    assert run("release", "market_bars").returncode == 1
    assert run("run", "hot-to-warm", "--at", AT).returncode == 0


@pytest.mark.slow
def test_failed_dataset_does_not_hide_results_of_others(
    run: Run, install: Install, fresh_settings: Settings, tmp_path: Path
) -> None:
    install("market_bars", "technical_indicators", "financial_statements")
    run("seed", "--symbols", "1", "--days", "1", "--at", AT)
    with open_stores(fresh_settings, parse_policies((tmp_path / "policies.yaml").read_text(), "p")) as stores:
        bars = lifecycle.require_dataset(stores, "market_bars")
        plan = lifecycle.plan_dataset(stores, bars, datetime.fromisoformat(AT), [Transition.HOT_TO_WARM])
        first, *_ = lifecycle.begin_moves(stores, plan)
        with stores.hot.transaction("break", "a dataset") as connection:
            execute(connection, "ALTER TABLE hot.technical_indicators RENAME TO elsewhere")
        with stores.ledger.lease(first, "another run"):
            done = run("run", "hot-to-warm", "--at", AT, "--json")
        assert done.returncode == 1
        found = document(done)
        assert len(found["failed"]) == 1
        assert "technical_indicators" in found["failed"][0]
        assert {r["unit"]["dataset"] for r in found["receipts"]} >= {"market_bars", "financial_statements"}
        assert "another run" in done.stderr
        # A move leased by another run is not a failure.
        (left,) = stores.ledger.moves("market_bars", OPEN_STATES)
        with stores.ledger.lease(left.move_id, "another run"):
            done = run("run", "hot-to-warm", "--dataset", "market_bars", "--at", AT, "--json")
        assert (done.returncode, document(done)["receipts"]) == (0, [])
        assert "another run" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (("plan", "--at", "2024-06-20T12:00"), 2, "no time zone"),
        (("plan", "--at", "yesterday"), 2, "not a timestamp"),
        (("plan", "--dataset", "bars"), 2, "no such tiered dataset"),
        (("explain", "market_bars", "market_bars/yesterday"), 2, "is not a date"),
        (("release", "weather/2024-01-05"), 2, "with a dataset from the policy file"),
        (("release", "index_bars/2024-01-05"), 2, "Did you mean"),
        (("run", "sideways"), 2, "sideways"),
        (("load", "nowhere.csv"), 2, "nowhere.csv"),
        (("query", "DROP TABLE market_bars"), 2, "one SELECT"),
        (("frobnicate",), 2, "frobnicate"),
        (("warm-cache", "--market", "JP"), 2, "one of CN, HK, US"),
        (("warm-cache", "--any-day"), 2, "TIERING_REDIS_URL"),
        (("plan",), 1, "tiering install"),
        (("release", "market_bars/2024-01-05"), 1, "tiering install"),
    ],
)
def test_invalid_input_gives_a_message_and_an_exit_code(
    module_settings: Settings, tmp_path: Path, arguments: tuple[str, ...], code: int, text: str
) -> None:
    done = run_in_process(environment(module_settings), tmp_path, *arguments, "--json")
    assert done.returncode == code, done.stderr
    assert text in done.stderr
    assert "Traceback" not in done.stderr
    assert "error" in document(done)


@pytest.mark.slow
def test_postgresql_classes_work_without_mongodb(fresh_settings: Settings, tmp_path: Path) -> None:
    given = {name: value for name, value in environment(fresh_settings).items() if "MONGO" not in name}
    done = run_in_process(given, tmp_path, "install")
    assert (done.returncode, "TIERING_HOT_MONGO_URL" in done.stderr) == (2, True), done.stderr
    for command in ("install", "seed", "plan"):
        few = ("--days", "1", "--symbols", "1") if command == "seed" else ()
        done = run_in_process(given, tmp_path, command, "--class", "audit_logs", *few)
        assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_settings_errors_name_the_variable_and_hide_secrets(module_settings: Settings, tmp_path: Path) -> None:
    good = environment(module_settings)
    missing = {name: value for name, value in good.items() if name != "TIERING_S3_URL"}
    done = run_in_process(missing, tmp_path, "plan")
    assert (done.returncode, "TIERING_S3_URL" in done.stderr) == (2, True), done.stderr

    wrong = good | {"TIERING_WARM_PG_URL": "postgresql://nobody:hunter2@127.0.0.1:1/x"}
    done = call(wrong, tmp_path, "plan")
    assert done.returncode == 1
    assert "hunter2" not in done.stderr
    assert "HINT" in done.stderr

    (tmp_path / "bad.yaml").write_text("market_data: {hot_to_warm: 7min}\n")
    done = run_in_process(good, tmp_path, "policies", "lint", "bad.yaml")
    assert (done.returncode, "market_data" in done.stderr) == (2, True)
    assert run_in_process(good, tmp_path, "policies", "lint", str(POLICIES), "--json").returncode == 0
    assert run_in_process(good | {"TIERING_POLICIES": "none.yaml"}, tmp_path, "plan").returncode == 2


def test_sessions_show_and_rebalance(run: Run, redis_url: SecretStr, monkeypatch: pytest.MonkeyPatch) -> None:
    done = run("sessions", "show", "--json")
    assert (done.returncode, "TIERING_REDIS_URL" in done.stderr) == (2, True)
    monkeypatch.setenv("TIERING_REDIS_URL", redis_url.get_secret_value())
    shown = document(run("sessions", "show", "--json"))["stretches"]
    assert [(one["first"], one["last"]) for one in shown] == [(0, 84), (85, 169), (170, 255)]
    assert len({one["master"] for one in shown}) == 3
    planned = document(run("sessions", "rebalance", "--dry-run", "--seconds", "0.1", "--tolerance", "100", "--json"))
    assert (planned["dry_run"], planned["measure"], planned["shifts"]) == (True, "microseconds", [])
    assert "sessions" in run("sessions", "show").stdout


def test_preload_predicts_nothing_without_a_read_log(run: Run) -> None:
    assert document(run("preload", "show", "--json")) == {"training": None, "expected": []}
    printed = run("preload", "train", "--at", AT)
    assert printed.returncode == 0
    assert "not deployed: the read log covers 0 trading days" in printed.stderr

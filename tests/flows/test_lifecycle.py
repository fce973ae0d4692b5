"""The flows on real stores and a real Prefect server: what moves, what they show, and how they end."""

from __future__ import annotations

import logging
import socket
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from pathlib import Path

import pytest
from prefect import flow
from prefect.client.orchestration import get_client
from prefect.exceptions import FailedRun
from psycopg2 import sql
from pydantic import SecretStr

from flows.lifecycle import compress, expire, hot_to_warm, warm_to_cold
from flows.sweep import sweep
from tasks.public import flow_result
from tests.support.setups.flow_runs import artifact, ask, environment, refuse_unit, run, states, task_runs
from tests.support.setups.installation import SHIPPED
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tiering.lifecycle import install
from tiering.lifecycle.integrity import marks
from tiering.model import Tier, Transition, Unit
from tiering.model.results import MoveResult
from tiering.policy.spans import add_span
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute

BARS = "market_bars"


def test_each_flow_moves_what_is_due_and_shows_it(world: InstalledTable) -> None:
    ages = {"warm": 30, "cold": 800, "gone": 3660, "hot": 0}
    for days in ages.values():
        world.insert_day(days_ago(days))
    rows = world.rows()

    ended = run(hot_to_warm, dataset=BARS)
    assert ended.is_completed()
    assert ended.message == "3 units done; hot-to-warm: 3 units of market_bars, 2014-06-13 … 2024-05-21"
    shown = artifact("hot-to-warm-market-bars")
    assert {row["state"] for row in shown} == {"COMMITTED"}
    assert [row["rows"] for row in shown] == [60, 60, 60]
    assert all(row["checkpoints"] >= 1 for row in shown)
    assert artifact("hot-to-warm-market-bars-progress") == 100.0
    assert artifact("hot-to-warm-market-bars-stays")[0]["why"].startswith("young: ")
    assert world.rows() == rows

    assert run(compress, dataset=BARS).message.startswith("1 unit done; compress: ")
    assert run(expire, data_class="market_data", dataset=BARS).message.startswith("1 unit done; expire: ")
    assert run(warm_to_cold, dataset=BARS).message.startswith("1 unit done; warm-to-cold: ")
    (shown,) = artifact("warm-to-cold-market-bars")
    assert shown["bytes before"] > 0 < shown["bytes after"]
    assert [unit.tier for unit in world.stores.ledger.units(BARS)] == [Tier.EXPIRED, Tier.COLD, Tier.WARM]
    assert world.rows() == [row for row in rows if not days_ago(3660) <= row[3] < days_ago(3659)]  # type: ignore[operator]

    assert run(warm_to_cold, dataset=BARS).message == "0 units done"
    after_window = add_span(NOW, world.stores.policies.undo_window).replace(minute=1)
    would = run(sweep, at=after_window, dry_run=True)
    assert would.message
    assert would.message.startswith("2 copies to delete; 1 kept")
    done = run(sweep, at=after_window)
    assert done.message == would.message.replace("to delete", "deleted")
    assert len(artifact("sweep")) > 0


@pytest.mark.slow
def test_runs_fail_while_the_stores_diverge(world: InstalledTable) -> None:
    for days in (0, 30):
        world.insert_day(days_ago(days))
    marks.declare_divergence(world.stores, "a restore has begun")
    for ended in (run(hot_to_warm, dataset=BARS), run(sweep)):
        assert ended.is_failed()
        assert "a restore has begun. HINT: Run `tiering reconcile`" in str(ended.message)
    assert run(hot_to_warm, dataset=BARS, dry_run=True).is_completed()
    assert states(world) == []


def test_dry_run_needs_no_write_privilege(
    world: InstalledTable, fresh_settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    for days in (30, 800, 0):
        world.insert_day(days_ago(days))
    install.prepare_units(world.stores, world.dataset, NOW)
    reader = "reader_" + world.stores.warm.url.get_secret_value().rpartition("/")[2]
    with world.stores.warm.transaction("create", reader) as connection:
        execute(connection, sql.SQL("CREATE ROLE {} LOGIN PASSWORD 'reads'").format(sql.Identifier(reader)))
        for schema in ("hot", "warm", "tiering", "live"):
            for right in ("USAGE ON SCHEMA {}", "SELECT ON ALL TABLES IN SCHEMA {}"):
                grant = sql.SQL("GRANT " + right + " TO {}").format(sql.Identifier(schema), sql.Identifier(reader))
                execute(connection, grant)
    try:
        host = fresh_settings.hot_pg_url.get_secret_value().rpartition("@")[2]
        url = SecretStr(f"postgresql://{reader}:reads@{host}")
        limited = fresh_settings.model_copy(
            update={"hot_pg_url": url, "warm_pg_url": url, "s3_access_key": SecretStr("none")}
        )
        for name, value in environment(limited).items():
            monkeypatch.setenv(name, value)
        ended = run(hot_to_warm, data_class="market_data", dataset=BARS, dry_run=True)
        assert ended.is_completed(), ended.message
        with get_client(sync_client=True) as client:
            run_name = client.read_flow_run(ended.state_details.flow_run_id).name
        assert run_name.startswith("hot-to-warm market_data/market_bars pretending it is 2024-06-20 12:00Z (dry run): ")
        assert ended.message == "2 moves due; dry run, nothing was changed"
        assert [row["unit"] for row in artifact("hot-to-warm-market-bars-plan")] == [
            str(Unit(BARS, days_ago(days), days_ago(days - 1))) for days in (800, 30)
        ]
        assert states(world) == []
    finally:
        with world.stores.warm.transaction("drop", reader) as connection:
            execute(connection, sql.SQL("DROP OWNED BY {0}").format(sql.Identifier(reader)))
            execute(connection, sql.SQL("DROP ROLE {0}").format(sql.Identifier(reader)))


def test_a_bad_unit_is_quarantined_visibly_in_every_run(world: InstalledTable) -> None:
    for days in (30, 31, 0):
        world.insert_day(days_ago(days))
    with world.stores.hot.transaction("spoil", "bars") as connection:
        execute(connection, "UPDATE hot.market_bars SET low = high + 1 WHERE ts = %s", (days_ago(30),))
    unit = Unit(BARS, days_ago(30), days_ago(29))

    ended = run(hot_to_warm, dataset=BARS)
    assert (ended.is_completed(), ended.name) == (True, "Quarantined")
    assert ended.message.startswith(f"1 unit done; 1 in quarantine until `tiering release`: {unit}; hot-to-warm: ")
    told = artifact("quarantine-market-bars-2024-05-21-g1")
    assert "3 violations" in told
    assert "S1" not in told, "an erasure could not remove a sample row from Prefect"
    assert {row["state"] for row in artifact("hot-to-warm-market-bars")} == {"COMMITTED", "QUARANTINED"}

    again = run(hot_to_warm, dataset=BARS)
    assert (again.name, again.message) == (
        "Quarantined",
        f"0 units done; 1 in quarantine until `tiering release`: {unit}",
    )
    with get_client(sync_client=True) as client:
        assert client.read_flow_run(ended.state_details.flow_run_id).name.endswith(": 1 in quarantine, 1 unit done")
    assert run(expire, dataset=BARS).name == "Completed"


@pytest.mark.slow
def test_a_failing_unit_stops_no_other_and_is_named_in_the_run_its_task_and_its_result(world: InstalledTable) -> None:
    for days in (30, 31, 0):
        world.insert_day(days_ago(days))
    rows = world.rows()
    refuse_unit(world, days_ago(31), "XX001")

    @flow
    def parent() -> tuple[MoveResult, MoveResult]:
        planned = hot_to_warm(dataset=BARS, at=NOW, dry_run=True)
        state = hot_to_warm(dataset=BARS, at=NOW, return_state=True)
        with pytest.raises(FailedRun, match="1 failed; 1 unit done"):
            state.result()
        assert state.message.startswith("1 failed; 1 unit done. market_bars/2024-05-20/g1: Cannot commit ")
        assert "refused by the test" in state.message
        [commit] = [task for task in task_runs(state, 10).values() if task["name"].startswith("commit ")]
        assert (commit["state_type"], commit["run_count"]) == ("FAILED", 1)
        assert "refused by the test" in commit["state"]["message"]
        return planned, flow_result(state)

    planned, moved = parent()
    assert [move.unit.begin for move in planned.due] == [days_ago(31), days_ago(30)]
    assert (planned.count, planned.receipts, planned.problems) == (0, (), {})
    assert (moved.count, list(moved.problems)) == (1, ["market_bars/2024-05-20/g1"])
    assert [(receipt.state.value, receipt.row_count) for receipt in moved.receipts][1] == ("COMMITTED", 60)
    assert [state for _, _, state in states(world)] == ["VERIFIED", "COMMITTED"]
    failed, committed = artifact("hot-to-warm-market-bars")
    assert (failed["state"], committed["state"]) == ("VERIFIED", "COMMITTED")
    assert failed["problem"].startswith("Cannot commit ")
    assert not committed["problem"]
    assert world.rows() == rows


@pytest.mark.slow
def test_a_dataset_that_cannot_be_prepared_stops_no_other(world: InstalledTable) -> None:
    for days in (30, 0):
        world.insert_day(days_ago(days))
    with world.stores.hot.transaction("drop", "a table") as connection:
        execute(connection, "DROP TABLE hot.index_bars CASCADE")
    ended = run(hot_to_warm, data_class="market_data")
    assert ended.is_failed()
    assert ended.message
    assert ended.message.startswith("1 failed; 1 unit done. index_bars: ")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variable", "data_class", "store"),
    [("TIERING_HOT_MONGO_URL", "analysis_results", "MongoDB"), ("TIERING_HOT_PG_URL", "market_data", "PostgreSQL")],
)
def test_a_store_that_is_down_is_one_error_that_names_it(
    world: InstalledTable,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    variable: str,
    data_class: str,
    store: str,
) -> None:
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # bound but not listening
        monkeypatch.setenv(variable, f"{store.lower()}://user:password@127.0.0.1:{nobody.getsockname()[1]}/none")
        ended = run(hot_to_warm, data_class=data_class, dry_run=True)
    assert len(flow_result(ended).problems) > 1
    assert str(ended.message).count(f"{store} is unavailable") == 1
    [error] = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert f"{store} is unavailable" in error.getMessage()
    assert "Traceback" not in caplog.text


@pytest.mark.slow
def test_concurrent_runs_move_every_unit_once(world: InstalledTable) -> None:
    days = range(20, 23)
    for day in (*days, 0):
        world.insert_day(days_ago(day))
    rows = world.rows()
    with ThreadPoolExecutor(2) as pool:
        runs = [pool.submit(copy_context().run, run, hot_to_warm, dataset=BARS) for _ in range(2)]
        ended = [future.result() for future in runs]
    assert all(state.is_completed() for state in ended), ended
    assert [state for _, _, state in states(world)] == ["COMMITTED"] * len(days)
    counted = ask(world, "SELECT begin_at, count(*) FROM tiering.audit WHERE action = 'hot-to-warm' GROUP BY 1")
    assert [count for _, count in counted] == [1] * len(days)
    assert world.rows() == rows


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parameters", "told"),
    [
        (
            {"dataset": "market_bar"},
            "market_bar: the policy file has no such tiered dataset. HINT: Choose one of these datasets: market_bars",
        ),
        ({"data_class": "weather"}, "weather: the policy file has no such tiered dataset"),
        ({"dataset": "positions"}, "positions: the policy file has no such tiered dataset"),
        ({"at": "2024-06-20T12:00:00"}, "timezone"),
        ({"data_class": "market_data", "dataset": "news"}, "the dataset belongs to the class news_data"),
        ({"at": "soon"}, "datetime"),
        ({"datasets": "market_bars"}, "unexpected"),
    ],
)
def test_wrong_parameters_are_refused(not_installed: None, parameters: dict[str, str], told: str) -> None:
    try:
        message = str(run(hot_to_warm, **parameters).result(raise_on_failure=False))
    except TypeError as exc:  # called as a function, a flow gets Python's own error for an unknown argument
        message = str(exc)
    assert told in message


def test_a_class_without_a_moving_dataset_has_nothing_to_do(
    not_installed: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    policies = Path("policies.yaml").absolute()
    policies.write_text(
        "market_data: {hot_to_warm: 7d, warm_to_cold: 2y, retention: 10y}\n"
        "news_data: {hot_to_warm: 1d, warm_to_cold: 6m, retention: 5y}\n"
        "datasets:\n  market_bars: {class: market_data, time_column: ts, key: [symbol, ts], unit: 1d}\n"
    )
    monkeypatch.setenv("TIERING_POLICIES", str(policies))
    ended = run(hot_to_warm, data_class="news_data")
    assert ended.is_completed(), ended.message
    assert ended.message == "nothing to do: no dataset of the class news_data moves between tiers"
    assert run(hot_to_warm, data_class="news_data", dataset=BARS).is_failed()


@pytest.mark.slow
def test_a_run_ends_when_its_budget_is_used_up_and_fails_if_that_lasts(
    world: InstalledTable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for days in (0, 30, 31):
        world.insert_day(days_ago(days))
    world.run(Transition.HOT_TO_WARM)
    budget_kb = world.stores.ledger.units(BARS)[0].size_bytes // 3000
    policy = tmp_path / "policies.yaml"
    policy.write_text(SHIPPED.read_text().replace("grace: 1d", f"grace: 1d, disk_budget: {budget_kb}kB"))
    monkeypatch.setenv("TIERING_POLICIES", str(policy))

    ended = run(compress, dataset=BARS)
    assert ended.is_completed()
    assert str(ended.message).startswith("1 unit done; market_bars: 1 unit waits")
    assert run(compress, dataset=BARS, at=days_ago(-6)).is_failed()
    run(sweep, at=days_ago(-6))
    assert run(compress, dataset=BARS, at=days_ago(-6)).message.startswith("1 unit done; compress: ")

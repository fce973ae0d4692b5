"""The public tasks, and the example of docs/optional/your-prefect.md exactly as it is printed."""

import logging
import os
import site
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import UTC, datetime

import cloudpickle
import pytest
from prefect import flow
from prefect.client.orchestration import get_client
from prefect.task_runners import ThreadPoolTaskRunner

import tasks.logs
import tasks.public
import tiering.tasks
from tests.flows.manual_example import BARS_CSV, COMMAND, EXAMPLE, PRINTED, SHARE_NAMES
from tests.flows.workers import ENDS
from tests.support.setups.flow_runs import PROJECT, refuse_unit, states
from tests.support.setups.table_dataset import NOW, days_ago
from tests.support.wait import run_program, wait_until
from tiering import errors
from tiering.model import Transition
from tiering.tasks import load_file, move_range, run_checkpoint

BARS = "market_bars"
LIKE_A_WHEEL = {"PYTHONPATH": os.pathsep.join([*site.getsitepackages(), str(PROJECT)])}
"""For `python -S`: our packages come last, and the import hook of an editable installation is absent."""
OWN_MODULES = {"tasks.py": "tasks", "tasks/__init__.py": "tasks", "tasks/own.py": "tasks.own"}
USE_BOTH = """
import sys
assert own.OWNER == "user"
for name in ours.__all__:
    value = getattr(ours, name)
    function = getattr(value, "fn", value)
    assert function.__module__.startswith("tiering."), function.__module__
assert "tasks.lifecycle" not in sys.modules
assert ours.move_range.name == "move range"
"""


def ingest(directory, rows):
    """Run the page's flow in this process on a file with these rows."""
    (directory / "bars.csv").write_text(rows)
    (directory / "ingest.py").write_text(EXAMPLE)
    names = {"__name__": "ingest"}
    exec(compile(EXAMPLE, directory / "ingest.py", "exec"), names)
    return names["ingest"]("bars.csv", return_state=True)


def test_example_moves_a_good_file_and_only_its_units(world, tmp_path):
    world.insert_day(datetime(2023, 12, 1, tzinfo=UTC), symbols=1, minutes=1)
    ended = ingest(tmp_path, BARS_CSV)
    assert (ended.is_completed(), ended.message) == (True, PRINTED.strip())
    assert states(world) == [(day, "hot-to-warm", "COMMITTED") for day in ("2024-01-02", "2024-01-03", "2024-02-01")]
    assert len(world.rows()) == 4


@pytest.mark.slow
def test_example_fails_for_a_file_that_is_quarantined(world, tmp_path):
    bad = BARS_CSV.replace("10.6,10.1", "10.6,10.7")
    for _ in range(2):  # the second run finds the earlier verdict
        ended = ingest(tmp_path, bad)
        assert ended.is_failed()
        assert ended.message.startswith("in quarantine: {'market_bars/2024-01-03': ")
        assert [state for _, _, state in states(world)] == ["COMMITTED", "QUARANTINED", "COMMITTED"]
        assert len(world.rows()) == 3


@pytest.mark.slow
def test_example_with_the_earlier_import_runs_beside_a_package_named_tasks(world, prefect_environment, tmp_path):
    example = EXAMPLE.replace("from tiering.tasks import", "from tasks.public import")
    (tmp_path / "tasks").mkdir()
    for name in ("__init__.py", "mine.py"):
        (tmp_path / "tasks" / name).touch()
    (tmp_path / "bars.csv").write_text(BARS_CSV)
    variables = os.environ | prefect_environment | LIKE_A_WHEEL
    command = [sys.executable, "-S", *COMMAND.split()]

    (tmp_path / "ingest.py").write_text(example)
    assert "No module named 'tasks.public'" in run_program(command, tmp_path, variables).stderr

    prefer_ours = "from tiering.launch import prefer_our_packages\nprefer_our_packages()\n"
    (tmp_path / "ingest.py").write_text(f"{prefer_ours}import tasks.mine\n{example}")
    done = run_program(command, tmp_path, variables)
    assert (done.returncode, done.stdout) == (0, PRINTED), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("file", OWN_MODULES)
def test_a_script_imports_our_flows_and_the_users_own_tasks(tmp_path, file):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("OWNER = 'user'")
    imports = f"from {OWN_MODULES[file]} import OWNER\nfrom flows.lifecycle import hot_to_warm"
    program = f"{SHARE_NAMES}{imports}\nprint(OWNER, hot_to_warm.name)"
    done = run_program([sys.executable, "-S", "-c", program], tmp_path, os.environ | LIKE_A_WHEEL)
    assert done.stdout == "user hot-to-warm\n", done.stderr


def test_both_imports_offer_the_same_tasks():
    assert tiering.tasks.__all__ == tasks.public.__all__
    assert tiering.tasks.Verdict is tasks.public.Verdict
    for name in ("load_file", "move_range", "run_checkpoint"):
        new_task = getattr(tiering.tasks, name)
        old_task = getattr(tasks.public, name)
        assert (new_task.name, new_task.fn.__code__) == (old_task.name, old_task.fn.__code__)


def test_logging_is_prepared_once_although_the_module_has_two_names():
    tasks.logs.prepare_logging()
    factory = logging.getLogRecordFactory()
    tiering.tasks.logs.prepare_logging()
    tasks.logs.prepare_logging()
    assert logging.getLogRecordFactory() is factory


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1], ids=["ours first", "theirs first"])
@pytest.mark.parametrize("file", OWN_MODULES)
def test_tasks_are_imported_beside_the_users_own(tmp_path, file, order):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("OWNER = 'user'")
    imports = ["import tiering.tasks as ours", f"import {OWN_MODULES[file]} as own"][::order]
    program = "\n".join([*imports, USE_BOTH])
    done = run_program([sys.executable, "-S", "-c", program], tmp_path, os.environ | LIKE_A_WHEEL)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_task_is_unpickled_beside_the_users_own_as_on_a_dask_worker(tmp_path):
    (tmp_path / "tasks.py").write_text("raise RuntimeError('the module of the user')")
    (tmp_path / "task.pickle").write_bytes(cloudpickle.dumps(move_range))
    program = "import pickle; print(pickle.load(open('task.pickle', 'rb')).name)"
    done = run_program([sys.executable, "-S", "-c", program], tmp_path, os.environ | LIKE_A_WHEEL)
    assert done.stdout == "move range\n", done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("is_forked", [True, False], ids=["forked", "plain"])
def test_example_runs_as_a_deployment_beside_the_users_own_tasks(world, processes, fork_server, tmp_path, is_forked):
    (tmp_path / "flows").mkdir()
    (tmp_path / "flows" / "__init__.py").write_text("NAME = 'bars.csv'")
    own_imports = "from tasks import OWNER\nfrom flows import NAME"
    released_imports = "from tasks.public import Verdict\nfrom flows.lifecycle import hot_to_warm"
    (tmp_path / "flows" / "ingest.py").write_text(f"{own_imports}\n{released_imports}\n{EXAMPLE}")
    (tmp_path / "tasks.py").write_text("OWNER = 'user'")
    (tmp_path / "bars.csv").write_text(BARS_CSV)
    deployment = processes.client.create_deployment(
        processes.client.create_flow_from_name("ingest"),
        "own",
        entrypoint="flows/ingest.py:ingest",
        work_pool_name="local",
        tags=["tiering"],
        pull_steps=[{"prefect.deployments.steps.set_working_directory": {"directory": str(tmp_path)}}],
    )
    processes.variables["TIERING_FORK_SERVER"] = str(is_forked)
    with processes.worker():
        run = processes.client.create_flow_run_from_deployment(deployment, parameters={"path": "bars.csv"})
        processes.wait(run.id, *ENDS)
    assert processes.client.read_flow_run(run.id).state.message == PRINTED.strip(), processes.log


@flow(task_runner=ThreadPoolTaskRunner(max_workers=1))
def submitted(one, *arguments, **options):
    """A user's flow whose only thread is taken by our task."""
    return one.submit(*arguments, **options).result()


@pytest.mark.slow
def test_checkpoint_waits_for_the_run_that_has_the_unit(world):
    for days in (31, 30, 0):
        world.insert_day(days_ago(days))
    leased, _ = world.begin(Transition.HOT_TO_WARM)

    def is_waiting():
        with get_client(sync_client=True) as client:
            logs = client.request("POST", "/logs/filter", json={"sort": "TIMESTAMP_DESC"}).json()
        return any("another run that has leased market_bars/2024-05-20" in log["message"] for log in logs)

    with ThreadPoolExecutor(1) as pool:
        with world.stores.ledger.lease(leased, "another run"):
            run = pool.submit(copy_context().run, submitted, run_checkpoint, BARS, at=NOW)
            wait_until(lambda: run.done() or is_waiting(), "the task to wait")
            assert not run.done(), run.result()
        verdict = run.result()
    assert (verdict.passed, verdict.quarantined) == (("market_bars/2024-05-20", "market_bars/2024-05-21"), {})
    assert verdict.pending == {"market_bars/2024-06-20": "hot-to-warm at 2024-06-28 00:00Z"}
    assert [state for _, _, state in states(world)] == ["SEALED", "SEALED"]


@pytest.mark.slow
def test_late_rows_are_checked_and_a_failed_unit_fails_the_task(world, tmp_path):
    for days in (800, 31, 30, 0):
        world.insert_day(days_ago(days))
    refuse_unit(world, days_ago(31), "XX001")
    with pytest.raises(errors.TieringError, match="1 unit failed: Cannot commit .*2024-05-20.*refused by the test"):
        submitted(move_range, BARS, at=NOW)
    assert [state for _, _, state in states(world)] == ["COMMITTED", "VERIFIED", "COMMITTED"]
    (cold,) = submitted(move_range, BARS, transition="warm-to-cold", at=NOW)
    assert (cold.unit.begin, cold.state) == (days_ago(800), "COMMITTED")

    (tmp_path / "late.csv").write_text("when,open,high,low,close,volume\n2024-05-21 09:30,10,11,12,10,5\n")
    constants = {"symbol": "LATE", "market": "US", "timeframe": "1m", "source": "late"}
    loaded = submitted(load_file, "late.csv", BARS, constants=constants, columns={"when": "ts"}, zone="Europe/Berlin")
    hour = days_ago(30).replace(hour=7)
    assert (loaded.late, loaded.begin, loaded.end) == (1, hour, hour.replace(hour=8))
    verdict = submitted(run_checkpoint, BARS, loaded.begin, loaded.end, at=NOW)
    assert (verdict.passed, list(verdict.quarantined), verdict.pending) == ((), ["market_bars/2024-05-21"], {})


@pytest.mark.slow
def test_bad_arguments_are_refused_before_anything_moves(world):
    for days in (30, 0):
        world.insert_day(days_ago(days))
    for one, arguments, options, told in (
        (move_range, (BARS, datetime(2024, 1, 1)), {}, "time zone"),
        (move_range, (BARS, NOW, days_ago(40)), {}, "ends before it begins"),
        (move_range, (BARS,), {"transition": "delete"}, "one of hot-to-warm"),
        (run_checkpoint, (BARS,), {"at": "2024-06-20"}, "time zone"),
        (run_checkpoint, ("positions",), {}, "no such tiered dataset"),
        (load_file, ("bars.csv", BARS), {"on_conflict": "merge"}, "one of refuse"),
    ):
        with pytest.raises(errors.BadArgument, match=told):
            submitted(one, *arguments, **options)
    noon = days_ago(30).replace(hour=12)
    assert submitted(move_range, BARS, noon, noon) == [], "an empty range has no unit"
    assert states(world) == []

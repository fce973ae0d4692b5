"""What all flows share: the states and edges of their stages, their scope, and their logs."""

import logging
import sys
import threading

import pytest
from prefect import flow, get_client, get_run_logger, task
from prefect.flow_engine import run_flow
from prefect.settings import PREFECT_LOCAL_STORAGE_PATH, PREFECT_RESULTS_PERSIST_BY_DEFAULT, temporary_settings

from tasks.logs import prepare_logging
from tasks.options import ONCE, OPENING
from tasks.outcomes import failed_if
from tasks.parameters import run_scope
from tasks.stages import after, attempt_stage, join_stages, problems_of, results_of, run_stage
from tests.support.difficult import TEXTS, acting, covers
from tests.support.setups.flow_runs import PROJECT, upstream_tasks
from tests.support.wait import run_program
from tiering.errors import NotFound

pytestmark = pytest.mark.slow

ERROR = NotFound("read", "orders", "it is gone")


@task(task_run_name="{name}", **ONCE)
def step(name, result=(), problem=None):
    if callable(result):
        result = result()
    return failed_if(problem, result)


def fail():
    raise ERROR


def test_a_problem_lets_the_flow_go_on_and_only_after_draws_edges(prefect):
    @flow
    def three_steps():
        first = run_stage(step, "first", ["shared"], problem="too few rows")
        second = after(first).run(step, "second", first.result)
        third = after(second).run(step, "third", result=first.result[0])
        stages = {"first": first, "third": third, "fourth": attempt_stage(step, "fourth", fail)}
        return results_of(stages.values()), problems_of(stages)

    state = three_steps(return_state=True)
    results, problems = state.result()
    assert results == ["shared"]
    assert problems == {"first": "too few rows", "fourth": str(ERROR)}
    assert upstream_tasks(state, 4) == {"first": [], "second": ["first"], "third": ["second"], "fourth": []}


def test_an_exception_ends_the_flow_only_when_all_stages_have_ended(prefect):
    has_ended = threading.Event()

    @flow
    def two_steps():
        broken = after().submit(step, "broken", fail)
        later = after(broken).submit(step, "later", has_ended.set)
        with pytest.raises(NotFound):
            join_stages(broken, later)
        assert has_ended.is_set()
        run_stage(step, "broken again", fail)
        return "not reached"

    with pytest.raises(NotFound):
        two_steps()


@pytest.mark.parametrize(("options", "file_count"), [(OPENING, 0), ({}, 1)])
def test_an_open_operation_is_not_stored_by_a_prefect_that_stores_results(prefect, tmp_path, options, file_count):
    @task(**options)
    def open_operation():
        return "a key"

    with temporary_settings({PREFECT_RESULTS_PERSIST_BY_DEFAULT: True, PREFECT_LOCAL_STORAGE_PATH: tmp_path}):
        run_stage(open_operation)
    assert len(list(tmp_path.iterdir())) == file_count


def test_the_scope_is_the_deployments_also_if_no_parameter_was_completed_before_the_run(prefect):
    @flow
    def purge(data_class: str | None = None, dataset: str | None = None):
        return run_scope(data_class, dataset)

    with get_client(sync_client=True) as client:
        deployment = client.create_deployment(client.create_flow(purge), "news", parameters={"data_class": "news"})
        try:
            run = client.create_flow_run_from_deployment(deployment, parameters={"data_class": None})
            assert run_flow(purge, flow_run=run) == ("news", None)
        finally:
            client.delete_deployment(deployment)
    assert purge() == (None, None)


IMPORT_ALL = """
import importlib, logging, pkgutil, sys
from prefect import flow, task

def describe():
    loggers = [logging.getLogger(name) for name in ("", "tiering", "prefect.engine", "prefect.task_runs")]
    return logging.getLogRecordFactory(), [(logger.level, logger.filters[:]) for logger in loggers], sys.excepthook

before = describe()
for package in ("tasks", "flows"):
    for module in pkgutil.iter_modules([package], f"{package}."):
        importlib.import_module(module.name)
assert "tasks.public" in sys.modules
assert describe() == before
print(*sys.modules.keys() & {"pyarrow", "numba", "pymongo", "boto3", "pandas", "duckdb"}, end="")
"""


def test_importing_changes_no_logger_and_loads_no_driver():
    done = run_program([sys.executable, "-c", IMPORT_ALL], PROJECT)
    assert done.returncode == 0, done.stderr
    assert done.stdout == ""


@covers("tasks/logs.py:prepare_logging")
def test_our_records_are_escaped_and_those_of_a_users_flow_are_not(prefect, caplog):
    @flow
    def own_flow():
        get_run_logger().warning("%s", "two\nlines")

    factory = logging.getLogRecordFactory()
    logging.setLogRecordFactory(logging.LogRecord)  # a command may have run in this process
    try:
        prepare_logging()
        own_flow()
        assert "two\nlines" in caplog.messages
        for text in TEXTS.values():
            record = logging.getLogger("tiering").makeRecord("tiering.backup", logging.INFO, "", 0, "%s", (text,), None)
            assert not acting(record.getMessage())
    finally:
        logging.setLogRecordFactory(factory)

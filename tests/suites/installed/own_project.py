"""Add the wheel to a project that has its own `flows/` and `tasks.py`, and run the manual's example flow there.

`make installed` runs this file. Nothing constrains the versions, so the project gets the newest Prefect and DuckDB.
"""

import json
import re
import shlex

from tests.flows.manual_example import BARS_CSV, EXAMPLE, PAGE, PRINTED
from tests.suites.installed.first_run import PYTHON, UV_INSTALL, build_wheel, open_directory, run, steps

OWN_TASKS = """
from prefect import task

@task
def find_file():
    return "bars.csv"
"""
OWN_FLOW = """
from prefect import flow

from flows.ingest import ingest
from tasks import find_file

@flow
def nightly():
    return ingest(find_file(), return_state=True)
"""


def test_the_example_flow_runs_as_a_script_and_as_a_deployment():
    (deploy,) = re.findall(r"^prefect deploy ingest.*", PAGE, re.MULTILINE)
    with open_directory() as project:
        (project / "flows").mkdir()
        (project / "flows/__init__.py").touch()
        (project / "flows/ingest.py").write_text(EXAMPLE)
        (project / "flows/nightly.py").write_text(OWN_FLOW)
        (project / "tasks.py").write_text(OWN_TASKS)
        (project / "ingest.py").write_text(EXAMPLE)
        (project / "bars.csv").write_text(BARS_CSV)
        run(steps()[0].replace("python3.14", PYTHON, 1), project)
        install = f"env -u UV_CONSTRAINT {UV_INSTALL}"
        versions = "python -c 'import duckdb, prefect; print(duckdb.__version__, prefect.__version__)'"
        run(f"{install} prefect duckdb", project)
        versions_before = run(versions, project)
        print(versions_before)
        run(f"{install} {shlex.quote(f'tiering[embedded] @ {build_wheel(project).as_uri()}')}", project)
        assert run(versions, project) == versions_before
        try:
            run("tiering up && tiering install", project)
            assert run("python ingest.py bars.csv", project) == PRINTED
            run(deploy, project)
            assert "Completed" in run("prefect deployment run ingest/ingest --param path=bars.csv --watch", project)
            run("prefect deploy flows/nightly.py:nightly --name own --pool local", project)
            assert "Completed" in run("prefect deployment run nightly/own --watch", project)
            assert "Completed" in run("prefect deployment run warm-to-cold/market-data --watch", project)
            answer = run("tiering query 'SELECT count(*) FROM market_bars' --json", project)
            assert json.loads(answer)["rows"] == [[3]]
        finally:
            run("tiering down", project)

"""Installations for the runbooks: on the session's servers, with or without a Prefect server and a worker."""

import shutil
import tempfile
from pathlib import Path

import pytest

from deployments.runtime import bringup
from tests.suites.runbooks.pages import Shell
from tests.suites.runbooks.unscheduled import write_unscheduled_deployments
from tests.support.setups.installation import Installation
from tiering.embedded import Stack
from tiering.embedded.stack import ignore_report


@pytest.fixture
def shell(site):
    """A shell in its directory, after the setup in the runbook index."""
    return Shell(site.directory)


@pytest.fixture(scope="package")
def worker():
    """Prefect and a worker, as `tiering up` starts them; yields their project directory and a client's variables."""
    project = Path(tempfile.mkdtemp(prefix="tiering-runbooks-"))
    project.chmod(0o711)
    write_unscheduled_deployments(project)
    stack = Stack(project / ".stack", {"postgres"})
    try:
        stack.up()
        bringup._start_server(stack, ignore_report)
        bringup._start_fork_server(stack, project, [], [], ignore_report)
        bringup._apply_deployments(stack, project, ignore_report)
        bringup._start_worker(stack, project, ignore_report, has_monitor=False)
        yield project, bringup.client_environment(stack)
    finally:
        bringup.down(stack.directory)
        shutil.rmtree(project, ignore_errors=True)


@pytest.fixture
def served_site(worker, fresh_settings):
    """A new installation whose deployments that worker runs. Flows read `.env` anew for each run."""
    project, client = worker
    site = Installation.on(fresh_settings, project)
    with (project / ".env").open("a") as file:
        file.writelines(f"{name}='{value}'\n" for name, value in client.items())
    return site

"""A drill on a real worker measures what the vault lacked at its incident, although the archiver has caught up."""

import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta

import pytest

from tests.suites.faults.power_cuts import DRILL, POLICY, TABLE
from tests.suites.runbooks.lost import new_directory
from tests.support.logins import make_logins_cheap
from tests.support.servers.prefect_server import serve
from tests.support.setups.installation import Installation
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.wait import run_program, wait_until
from tiering.backup.api import backups_of
from tiering.backup.catalogue import open_catalogue
from tiering.config.prefect_api import PrefectServer
from tiering.embedded import Stack
from tiering.embedded.processes import inherited_environment
from tiering.launch import command_of
from tiering.model.backup import StoreName
from tiering.recovery.api import read_evidence_history
from tiering.settings import load_recovery_settings

pytestmark = pytest.mark.slow

DATABASE = "prefect_late_archiver"
OUTAGE_SECONDS = 90


class DrilledSite(Installation):
    """An installation whose services and worker run only when the test says so."""

    def __init__(self, directory, prefect_client):
        super().__init__(directory)
        self.environment = inherited_environment() | prefect_client
        self.api = PrefectServer(prefect_client)

    def run(self, *command):
        done = run_program(command, self.directory, self.environment)
        assert done.returncode == 0, done.stdout + done.stderr

    @contextmanager
    def service(self, *words):
        with subprocess.Popen(command_of("tiering.cli", *words), cwd=self.directory, env=self.environment) as process:
            try:
                yield
            finally:
                process.terminate()

    def postgres_backups(self):
        catalogue = open_catalogue(load_recovery_settings(self.directory / ".env"))
        return backups_of(catalogue, StoreName.POSTGRESQL, "main")

    def await_heartbeat(self, after):
        wait_until(lambda: self.sql("SELECT FROM tiering.heartbeat WHERE at > %s", (after,)), "a heartbeat")

    def await_archived(self):
        """Wait until the vault has a new heartbeat; return a time before that heartbeat."""
        asked_at = datetime.now(UTC)
        self.await_heartbeat(asked_at + timedelta(seconds=1))
        committed_by = datetime.now(UTC)
        wait_until(lambda: self.postgres_backups().window().ends > committed_by, "the WAL")
        return asked_at


@pytest.fixture
def site(stack):
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {DATABASE}")
    with ExitStack() as running:
        server = running.enter_context(serve(stack, DATABASE, PREFECT_SERVER_SERVICES_SCHEDULER_ENABLED="false"))
        directory = running.enter_context(new_directory())
        primary = running.enter_context(Stack(directory / "primary", services={"postgres", "s3"}))
        make_logins_cheap(primary)
        drop_spare_databases(primary)
        Installation.configured(primary.settings(), directory)
        (directory / "deployments" / "policies.yaml").write_text(POLICY.replace("rpo: 1h", "rpo: 1min"))
        (directory / "deployments" / "readings.sql").write_text(TABLE)
        site = DrilledSite(directory, server.client)
        running.enter_context(closing(site.api))
        site.ok("install")
        site.run(*command_of("tiering.cli", "deploy"))
        running.enter_context(site.service("heartbeat"))
        yield site


def test_an_archiver_that_stopped_90_seconds_before_the_incident_misses_an_rpo_of_60(site):
    with site.service("stream", "postgresql"):
        wait_until(lambda: site.postgres_backups().catalogue.entries(), "the archiver's first backup")
        archived_at = site.await_archived()
    stopped_at = datetime.now(UTC)
    incident_at = stopped_at.replace(microsecond=0) + timedelta(seconds=OUTAGE_SECONDS + 1)
    prefect = (sys.executable, "-m", "prefect")
    site.run(*prefect, "deployment", "run", DRILL, "--param", "quick=true", "--start-at", f"{incident_at:%F %T} UTC")
    while (now := datetime.now(UTC)) < incident_at:
        site.await_heartbeat(now)

    with site.service("stream", "postgresql"):
        site.await_archived()
        [run] = site.api.read_all("flow_runs")
        site.run(*prefect, "worker", "start", "--run-once", "--pool", run["work_pool_name"])

    [run] = site.api.read_all("flow_runs")
    print(run["state"]["message"])
    with site.entered():
        [(_, report)] = read_evidence_history()
    assert datetime.fromisoformat(report["incident_at"]) == incident_at
    rpo = timedelta(seconds=report["measured"][0]["rpo"])
    assert incident_at - stopped_at < rpo < incident_at - archived_at
    assert report["failed_by"] == ["rpo_missed"]
    assert run["state"]["type"] == "FAILED"
    [page] = [artifact["data"] for artifact in site.api.read_all("artifacts") if artifact["key"].startswith("drill")]
    assert f"Incident at {incident_at:%F %T}Z" in page

"""Prefect on the stack: schedules create runs, runs execute, and a killed worker leaves nothing running."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks.flow.runs import PrefectApiClient
from deployments.runtime import bringup
from tests.embedded.canary import cores, leaks, secrets_of
from tests.embedded.programs import running_programs
from tests.embedded.stranger import as_stranger, open_files, open_ports, ports_of
from tests.support.seeds import choose_seed
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.postgres.wal.watch import check_wal_archive
from tiering.backup.vault.opening import open_vault
from tiering.embedded import Stack
from tiering.embedded.processes import is_running, stop_process
from tiering.model.backup import StoreName
from tiering.settings import RecoverySettings, Settings
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.connection import Postgres
from tiering.stores.servers.heartbeat import PostgresBeats

pytestmark = pytest.mark.slow

FLOW = """\
import os
import time
from pathlib import Path

from prefect import flow


@flow
def leave_mark(file: str, seconds: float = 0.0) -> None:
    Path(file).write_text(f"{os.getpid()}\\n")
    time.sleep(seconds)
"""
PREFECT_YAML = """\
deployments:
- name: every-hour
  entrypoint: marking.leave_mark
  parameters: {file: /dev/null}
  work_pool: {name: local}
  schedules:
  - {cron: "0 * * * *", timezone: UTC, slug: hourly}
  - {cron: "0 1 * * *", timezone: UTC, slug: nightly}
"""
LIMIT_SECONDS = 120.0


@pytest.fixture(scope="module")
def project() -> Iterator[Path]:
    """A small project for which the whole platform is running."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-up-"))
    (directory / "marking.py").write_text(FLOW)
    (directory / "prefect.yaml").write_text(PREFECT_YAML)
    (directory / "deployments").mkdir()
    for file in (bringup.PROJECT / "deployments").glob("*.yaml"):
        shutil.copy(file, directory / "deployments")
    try:
        Stack(directory / ".stack").state.port(bringup.SERVER)  # any but 4200, which is for `make up`
        bringup.up(directory / ".stack", directory)
        yield directory
    finally:
        bringup.down(directory / ".stack")
        shutil.rmtree(directory, ignore_errors=True)


def _request(project: Path, path: str, method: str = "POST", **body: object) -> Any:
    return PrefectApiClient.of(Stack(project / ".stack")).ask(method, path, body)


def _submit(project: Path, mark: Path, seconds: float) -> None:
    (deployment,) = _request(project, "/deployments/filter")
    parameters = {"file": str(mark), "seconds": seconds}
    _request(project, f"/deployments/{deployment['id']}/create_flow_run", parameters=parameters)


def test_a_cron_deployment_gets_scheduled_runs(project: Path) -> None:
    # The health check passes even if the scheduler is dead, so query the runs.
    states = {"state": {"type": {"any_": ["SCHEDULED"]}}}
    assert len(wait_until(lambda: _request(project, "/flow_runs/filter", flow_runs=states), "scheduled runs")) >= 1


def test_runs_die_with_their_worker_and_the_next_up_marks_them_crashed(project: Path, tmp_path: Path) -> None:
    stack = Stack(project / ".stack")
    mark = tmp_path / "mark"
    _submit(project, mark, seconds=600)
    run = int(wait_until(lambda: mark.exists() and mark.read_text(), "the flow body"))
    worker = stack.state.process(bringup.WORKER)
    assert worker is not None
    assert Path(f"/proc/{run}").exists()
    os.kill(worker.pid, signal.SIGKILL)
    wait_until(lambda: not Path(f"/proc/{run}").exists(), "the flow run's process to end")

    bringup.up(project / ".stack", project)

    # At a full hour there is a scheduled run as well.
    ours = [run for run in _request(project, "/flow_runs/filter") if run["parameters"].get("file") == str(mark)]
    assert [run["state_type"] for run in ours] == ["CRASHED"]


def test_reapplying_keeps_paused_schedules_and_prunes_removed_ones(project: Path) -> None:
    def schedules() -> dict[str, Any]:
        (deployment,) = _request(project, "/deployments/filter")
        return {one["slug"]: one for one in deployment["schedules"]}

    before = schedules()
    assert {slug: one["active"] for slug, one in before.items()} == {"hourly": True, "nightly": True}
    path = f"/deployments/{before['hourly']['deployment_id']}/schedules/{before['hourly']['id']}"
    _request(project, path, "PATCH", active=False)
    (project / "prefect.yaml").write_text("".join(PREFECT_YAML.splitlines(keepends=True)[:-1]))
    bringup.up(project / ".stack", project)
    after = schedules()
    assert {slug: (one["id"], one["active"]) for slug, one in after.items()} == {
        "hourly": (before["hourly"]["id"], False)
    }


def test_deployments_are_applied_in_a_fork_that_reads_the_current_flow(project: Path) -> None:
    described = '@flow(description=Path("/proc/self/cmdline").read_text().replace(chr(0), " "))'
    (project / "marking.py").write_text(FLOW.replace("@flow", described))
    bringup.up(project / ".stack", project)
    (deployment,) = _request(project, "/deployments/filter")
    assert "deployments.resident" in deployment["description"]


def test_up_starts_backups_archiving_and_the_heartbeat(project: Path) -> None:
    settings = Settings(_env_file=project / ".env")  # type: ignore[call-arg]
    recovery = RecoverySettings(_env_file=project / ".env")  # type: ignore[call-arg]
    assert settings.hot_mongo_url is not None
    catalogue = Catalogue(open_vault(recovery))
    for store in (StoreName.POSTGRESQL, StoreName.MONGODB):
        wait_until(lambda store=store: catalogue.entries(store, "main"), f"a full backup of {store}")
    with Stack(project / ".stack").postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE precious AS SELECT 1")
    assert check_wal_archive(catalogue, settings.hot_pg_url, "main", LIMIT_SECONDS).problems == ()
    wait_until(lambda: catalogue.logs(StoreName.MONGODB, "main"), "MongoDB's log")
    beats = PostgresBeats("postgresql/main", Postgres(settings.hot_pg_url, "hot"))
    wait_until(lambda: beats.read(1), "heartbeats")
    beats.database.close()


def test_the_ui_is_served_from_the_stack_and_not_from_the_installation(project: Path) -> None:
    request = urllib.request.Request(bringup.ui_url(project / ".stack") + "/dashboard", headers={"Accept": "text/html"})
    with urllib.request.urlopen(request, timeout=20) as answer:
        page = answer.read().decode()
    served = [file for file in (project / ".stack" / "prefect" / "ui").rglob("index.html") if file.read_text() == page]
    assert served


def test_the_ui_calls_the_api_at_the_address_that_the_browser_used(project: Path) -> None:
    with urllib.request.urlopen(bringup.ui_url(project / ".stack") + "/ui-settings", timeout=20) as answer:
        assert json.load(answer)["api_url"] == "/api"


def test_telemetry_is_disabled(project: Path) -> None:
    text = (project / ".env").read_text()
    for line in textwrap.dedent("""\
        PREFECT_SERVER_ANALYTICS_ENABLED=false
        DO_NOT_TRACK=1""").splitlines():
        assert line in text
    log = (project / ".stack" / "logs" / f"{bringup.SERVER}.log").read_text()
    # Any traceback of a request passes through that package of FastAPI.
    assert "telemetry" not in log.lower().replace("fastapi/telemetry/", "")


def test_other_users_have_no_access(project: Path) -> None:
    """Neither another local user without credentials nor a foreign web page gets access."""
    stack = Stack(project / ".stack")
    ports = ports_of(stack)
    assert {stack.port("postgres"), stack.port("mongo"), stack.port("s3"), stack.port(bringup.SERVER)} <= {*ports}
    assert as_stranger(lambda: open_ports(ports)) == []
    if os.geteuid() == 0:
        paths = [project / ".env", *(project / ".stack").rglob("*"), *Path("/tmp").glob("seaweedfs-*.sock")]
        assert len(paths) > 100
        assert as_stranger(lambda: open_files(paths)) == []
    page = urllib.request.Request(bringup.ui_url(project / ".stack") + "/", headers={"Origin": "http://other.test"})
    with urllib.request.urlopen(page, timeout=20) as answer:
        assert not [name for name in answer.headers if name.lower().startswith("access-control-allow-origin")]


def test_run_cannot_override_the_pool_command(project: Path, tmp_path: Path) -> None:
    (deployment,) = _request(project, "/deployments/filter")
    variables = {"command": f"touch {tmp_path}/replaced"}
    parameters = {"file": str(tmp_path / "mark"), "seconds": 0}
    path = f"/deployments/{deployment['id']}/create_flow_run"
    run = _request(project, path, job_variables=variables, parameters=parameters)["id"]
    wait_until(lambda: _request(project, f"/flow_runs/{run}", "GET")["state"]["type"] == "COMPLETED", "the run to end")
    assert [file.name for file in tmp_path.iterdir()] == ["mark"]


def test_all_secrets_rotate_while_applications_keep_working(project: Path, tmp_path: Path) -> None:
    """The rotation is killed at a random point and repeated; afterwards every store refuses the old secrets."""
    seed = choose_seed()
    command = [sys.executable, "-m", "tiering.cli"]
    Installation(project).ok("install")
    stack = Stack(project / ".stack")
    old_file = tmp_path / "old.env"
    former = PrefectApiClient.of(stack)
    old_file.write_bytes((project / ".env").read_bytes())
    old_secrets = secrets_of(stack.state)
    with running_programs(project / ".env") as programs:
        _submit(project, tmp_path / "mark", seconds=5)
        wait_until((tmp_path / "mark").exists, "the flow body")
        change = [*command, "secrets", "change", "--all"]
        with subprocess.Popen(change, cwd=project, stderr=subprocess.PIPE, text=True) as killed:
            assert killed.stderr is not None
            for _ in range(random.Random(seed).randrange(8)):
                killed.stderr.readline()
            killed.kill()
        programs.require_progress()
        again = subprocess.run(change, cwd=project, capture_output=True, text=True, check=False)
        assert again.returncode == 0, again.stderr
        programs.require_progress()
    ran = [
        run for run in _request(project, "/flow_runs/filter") if run["parameters"].get("file") == str(tmp_path / "mark")
    ]
    assert [run["state_type"] for run in ran] == ["COMPLETED"]

    settings = Settings(_env_file=old_file)  # type: ignore[call-arg]
    assert settings.hot_mongo_url
    keys = settings.s3_access_key, settings.s3_secret_key
    with closing(Postgres(settings.hot_pg_url, "hot")) as database, pytest.raises(errors.AccessDenied):
        database.transaction("ask", "it").__enter__()
    with closing(MongoDatabase(settings.hot_mongo_url, "hot")) as documents, pytest.raises(errors.AccessDenied):
        documents.collections()
    with pytest.raises(errors.AccessDenied):
        list(S3Objects(settings.s3_url, settings.files_bucket, *keys, settings.s3_region).list(""))
    with pytest.raises(urllib.error.HTTPError, match="401"):
        replace(PrefectApiClient.of(stack), login=former.login).get("/admin/settings")
    before, after = (RecoverySettings(_env_file=file) for file in (old_file, project / ".env"))  # type: ignore[call-arg]
    assert after.backup_key.get_secret_value().endswith(f",{before.backup_key.get_secret_value()}"), (
        "old backups can still be decrypted"
    )
    assert list(leaks(stack, old_secrets | secrets_of(stack.state))) == []
    assert list(cores(stack)) == []


def test_ctrl_c_during_the_deploy_stops_only_what_that_up_has_started(project: Path) -> None:
    state = Stack(project / ".stack").state
    others = state.processes()
    stop_process(others.pop(bringup.FORK_SERVER), signal.SIGTERM, 60)
    command = [sys.executable, "-m", "tiering.cli", "up"]
    with subprocess.Popen(command, cwd=project, stderr=subprocess.PIPE, text=True, start_new_session=True) as up:
        assert up.stderr is not None
        assert any("resident: up" in line for line in up.stderr)
        fork_server = state.process(bringup.FORK_SERVER)
        os.killpg(up.pid, signal.SIGINT)
        assert "Traceback" not in up.stderr.read()
    assert up.returncode == 130
    assert not is_running(fork_server)
    assert all(map(is_running, others.values()))

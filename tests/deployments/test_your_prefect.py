"""`tiering deploy`, `up` and `doctor` on a Prefect server that has another project on it."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import tempfile
import zoneinfo
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from prefect.server.events.schemas.automations import Automation
from prefect.server.events.schemas.events import ReceivedEvent
from prefect.workers.process import ProcessWorker

from deployments import apply
from deployments.runs import reconcile
from deployments.runtime import bringup
from deployments.runtime.prefect_settings import SERVER_LOOPS
from tests.deployments.projects import PROTECTED, SETTINGS, TELEMETRY
from tests.support.servers.prefect_server import serve
from tests.support.servers.shared_prefect import (
    LOGIN,
    SharedPrefectServer,
    add_deployment,
    add_other_project,
    add_run,
    add_secret,
)
from tests.support.setups.flow_runs import PROJECT, environment
from tests.support.wait import run_program, wait_until
from tiering.config.prefect_api import PrefectServer
from tiering.embedded import Stack
from tiering.embedded.processes import ServerCommand, spawn, stop_process
from tiering.embedded.state import env_line
from tiering.launch import command_of

pytestmark = pytest.mark.slow

FLOW = """\
import logging
import os
from pathlib import Path

from prefect import flow, pause_flow_run
from prefect.settings import get_current_settings

from tiering.settings import load_settings


@flow
def tell(file: str = "/dev/null", waits: bool = False) -> None:
    logging.getLogger("tiering.example").warning("a line of the library")
    if waits:
        pause_flow_run(poll_interval=1)
    settings = load_settings()
    found = [os.getcwd(), settings.policies, get_current_settings().flows.heartbeat_frequency, settings.fan_out]
    found += [settings.hot_pg_url.get_secret_value(), settings.notify_urls.get_secret_value()]
    Path(file).write_text("\\n".join(map(str, found)))
"""
JOB = {"PREFECT_LOGGING_EXTRA_LOGGERS": "tiering", "PREFECT_FLOWS_HEARTBEAT_FREQUENCY": "30"}
NOTIFY = "{{ prefect.blocks.secret.notify }}"


def entry(name, entrypoint, *slugs, cron="0 0 1 1 *", **env):
    schedules = [{"cron": cron, "timezone": "UTC", "slug": slug} for slug in slugs]
    pool = {"name": "local", "job_variables": {"env": JOB | env}}
    return {"name": name, "entrypoint": entrypoint, "work_pool": pool, "schedules": schedules}


def define(project, *entries, **more):
    (project / "prefect.yaml").write_text(yaml.safe_dump({"deployments": list(entries), **more}))


def actions(done, kind):
    return {one["name"]: one["action"] for one in done["changes"] if one["kind"] == kind and one["action"] != "left"}


@pytest.fixture(scope="module")
def server(stack):
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("CREATE DATABASE their_prefect")
    strict = {"PREFECT_SERVER_API_AUTH_STRING": LOGIN, "PREFECT_SERVER_CSRF_PROTECTION_ENABLED": "true"}
    with serve(stack, "their_prefect", PREFECT_SERVER_UI_ENABLED="false", **SERVER_LOOPS | strict) as served:
        client = served.client | {"PREFECT_API_AUTH_STRING": LOGIN}
        del client["PREFECT_API_SSL_CERT_FILE"]
        with closing(PrefectServer(client)) as api:
            add_secret(api, "notify", "json://hook-token@127.0.0.1:9")
            yield SharedPrefectServer(api, client, add_other_project(api))


@pytest.fixture
def shared(server):
    """The server. Afterwards the other project must be exactly as it was; everything else is removed."""
    before = server.snapshot()
    known = server.everything()
    yield server
    after = server.snapshot()
    for kind in ("deployments", "automations", "v2/concurrency_limits", "work_pools"):
        for one in server.api.read_all(kind):
            if one["id"] not in known[kind]:
                server.api.request("DELETE", f"/{kind}/{one['name' if kind == 'work_pools' else 'id']}")
    assert after == before


@pytest.fixture
def project(tmp_path):
    (tmp_path / "telling.py").write_text(FLOW)
    define(tmp_path, entry("a", "telling.tell", "one", "two"), entry("all", "flows.sweep.sweep", "sweep-all-daily"))
    return tmp_path


@pytest.fixture
def in_project(project, monkeypatch):
    """Prepare for calls of `apply.deploy`."""
    monkeypatch.chdir(project)
    yield
    zoneinfo.reset_tzpath()


def run_to_end(shared, name, **parameters):
    path = f"/deployments/{shared.deployment(name)['id']}/create_flow_run"
    run = shared.api.request("POST", path, {"parameters": parameters})["id"]

    def ended():
        state = shared.api.request("GET", f"/flow_runs/{run}")["state"]
        if state["type"] == "PAUSED":
            shared.api.request("POST", f"/flow_runs/{run}/resume", {})
        return state["type"] in ("COMPLETED", "FAILED", "CRASHED") and state

    return wait_until(ended, "the run to end")


def test_a_deploy_keeps_what_people_changed_and_removes_what_is_gone(shared, project):
    api = shared.api
    before = shared.everything()
    planned = shared.call(project, "deploy", "--dry-run")
    assert shared.everything() == before
    done = shared.call(project, "deploy")
    assert done["changes"] == planned["changes"]
    assert actions(done, "work pool") == {"tiering": "created"}, "`local` is the other project's"
    assert actions(done, "deployment") == {"tell/a": "created", "sweep/all": "created"}
    assert any("prefect worker start --pool tiering" in note for note in done["notes"])

    ours = shared.deployment("tell/a")
    sweep = shared.deployment("sweep/all")
    path = f"/deployments/{ours['id']}"
    for schedule in ours["schedules"]:
        api.request("PATCH", f"{path}/schedules/{schedule['id']}", {"active": False})
    added = [{"schedule": {"cron": "1 1 1 1 *"}}, {"schedule": {"cron": "2 2 2 2 *"}, "slug": "mine"}]
    api.request("POST", f"{path}/schedules", added)
    api.request("POST", f"{path}/pause_deployment")
    copy = add_deployment(api, "sweep/copy", entrypoint=sweep["entrypoint"], job_variables=sweep["job_variables"])
    waiting = add_run(api, sweep, "SCHEDULED", "AwaitingConcurrencySlot")
    (rule,) = (one for one in api.read_all("automations") if one["name"] == "crash-runs-without-heartbeat")
    edited = {key: rule[key] for key in ("name", "description", "trigger")} | {"enabled": False}
    api.request("PUT", f"/automations/{rule['id']}", edited | {"actions": [*rule["actions"], {"type": "do-nothing"}]})

    define(project, entry("a", "telling.tell", "one", "renamed", cron="5 5 5 5 *"))
    done = shared.call(project, "deploy")
    assert actions(done, "deployment") == {"tell/a": "changed", "sweep/all": "removed"}
    expected = {("one", "5 5 5 5 *", False), ("renamed", "5 5 5 5 *", False), ("mine", "2 2 2 2 *", True)}
    ours = shared.deployment("tell/a")
    assert ours["paused"]
    found = {(one["slug"], one["schedule"]["cron"], one["active"]) for one in ours["schedules"]}
    assert found == expected | {(None, "1 1 1 1 *", True)}
    assert shared.deployment("sweep/copy")["updated"] == copy["updated"]
    assert api.find("/flow_runs", waiting) is None
    rule = api.request("GET", f"/automations/{rule['id']}")
    assert (rule["enabled"], [one["type"] for one in rule["actions"]]) == (
        False,
        ["change-flow-run-state", "do-nothing"],
    )
    before = shared.everything()
    assert {one["action"] for one in shared.call(project, "deploy")["changes"]} == {"unchanged", "left"}
    assert shared.everything() == before

    # A file that needs `prefect deploy` keeps all that too, and the value of a block stays out of the deployment.
    changed = entry("a", "telling.tell", "one", "renamed", cron="5 5 5 5 *", TIERING_NOTIFY_URLS=NOTIFY)
    define(project, changed | {"version": "{{ $RELEASE }}"})
    shared.call(project, "deploy", RELEASE="7")
    ours = shared.deployment("tell/a")
    assert (ours["version"], ours["paused"]) == ("7", True)
    assert {(one["slug"], one["schedule"]["cron"], one["active"]) for one in ours["schedules"]} > expected
    assert ours["job_variables"]["env"]["TIERING_NOTIFY_URLS"] == NOTIFY


@pytest.mark.usefixtures("in_project")
@pytest.mark.parametrize("how", ["by the API", "by prefect deploy", "over release 0.3.0"])
def test_edits_in_prefect_stay_until_they_are_reset(shared, project, how, monkeypatch):
    monkeypatch.setenv("RELEASE", "7")
    api = shared.api
    names = ("edited", "deleted", "dry", "gone", "plain")

    def deploy(cron, *reset):
        more = {"version": "{{ $RELEASE }}"} if how == "by prefect deploy" else {}
        parameters = {"parameters": {"data_class": "news_data", "dry_run": False}}
        define(project, *(entry(name, "flows.lifecycle.expire", "s", cron=cron) | parameters | more for name in names))
        return {edit.name: edit.action for edit in apply.deploy(api, reset=reset).edits}

    def on_server():
        found = {name: shared.deployment(f"expire/{name}") for name in names}
        assert {one["parameters"]["data_class"] for one in found.values()} == {"news_data"}
        assert not [schedule for one in found.values() for schedule in one["schedules"] if schedule["parameters"]]
        crons = {name: [schedule["schedule"]["cron"] for schedule in one["schedules"]] for name, one in found.items()}
        return crons, [name for name, one in found.items() if one["parameters"]["dry_run"]]

    assert deploy("1 1 1 1 *") == {}
    found = {name: shared.deployment(f"expire/{name}") for name in names}
    path = {name: f"/deployments/{one['id']}" for name, one in found.items()}
    schedule = {name: f"{path[name]}/schedules/{one['schedules'][0]['id']}" for name, one in found.items()}
    choices = found["plain"]["parameter_openapi_schema"]["properties"]
    assert "news_data" in choices["data_class"]["anyOf"][0]["enum"]
    assert "news" in choices["dataset"]["anyOf"][0]["enum"]
    assert "market_bars" not in choices["dataset"]["anyOf"][0]["enum"]
    if how == "over release 0.3.0":
        for name, one in found.items():
            del one["job_variables"]["tiering"]["applied"], one["job_variables"]["tiering"]["version"]
            api.request("PATCH", path[name], {"job_variables": one["job_variables"]})
    as_the_dialog = {"schedule": {"cron": "9 9 9 9 *", "timezone": "UTC"}, "parameters": {"data_class": None}}
    api.request("PATCH", schedule["edited"], as_the_dialog)
    api.request("DELETE", schedule["deleted"])
    api.request("PATCH", path["dry"], {"parameters": {"data_class": None, "dry_run": True}})
    api.request("DELETE", path["gone"])

    edits = ["expire/edited s", "expire/deleted s", "expire/dry dry_run", "expire/gone s"]
    kept = {"edited": ["9 9 9 9 *"], "deleted": [], "gone": []}
    is_cheap = how != "by prefect deploy"  # which starts a process for each deploy
    for _ in range(2 if is_cheap else 1):
        assert deploy("1 1 1 1 *") == dict.fromkeys(edits, "left")
        assert on_server() == (dict.fromkeys(names, ["1 1 1 1 *"]) | kept, ["dry"])
    assert deploy("2 2 2 2 *") == dict.fromkeys(edits, "conflict") | {"expire/dry dry_run": "left"}
    assert on_server() == (dict.fromkeys(names, ["2 2 2 2 *"]) | kept, ["dry"])

    if is_cheap:
        assert deploy("2 2 2 2 *", "expire/d*") == {"expire/edited s": "left", "expire/gone s": "left"}
    assert deploy("2 2 2 2 *", "*") == {}
    assert on_server() == (dict.fromkeys(names, ["2 2 2 2 *"]), [])


@pytest.mark.usefixtures("in_project")
def test_a_dataset_that_was_set_in_prefect_stays_when_the_policy_loses_it(shared, project):
    define(project, entry("all", "flows.lifecycle.archive"))
    apply.deploy(shared.api)
    path = f"/deployments/{shared.deployment('archive/all')['id']}"
    shared.api.request("PATCH", path, {"parameters": {"dataset": "index_bars"}})
    shipped = (PROJECT / "deployments/policies.yaml").read_text()
    (project / "own.yaml").write_text(shipped.replace("index_bars", "other_bars"))
    shared.call(project, "deploy", TIERING_POLICIES="own.yaml")
    assert shared.deployment("archive/all")["parameters"] == {"dataset": "index_bars"}
    assert "archive/*s" in shared.call(project, "deploy", "--reset", "archive/*s", code=2)["error"]["subject"]
    shared.call(project, "deploy", "--reset", "archive/all")
    assert shared.deployment("archive/all")["parameters"] == {}


def test_doctor_reports_a_policy_that_was_not_deployed_but_no_edit_in_prefect(shared, tmp_path, fresh_settings):
    policy = tmp_path / "own.yaml"
    variables = environment(fresh_settings) | {"TIERING_POLICIES": str(policy)}

    def differences():
        done = run_program(command_of("tiering.cli", "doctor", "--json"), tmp_path, shared.environment() | variables)
        return [remark["text"] for remark in json.loads(done.stdout)["remarks"] if remark["topic"] == "deployments"]

    policy.write_text(TELEMETRY)
    shared.call(tmp_path, "deploy", **variables)
    edited = shared.deployment("expire/telemetry")
    shared.api.request("PATCH", f"/deployments/{edited['id']}", {"parameters": {"dry_run": True}})
    shared.api.request("DELETE", f"/deployments/{edited['id']}/schedules/{edited['schedules'][0]['id']}")
    assert differences() == []

    added = "  more: {class: telemetry, time_column: ts, key: [ts], unit: 1d}\nschedules: {sweep/all: 7 3 * * *}\n"
    policy.write_text(TELEMETRY + added)
    datasets, schedules = sorted(differences(), key=lambda text: text.partition(": ")[2])
    assert datasets.endswith("more: deployed with other datasets or data classes than the policy has")
    assert schedules == "sweep/all: deployed with other schedules or parameters than the policy has"

    policy.write_text(TELEMETRY.replace("telemetry", "sensors"))
    assert {
        "expire/sensors, hot-to-warm/sensors, warm-to-cold/sensors: in the policy, but not deployed",
        "expire/telemetry, hot-to-warm/telemetry, warm-to-cold/telemetry: deployed, but no longer in the policy",
    } <= set(differences())

    shared.call(tmp_path, "deploy", **variables)
    assert differences() == []


def test_name_clashes_and_a_second_installation_are_refused_before_any_change(shared, project):
    clash = add_deployment(shared.api, "sweep/all", entrypoint="flows.sweep.sweep", tags=["tiering"])
    trigger = {"type": "event", "posture": "Reactive", "expect": ["never"]}
    body = {"name": "crash-runs-without-heartbeat", "trigger": trigger, "actions": [{"type": "do-nothing"}]}
    rule = shared.api.request("POST", "/automations/", body)
    before = shared.everything()
    cause = shared.call(project, "deploy", code=1)["error"]["cause"]
    assert "deployment sweep/all" in cause
    assert "automation crash-runs-without-heartbeat" in cause
    assert shared.everything() == before
    shared.api.request("DELETE", f"/deployments/{clash['id']}")
    shared.api.request("DELETE", f"/automations/{rule['id']}")

    shared.call(project, "deploy", "--pool", "first")
    second = shutil.copytree(project, project / "second")
    before = shared.everything()
    assert "--take-over" in shared.call(second, "deploy", "--pool", "second", code=1)["error"]["hint"]
    assert shared.everything() == before
    assert shared.call(second, "deploy", "--take-over")["pool"] == "first"
    of_containers = subprocess.check_output(command_of("deployments.pool"), env=shared.environment(), cwd=second)
    assert of_containers == b"first\n"
    assert str(second) in json.dumps(shared.deployment("tell/a")["pull_steps"])


def test_what_a_release_created_is_adopted_and_automations_match_only_our_runs(shared, project):
    api = shared.api
    old = {"job_variables": {"env": JOB}, "work_pool_name": "local"}
    old["pull_steps"] = [{"prefect.deployments.steps.set_working_directory": {"directory": str(project)}}]
    paused = [{"schedule": {"cron": "0 0 1 1 *"}, "slug": "sweep-all-daily", "active": False}]
    sweep = add_deployment(api, "sweep/all", entrypoint="flows.sweep.sweep", schedules=paused, **old)
    add_deployment(api, "compact/all", entrypoint="flows.compact.compact", **old)
    released = yaml.safe_load((PROJECT / "deployments/automations.yaml").read_text())["automations"][0]
    released["actions"][0]["message"] = "No heartbeat for 90 s. The next run goes on from the ledger; nothing is lost."
    rule = api.request("POST", "/automations/", released | {"description": "Another wording."})

    leaked = {"name": "tiering-news", "limit": 1, "active_slots": 1}
    api.request("POST", "/v2/concurrency_limits/", leaked)

    done = shared.call(project, "deploy", "--pool", "local")
    assert actions(done, "deployment") == {"tell/a": "created", "sweep/all": "changed", "compact/all": "removed"}
    assert actions(done, "concurrency limit") == {"tiering-news": "removed"}
    api.request("POST", "/v2/concurrency_limits/", leaked)  # the name is free, and now somebody else's
    assert not actions(shared.call(project, "deploy"), "concurrency limit")
    assert [one["active"] for one in shared.deployment("sweep/all")["schedules"]] == [False]
    rules = [Automation.model_validate(one) for one in api.read_all("automations") if one["name"] != "theirs"]
    assert len(rules) == 3
    assert rule["id"] in {str(one.id) for one in rules}

    # Both are in one pool and have the tag `tiering`. The server's own events meet the server's own matching.
    foreign = add_deployment(api, "sweep/floors", tags=["tiering"], work_pool_name="local")
    ours = add_run(api, sweep, "RUNNING")
    theirs = add_run(api, foreign, "RUNNING")

    def events(run):
        found = api.request("POST", "/events/filter", {"filter": {"resource": {"id": [f"prefect.flow-run.{run}"]}}})
        return [ReceivedEvent.model_validate(one) for one in found["events"] if one["event"].endswith(".Running")]

    for run, is_ours in ((ours, True), (theirs, False)):
        (event,) = wait_until(lambda run=run: events(run), "the run's event")
        assert [one.trigger.covers_resources(event.resource, event.related) for one in rules] == [is_ours] * 3
    assert reconcile(api, "local") == 1
    assert [api.find("/flow_runs", run)["state_type"] for run in (ours, theirs)] == ["CRASHED", "RUNNING"]


def test_a_stock_worker_in_a_stock_pool_runs_flows_with_secrets_from_blocks(shared, project, fresh_settings):
    api = shared.api
    url = fresh_settings.hot_pg_url.get_secret_value()
    template = ProcessWorker.get_default_base_job_template()
    api.request("POST", "/work_pools/", {"name": "prod", "type": "process", "base_job_template": template})
    lines = environment(fresh_settings) | {"TIERING_HOT_PG_URL": "{{ prefect.blocks.secret.hot }}"}
    (project / ".env").write_text("".join(f"{env_line(*item)}\n" for item in lines.items()))
    shutil.copy(lines["TIERING_POLICIES"], project / "own.yaml")
    define(project, entry("a", "telling.tell", TIERING_NOTIFY_URLS=NOTIFY))
    exported = {"TIERING_POLICIES": "own.yaml", "TIERING_FAN_OUT": "5", "TIERING_EVIDENCE_KEY": "exported-key"}
    (found,) = (one for one in shared.call(project, "doctor", code=3)["remarks"] if one["verdict"] == "problem")
    assert found["text"].startswith("TIERING_HOT_PG_URL: ")
    assert found["text"].endswith("has no Secret block hot")
    add_secret(api, "hot", url)
    done = shared.tiering(project, "deploy", "--pool", "prod", **exported)
    assert any("TIERING_EVIDENCE_KEY" in note for note in done["notes"])
    assert api.find("/work_pools", "prod")["base_job_template"] == template

    command = [sys.executable, "-m", "prefect", "worker", "start", "--pool", "prod"]
    theirs = {"PREFECT_FLOWS_HEARTBEAT_FREQUENCY": "600", "PREFECT_LOGGING_EXTRA_LOGGERS": "dbt,dlt"}
    variables = shared.environment(PREFECT_WORKER_QUERY_SECONDS="1", **theirs)
    worker = spawn(ServerCommand("worker", command, project / "worker.log", variables, Path("/")))
    try:
        state = run_to_end(shared, "tell/a", file=str(project / "told"), waits=True)
        assert state["type"] == "COMPLETED", (project / "worker.log").read_text()
        # A run sends its last logs and events after its final state, and stopping the worker kills it.
        wait_until(lambda: "a line of the library" in json.dumps(api.read_all("logs")), "the library's log line")
        beats = {"filter": {"event": {"name": ["prefect.flow-run.heartbeat"]}}}
        events = wait_until(lambda: api.request("POST", "/events/filter", beats)["events"], "a heartbeat")
    finally:
        stop_process(worker, signal.SIGTERM, 15.0)
    told = [str(project), "own.yaml", "30", "5", url, "json://hook-token@127.0.0.1:9"]
    assert (project / "told").read_text().splitlines() == told
    stored = json.dumps([api.read_all(kind) for kind in ("deployments", "flow_runs", "logs")])
    beat = ReceivedEvent.model_validate(events[0])
    (rule,) = (one for one in api.read_all("automations") if one["name"] == "crash-runs-without-heartbeat")
    assert Automation.model_validate(rule).trigger.covers(beat)
    for secret in (url, "hook-token", "exported-key"):
        assert secret not in stored + (project / "worker.log").read_text()


def test_a_deploy_that_lacks_a_setting_deletes_no_backup_and_creates_none(shared, project):
    def backups(done):
        return {name: action for name, action in actions(done, "deployment").items() if name.startswith("backup/")}

    (project / "prefect.yaml").unlink()
    (project / "own.yaml").write_text(PROTECTED.replace("  lake:", "  redis: {full: every 6h, retention: 7d}\n  lake:"))
    lacking = {f"TIERING_{name.upper()}": value for name, value in SETTINGS.items()} | {"TIERING_POLICIES": "own.yaml"}
    secrets = {name: lacking.pop(name) for name in ("TIERING_BACKUP_KEY", "TIERING_REDIS_URL")}
    names = ("backup/postgresql-full", "backup/lake-full", "backup/redis-full")
    assert backups(shared.call(project, "deploy", "--dry-run", **lacking)) == {}
    assert backups(shared.call(project, "deploy", **lacking, **secrets)) == dict.fromkeys(names, "created")

    done = shared.call(project, "deploy", **lacking)
    assert backups(done) == dict.fromkeys(names, "unchanged")
    assert any(note.startswith("kept without TIERING_BACKUP_KEY;") and names[0] in note for note in done["notes"])
    done = shared.call(project, "deploy", **lacking, TIERING_REDIS_URL="")
    assert [name for name, action in backups(done).items() if action == "removed"] == ["backup/redis-full"]


def test_a_wrong_login_or_url_is_named(shared, project):
    refused = shared.tiering(project, "deploy", code=1, PREFECT_API_AUTH_STRING="admin:wrong")["error"]
    assert (refused["type"], "PREFECT_API_AUTH_STRING" in refused["hint"]) == ("AccessDenied", True)
    without_api = shared.client["PREFECT_API_URL"].removesuffix("/api")
    assert "/api" in shared.call(project, "deploy", code=1, PREFECT_API_URL=without_api)["error"]["hint"]


def test_up_uses_the_server_and_starts_no_database_for_it(shared, fresh_settings):
    project = Path(tempfile.mkdtemp(prefix="tiering-up-"))
    (project / "telling.py").write_text(FLOW)
    define(project, entry("a", "telling.tell"))
    (project / "deployments").mkdir()
    (project / "deployments" / "policies.yaml").write_text(PROTECTED)
    add_secret(shared.api, "up-notify", "json://127.0.0.1:9")
    earlier = Stack(project / ".stack", ())
    earlier.state.port(bringup.SERVER)
    earlier.write_env(project / ".env", bringup.client_environment(earlier))
    with (project / ".env").open("a") as file:
        file.write("TIERING_NOTIFY_URLS='{{ prefect.blocks.secret.up-notify }}'\n")
    stores = environment(fresh_settings) | {"TIERING_POLICIES": "deployments/policies.yaml"}
    try:
        done = shared.tiering(project, "up", **stores)
        assert done["ui"] == shared.client["PREFECT_API_URL"].removesuffix("/api")
        assert earlier.state.processes().keys() == {*bringup.WORKERS, bringup.FORK_SERVER}
        lines = [line for line in (project / ".env").read_text().splitlines() if line.startswith("PREFECT_")]
        assert [line for line in lines if "_SERVER_" not in line and "HEARTBEAT" not in line] == [
            f"PREFECT_API_URL={shared.client['PREFECT_API_URL']}"
        ]
        assert run_to_end(shared, "tell/a", file=str(project / "told"))["type"] == "COMPLETED"
        assert (project / "told").read_text().endswith("json://127.0.0.1:9")
        assert shared.call(project, "secrets", "change", "prefect", code=2, **stores)["error"]

        shared.tiering(project, "up", TIERING_PREFECT_POOL="local", **stores)
        assert earlier.state.processes().keys() == {bringup.FORK_SERVER}, "a worker would take the other project's runs"
    finally:
        bringup.down(project / ".stack")
        shutil.rmtree(project, ignore_errors=True)

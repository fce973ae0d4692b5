"""A Prefect server that somebody else runs, with a login, CSRF protection and another project on it."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from prefect.workers.process import ProcessWorker

from tests.support.commands import run_in_process
from tiering.config.prefect_api import PrefectServer
from tiering.embedded.processes import inherited_environment

LOGIN = "admin:s3cr3t-login"
VOLATILE = ("estimated_run_time", "estimated_start_time_delta")
"""Computed from the clock whenever a run is read."""


@dataclass
class SharedPrefectServer:
    """The server, the variables of its clients, and the paths of the other project's objects."""

    api: PrefectServer
    client: dict[str, str]
    theirs: list[str]

    def snapshot(self):
        found = {path: self.api.request("GET", path) for path in self.theirs}
        return {path: {k: v for k, v in one.items() if k not in VOLATILE} for path, one in found.items()}

    def everything(self):
        kinds = ("work_pools", "flows", "deployments", "automations", "v2/concurrency_limits")
        return {kind: {one["id"]: one["updated"] for one in self.api.read_all(kind)} for kind in kinds}

    def deployment(self, name):
        return self.api.find("/deployments/name", name)

    def environment(self, **variables):
        own = {k: v for k, v in inherited_environment().items() if not k.startswith(("TIERING_", "PREFECT_"))}
        servers = {k: v for k, v in inherited_environment().items() if k.startswith("TIERING_SERVERS_")}
        return own | servers | self.client | variables

    def tiering(self, project: Path, *words, code=0, **variables):
        """Run a command with --json in a process of its own; return its document."""
        command = [sys.executable, "-m", "tiering.cli", *words, "--json"]
        environment = self.environment(**variables)
        done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)
        return _read_document(done, code)

    def call(self, project: Path, *words, code=0, **variables):
        """Like `tiering`, in this process."""
        return _read_document(run_in_process(self.environment(**variables), project, *words, "--json"), code)


def _read_document(done, code):
    assert done.returncode == code, done.stdout + done.stderr
    assert LOGIN.partition(":")[2] not in done.stdout + done.stderr
    return json.loads(done.stdout)


def add_deployment(api, name, **fields):
    flow, own = name.split("/")
    body = {"name": own, "flow_id": api.request("POST", "/flows/", {"name": flow})["id"], **fields}
    return api.request("POST", "/deployments/", body)


def add_run(api, deployment, state, name=None):
    run = api.request("POST", f"/deployments/{deployment['id']}/create_flow_run", {"state": {"type": "PENDING"}})
    forced = {"state": {"type": state, **({"name": name} if name else {})}, "force": True}
    api.request("POST", f"/flow_runs/{run['id']}/set_state", forced)
    return run["id"]


def add_secret(api, name, value):
    kind = api.request("GET", "/block_types/slug/secret")["id"]
    schema = api.request("POST", "/block_schemas/filter", {"block_schemas": {"block_type_id": {"any_": [kind]}}})[0]
    body = {"name": name, "data": {"value": value}, "block_type_id": kind, "block_schema_id": schema["id"]}
    return api.request("POST", "/block_documents/", body)["id"]


def add_other_project(api):
    """Create objects that resemble ours in name, entrypoint and tag; return their paths."""
    template = ProcessWorker.get_default_base_job_template()
    api.request("POST", "/work_pools/", {"name": "local", "type": "process", "base_job_template": template})
    yearly = [{"schedule": {"cron": "0 0 1 1 *"}, "slug": "backup-postgresql-full-daily"}]
    common = {"work_pool_name": "local", "schedules": yearly, "tags": ["tiering"]}
    deployments = [
        add_deployment(api, "backup/all", entrypoint="flows.backup.backup", **common),
        add_deployment(api, "archive/mail", entrypoint="flows.lifecycle.archive", **common),
        add_deployment(api, "replication/all", entrypoint="flows.regions.replication", **common),
    ]
    runs = [add_run(api, deployments[0], "RUNNING"), add_run(api, deployments[1], "SCHEDULED", "Late")]
    trigger = {"type": "event", "posture": "Reactive", "expect": ["never"]}
    rule = api.request(
        "POST", "/automations/", {"name": "theirs", "trigger": trigger, "actions": [{"type": "do-nothing"}]}
    )
    api.request("POST", "/v2/concurrency_limits/", {"name": "tiering-api", "limit": 7})
    return [
        "/work_pools/local",
        "/v2/concurrency_limits/tiering-api",
        f"/automations/{rule['id']}",
        *(f"/deployments/{one['id']}" for one in deployments),
        *(f"/flows/{one['flow_id']}" for one in deployments),
        *(f"/flow_runs/{run}" for run in runs),
    ]

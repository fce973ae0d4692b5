"""Every job that a policy can ask for raises an alert when it stops or breaks, with Prefect and without it.

A new flow or background service fails the first test until it is listed here, or the policy below schedules it.
"""

import importlib
import json
import re
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from prefect import Flow

import flows
from deployments.runtime.services import NAMES
from tests.monitor.watched import LONG_AGO_DAYS, age_policy, list_alerts, poll_for_hours
from tests.support.servers.prefect_server import API_ONLY, serve
from tests.support.servers.receivers import http_receiver
from tests.support.setups.installation import NOW, SHIPPED, Installation
from tests.support.wait import run_program, wait_until
from tiering.config.prefect_api import PrefectServer
from tiering.embedded.processes import inherited_environment
from tiering.launch import command_of
from tiering.policy.deployments import derive_deployments
from tiering.policy.parser import parse_policies

DATABASE = "prefect_every_job"
ON_DEMAND = {"update", "rehydrate", "reconcile", "recover", "repair", "replication", "failover", "failback"}
"""The flows that a policy does not ask for. A person or an alert starts them."""

SERVICES = {
    "postgresql-log": ("ArchiveGap", "postgresql/main"),
    "mongodb-log": ("ArchiveGap", "mongodb/main"),
    "heartbeat": ("ServiceStopped", "heartbeat"),
    "lake-service": ("ServiceStopped", "lake-service"),
}
SERVICES_ELSEWHERE = {
    "platform-log": "ArchiveGap, by the same check as mongodb-log",
    "gateway": "GatewayDown, in tests/flows/test_gateway.py",
    "mirror": "RegionFarBehind, which needs two regions",
    "monitor": "MonitorSilent, in tests/flows/test_alerts.py",
    "log-gaps": "it only starts the flow log-gaps early",
    "policy-watch": "DeploymentsOutdated, in test_with_prefect",
    "housekeeping": "no policy asks for it",
}


def write_full_policy():
    document = yaml.safe_load(SHIPPED.read_text())
    document["backup_strategy"]["postgresql"]["test_restore"] = "daily 06:00 UTC"
    document["datasets"]["index_bars"]["cold_rows"] = "read"
    limits = {"scale_out": 0.8, "scale_in": 0.3, "min_nodes": 3, "max_nodes": 5}
    document["auto_scaling"] = {"redis_cluster": limits, "postgresql_replicas": limits}
    return yaml.safe_dump(document, sort_keys=False)


def list_scheduled(policy):
    deployments = derive_deployments(policy, "policy", parse_policies(policy, "policy"), has_platform=True)
    return {deployment.full_name for deployment in deployments if deployment.schedules}


def test_no_flow_and_no_service_is_left_out():
    names = set()
    for file in Path(flows.__file__).parent.glob("[a-z]*.py"):
        members = vars(importlib.import_module(f"flows.{file.stem}")).values()
        names |= {member.name for member in members if isinstance(member, Flow)}
    assert {job.partition("/")[0] for job in list_scheduled(write_full_policy())} == names - ON_DEMAND
    assert SERVICES.keys() | SERVICES_ELSEWHERE.keys() == set(NAMES)


class FullSite(Installation):
    """An installation with that policy, in which nothing runs."""

    def add_settings(self, **variables):
        with (self.directory / ".env").open("a") as file:
            file.writelines(f"{name}='{value}'\n" for name, value in variables.items())

    def expect(self, alerts, notify):
        """Check that `health` has exactly these alerts about jobs, and that each is in a notification."""
        done = self.tiering("health", "--json")
        assert done.code == 3
        assert {key for key in list_alerts(done.json) if key[0].startswith(("Job", "Run"))} == alerts, done.err
        self.posts.clear()
        notify()
        assert set(re.findall(r"(\w+) \((\S+)\): ", json.dumps(self.posts).replace("\\n", " "))) >= alerts
        return list_alerts(done.json)


@pytest.fixture
def site(fresh_settings, redis_url, tmp_path):
    settings = fresh_settings.model_copy(update={"redis_url": redis_url, "platform_url": fresh_settings.hot_mongo_url})
    site = FullSite.configured(settings, tmp_path)
    site.policy = tmp_path / "deployments" / "policies.yaml"
    site.policy.write_text(write_full_policy())
    site.ok("install")
    with http_receiver() as (port, site.posts):
        site.add_settings(TIERING_NOTIFY_URLS=f"json://127.0.0.1:{port}/hook")
        yield site


@pytest.mark.slow
def test_without_prefect(site):
    site.add_bars("2020-01-02Z", 3, "index_bars")
    site.add_bars("2026-01-02Z", 3, "index_bars")
    site.move("index_bars", "hot-to-warm", "to-cold")
    for store in ("postgresql", "mongodb"):
        site.ok("backup", store, "--no-prove")
    site.sql("CREATE TABLE unarchived AS SELECT 1")
    site.add_articles(NOW, 1)
    site.sql("DELETE FROM tiering.note")
    age_policy(site.policy)
    overdue = {("JobOverdue", job) for job in list_scheduled(site.policy.read_text()) - {"log-gaps/all"}}
    alerts = site.expect(overdue, lambda: site.tiering("health", "--notify"))
    for key in SERVICES.values():
        wait_until(lambda key=key: key in alerts or key in list_alerts(site.tiering("health", "--json").json), key[1])
    site.tiering("health", "--notify")
    assert all(f"{name} ({subject}): " in json.dumps(site.posts) for name, subject in SERVICES.values())


@pytest.mark.slow
def test_with_prefect(site, stack):
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {DATABASE}")
    with serve(stack, DATABASE, **API_ONLY) as server, closing(PrefectServer(server.client)) as api:
        site.add_settings(PREFECT_API_URL=server.client["PREFECT_API_URL"])
        environment = inherited_environment() | server.client
        run_program(command_of("tiering.cli", "deploy"), site.directory, environment).check_returncode()
        for run in api.read_all("flow_runs"):  # the first backups
            api.request("DELETE", f"/flow_runs/{run['id']}")
        ids = {name: entry["id"] for name, entry in api.own_deployments_by_name().items()}
        jobs = sorted(list_scheduled(site.policy.read_text()))

        def end_run(job, state_type, **parameters):
            run = api.request("POST", f"/deployments/{ids[job]}/create_flow_run", {"parameters": parameters})
            for state in ("RUNNING", state_type):
                api.request("POST", f"/flow_runs/{run['id']}/set_state", {"state": {"type": state}, "force": True})

        age_policy(site.policy)
        site.expect(set(), lambda: None)
        with stack.postgres.connect(DATABASE) as connection, connection.cursor() as cursor:
            cursor.execute(f"UPDATE deployment SET created = created - interval '{LONG_AGO_DAYS} days'")
        api.request("POST", f"/deployments/{ids['scrub/all']}/pause_deployment")
        end_run("sweep/all", "COMPLETED", dry_run=True)
        site.expect({("JobOverdue", job) for job in jobs}, lambda: poll_for_hours(site.directory))

        for job in jobs:
            end_run(job, "COMPLETED")
        site.expect(set(), lambda: None)
        for job in jobs:
            end_run(job, "FAILED")
        # ArchiveGap reports what makes the flow log-gaps fail.
        failed = {("RunFailed", job) for job in jobs if job != "log-gaps/all"}
        site.expect(failed, lambda: poll_for_hours(site.directory))

        site.policy.write_text(site.policy.read_text().replace("daily 06:00 UTC", "daily 07:00 UTC"))
        done = site.tiering("health", "--notify")
        assert "DeploymentsOutdated: Prefect's deployments differ from the policy file. test-restore/" in done.err
        assert "DeploymentsOutdated: " in site.posts[-1]["message"]

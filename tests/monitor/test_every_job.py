"""Every job that a policy can ask for raises an alert when it stops or breaks, with Prefect and without it.

A new flow or background service fails the first test until it is listed here, or the policy below schedules it.
"""

import importlib
import json
import re
import secrets
import time
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml
from dotenv import dotenv_values
from prefect import Flow
from pymongo import MongoClient

import flows
from deployments.runtime.services import NAMES
from tasks.options import EFFECT
from tests.monitor.watched import AGE_NOTES, LONG_AGO_DAYS, age_policy, list_alerts, poll_for_hours, watched_project
from tests.suites.deployed.cases import Case
from tests.suites.deployed.project import DeployedProject
from tests.suites.faults.power_cuts import UNFINISHED
from tests.support.servers.prefect_server import API_ONLY, serve
from tests.support.servers.receivers import http_receiver
from tests.support.setups.installation import NOW, SHIPPED
from tests.support.wait import run_program
from tiering.config.prefect_api import PrefectServer
from tiering.embedded import scratch_mongo
from tiering.embedded.ports import choose_port
from tiering.launch import command_of
from tiering.model.backup import StoreName
from tiering.monitor.api import MINUTE_POLLS, POLL_SECONDS
from tiering.monitor.jobs import HEARTBEAT_AGE_MAX
from tiering.monitor.plan.alerts import BY_NAME
from tiering.monitor.plan.notices import GATHER_SECONDS
from tiering.monitor.runs import DEPLOYMENTS_SECONDS
from tiering.policy.deployments import derive_deployments
from tiering.policy.parser import parse_policies
from tiering.stores.mongo.server.connection import with_database

ON_DEMAND = {"rehydrate", "reconcile", "recover", "repair", "replication", "failover", "failback"}
"""The flows that a policy does not ask for. A person or an alert starts them."""

SERVICES = {
    "postgresql-log": ("ArchiveGap", "postgresql/main"),
    "mongodb-log": ("ArchiveGap", "mongodb/main"),
    "platform-log": ("ArchiveGap", "mongodb/platform"),
    "heartbeat": ("ServiceStopped", "heartbeat"),
    "lake-service": ("ServiceStopped", "lake-service"),
}
SERVICES_ELSEWHERE = {
    "gateway": "GatewayDown, in tests/flows/test_gateway.py",
    "mirror": "RegionFarBehind, which needs two regions",
    "monitor": "MonitorSilent, in tests/flows/test_backup.py",
    "log-gaps": "it only starts the flow log-gaps early",
    "policy-watch": "DeploymentsOutdated, in test_with_prefect",
    "housekeeping": "no policy asks for it",
}

RETRIES_SECONDS_MAX = 2 * sum(EFFECT["retry_delay_seconds"])
"""A task that fails at once does almost no work between its retries, whose pauses have jitter."""

NOTIFICATION_SECONDS_MAX = (
    DEPLOYMENTS_SECONDS + 2 * MINUTE_POLLS * POLL_SECONDS + BY_NAME["RunFailed"].for_seconds + GATHER_SECONDS + 60
)
"""The monitor's timers, and a margin. It may have listed the deployments while `up` was still creating them."""


def write_full_policy():
    document = yaml.safe_load(SHIPPED.read_text())
    document["backup_strategy"]["postgresql"]["test_restore"] = "daily 06:00 UTC"
    document["datasets"]["index_bars"]["cold_rows"] = "read"
    limits = {"scale_out": 0.8, "scale_in": 0.3, "min_nodes": 3, "max_nodes": 5}
    document["auto_scaling"] = {"redis_cluster": limits, "postgresql_replicas": limits}
    return yaml.safe_dump(document, sort_keys=False)


def list_scheduled(policy):
    deployments = derive_deployments(policy, "policy", parse_policies(policy, "policy"), has_platform=True)
    return {deployment.full_name: deployment for deployment in deployments if deployment.schedules}


def choose_one_of_each(jobs):
    """Leave out the jobs that differ from an earlier one only in their class of data, their tier or their mode."""
    chosen = {}
    for name, job in jobs.items():
        chosen.setdefault((job.flow, job.parameters.get("store"), job.parameters.get("kind")), name)
    del chosen["region-drill", None, None]  # with one region it does nothing, and so cannot fail
    return list(chosen.values())


def test_no_flow_and_no_service_is_left_out():
    names = set()
    for file in Path(flows.__file__).parent.glob("[a-z]*.py"):
        members = vars(importlib.import_module(f"flows.{file.stem}")).values()
        names |= {member.name for member in members if isinstance(member, Flow)}
    assert {job.partition("/")[0] for job in list_scheduled(write_full_policy())} == names - ON_DEMAND
    assert SERVICES.keys() | SERVICES_ELSEWHERE.keys() == set(NAMES)


class FullSite(DeployedProject):
    """An installation with that policy, and a receiver for its notifications."""

    def add_settings(self, **variables):
        with (self.directory / ".env").open("a") as file:
            file.writelines(f"{name}='{value}'\n" for name, value in variables.items())

    def list_rejected_logins(self):
        """Return settings with which every one of the test's servers rejects Tiering."""
        settings = {"TIERING_S3_SECRET_KEY": "revoked"}
        for name, value in dotenv_values(self.directory / ".env").items():
            if name.endswith("_URL") and "@" in value:
                settings[name] = re.sub(r":[^:@]*@", ":revoked@", value, count=1)
        return settings

    def alerts(self, *words):
        done = self.tiering("health", "--json", *words)
        assert done.code == (3 if done.json["alerts"] else 0), done.err
        return list_alerts(done.json)

    def job_alerts(self, *words):
        return {key for key in self.alerts(*words) if key[0].startswith(("Job", "Run"))}

    def notified(self):
        return set(re.findall(r"(\w+) \((\S+)\): ", json.dumps(self.posts).replace("\\n", " ")))

    def add_history(self):
        self.add_bars("2020-01-02Z", 3, "index_bars")
        self.add_bars("2026-01-02Z", 3, "index_bars")
        self.move("index_bars", "hot-to-warm", "to-cold")

    def expect_stopped_services(self):
        """Write what the archivers would have to save, and wait for the alert and the notification of each service."""
        self.sql("CREATE TABLE unarchived AS SELECT 1")
        self.add_articles(NOW, 1)
        expected = set(SERVICES.values())
        # The alerts depend only on the time since the last write, so a slow machine needs no longer.
        time.sleep(HEARTBEAT_AGE_MAX.total_seconds() + 1)
        assert self.alerts("--notify") >= expected
        assert self.notified() >= expected

    def start_run(self, job, **variables):
        deployment = self.api.request("GET", f"/deployments/name/{job}")
        environment = deployment["job_variables"].get("env", {}) | variables
        # On a day without trading, the cache is not warmed.
        parameters = {"market": "CN", "at": "2026-06-15T00:00Z"} if job.startswith("warm-cache/") else {}
        body = {"job_variables": {"env": environment}, "parameters": parameters}
        return self.api.request("POST", f"/deployments/{deployment['id']}/create_flow_run", body)["id"]


@contextmanager
def open_site(settings, redis_url, directory, prefect_client):
    with scratch_mongo() as platform_url, http_receiver() as (port, posts):
        update = {"redis_url": redis_url, "platform_url": with_database(platform_url, "tradingagents")}
        site = FullSite(directory, Case(write_full_policy(), ()), settings.model_copy(update=update), prefect_client)
        site.policy = directory / "deployments" / "policies.yaml"
        site.posts = posts
        site.add_settings(TIERING_NOTIFY_URLS=f"json://127.0.0.1:{port}/hook")
        site.add_settings(TIERING_LAKE_SERVICE_LISTEN=f"127.0.0.1:{choose_port(set())}")
        (directory / "uploads").mkdir()
        (directory / "uploads" / "report.txt").write_text("a file of the application")
        site.add_settings(TIERING_APP_DATA_DIR=directory / "uploads")
        site.ok("install")
        site.add_history()
        with MongoClient(platform_url.get_secret_value()) as platform:
            platform.tradingagents.users.insert_one({"username": "before the backup"})
        for store in StoreName:  # with a verified backup of each, `up` starts no first backups
            site.ok("backup", store)
        with closing(site.api):
            yield site


@pytest.fixture
def prefect(stack):
    """Yield the variables of a server's client, and a function that runs SQL in the server's database."""
    database = f"prefect_{secrets.token_hex(4)}"

    def run_sql(statement, name=database):
        with stack.postgres.connect(name) as connection, connection.cursor() as cursor:
            cursor.execute(statement)

    run_sql(f"CREATE DATABASE {database}", "postgres")
    with serve(stack, database, **API_ONLY) as server:
        yield server.client, run_sql


def age_deployments(run_sql, days=LONG_AGO_DAYS):
    for table in ("deployment", "deployment_schedule"):
        run_sql(f"UPDATE {table} SET created = created - interval '{days} days'")


@pytest.mark.slow
def test_without_prefect(fresh_settings, redis_url, tmp_path):
    with open_site(fresh_settings, redis_url, tmp_path, {"PREFECT_API_URL": "http://127.0.0.1:0/api"}) as site:
        jobs = list_scheduled(site.policy.read_text())

        # The crontab is gone, and the services were never started.
        site.sql(AGE_NOTES, database="warm")
        age_policy(site.policy)
        overdue = {("JobOverdue", job) for job in jobs.keys() - {"log-gaps/all"}}
        assert site.job_alerts("--notify") == overdue <= site.notified()
        site.expect_stopped_services()

        site.add_settings(**site.list_rejected_logins())
        silent = {}
        for command in sorted({job.command for job in jobs.values() if job.command}):
            site.posts.clear()
            done = site.tiering(*command.split()[1:])
            if not (done.code and site.posts):
                silent[command] = done
        assert silent == {}
        assert site.alerts()


@pytest.mark.slow
def test_with_prefect(fresh_settings, redis_url, tmp_path, prefect):
    client, run_sql = prefect
    with open_site(fresh_settings, redis_url, tmp_path, client) as site:
        site.add_settings(PREFECT_API_URL=client["PREFECT_API_URL"])
        jobs = list_scheduled(site.policy.read_text())
        site.sql("DELETE FROM tiering.note WHERE name ^@ 'job '", database="warm")
        try:
            site.run("up")
            runs = {job: site.start_run(job, **site.list_rejected_logins()) for job in choose_one_of_each(jobs)}
            site.wait_until(
                lambda: all(site.state(run)["type"] not in ("SCHEDULED", *UNFINISHED) for run in runs.values()),
                "runs",
                RETRIES_SECONDS_MAX,
            )
            states = {job: site.state(run) for job, run in runs.items()}
            assert {job: state["message"] for job, state in states.items() if state["type"] != "FAILED"} == {}
            # ArchiveGap reports what makes the flow log-gaps fail.
            failed = {("RunFailed", job) for job in runs if job != "log-gaps/all"}
            assert site.job_alerts() == failed
            site.wait_until(lambda: site.notified() >= failed, "the monitor's notifications", NOTIFICATION_SECONDS_MAX)
            site.complete(site.start_run("sweep/all"))
            assert site.job_alerts() == failed - {("RunFailed", "sweep/all")}
        finally:
            site.run("down")

        site.expect_stopped_services()
        run_sql("DELETE FROM flow_run")
        age_deployments(run_sql)
        overdue = {("JobOverdue", job) for job in jobs}
        assert site.job_alerts() == overdue
        poll_for_hours(site.directory)
        assert site.notified() >= overdue

        site.policy.write_text(site.policy.read_text().replace("daily 06:00 UTC", "daily 07:00 UTC"))
        assert ("DeploymentsOutdated", "") in site.alerts("--notify")
        assert "DeploymentsOutdated: " in site.posts[-1]["message"]


@pytest.mark.slow
def test_a_rare_job_or_a_new_schedule_is_not_overdue_while_it_runs_on_time(fresh_settings, tmp_path, prefect):
    """Months pass by changing the times in Prefect's database."""
    client, run_sql = prefect
    now = datetime.now(UTC)
    month = (now - timedelta(days=200)).month
    schedules = f'schedules: {{compact/all: "0 8 1 * *", scrub/all: "0 8 1 {month} *", sweep/all: off}}\n'
    with watched_project(fresh_settings, tmp_path) as project, closing(PrefectServer(client)) as api:
        project.install(more=schedules)
        project.variables |= client

        def deploy():
            run_program(command_of("tiering.cli", "deploy"), tmp_path, project.variables).check_returncode()

        def complete_run(job, at):
            run = api.request("POST", f"/deployments/{api.find('/deployments/name', job)['id']}/create_flow_run", {})
            api.request("POST", f"/flow_runs/{run['id']}/set_state", {"state": {"type": "COMPLETED"}, "force": True})
            run_sql(f"UPDATE flow_run SET start_time = '{at}', end_time = '{at}' WHERE id = '{run['id']}'")

        deploy()
        age_deployments(run_sql, 1000)
        # Prefect has deleted the runs that are older than 90 days, including the last one of the yearly job.
        for days in (89, 0):
            complete_run("warm-to-cold/history", now - timedelta(days=days))
        assert project.alerts() == {("JobOverdue", "compact/all")}

        project.write_policy(more=schedules.replace(", sweep/all: off", ""))
        deploy()
        assert project.alerts() == {("JobOverdue", "compact/all")}, "a deploy does not hide it, and sweep/all is new"
        complete_run("compact/all", now - timedelta(days=27))
        assert project.alerts() == set()

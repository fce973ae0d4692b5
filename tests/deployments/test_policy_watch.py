"""A running installation follows the policy file as it is saved."""

import sys
from contextlib import closing

import httpx
import pytest

from deployments.runtime import bringup
from tests.cli.new_project import POLICY
from tests.monitor.watched import watched_project
from tests.suites.faults.power_cuts import CHOOSE_PORTS
from tests.suites.runbooks.lost import new_directory
from tests.support.wait import IDLE_SECONDS_MAX, run_program
from tiering.config.prefect_api import PrefectServer
from tiering.context.saved_policy import SavedPolicy
from tiering.embedded import Stack, WaitProgress
from tiering.launch import command_of

KEEP = POLICY.format(ages="{warm_to_cold: 1mo, retention: never}", unit="1mo")
EXPIRE = KEEP.replace("retention: never", "retention: 3mo") + 'schedules: {expire/history: "* * * * *"}\n'


def test_a_half_saved_or_invalid_file_is_not_followed(tmp_path):
    file = tmp_path / "policies.yaml"
    policy = SavedPolicy(file, KEEP)
    half = EXPIRE.partition("  items:")[0]
    mistyped = EXPIRE.replace("expire/history", "expire/histroy")
    polled = []
    for text in (KEEP, KEEP, half, EXPIRE[:30], EXPIRE[:30], mistyped, mistyped, EXPIRE, EXPIRE, half, half):
        file.write_text(text)
        polled.append(policy.poll())
    assert polled == [*[""] * 8, EXPIRE, "", half], "a file that stays short is what its author has saved"


@pytest.fixture
def project(fresh_settings):
    with new_directory() as directory, watched_project(fresh_settings, directory) as watched:
        watched.variables |= {
            "TIERING_HOT_PG_URL": watched.url
        }  # in `.env` alone, `up` takes it for a server of its own
        watched.install()
        watched.run("--yes")
        run_program([sys.executable, "-c", CHOOSE_PORTS, Stack(directory / ".stack").directory]).check_returncode()
        try:
            done = run_program(command_of("tiering.cli", "up"), directory, watched.variables)
            assert done.returncode == 0, done.stderr
            yield watched
        finally:
            run_program(command_of("tiering.cli", "down"), directory, watched.variables)


@pytest.mark.slow
def test_a_saved_retention_is_applied_without_a_further_command(project):
    stack = Stack(project.directory / ".stack")
    client = bringup.client_environment(stack)

    def wait_until(test, what):
        progress = WaitProgress(
            lambda: stack.state.pids(stack.state.processes()), idle_seconds_max=3 * IDLE_SECONDS_MAX
        )
        assert not progress.wait(test), what

    def read_metrics():
        login = tuple(client["PREFECT_API_AUTH_STRING"].split(":"))
        try:
            return httpx.get(f"{bringup.monitor_url(stack.directory)}/metrics", auth=login, timeout=60).text
        except httpx.TransportError:  # it reopens its port for a new policy
            return ""

    with closing(PrefectServer(client)) as api:
        sweep = api.find("/deployments/name", "sweep/all")
        edit = {"schedule": {"cron": "0 4 1 1 *", "timezone": "UTC"}, "active": False}
        api.request("PATCH", f"/deployments/{sweep['id']}/schedules/{sweep['schedules'][0]['id']}", edit)
        before = api.own_deployments_by_name().keys()

        project.policy.write_text(EXPIRE.replace("3mo", "soon"))
        wait_until(lambda: "tiering_policy_invalid 1" in read_metrics(), "the monitor to see the invalid file")
        assert api.own_deployments_by_name().keys() == before

        project.policy.write_text(EXPIRE)
        expired = "SELECT DISTINCT dataset FROM tiering.unit WHERE tier = 'expired' AND begin_at = '2024-02-01Z'"
        wait_until(lambda: len(project.sql(expired)) == 2, "the expiry")
        project.sql("DELETE FROM plain.orders WHERE created_at < '2024-03-01Z'")
        project.assert_same_rows()
        [schedule] = api.find("/deployments/name", "sweep/all")["schedules"]
        assert (schedule["schedule"]["cron"], schedule["active"]) == ("0 4 1 1 *", False)
        assert ("DeploymentsOutdated", "") not in project.alerts()
        wait_until(lambda: 'tiering_retention_overdue{dataset="orders"}' in read_metrics(), "the monitor to follow")

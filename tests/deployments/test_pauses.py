"""What a person has paused in Prefect stays paused when Prefect's database returns to an earlier time."""

from datetime import UTC, datetime, timedelta

import pytest

from deployments.runs import read_runs
from tests.suites.faults.power_cuts import BACKUP, TO_COLD, TO_WARM, installed

pytestmark = pytest.mark.slow

ADDED_LATER = "compress/telemetry"
BACKUP_QUEUE = "/work_pools/local/queues/backups"


def read(site, name):
    return site.api.find("/deployments/name", name)


def patch(site, name, below="", **fields):
    site.api.request("PATCH", f"/deployments/{read(site, name)['id']}{below}", fields)


def add_schedule(site, name, slug):
    """Add a weekly schedule that begins tomorrow; return its ID."""
    anchor = datetime.now(UTC) + timedelta(days=1)
    body = [{"slug": slug, "schedule": {"interval": 7 * 86400, "anchor_date": anchor.isoformat()}}]
    (schedule,) = site.api.request("POST", f"/deployments/{read(site, name)['id']}/schedules", body)
    return schedule["id"]


def list_creators(site, *names):
    """List the schedules that have created runs of these deployments, in any state."""
    runs = read_runs(site.api, [read(site, name) for name in names], ["SCHEDULED", "PENDING", "RUNNING", "COMPLETED"])
    return {run["created_by"]["display_value"] for run in runs}


def in_prefect_database(site, statement):
    with site.stack.postgres.connect("prefect") as connection, connection.cursor() as cursor:
        cursor.execute(statement)


def test_pauses_after_the_target_outlive_a_recovery_and_can_be_lifted():
    with installed() as site:
        add_schedule(site, TO_WARM, "of-a-paused-deployment")
        stopped = add_schedule(site, TO_COLD, "stopped")
        add_schedule(site, TO_COLD, "going-on")
        site.wait_until(lambda: len(list_creators(site, TO_WARM, TO_COLD)) == 3, "the scheduler")
        target = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
        site.wait_until(lambda: datetime.now(UTC) > target, "the target")

        policy = site.directory / "deployments" / "policies.yaml"
        policy.write_text(policy.read_text().replace("retention: 20y", "retention: 20y, compression: 30d"))
        site.run("up")
        patch(site, TO_WARM, paused=True)
        patch(site, ADDED_LATER, paused=True)
        patch(site, TO_COLD, f"/schedules/{stopped}", active=False)
        site.api.request("PATCH", BACKUP_QUEUE, {"is_paused": True})
        site.run("down")

        site.run("stack", "up")
        site.run("stack", "stop", "postgres")
        approval = ["--approve", "Ada", "--confirm", f"overwrite postgresql with {target:%F %T}Z"]
        site.run("recover", "--to", target.isoformat(), "--into", "postgresql=.stack/postgres", *approval)
        overdue = "next_scheduled_start_time = now() - interval '1 minute'"
        in_prefect_database(site, f"UPDATE flow_run SET {overdue} WHERE auto_scheduled AND state_type = 'SCHEDULED'")
        started = site.run("up")

        assert read(site, TO_WARM)["paused"]
        assert read(site, ADDED_LATER)["paused"]
        assert not read(site, BACKUP)["paused"]
        active = {schedule["slug"]: schedule["active"] for schedule in read(site, TO_COLD)["schedules"]}
        assert active == {"stopped": False, "going-on": True}
        assert site.api.request("GET", BACKUP_QUEUE)["is_paused"]
        assert list_creators(site, TO_WARM, TO_COLD) == {"going-on"}
        assert f"paused the deployment {TO_WARM} again" in started.stderr

        patch(site, TO_WARM, paused=False)
        site.run("up")
        assert not read(site, TO_WARM)["paused"]
        assert read(site, ADDED_LATER)["paused"]

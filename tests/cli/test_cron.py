"""The three lines of the manual's crontab do everything that the policy asks for, and report what fails."""

import fcntl
import json
import os
import re
import socket
from contextlib import closing

import pytest

from tests.deployments.projects import PROJECT
from tests.monitor.watched import watched_project
from tiering.stores.objects.directory import INCOMING

pytestmark = pytest.mark.slow

PAGE = (PROJECT / "docs/optional/cron.md").read_text()
CRONTAB = re.findall(r"/tiering (.*?) >", PAGE)
BACKUPS = """
backup_strategy:
  postgresql: {method: logical, full: daily 02:00 UTC, test_restore: daily 06:00 UTC, retention: 7d}
  lake: {full: daily 03:00 UTC, retention: 2d}
"""
FAILING_DRILL = """
disaster_recovery:
  components:
    shop: {store: postgresql, query: SELECT * FROM orders, min_rows: 1}
  tiers:
    1: {components: [shop], rto: 1s, rpo: 2h}
"""
BACKUP_JOBS = {"backup/postgresql-full", "backup/lake-full", "test-restore/postgresql", "backup-retention/all"}
RUN_JOBS = {"warm-to-cold/history", "expire/history", "sweep/all", "compact/all", "scrub/all"}


@pytest.fixture
def project(fresh_settings, tmp_path):
    (tmp_path / "shop").mkdir()
    with watched_project(fresh_settings, tmp_path / "shop") as watched:
        watched.add_settings(BACKUP_DIR=tmp_path / "vault")
        watched.tiering("backups", "init")
        watched.install(ages="{warm_to_cold: 1mo, retention: 100y}", more=BACKUPS)
        yield watched


def back_up(project, code=0):
    return {
        job["job"]: job["result"] for job in json.loads(project.tiering("backup", "--json", code=code).stdout)["jobs"]
    }


def list_backups(project):
    return [backup["backup_id"] for backup in json.loads(project.tiering("backups", "--json").stdout)["backups"]]


def test_the_crontab_does_every_job_once(project, tmp_path):
    # No backup can be older than this test, so the retention gets something else to delete.
    leftover = tmp_path / "vault" / INCOMING / "of a killed writer"
    leftover.parent.mkdir(exist_ok=True)
    leftover.touch()
    os.utime(leftover, (0, 0))
    project.tiering("sweep")
    project.age_job_records()
    assert {job for alert, job in project.alerts() if alert == "JobOverdue"} == BACKUP_JOBS | RUN_JOBS

    for line in CRONTAB:
        project.tiering(*line.split(), code=None if line.startswith("health") else 0)
    assert project.alerts() == set()
    assert project.take_messages() == ["ping"]
    assert not leftover.exists()
    assert project.hot_ids() == []
    project.assert_same_rows()
    assert project.sql("SELECT store, state FROM tiering.backup WHERE began_at > now() - interval '1d' ORDER BY 1") == [
        ("lake", "PROVEN"),
        ("postgresql", "PROVEN"),
    ]

    project.sql(r"UPDATE tiering.note SET content = regexp_replace(content, '\d{4}(-..-..T)', '2020\1')")
    assert back_up(project).keys() == BACKUP_JOBS
    assert len(list_backups(project)) == 4

    leap_day = re.sub(r"daily 0(\d):00 UTC", r'"0 \1 29 2 *"', BACKUPS)  # whatever the time is now
    project.write_policy(more=re.sub(r"\dd}", "20y}", leap_day))
    assert back_up(project).keys() <= {"backup-retention/all"}


def test_the_draft_stays_valid_without_what_the_page_says_to_remove(project):
    project.write_policy()
    project.tiering("init", "--backups")
    policy = project.policy.read_text()
    assert "log: continuous" in policy
    for entry in re.findall(r"`(log: \w+)`", PAGE):
        policy = re.sub(f"(, )?{entry}", "", policy)
    project.policy.write_text(policy.partition("disaster_recovery:")[0])
    project.tiering("policies", "lint")


def test_a_failed_backup_is_notified_once_and_repeated(project, tmp_path):
    back_up(project)
    project.age_job_records()
    (tmp_path / "shop" / "lake").rename(tmp_path / "unmounted")
    results = back_up(project, code=1)
    assert (results["backup/lake-full"], "FAILED" in results["backup/postgresql-full"]) == ("FAILED", False)
    title, cause = project.take_messages()
    assert title.startswith("`tiering backup` has failed on ")
    assert str(tmp_path / "shop" / "lake") in cause
    project.tiering("backup", "lake", code=None)
    assert project.take_messages() == []

    (tmp_path / "unmounted").rename(tmp_path / "shop" / "lake")
    assert ("JobFailed", "backup/lake-full") in project.alerts()
    project.tiering(*re.search("repeat it, run `tiering (.*?)`", project.tiering("health", code=3).stderr)[1].split())
    assert ("JobFailed", "backup/lake-full") not in project.alerts()


def test_a_failed_run_notifies(project):
    project.sql("ALTER TABLE orders RENAME created_at TO placed_at")
    project.tiering("run", code=1)
    assert project.take_messages()[0].startswith("`tiering run` has failed on ")
    assert ("JobFailed", "warm-to-cold/history") in project.alerts()

    project.policy.write_text("history: [")
    for command in ("run", "backup"):
        project.tiering(command, code=2)
        assert "policies.yaml" in project.take_messages()[1]


def test_a_failure_that_reached_nobody_is_sent_by_health(project):
    project.write_policy(more=BACKUPS + FAILING_DRILL)
    project.tiering("heartbeat", "--seconds", "2")
    back_up(project)
    with closing(socket.socket()) as unused:
        unused.bind(("127.0.0.1", 0))
        channel_is_down = project.variables | {"TIERING_NOTIFY_URLS": f"json://127.0.0.1:{unused.getsockname()[1]}"}
        assert "could not notify" in project.tiering("drill", "--tier", "1", code=1, variables=channel_is_down).stderr
    project.sql("ALTER TABLE orders RENAME created_at TO placed_at")
    settings = (project.directory / ".env").read_text()
    project.add_settings(NOTIFY_URLS="")  # as if only the monitor's environment had it
    project.tiering("run", code=1)
    (project.directory / ".env").write_text(settings)
    assert project.take_messages() == []

    project.alerts("--notify")
    subjects = {line.partition(":")[0] for line in project.take_messages()}
    assert subjects >= {"JobFailed (dr-drill/tier-1)", "JobFailed (warm-to-cold/history)"}


def test_a_backup_that_is_still_running_is_not_started_again(project):
    directory = os.open(project.directory, os.O_RDONLY)
    fcntl.flock(directory, fcntl.LOCK_EX)
    assert back_up(project) == {}
    os.close(directory)
    assert list_backups(project) == []
    assert "name the store" in project.tiering("backup", "--kind", "incremental", code=2).stderr

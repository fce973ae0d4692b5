"""`health`, `doctor` and the monitor give one answer, in a project without Prefect."""

import json
import re
import socket
from contextlib import closing
from datetime import UTC, datetime, timedelta

import psycopg2
import pytest

from tests.monitor.watched import UNRELATED, age_policy, poll_for_hours, watched_project
from tests.support.setups.installation import SHIPPED, Installation
from tiering.context import load_policies, open_current_stores
from tiering.model.watched import Sample
from tiering.monitor import collect_maps
from tiering.monitor.health import check_health
from tiering.monitor.plan.cost import forecast_costs
from tiering.policy.instants import parse_instant
from tiering.settings import load_settings

pytestmark = pytest.mark.slow

BACKUPS = "backup_strategy:\n  lake: {full: every 1h, retention: 30d}\n"
JOBS = {"warm-to-cold/history", "sweep/all", "compact/all", "scrub/all"}


@pytest.fixture
def project(fresh_settings, tmp_path):
    (tmp_path / "shop").mkdir()
    with watched_project(fresh_settings, tmp_path / "shop") as watched:
        watched.add_settings(BACKUP_DIR=tmp_path / "vault")
        yield watched


def doctor(project, code=None):
    remarks = json.loads(project.tiering("doctor", "--json", code=code).stdout)["remarks"]
    return {
        row["topic"]: row["verdict"] for row in remarks if row["server"] == "alerts" and row["topic"] not in UNRELATED
    }


def test_a_missing_backup_is_reported_by_all_three_and_stops_the_ping(project):
    project.tiering("backups", "init")
    project.install(more=BACKUPS)
    assert project.alerts() == {("BackupOverdue", "lake/main")}
    assert project.take_messages() == [], "only with --notify"
    assert doctor(project, code=3) == {"BackupOverdue": "problem"}

    poll_for_hours(project.directory)
    [line] = project.take_messages()
    assert line.startswith("BackupOverdue (lake/main): A backup is overdue. There is no usable backup.")
    project.alerts("--notify")
    project.alerts("--notify")
    assert project.take_messages() == [line], "once, and in the same words"

    project.tiering(*re.search("`tiering (backup .*?)`", line)[1].split())
    assert project.alerts("--notify") == set()
    assert project.take_messages() == ["BackupOverdue (lake/main) is resolved.", "ping"]
    poll_for_hours(project.directory)
    assert project.take_messages() == ["ping"]
    assert "problem" not in doctor(project).values()


def test_commands_keep_their_jobs_from_being_overdue(project):
    project.install()
    assert project.alerts() == set(), "the jobs are new"
    assert "job_overdue" not in project.tiering("health", code=None).stderr, "it was checked"
    project.tiering("sweep")
    project.age_job_records()
    overdue = {("JobOverdue", job) for job in JOBS}
    assert project.alerts() == overdue
    for words in ("run --dry-run", "sweep --dry-run", "scrub --dry-run", "compact --dry-run", "scrub --dataset items"):
        project.tiering(*words.split())
    assert project.alerts() == overdue
    for words, job in (("run to-cold", "warm-to-cold/history"), ("sweep", "sweep/all"), ("scrub", "scrub/all")):
        project.tiering(*words.split())
        overdue.remove(("JobOverdue", job))
        assert project.alerts() == overdue
    project.write_policy(more="schedules: {compact/all: off}\n")
    project.age_job_records()
    assert ("JobOverdue", "compact/all") not in project.alerts(), "as the remedy says"


def test_the_jobs_of_an_upgraded_installation_are_not_overdue_at_once(project):
    project.install(more='schedules: {compact/all: "0 8 1 * *"}\n')
    project.sql("DROP TABLE IF EXISTS tiering.note")  # earlier releases recorded no jobs
    age_policy(project.policy)
    assert "JobOverdue" not in doctor(project)
    assert project.alerts() == set()
    project.age_job_records()
    assert project.alerts() == {("JobOverdue", job) for job in JOBS}, "but they are if nothing ever runs"

    project.tiering("compact")
    last_run = (datetime.now(UTC) - timedelta(days=27)).isoformat()
    project.sql(f"""UPDATE tiering.note SET content = '{{"succeeded_at": "{last_run}"}}' WHERE name ^@ 'job '""")
    assert ("JobOverdue", "compact/all") not in project.alerts(), "a monthly job"


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_check_that_cannot_run_is_not_healthy(project):
    project.install()

    def crash() -> Sample:
        return Sample({}.pop("a bug"))

    with Installation(project.directory).entered():
        report = check_health(load_settings(), [("something", crash, 20)])
    assert report.silent == {"check of something": "an unexpected KeyError"}
    assert ("StoreSilent", "check of something") in report.alerts

    project.tiering("backups", "init")
    project.add_settings(BACKUP_KEY="")
    project.write_policy(more=BACKUPS)
    assert project.alerts("--notify") == {("StoreSilent", "check of the backups")}
    [line] = project.take_messages()
    assert "TIERING_BACKUP_KEY is not set" in line

    project.write_policy(ages="{warm_to_cold: soon}")
    project.tiering("health", "--notify", code=2)
    assert [line.partition(":")[0] for line in project.take_messages()] == [
        "PolicyInvalid",
        "StoreSilent (check of the backups) is resolved.",
    ]


def test_a_database_that_is_down_is_notified_once(project):
    project.install()
    with closing(socket.create_server(("127.0.0.1", 0))) as unused:
        port = unused.getsockname()[1]
    project.add_settings(HOT_PG_URL=f"postgresql://nobody@127.0.0.1:{port}/shop")
    for _ in range(2):
        assert project.alerts("--notify") == {("StoreSilent", "postgresql/main")}
    assert [line.partition(":")[0] for line in project.take_messages() if not line.startswith(UNRELATED)] == [
        "StoreSilent (postgresql/main)"
    ]


def test_doctor_says_that_nobody_would_be_notified(project):
    project.install()
    assert "channels" not in doctor(project)
    project.add_settings(NOTIFY_URLS="")
    assert doctor(project)["channels"] == "limit"


def test_no_saving_is_claimed_until_the_table_has_shrunk(project):
    project.sql("""ALTER TABLE orders ADD note text; ALTER TABLE orders ALTER note SET STORAGE PLAIN;
        INSERT INTO orders
        SELECT n, 1, timestamptz '2024-01-01Z' + (n - 1000) * interval '10 min', repeat(md5(n::text), 20)
        FROM generate_series(1000, 24000) n""")
    project.install()

    def estimate():
        with closing(psycopg2.connect(project.url)) as connection:
            connection.autocommit = True
            connection.cursor().execute("VACUUM ANALYZE orders, items")
        with Installation(project.directory).entered(), open_current_stores() as stores:
            return forecast_costs(
                collect_maps(stores), load_policies(SHIPPED).prices, parse_instant("2024-06-15T00:00Z")
            )[0]

    def measure():
        return project.sql("SELECT pg_total_relation_size('orders')")[0][0]

    before, size = estimate(), measure()
    project.run("--yes")
    after = estimate()
    assert measure() >= 0.95 * size, "PostgreSQL has returned no space"
    assert after.all_hot == pytest.approx(before.all_hot, rel=0.1)
    assert after.total > 0
    assert after.saving < 0.05
    project.tiering("shrink", "orders", "--now", "--yes")
    assert estimate().saving == pytest.approx(1 - measure() / size, abs=0.15)

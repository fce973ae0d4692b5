"""The stores of infra/compose.yaml as plain processes: first start, restart, backups, and an upgrade.

tests/suites/faults/flows/compose_day.py adds Prefect, the worker and the services.
"""

import re
import shlex
import shutil
import subprocess
from datetime import UTC, datetime, timedelta

import pytest
from redis import RedisCluster

from tests.infra.compose import CHECKOUT, ROOT, find_tool, new_compose
from tests.infra.compose_site import ComposeInstallation
from tests.support.wait import run_program, wait_until
from tiering.embedded.ports import is_port_open
from tiering.embedded.processes import bare_environment

pytestmark = pytest.mark.slow


def wait_listening(compose):
    """An earlier release's file does not wait for these."""
    wait_until(lambda: all(is_port_open(compose.port(port)) for port in (5432, 8333, 27017)), "the stores")


@pytest.fixture(scope="module")
def site():
    with new_compose() as compose:
        postgres = compose.services["postgres"]
        check = shlex.join(postgres["healthcheck"]["test"][1:])
        postgres["environment"]["DURING_INIT"] = f"{check} || echo not healthy yet"
        site = ComposeInstallation(compose)
        site.start_stores()
        wait_listening(compose)
        site.ok("install")
        yield site


def test_the_commands_in_the_header_find_the_settings(tmp_path):
    shutil.copytree(CHECKOUT / "infra", tmp_path / "infra")
    assert run_program(["python3", "infra/make_env.py"], tmp_path).returncode == 0
    commands = re.findall(r"^# +docker compose (.+) up -d", (CHECKOUT / "infra/compose.yaml").read_text(), re.MULTILINE)
    assert commands
    for options in commands:
        command = [find_tool("bin/docker-compose"), *options.split(), "config", "--quiet"]
        done = run_program(command, tmp_path, bare_environment(tmp_path))
        assert done.returncode == 0, done.stderr


def test_the_temporary_server_of_the_first_start_is_not_healthy(site):
    assert "not healthy yet" in site.compose.log("postgres").read_text()


@pytest.mark.parametrize("bucket", ["lake", "files", "backup"])
def test_install_creates_versioned_buckets(site, bucket):
    assert site.s3().get_bucket_versioning(Bucket=f"tiering-{bucket}").get("Status") == "Enabled"


def test_doctor_finds_only_that_backups_share_the_disk(site):
    assert list(site.findings()) == [("s3/tiering-backup", "disk")]


def test_the_audit_log_reaches_the_lake_under_lock(site):
    assert site.archive_audit_log() == {"COMPLIANCE"}


@pytest.mark.parametrize("backup", ["postgresql", "mongodb", "redis", "redis --kind aof", "lake"])
def test_a_backup_is_proven(site, backup):
    assert [one["state"] for one in site.ok("backup", *backup.split())["backups"]] == ["PROVEN"]


def test_redis_comes_back_with_its_keys():
    """`down` is `stop`, and also removes whatever is outside the named volumes."""
    password = 'a "b\\c $d'
    with new_compose(env={"REDIS_PASSWORD": f"'{password}'"}) as compose:
        compose.up("redis-cluster")
        with RedisCluster("127.0.0.1", compose.port(7001), password=password) as cluster:
            cluster.set("session", "open")
        compose.down()
        compose.up("redis-cluster")
        with RedisCluster("127.0.0.1", compose.port(7001), password=password) as cluster:
            assert cluster.get("session") == b"open"


def test_volumes_and_settings_of_an_earlier_release_keep_working(tmp_path):
    """Follows docs/upgrading.md. The earlier file's PostgreSQL runs without TimescaleDB here."""
    old = subprocess.run(["git", "show", "647879d:infra/compose.yaml"], cwd=ROOT, capture_output=True, text=True)
    if old.returncode:
        pytest.skip("this clone lacks the earlier release")
    text = old.stdout.replace("- ../", f"- {ROOT}/")
    (tmp_path / "compose.yaml").write_text(text)
    with new_compose([tmp_path / "compose.yaml"], {"POSTGRES_IMAGE": "", "MONGO_VERSION": ""}) as compose:
        site = ComposeInstallation(compose)
        now = datetime.now(UTC)
        before = compose.services
        site.start_stores()
        wait_listening(compose)
        wait_until(lambda: len(site.s3().list_buckets()["Buckets"]) == 2, "the buckets that SeaweedFS creates")
        site.s3().put_object(Bucket="tiering-files", Key="charts/old", Body=b"")
        site.ok("install")
        site.add_articles(now, 1)
        site.add_articles(now - timedelta(days=400), 2)
        assert "is a standalone server" in site.tiering("run", "hot-to-warm", "--dataset", "news").stderr
        site.ok("heartbeat", "--seconds", 2)
        compose.down()

        compose.load()
        assert all(before[name]["image"].startswith(compose.services[name]["image"]) for name in ("postgres", "mongo"))
        site.start_stores()
        assert "--enable-object-lock" in site.tiering("install").stderr
        assert site.findings()["s3/tiering-lake", "lake"]["verdict"] == "problem"
        site.ok("install", "--enable-object-lock")
        site.move("news", "hot-to-warm", "warm-to-cold", at=now.isoformat())
        assert list(site.findings()) == [("s3/tiering-backup", "disk")]
        assert site.archive_audit_log() == {"COMPLIANCE"}
        site.ok("heartbeat", "--seconds", 2)
        for store in ("postgresql", "mongodb", "lake"):
            site.ok("backup", store)
        assert site.ok("query", "SELECT count(*) FROM news")["rows"] == [[3]]
        site.ok("fsck", "--deep")

"""What is needed to get from backups to a working system: locks, logins, and stopping one server."""

import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import boto3
import psycopg2
import pytest

from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.embedded import Stack


def freeze_audit_log(site):
    """Move one day of the audit log into the lake; return its object's key and the end of its lock."""
    now = datetime.now(UTC)
    for at in (now - timedelta(days=400), now):
        site.add_audit_events(at, 5)
    site.move("audit_log", "hot-to-warm", "warm-to-cold", at=now)
    (key,) = [key for key in site.lake_keys("lake/audit_log/") if key.endswith(".parquet")]
    until = site.s3().head_object(Bucket=site.setting("lake_bucket"), Key=key)["ObjectLockRetainUntilDate"]
    assert until > now + timedelta(days=5 * 365)
    return key, until


def lock_of(client, bucket, key):
    head = client.head_object(Bucket=bucket, Key=key)
    return head.get("ObjectLockMode"), head.get("ObjectLockRetainUntilDate")


@pytest.fixture
def own_stack():
    """PostgreSQL and S3 in the directory of an installation, for tests that stop and replace them."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-own-"))
    directory.chmod(0o711)
    with Stack(directory / ".stack", {"postgres", "s3"}) as stack:
        yield stack
    shutil.rmtree(directory)


def install(stack):
    site = Installation(stack.directory.parent)
    stack.write_env(site.directory / ".env")
    site.set_policy()
    site.ok("install", "--class", "market_data")
    return site


def test_an_object_restored_in_place_is_locked_again(site):
    key, until = freeze_audit_log(site)
    site.ok("backup", "lake", "--no-prove")
    site.s3().delete_object(Bucket=site.setting("lake_bucket"), Key=key)

    site.ok("restore", "--store", "lake", "--into", "in-place")

    assert lock_of(site.s3(), site.setting("lake_bucket"), key) == ("COMPLIANCE", until)


@pytest.mark.slow
def test_objects_come_back_in_a_new_store_with_their_locks_classes_and_headers(site, tmp_path):
    key, until = freeze_audit_log(site)
    chart = {"Bucket": site.setting("files_bucket"), "Key": "charts/a.png"}
    site.s3().put_object(**chart, Body=b"x", ContentType="image/png", StorageClass="GLACIER_IR", Metadata={"by": "me"})
    site.ok("backup", "lake", "--no-prove")
    site.ok("backup", "lake", "--no-prove")  # this one reuses what the first has read

    with Stack(tmp_path / "other", {"s3"}) as other:
        access, secret = other.s3.credentials
        site.ok("restore", "--store", "lake", "--into", other.s3.url.replace("//", f"//{access}:{secret}@"))

        keys = {"aws_access_key_id": access, "aws_secret_access_key": secret}
        client = boto3.client("s3", endpoint_url=other.s3.url, region_name="us-east-1", **keys)
        assert lock_of(client, site.setting("lake_bucket"), key) == ("COMPLIANCE", until)
        head = client.head_object(**chart)
        assert (head["ContentType"], head["StorageClass"], head["Metadata"]["by"]) == ("image/png", "GLACIER_IR", "me")


@pytest.mark.slow
def test_postgresql_can_be_stopped_while_the_bucket_stays_up(own_stack):
    site = install(own_stack)

    stopped = site.tiering("stack", "stop", "postgres")

    assert {name: process is not None for name, process in own_stack.status().items()} == {
        "postgres": False,
        "s3": True,
    }
    assert stopped.code == site.tiering("stack", "start", "postgres").code == 0
    assert site.count("market_bars") == 0


@pytest.mark.slow
def test_a_recovered_embedded_postgresql_runs_and_accepts_the_current_password(own_stack):
    site = install(own_stack)
    command = [sys.executable, "-m", "tiering.cli", "stream", "postgresql", "--no-full"]
    with subprocess.Popen(command, cwd=site.directory) as stream:
        try:
            wait_until(lambda: site.sql("SELECT 1 FROM pg_replication_slots WHERE active"), "the archiver streams")
            site.ok("backup", "postgresql", "--no-prove")
            site.add_bars(datetime.now(UTC), 10)
            [(target,)] = site.sql("SELECT clock_timestamp()")
            site.add_bars(target, 1)
            [end] = site.sql("SELECT pg_current_wal_lsn()")
            wait_until(lambda: site.sql("SELECT 1 FROM pg_replication_slots WHERE restart_lsn >= %s", end), "archived")
        finally:
            stream.kill()
    own_stack.change_secret("postgres", lambda: own_stack.write_env(site.directory / ".env"))
    own_stack.kill("postgres")
    shutil.rmtree(own_stack.directory / "postgres")

    recovered = site.tiering("recover", "--to", target, "--into", "postgresql=.stack/postgres", "--json")

    rows = None
    with suppress(psycopg2.OperationalError):
        rows = site.sql("SELECT count(*) FROM hot.market_bars")
    assert rows == [(10,)], recovered.out
    assert (recovered.code, recovered.json["reconciled"]["lost_rows"]) == (0, 0)
    assert site.sweep_at_once().code == 0


@pytest.mark.slow
def test_a_recovery_beside_the_primary_leaves_it_alone(site, tmp_path):
    site.ok("backup", "mongodb", "--no-prove")
    site.ok("hold", "place", "news", "--reason", "a lawsuit")
    before = site.lake_keys("")

    with Stack(tmp_path / "other", {"mongo"}) as other:
        recovered = site.ok("recover", "--to", "latest", "--into", f"mongodb={other.mongo.url('')}", "--json")

    assert recovered.json.get("reconciled") is None
    assert site.lake_keys("") == before
    assert "the hold on news (a lawsuit)" in recovered.err
    assert site.sweep_at_once().code == 0

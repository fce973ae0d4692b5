"""What is needed to get from backups to a working system: locks, logins, and stopping one server."""

import random
import shutil
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import boto3
import psycopg2
import pytest

from tests.recovery.sites import install_only, write_policy
from tests.support.setups.archived import archived
from tiering.backup import open_catalogue, read_inventory
from tiering.embedded import Stack
from tiering.model.backup import StoreName
from tiering.settings import load_recovery_settings


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    return install_only("audit_log", module_settings, tmp_path_factory.mktemp("audited"))


@pytest.fixture(scope="module")
def locked_object(site):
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


@pytest.fixture(scope="module")
def embedded():
    """An installation with a PostgreSQL and an S3 of its own, for tests that stop and replace them."""
    with archived() as site:
        write_policy(site, "market_bars")
        site.ok("install")
        yield site


def test_an_object_restored_in_place_is_locked_again(site, locked_object):
    key, until = locked_object
    site.ok("backup", "lake", "--no-prove")
    site.s3().delete_object(Bucket=site.setting("lake_bucket"), Key=key)

    site.ok("restore", "--store", "lake", "--into", "in-place")

    assert lock_of(site.s3(), site.setting("lake_bucket"), key) == ("COMPLIANCE", until)


@pytest.mark.slow
def test_objects_come_back_in_a_new_store_with_their_locks_classes_and_headers(site, locked_object, tmp_path):
    key, until = locked_object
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
def test_postgresql_can_be_stopped_while_the_bucket_stays_up(embedded):

    stopped = embedded.tiering("stack", "stop", "postgres")

    assert {name: process is not None for name, process in embedded.stack.status().items()} == {
        "postgres": False,
        "s3": True,
    }
    assert stopped.code == embedded.tiering("stack", "start", "postgres").code == 0
    assert embedded.count("market_bars") == 0


@pytest.mark.slow
def test_a_recovered_embedded_postgresql_runs_and_accepts_the_current_password(embedded):
    with embedded.streaming():
        embedded.ok("backup", "postgresql", "--no-prove")
        embedded.add_bars(datetime.now(UTC), 10)
        [(target,)] = embedded.sql("SELECT clock_timestamp()")
        embedded.add_bars(target, 1)
    embedded.stack.change_secret("postgres", lambda: embedded.stack.write_env(embedded.directory / ".env"))
    embedded.stack.kill("postgres")
    shutil.rmtree(embedded.stack.directory / "postgres")

    recovered = embedded.tiering("recover", "--to", target, "--into", "postgresql=.stack/postgres", "--json")

    rows = None
    with suppress(psycopg2.OperationalError):
        rows = embedded.sql("SELECT count(*) FROM hot.market_bars")
    assert rows == [(10,)], recovered.out
    assert (recovered.code, recovered.json["reconciled"]["lost_rows"]) == (0, 0)
    assert embedded.sweep_at_once().code == 0


@pytest.mark.slow
def test_a_recovery_beside_the_primary_leaves_it_alone(fresh_settings, tmp_path):
    site = install_only("news", fresh_settings, tmp_path)
    site.ok("backup", "mongodb", "--no-prove")
    site.ok("hold", "place", "news", "--reason", "a lawsuit")
    before = site.lake_keys("")

    with Stack(tmp_path / "other", {"mongo"}) as other:
        recovered = site.ok("recover", "--to", "latest", "--into", f"mongodb={other.mongo.url('')}", "--json")

    assert recovered.json.get("reconciled") is None
    assert site.lake_keys("") == before
    assert "the hold on news (a lawsuit)" in recovered.err
    assert site.sweep_at_once().code == 0


@pytest.mark.slow
def test_a_bucket_whose_refill_was_interrupted_is_completed(fresh_settings, tmp_path):
    site = install_only("market_bars", fresh_settings, tmp_path)
    with (tmp_path / ".env").open("a") as file:
        file.write(f"TIERING_BACKUP_DIR={tmp_path / 'vault'}\n")
    site.ok("backups", "init")
    s3 = site.s3()
    bucket = site.setting("files_bucket")
    files = {"charts/a": b"small", "charts/b": random.Random(1).randbytes(20 << 20)}
    for key, data in files.items():
        s3.put_object(Bucket=bucket, Key=key, Body=data)
    site.ok("backup", "lake", "--no-prove")
    for key in files:
        s3.delete_object(Bucket=bucket, Key=key)
    catalogue = open_catalogue(load_recovery_settings(tmp_path / ".env"))
    chunks, versions = read_inventory(catalogue.vault, catalogue.backups(StoreName.LAKE, "main")[-1])
    [large] = [version for version in versions if version.key == "charts/b"]
    chunk = tmp_path / "vault" / chunks[large.pieces[1].chunk].name
    hidden = chunk.rename(tmp_path / "hidden")
    assert site.tiering("recover", "--to", "latest", "--into", "lake=in-place").code == 1
    assert s3.list_objects_v2(Bucket=bucket, Prefix="charts/")["KeyCount"] == 1
    hidden.rename(chunk)

    site.ok("recover", "--to", "latest", "--into", "lake=in-place")

    assert s3.get_object(Bucket=bucket, Key="charts/b")["Body"].read() == files["charts/b"]

"""The tutorial with a backup and a drill on real MinIO and Garage, which `make engines` puts on PATH."""

from __future__ import annotations

import secrets
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import SecretStr

from tests.stores.objects.contract_objects import fetched, put
from tests.stores.objects.tutorial import LAKE_BACKUPS, Tutorial, under
from tests.suites.runbooks.lost import new_directory
from tests.suites.runbooks.pages import Shell
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup import api
from tiering.backup.catalogue import open_catalogue
from tiering.embedded import Stack
from tiering.embedded.certificates import make_certificate
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process
from tiering.model.backup import StoreName
from tiering.settings import Settings, load_recovery_settings
from tiering.stores.objects.client import TEMPORARY
from tiering.stores.objects.s3 import S3Objects

MINIO = shutil.which("minio")
GARAGE = shutil.which("garage")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not (MINIO and GARAGE), reason="run `make engines`")]

ACCESS_KEY = f"GK{secrets.token_hex(12)}"
SECRET_KEY = secrets.token_hex(32)
SECTIONS = f"""{LAKE_BACKUPS}  postgresql: {{full: daily 02:00 UTC, log: continuous, retention: 7d}}
disaster_recovery:
  tiers:
    1: {{components: [postgresql_primary, archival_data], rto: 4h, rpo: 2h}}
"""
SERVICES = """from pathlib import Path; from deployments.runtime.services import run_services
run_services(["postgresql-log", "heartbeat"], Path("."))"""


@contextmanager
def serving(home, port, words, **variables):
    def is_listening():
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    process = spawn(ServerCommand("s3", words, home / "log", bare_environment(home) | variables, home))
    try:
        wait_until(is_listening, "the object store")
        yield
    finally:
        stop_process(process, signal.SIGKILL, 30)


def company_bucket(url):
    return S3Objects(url, "company", SecretStr(ACCESS_KEY), SecretStr(SECRET_KEY))


@pytest.fixture
def minio(tmp_path):
    port = choose_port(set())
    for name, text in zip(("public.crt", "private.key"), make_certificate("Private CA"), strict=True):
        (tmp_path / name).write_text(text)
    words = [MINIO, "server", "--quiet", "--address", f"127.0.0.1:{port}", "--certs-dir", tmp_path, tmp_path / "data"]
    login = {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY}
    bucket = company_bucket(f"https://127.0.0.1:{port}?ca_file={tmp_path}/public.crt")

    def is_created():
        try:
            bucket.ensure_bucket(versioned=True)
        except errors.TransientError:
            return False
        return True

    with serving(tmp_path, port, words, MINIO_BROWSER="off", MINIO_UPDATE="off", **login):
        wait_until(is_created, "MinIO's bucket")
        yield bucket


@pytest.fixture
def garage(tmp_path):
    port = choose_port(set())
    rpc = f"127.0.0.1:{choose_port({port})}"
    (tmp_path / "garage.toml").write_text(
        f"""metadata_dir = "{tmp_path}/meta"\ndata_dir = "{tmp_path}/data"\ndb_engine = "sqlite"\nreplication_factor = 1
        rpc_bind_addr = "{rpc}"\nrpc_public_addr = "{rpc}"\nrpc_secret = "{secrets.token_hex(32)}"
        [s3_api]\ns3_region = "us-east-1"\napi_bind_addr = "127.0.0.1:{port}"\n"""
    )
    program = [GARAGE, "-c", tmp_path / "garage.toml"]

    def run(command):
        return subprocess.run([*program, *command.split()], check=True, capture_output=True, text=True, timeout=60)

    with serving(tmp_path, port, [*program, "server"]):
        run(f"layout assign -z one -c 1G {run('node id -q').stdout[:16]}")
        run("layout apply --version 1")
        run(f"key import --yes {ACCESS_KEY} {SECRET_KEY}")
        run("bucket create company")
        run(f"bucket allow company --read --write --key {ACCESS_KEY}")
        yield company_bucket(f"http://127.0.0.1:{port}")


@contextmanager
def tutorial_on(bucket):
    """Yield the tutorial under a prefix, with its own PostgreSQL; then check that the rest of the bucket is intact."""
    put(bucket, "teams/data2/report", b"a neighbour's")
    with new_directory() as home, Stack(home / "stack", services={"postgres"}) as stack:
        url = stack.postgres.url("trading")
        keys = {"s3_access_key": ACCESS_KEY, "s3_secret_key": SECRET_KEY, "backup_key": stack.state.key("backup")}
        settings = Settings(_env_file=None, hot_pg_url=url, warm_pg_url=url, s3_url=bucket.endpoint_url, **keys)
        yield Tutorial(settings, home / "site", SECTIONS, **under("company/teams/data"))
    keys = [version.key for version in bucket.versions()]
    assert [key for key in keys if TEMPORARY in key or not key.startswith("teams/data/")] == ["teams/data2/report"]
    assert fetched(bucket, "teams/data2/report") == b"a neighbour's"


def back_up_and_drill(site):
    variables = Shell(site.directory, prepared=False).variables
    log = site.directory / "postgresql-log.log"
    with subprocess.Popen([sys.executable, "-c", SERVICES], cwd=site.directory, env=variables) as services:
        try:
            wait_until(lambda: log.exists() and "took full backup" in log.read_text(), "the archiver's backup")
            assert "PROVEN" in site.ok("backup", "lake", "--json").out
            due = datetime.now(UTC) + timedelta(seconds=1)
            catalogue = open_catalogue(load_recovery_settings(site.directory / ".env"))
            wait_until(lambda: api.backups_of(catalogue, StoreName.POSTGRESQL, "main").window().ends > due, "the WAL")
            print(site.ok("drill", "--tier", "1", "--incident", "complete_outage", "--seed", "1").out)
        finally:
            services.terminate()


def test_minio_behind_tls_with_a_private_ca_under_a_prefix(minio, monkeypatch):
    with tutorial_on(minio) as site:
        site.tier()
        assert site.remarks("probe") == [("ok", "passed")] * 2
        back_up_and_drill(site)
        site.leave()
    without_option = company_bucket(minio.endpoint.url).with_timeout(20)
    with pytest.raises(errors.StoreUnavailable, match="ca_file="):
        without_option.require_bucket()
    with pytest.raises(errors.StoreUnavailable, match="SSL"):
        without_option.digest("teams/data2/report")
    monkeypatch.setenv("AWS_CA_BUNDLE", minio.endpoint.ca_file)
    assert without_option.digest("teams/data2/report") == minio.digest("teams/data2/report")


def test_garage_is_refused_and_then_holds_the_lake_as_the_hints_say(garage):
    with tutorial_on(garage) as site:
        assert "create-only writes do not work: the store ignored if-none-match" in site.refusal()
        site.configure(s3_url=f"{garage.endpoint_url}?create_only=none")
        assert "backups need create-only writes" in site.refusal()
        assert list(garage.list("teams/data/")) == []
        site.configure(backup_dir=site.directory.parent / "backups")
        site.ok("backups", "init")
        site.tier()
        back_up_and_drill(site)
        site.leave()

"""The guide's steps on two separate servers, without a superuser: `doctor` names each one that is missing."""

import re
import secrets
import signal
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import Installation
from tests.support.setups.postgres_cluster import postgres_cluster
from tests.support.wait import wait_until
from tiering.embedded.processes import ServerCommand, find_descendants, inherited_environment, spawn, stop_process
from tiering.launch import command_of

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[2] / "docs/optional/regions.md"
POLICY = """
shop: {hot_to_warm: 3mo, warm_to_cold: 6mo, retention: 10y}
datasets:
  events: {class: shop, table: public.events, time_column: at, key: [id], unit: 1mo}
backup_strategy:
  postgresql: {full: daily 02:00 UTC, log: continuous, retention: 7d}
regions: {primary: east, backups: [west], witness: north, lag: 4min}
"""
BUCKETS = ("lake_bucket", "files_bucket", "backup_bucket")


@pytest.fixture
def cluster():
    with postgres_cluster() as members:
        yield members


@pytest.fixture
def east(cluster, fresh_settings, tmp_path):
    """An installation with the files of the other regions, which have neither buckets nor the backup key."""
    urls = dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(cluster.member_url(cluster.primary)))
    settings = without_mongo(fresh_settings).model_copy(update={**urls, "redis_url": None})
    site = Installation.configured(settings, tmp_path)
    (tmp_path / "deployments" / "policies.yaml").write_text(POLICY)
    site.sql("CREATE TABLE events (id int PRIMARY KEY, at timestamptz NOT NULL); CREATE INDEX ON events (at)")
    site.ok("install")

    s3 = {name: site.setting(name) for name in ("s3_url", "s3_access_key", "s3_secret_key")}
    site.buckets = {name: f"region-{secrets.token_hex(6)}" for name in (*BUCKETS, "witness_bucket")}
    west = dict.fromkeys(urls, cluster.member_url(cluster.standby)) | {name: site.buckets[name] for name in BUCKETS}
    add_settings(tmp_path / ".env.west", s3 | west)
    add_settings(tmp_path / ".env.north", s3 | {"witness_bucket": site.buckets["witness_bucket"]})
    return site


def add_settings(file, values):
    with file.open("a") as lines:
        lines.writelines(f"TIERING_{name.upper()}={value}\n" for name, value in values.items())


def create_buckets(site):
    for bucket in site.buckets.values():
        site.s3().create_bucket(Bucket=bucket)


@contextmanager
def service(site, name):
    log = site.directory / f"{name}.log"
    with site.entered():
        process = spawn(ServerCommand(name, command_of("tiering.cli", name), log, inherited_environment(), Path.cwd()))
    try:
        yield
    finally:
        for started in (*find_descendants(process.pid), process):  # a guard's second process would outlive it
            stop_process(started, signal.SIGKILL, 60)


def find_faults(site):
    """Return what `doctor` finds wrong with the regions, by topic."""
    faults = {}
    for remark in site.tiering("doctor", "--json").json["remarks"]:
        if remark["server"] in ("east", "west", "north", "regions") and remark["verdict"] != "ok":
            faults[remark["topic"]] = f"{faults.get(remark['topic'], '')} {remark['text']} {remark['remedy']}"
    return faults


def test_a_guard_without_the_grants_is_reported(east, cluster):
    create_buckets(east)
    cluster.sql(cluster.primary, "GRANT EXECUTE ON FUNCTION pg_promote TO shop", database="shop")
    with service(east, "guard"):
        wait_until(lambda: "cannot fence" in east.tiering("regions", "--json").out, "the obstacle in the lease")
        assert "GRANT" in find_faults(east)["fence"]


def test_doctor_names_each_missing_step(east, cluster):
    faults = find_faults(east)
    assert "Create the bucket" in faults["mirror"]
    assert "TIERING_WITNESS_BUCKET" in faults["witness"]
    assert "TIERING_BACKUP_KEY" in faults["key"]

    create_buckets(east)
    add_settings(east.directory / ".env.west", {"backup_key": east.setting("backup_key")})
    faults = find_faults(east)
    assert faults.keys() == {"replicas", "switchover", "guard", "archiver", "fence"}
    assert "GRANT SET, ALTER SYSTEM ON PARAMETER session_preload_libraries TO shop" in faults["fence"]
    assert "pg_promote" in faults["replicas"]
    assert "tiering heartbeat" in faults["replicas"]
    assert "pg_signal_backend" in faults["switchover"]

    for grant in re.findall(r"(GRANT .* TO) tiering;", GUIDE.read_text()):
        cluster.sql(cluster.primary, f"{grant} shop", database="shop")
    with ExitStack() as services:
        for name in ("guard", "heartbeat", "mirror"):
            services.enter_context(service(east, name))
        wait_until(lambda: east.tiering("regions").code == 0, "the replicas have a heartbeat")
        wait_until(lambda: "guard" not in find_faults(east), "the guard has the lease")
        assert find_faults(east).keys() == {"archiver"}

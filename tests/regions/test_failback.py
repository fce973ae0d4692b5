"""A failover across a cut link, and the failback, with the commands that an operator types."""

import re
import shutil
import tempfile
from datetime import UTC, datetime

import pytest
import yaml
from pymongo import ReadPreference

from tests.support.setups.installation import NOW, SHIPPED, Installation
from tests.support.wait import wait_until
from tiering.embedded import RegionStack, Stack

pytestmark = pytest.mark.slow

EAST = "us-east-1"
WEST = "us-west-2"
WITNESS = "eu-west-1"
POLICY = """
web: {warm_to_cold: 1mo, retention: never}
datasets:
  clicks: {class: web, hot: mongodb, warm: mongodb, time_column: at, key: [at, _id], unit: 1mo, fields: {n: long}}
"""


def write_policy(site):
    regions = yaml.safe_dump({"regions": yaml.safe_load(SHIPPED.read_text())["regions"]})
    (site.directory / "deployments").mkdir()
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY + regions)


@pytest.fixture
def east():
    site = Installation(tempfile.mkdtemp(prefix="tiering-failback-"))
    site.directory.chmod(0o711)  # root runs PostgreSQL as another user
    write_policy(site)
    try:
        site.ok("stack", "up", "--regions", 2)
        yield site
    finally:
        site.tiering("stack", "down")
        shutil.rmtree(site.directory, ignore_errors=True)


def replicate(primary, replica):
    primary.ok("heartbeat", "--seconds", 2)
    primary.ok("mirror", "--once")
    [(written,)] = primary.sql("SELECT pg_current_wal_flush_lsn()")
    wait_until(lambda: replica.sql("SELECT pg_last_wal_replay_lsn() >= %s", (written,))[0][0], "the standby is current")
    with primary.mongo() as source, replica.mongo() as copy:
        last_id = source.last.insert_one({}).inserted_id
        last = copy.get_collection("last", read_preference=ReadPreference.NEAREST)
        wait_until(lambda: last.find_one({"_id": last_id}), "the replica is current")


def approve(site, *words):
    asked = site.tiering(*words)
    phrase = re.search("--confirm '(.*?)'", asked.err)
    assert phrase, asked.err
    return site.tiering(*words, "--approve", "test", "--confirm", phrase[1], "--json")


def test_a_failback_sets_aside_the_file_that_the_replaced_primary_wrote(east, tmp_path):
    west = Installation(tmp_path)
    write_policy(west)
    for name, source in {"": f".{WEST}", f".{EAST}": "", f".{WITNESS}": f".{WITNESS}"}.items():
        shutil.copy(east.directory / f".env{source}", tmp_path / f".env{name}")
    january, february = (datetime(2024, month, 10, tzinfo=UTC) for month in (1, 2))
    times = {1: january, 2: january, 3: NOW, 4: february}
    with east.mongo() as database:
        database.clicks.insert_many({"n": n, "at": at} for n, at in times.items())
    east.ok("install")
    replicate(east, west)

    stack = Stack(east.directory / ".stack")
    link = RegionStack(stack, WEST).link
    link.change(is_cut=True)
    east.ok("run", "to-cold", "--at", NOW)
    assert east.lake_keys("lake/clicks/")
    for service in ("postgres", "mongo"):
        stack.kill(service)
    assert approve(west, "failover", "--to", WEST).json["reconciled"]["losses"] == []
    with west.mongo() as database:
        assert database.clicks.delete_many({"n": {"$in": [1, 4]}}).deleted_count == 2

    link.change(is_cut=False)
    east.ok("stack", "up", "--regions", 2)
    replicate(west, east)
    failback = approve(east, "failback")

    assert east.ok("query", "SELECT n FROM clicks ORDER BY n", "--json").json["rows"] == [[2], [3]]
    assert (failback.code, failback.json["reconciled"]["losses"]) == (0, [])

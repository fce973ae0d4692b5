"""A real failover to a region whose mirror has not received the lake's newest objects."""

import re
import shutil
import tempfile
from pathlib import Path

import pytest
import yaml
from pymongo import ReadPreference

from tests.support.setups.installation import NOW, SHIPPED, Installation, days_ago
from tests.support.wait import wait_until
from tiering.embedded import Stack

pytestmark = pytest.mark.slow

WEST = "us-west-2"


def write_policy(site):
    """Keep one table and one collection of the shipped policy, and its regions."""
    shipped = yaml.safe_load(SHIPPED.read_text())
    policy = {name: shipped[name] for name in ("market_data", "news_data", "regions")}
    policy["datasets"] = {name: shipped["datasets"][name] for name in ("market_bars", "news")}
    (site.directory / "deployments").mkdir()
    (site.directory / "deployments" / "policies.yaml").write_text(yaml.safe_dump(policy, sort_keys=False))


@pytest.fixture
def east():
    """The primary of two embedded regions."""
    site = Installation(tempfile.mkdtemp(prefix="tiering-failover-"))
    site.directory.chmod(0o711)  # root runs PostgreSQL as another user
    write_policy(site)
    try:
        site.ok("stack", "up", "--regions", 2)
        site.ok("install")
        yield site
    finally:
        site.tiering("stack", "down")
        shutil.rmtree(site.directory, ignore_errors=True)


def test_a_failover_keeps_the_rows_whose_objects_were_not_mirrored(east, tmp_path):
    west = Installation(tmp_path)
    write_policy(west)
    shutil.copy(east.directory / f".env.{WEST}", tmp_path / ".env")
    for add, dataset in ((east.add_articles, "news"), (east.add_bars, "market_bars")):
        add(NOW, 10)
        add(days_ago(900), 10)
        east.move(dataset, "hot-to-warm")
    east.ok("heartbeat", "--seconds", 2)
    east.ok("mirror", "--once")
    east.move("news", "warm-to-cold")
    east.move("market_bars", "warm-to-cold")
    [(written,)] = east.sql("SELECT pg_current_wal_flush_lsn()")
    wait_until(lambda: west.sql("SELECT pg_last_wal_replay_lsn() >= %s", (written,))[0][0], "the standby has the move")
    with east.mongo() as primary, west.mongo() as replica:
        primary.last.insert_one({})
        last = replica.get_collection("last", read_preference=ReadPreference.NEAREST)
        wait_until(last.find_one, "the replica has the move")
    stack = Stack(Path(east.directory, ".stack"))
    for service in ("postgres", "mongo", "s3"):
        stack.kill(service)

    phrase = re.search("--confirm '(.*?)'", east.tiering("failover", "--to", WEST).err)[1]
    done = east.tiering("failover", "--to", WEST, "--approve", "test", "--confirm", phrase, "--json")
    assert (done.code, done.json["uncounted"]) == (3, ["postgresql/main", "mongodb/main"]), done.err

    with west.mongo() as database:
        assert database.news.count_documents({}) + database.warm_news.count_documents({}) == 20
    assert (west.count("news"), west.count("market_bars")) == (20, 20)
    assert done.json["reconciled"]["lost_rows"] == 0
    west.ok("fsck", "--deep", "--at", NOW)
    west.move("news", "warm-to-cold")
    assert west.count("news") == 20

    assert "The new primary has the writes to postgresql/main up to " in done.err
    repeated = east.tiering("failover", "--to", WEST, "--approve", "test", "--confirm", phrase, "--json")
    assert (repeated.code, repeated.json["uncounted"]) == (3, ["postgresql/main", "mongodb/main"])

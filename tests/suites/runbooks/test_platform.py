"""The pages that need everything that `tiering up` starts: moving the backups, drills, changing a policy, a lost key.

One installation serves them all. Its backups are moved to a directory first, so the drills also show that the archives
continue there without a gap.
"""

import re
import shutil
import tempfile
from datetime import datetime
from pathlib import Path

import pytest

from deployments.runtime import bringup
from tests.suites.runbooks.pages import Shell, follows
from tests.suites.runbooks.unscheduled import write_unscheduled_deployments
from tests.support.setups.archived import set_key
from tests.support.setups.installation import NOW, Installation, days_ago
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

SHARED_DISK = "on the same disk as the data"


def wait_for_heartbeats(site, count=3):
    """Wait until more heartbeats have been written and the WAL with them has been archived."""
    [(last,)] = site.sql("SELECT coalesce(max(seq), 0) FROM tiering.heartbeat")
    wait_until(lambda: site.sql("SELECT 1 FROM tiering.heartbeat WHERE seq >= %s", (last + count,)))
    [(lsn,)] = site.sql("SELECT pg_current_wal_flush_lsn()")
    wait_until(lambda: site.sql("SELECT 1 FROM pg_stat_replication WHERE flush_lsn >= %s", (lsn,)))


def back_up(site, store):
    """Take a backup. False while the archiver, which has found none, is taking the first one itself."""
    ran = site.tiering("backup", store, "--no-prove")
    assert ran.code == 0 or "full backup has held the lease" in ran.err, ran.err
    return ran.code == 0


@pytest.fixture(scope="module")
def platform():
    """A running installation whose backups were moved as the guide says."""
    parent = Path(tempfile.mkdtemp(prefix="tiering-platform-"))
    parent.chmod(0o711)
    site = Installation(parent / "project")
    site.directory.mkdir()
    site.set_policy()
    write_unscheduled_deployments(site.directory)
    try:
        shell = Shell(site.directory, prepared=False)
        assert f"this machine's object store, {SHARED_DISK}" in " ".join(shell.run("tiering up").err.split())
        site.ok("install")
        site.add_bars(NOW, 10)
        wait_until(lambda: site.sql("SELECT to_regclass('tiering.heartbeat')") != [(None,)])
        wait_for_heartbeats(site)
        for store in ("postgresql", "redis"):
            wait_until(lambda store=store: back_up(site, store))

        *_, started = shell.follow(
            "../reference/backups", "Move the backups", fill={"/mnt/backup/tiering": parent / "disk"}
        )
        assert f"{parent / 'disk'}, {SHARED_DISK}" in " ".join(started.err.split())
        wait_for_heartbeats(site)
        yield site
    finally:
        bringup.down(site.directory / ".stack")
        shutil.rmtree(parent, ignore_errors=True)


@follows("drill", "Drills in Prefect", "Find when a corruption began")
def test_drills_pass_find_a_corruption_and_leave_evidence(platform):
    shell = Shell(platform.directory)
    assert platform.ok("backups", "--json").json["gaps"] == []

    shell.run("tiering drill --tier 1")
    shell.follow("drill", "Drills in Prefect")

    listed = shell.run("tiering evidence list")
    assert (listed.out.count("complete_outage"), listed.out.count("data_corruption")) == (2, 1)

    [(good_at,)] = platform.sql("SELECT date_trunc('second', max(at)) FROM tiering.heartbeat")
    wait_for_heartbeats(platform)
    platform.sql("INSERT INTO hot.positions VALUES ('user', 'AAPL', -1, 10, 'USD', now(), now())")
    [(bad_at,)] = platform.sql("SELECT now()")
    wait_for_heartbeats(platform)
    fill = {"orders WHERE total": "hot.positions WHERE quantity"}
    [found] = shell.follow("drill", "Find when a corruption began", fill=fill)
    [last_good] = re.findall(r"^latest +(\S+)", found.out, re.MULTILINE)
    assert good_at <= datetime.fromisoformat(last_good) <= bad_at


@follows("../reference/policies", "Changing a policy")
def test_shorter_hot_age_is_previewed_applied_and_recorded(platform, tmp_path):
    platform.add_bars(days_ago(20), 10)
    platform.add_bars(days_ago(5), 10)
    platform.move("market_bars", "hot-to-warm")
    shorten = "sed -i /^market_data:/s/hot_to_warm:.7d/hot_to_warm:\\x202d/"
    person = {f"GIT_{role}_{field}": "test" for role in ("AUTHOR", "COMMITTER") for field in ("NAME", "EMAIL")}
    shell = Shell(platform.directory, variables={"EDITOR": shorten, **person})
    shell.run("git init -q && git add deployments && git commit -qm before")
    scratch = {"/tmp/": f"{tmp_path}/"}

    page = ("../reference/policies", "Changing a policy")
    *_, difference = shell.follow(*page, only=slice(3), fill=scratch, codes={"diff": 1})
    assert f"market_bars/{days_ago(5):%Y-%m-%d}" in difference.out
    shell.follow(*page, only=slice(3, None), fill=scratch | {"…": "two days"})
    started = shell.run("tiering up")
    assert "mongo: already up" in started.err, "the shell setup does not make the servers look external"

    platform.move("market_bars", "hot-to-warm")
    assert platform.sql("SELECT count(*) FROM warm.market_bars") == [(20,)]
    assert "2d" in shell.run("tiering policies lint").out
    versions = shell.run('warm -c "select policy_version, count(*) from tiering.move group by 1"')
    assert "(2 rows)" in versions.out


@follows("lost-key", "Diagnosis", "The key is lost and the primary is intact", "Remove the unreadable backups")
def test_backups_and_drills_go_on_after_a_lost_key(platform):
    shell = Shell(platform.directory)
    lost = "The key is lost and the primary is intact"
    [generated] = shell.follow("lost-key", lost, only="urandom")
    set_key(platform, generated.out.strip())
    shell = Shell(platform.directory)
    shell.follow("lost-key", "Diagnosis")
    for store in ("postgresql", "mongodb", "redis", "lake", "configuration"):
        shell.follow("lost-key", lost, only=f"backup {store}")
    wait_for_heartbeats(platform)

    shell.inline("lost-key", "Verification", "tiering drill --tier 1")

    shell.follow("lost-key", "Remove the unreadable backups")
    assert {one["problem"] for one in platform.ok("backups", "--json").json["backups"]} == {""}

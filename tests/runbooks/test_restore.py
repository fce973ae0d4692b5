"""The runbooks for a server that is down and for a restore, on a whole platform."""

import shlex
from datetime import UTC, datetime, timedelta

import pytest

from tests.runbooks.lost import new_directory, wait_archived
from tests.runbooks.pages import Shell, follows
from tests.runbooks.unscheduled import write_unscheduled_deployments
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.embedded import Stack

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site():
    with new_directory() as parent:
        site = Installation(parent / "site")
        site.directory.mkdir()
        site.set_policy()
        write_unscheduled_deployments(site.directory)
        Shell(site.directory, prepared=False).run("tiering up")
        site.ok("install")

        def backed_up():
            return {one["store"] for one in site.ok("backups", "--json").json["backups"]}

        wait_until(lambda: backed_up() >= {"postgresql", "mongodb"}, "the archivers' first backups")
        yield site


@follows("server-down", "Diagnosis", "Resolution")
def test_a_server_that_is_down_is_found_and_started(site):
    shell = Shell(site.directory)
    stack = Stack(site.directory / ".stack")
    stack.kill("redis-6")

    status, *_ = shell.follow("server-down", "Diagnosis", codes={"stack status": 1})
    assert [line.split()[0] for line in status.out.splitlines() if " down " in line] == ["redis-6"]

    stack.kill("postgres")
    shell.follow("server-down", "Resolution")
    shell.inline("server-down", "Verification", "tiering stack status")
    shell.inline("server-down", "Verification", "tiering fsck")


@follows("restore", "Diagnosis", "Restore to a separate server", "Recover production", "Verify and resume")
def test_wrong_data_is_found_and_production_is_recovered(site):
    shell = Shell(site.directory)
    now = datetime.now(UTC)
    site.add_bars(now, 1)
    site.add_bars(now - timedelta(days=1000), 2)
    site.add_articles(now, 1)
    site.add_articles(now - timedelta(days=400), 2)
    for store in ("redis", "lake", "configuration"):
        site.ok("backup", store, "--no-prove")
    wait_archived(site)
    good = wait_archived(site).replace(microsecond=0)
    for dataset in ("market_bars", "news"):
        site.move(dataset, "hot-to-warm", "warm-to-cold", at=now)
    site.ok("hold", "place", "news", "--reason", "a lawsuit")
    site.sql("UPDATE hot.market_bars SET source = 'wrong'")
    wait_archived(site)
    times = {"2026-11-22T09:41:59Z": f"{good:%Y-%m-%dT%H:%M:%SZ}"}

    check = "SELECT 1 FROM hot.market_bars WHERE source = 'wrong'"
    shell.follow("restore", "Diagnosis", fill={"SELECT …": check})
    with Stack(site.directory.parent / "side" / ".stack", {"mongo"}) as side:
        places = {
            "/var/tmp/before": side.directory / "before",
            "mongodb://127.0.0.1:27117": shlex.quote(side.mongo.url("")),
        }
        shell.follow("restore", "Restore to a separate server", fill=times | places)
    site.ok("sweep")  # the live stores are not held back

    shell.follow("restore", "Recover production", only=slice(4), fill=times, codes={"recover": 1})
    shell.follow(
        "restore", "Recover production", only="--approve", fill=times | {"2026-11-22 09:41:59Z": f"{good:%F %TZ}"}
    )
    shell.follow("restore", "Verify and resume")

    assert (site.count("market_bars"), site.count("market_bars", "source = 'wrong'"), site.count("news")) == (3, 0, 3)
    assert "a lawsuit" in site.ok("hold", "list", "--json").out
    wait_until(lambda: site.ok("backups", "--json").json["gaps"] == [], "a backup of the new histories")
    site.ok("sweep")

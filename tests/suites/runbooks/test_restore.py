"""The runbooks for a server that is down and for a restore, on a whole platform."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.suites.runbooks.lost import new_directory, wait_archived
from tests.suites.runbooks.pages import Shell, fill_target, follows
from tests.suites.runbooks.unscheduled import write_unscheduled_deployments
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


@follows("restore", "On the embedded stack")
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

    check = {"orders WHERE total < 0": "hot.market_bars WHERE source = 'wrong'"}
    shell.follow("drill", "Find when a corruption began", fill=check)
    with Stack(site.directory.parent / "side" / ".stack", {"mongo"}) as side:
        for store, destination in (("postgresql", side.directory / "before"), ("mongodb", side.mongo.url(""))):
            site.ok("restore", "--store", store, "--to", good, "--into", destination)
    site.ok("sweep")  # the live stores are not held back

    place = ("restore", "On the embedded stack")
    shell.follow(*place, only=slice(1))
    shell.run(f"tiering recover --to {good:%FT%TZ} --into postgresql=.stack/postgres", 1)  # not approved
    shell.follow(*place, only=slice(1, None), fill=fill_target(*place, good))

    assert (site.count("market_bars"), site.count("market_bars", "source = 'wrong'"), site.count("news")) == (3, 0, 3)
    assert "a lawsuit" in site.ok("hold", "list", "--json").out
    wait_until(lambda: site.ok("backups", "--json").json["gaps"] == [], "a backup of the new histories")
    site.ok("sweep")

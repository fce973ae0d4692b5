"""The runbooks that make cold data readable: rehydration, and restores from deep archive."""

from contextlib import chdir
from datetime import UTC, datetime, timedelta

import pytest

from tests.suites.runbooks.pages import Shell, follows
from tests.support.setups.file_dataset import InstalledFiles
from tests.support.setups.installation import NOW
from tiering.context import open_current_stores

pytestmark = pytest.mark.slow


def add_cold_day(site, *day):
    site.add_bars(datetime(*day, 15, tzinfo=UTC), 10)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")


@follows("../reference/queries", "Rehydrating cold data")
def test_range_is_rehydrated_by_the_command_and_by_the_flow(served_site):
    def warm_days():
        return site.sql("SELECT to_char(ts AT TIME ZONE 'UTC', 'MM-DD'), count(*) FROM warm.market_bars GROUP BY 1")

    site = served_site
    shell = Shell(served_site.directory)
    site.add_bars(NOW, 1)
    add_cold_day(site, 2022, 1, 3)
    add_cold_day(site, 2022, 4, 1)
    assert warm_days() == []

    shell.follow("../reference/queries", "Rehydrating cold data", only="tiering rehydrate")
    assert warm_days() == [("01-03", 10)]
    add_cold_day(site, 2022, 3, 31)
    shell.follow("../reference/queries", "Rehydrating cold data", only="prefect")
    assert sorted(warm_days()) == [("01-03", 10), ("03-31", 10)]

    assert "rehydrated" in shell.inline("../reference/queries", "Lifetime", "tiering explain market_bars").out
    assert site.count("market_bars") == 31


def test_a_due_move_names_a_read_copy_only_until_it_expires(site):
    site.add_bars(NOW, 1)
    add_cold_day(site, 2022, 1, 3)
    day = ("--from", "2022-01-03T00:00Z", "--to", "2022-01-04T00:00Z")
    site.ok("rehydrate", "market_bars", *day, "--for", "7d", "--at", NOW)
    before, after = (site.ok("explain", "market_bars", "--at", NOW + timedelta(days)).out for days in (6, 8))
    assert "now; rehydrated until" in before
    assert "rehydrated" not in after


@follows("deep-archive", "Diagnosis", "Resolution")
def test_archived_files_are_restored_in_each_way(served_site):
    """A file is as old as its upload, so the page's month is replaced by a range around the present."""

    def archive(key):
        site.s3().put_object(Bucket=site.setting("files_bucket"), Key=key, Body=b"a chart")
        with chdir(site.directory), open_current_stores() as stores:
            InstalledFiles(stores, stores.policies.dataset("chart_images"), now).run(now + timedelta(days=800))
        assert states()[key] == ("DEEP_ARCHIVE", "")

    def states():
        listed = site.ok("objects", "list", "--dataset", "chart_images", "--json").json["objects"]
        return {one["location"].split("/", 3)[3]: (one["storage_class"], one["restore_state"]) for one in listed}

    site = served_site
    shell = Shell(served_site.directory)
    now = datetime.now(UTC)
    begin = {"2024-01-01": f"{now - timedelta(days=1):%Y-%m-%d}"}
    month = begin | {"2024-02-01": f"{now + timedelta(days=2):%Y-%m-%d}"}
    site.add_bars(NOW, 1)
    add_cold_day(site, 2019, 3, 4)
    archive("charts/first.png")

    listed, _, explained, classes = shell.follow("deep-archive", "Diagnosis", fill=month)
    assert "charts/first.png" in listed.out
    assert "cold" in explained.out
    assert "DEEP_ARCHIVE" in classes.out

    shell.follow("deep-archive", "Resolution", only="--dataset", fill=month)
    for key, way, fill in (("charts/desk7/a.png", "--prefix", None), ("charts/last.png", "prefect", begin)):
        archive(key)
        shell.follow("deep-archive", "Resolution", only=way, fill=fill)

    assert shell.inline("deep-archive", "Verification", "tiering objects status").out.count("AVAILABLE") == 3

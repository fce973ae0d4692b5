"""Rows that arrive past their retention are announced beforehand, and stay in the trash for two weeks."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support.setups.installation import NOW

FAR = datetime(2200, 1, 1, tzinfo=UTC)
BARS = "--dataset index_bars --set symbol=IBM --set market=US --set timeframe=1d --set source=test"


@pytest.fixture
def site(saved_stores, tmp_path):
    return SmallInstallation.prepared(saved_stores, tmp_path, "index_bars")


def load(site, years, *options):
    """Load one bar for each year. `load` counts from today, so use years that are far from the retention."""
    lines = [f"{year}-06-01,10,12,9,11,100" for year in years]
    (site.directory / "bars.csv").write_text("\n".join(["Date,Open,High,Low,Close,Volume", *lines]))
    return site.ok("load", "bars.csv", *BARS.split(), "--json", *options)


def announced(ran):
    return [(found["dataset"], found["row_count"], found["has_long_trash"]) for found in ran.json["past_retention"]]


def expire_and_sweep(site, dataset):
    """Return the expiry's warnings, and whether the sweep keeps each copy that is in the trash."""
    warnings = site.ok("run", "expire", "--dataset", dataset, "--at", NOW, "--json").json["warnings"]
    swept = site.ok("sweep", "--at", FAR, "--json").json["swept"]
    return warnings, [copy["is_kept"] for copy in swept if "trash" in copy["location"]]


@pytest.mark.slow
def test_one_old_row_in_fifteen_is_announced_and_can_be_brought_back(site):
    years = [1962, *range(2008, 2022)]
    assert announced(load(site, years, "--dry-run")) == [("index_bars", 1, True)]
    loaded = load(site, years)
    assert announced(loaded) == [("index_bars", 1, True)]
    assert "index_bars: 1 row is past the retention of 50y (before 1963-01-01). expire/market-data" in loaded.err
    site.move("index_bars", "hot-to-warm")
    assert announced(site.ok("plan", "--dataset", "index_bars", "--at", NOW, "--json")) == [("index_bars", 1, True)]

    [warning], kept = expire_and_sweep(site, "index_bars")
    assert "rows of 1 unit were already past their retention when they arrived" in warning
    assert (kept, site.count("index_bars")) == ([True], 14)
    assert announced(site.ok("plan", "--dataset", "index_bars", "--at", NOW, "--json")) == []
    site.set_policy(("overrides: {retention: 50y}", "overrides: {retention: 100y}"))
    site.ok("undo", "index_bars", "--expired")
    assert site.count("index_bars") == 15


@pytest.mark.slow
def test_rows_that_aged_in_the_warm_tier_get_the_undo_window_but_a_late_row_two_weeks(site):
    load(site, [1962])
    in_1970 = datetime(1970, 7, 1, tzinfo=UTC)
    assert announced(site.ok("plan", "--dataset", "index_bars", "--at", in_1970, "--json")) == []
    site.move("index_bars", "hot-to-warm", at=in_1970)
    assert announced(load(site, range(2008, 2016))) == [("index_bars", 1, False)]
    assert expire_and_sweep(site, "index_bars") == ([], [False])

    site.add_bars(datetime(1962, 7, 1, tzinfo=UTC), 2, "index_bars")
    assert announced(site.ok("plan", "--dataset", "index_bars", "--at", NOW, "--json")) == [("index_bars", 2, True)]
    warnings, kept = expire_and_sweep(site, "index_bars")
    assert (len(warnings), kept) == (1, [True])


@pytest.mark.slow
def test_the_count_does_not_come_from_outdated_statistics_and_leaves_out_held_units(site):
    load(site, [1962, 1963, 2021])
    site.sql("ANALYZE hot.index_bars")
    site.add_bars(datetime(1962, 7, 1, tzinfo=UTC), 30, "index_bars")
    site.ok("hold", "place", "index_bars/1963-01-01", "--reason", "a case")
    assert announced(site.ok("plan", "--dataset", "index_bars", "--at", NOW, "--json")) == [("index_bars", 31, True)]


@pytest.mark.slow
def test_documents_that_arrive_past_their_retention(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path, "news")
    site.add_articles(NOW - timedelta(days=20 * 365), 1)
    for days in range(15):
        site.add_articles(NOW - timedelta(days=31 * days), 2)
    assert announced(site.ok("plan", "--dataset", "news", "--at", NOW, "--json")) == [("news", 1, True)]
    site.move("news", "hot-to-warm")
    [warning] = site.ok("run", "expire", "--dataset", "news", "--at", NOW, "--json").json["warnings"]
    assert "already past their retention" in warning
    site.ok("sweep", "--at", FAR)
    assert site.sql("SELECT count(*) FROM tiering.trash WHERE reclaimed_at IS NULL AND keep_until > now()") == [(1,)]

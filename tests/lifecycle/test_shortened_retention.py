"""A typo in `retention` that is valid must not destroy data, and expired rows must be able to return."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support.setups.installation import NOW

TYPO = ("overrides: {retention: 50y}", "overrides: {retention: 5y}")
NEXT_MONTH = timedelta(days=30)


def add_years(site, years):
    for year in years:
        site.add_bars(datetime(year, 6, 1, tzinfo=UTC), 10, "index_bars")


@pytest.fixture
def site(fresh_settings, tmp_path):
    """50 rows in five yearly units, of which the typo has just expired three."""
    site = SmallInstallation.on(fresh_settings, tmp_path, "index_bars")
    add_years(site, (2000, 2005, 2010, 2024, 2026))
    site.move("index_bars", "hot-to-warm")
    site.set_policy(TYPO)
    site.expiry = site.ok("run", "expire", "--dataset", "index_bars")
    assert site.count("index_bars") == 20
    return site


def trash_tables(site):
    return site.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'tier_trash'")[0][0]


def test_a_sweep_with_a_future_date_does_not_destroy_what_a_typo_expired(site):
    site.ok("sweep", "--at", datetime.now(UTC) + NEXT_MONTH)
    assert trash_tables(site) == 3
    assert "shortened from 50y to 5y" in site.expiry.err

    refused = site.tiering("undo", "index_bars", "--expired")
    assert (site.count("index_bars"), refused.code) == (20, 1)
    assert "extend `retention`" in refused.err
    site.set_policy()
    undone = site.tiering("undo", "index_bars", "--expired", "--reason", "a typo")
    site.ok("sweep", "--at", datetime.now(UTC) + NEXT_MONTH)
    assert (site.count("index_bars"), undone.code) == (50, 0)
    site.ok("fsck", "--deep", "--at", NOW)


@pytest.mark.slow
def test_rows_that_are_loaded_again_are_merged_once_the_policy_is_corrected(site):
    site.tiering("sweep", "--accept-expiry", "index_bars")
    site.sweep_at_once()
    assert trash_tables(site) == 0
    site.set_policy()
    add_years(site, (2000, 2005, 2010))
    site.move("index_bars", "merge")
    assert site.sql("SELECT count(*) FROM hot.index_bars_late WHERE ts < '2020-01-01'") == [(0,)]
    assert site.count("index_bars") == 50
    site.ok("fsck", "--deep", "--at", NOW)

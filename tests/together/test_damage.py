"""A damaged or deleted lake object is noticed before its last good copy goes, and is repaired or reported."""

import pytest

from tests.together import damage
from tests.together.damage import LAKE_BACKUPS, ROWS, flip_bit, reconcile, sweep, totals


@pytest.fixture
def site(fresh_settings, tmp_path):
    return damage.install(fresh_settings, tmp_path, LAKE_BACKUPS)


def test_the_sweep_keeps_the_source_of_a_damaged_object(site):
    before = totals(site)
    flip_bit(site, site.lake_keys()[0])

    swept = sweep(site, 3).json["swept"]

    assert site.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'tier_trash'") != [(0,)]
    assert any("differs from what was written" in item["reason"] for item in swept)
    assert (reconcile(site).code, totals(site)) == (0, before)


@pytest.mark.slow
def test_the_loss_of_a_damaged_object_can_be_accepted(site):
    sweep(site, 3)
    flip_bit(site, site.lake_keys()[0])

    reported, accepted = reconcile(site), reconcile(site, "--accept-loss")

    assert [(ran.code, ran.json["lost_rows"]) for ran in (reported, accepted)] == [(3, 200)] * 2
    site.ok("untier", "visits")
    assert site.sql("SELECT count(*) FROM visits") == [(ROWS - 200,)]


@pytest.mark.slow
def test_reconcile_replaces_a_damaged_object_from_the_vault(site):
    sweep(site, 3)
    key = site.lake_keys()[0]
    intact = damage.read(site, key)
    site.ok("backup", "lake", "--no-prove")
    flip_bit(site, key)

    assert reconcile(site).code == 0
    assert damage.read(site, key) == intact

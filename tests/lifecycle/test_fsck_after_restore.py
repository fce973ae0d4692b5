"""After a restore, fsck lists everything that is wrong, and does not mistake the restore for tampering."""

from __future__ import annotations

import pytest

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support import undone
from tests.support.setups.installation import NOW, days_ago


def codes(ran):
    return {finding["code"] for finding in ran.json.get("findings", ())}


@pytest.mark.slow
def test_restore_is_not_reported_as_tampering(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path)
    for days in (1, 30):
        site.add_bars(days_ago(days), 5)
    site.move("market_bars", "hot-to-warm")
    site.ok("sweep")
    with undone.in_postgres(site):
        site.add_bars(days_ago(31), 5)
        site.move("market_bars", "hot-to-warm")
        site.ok("sweep")
    before = site.tiering("fsck", "--json")
    assert "broken_chain" not in codes(before)
    assert (before.code, codes(before)) == (3, {"diverged"})

    reconciled = site.tiering("reconcile")
    for days in (32, 33):  # the chain grows past the abandoned anchor
        site.add_bars(days_ago(days), 5)
    site.move("market_bars", "hot-to-warm")
    site.ok("sweep")
    after = site.tiering("fsck", "--json")
    assert (after.code, codes(after)) == (0, {"restored_chain"})
    assert reconciled.code == 0


@pytest.mark.slow
def test_missing_lake_files_are_findings_and_the_check_goes_on(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path, "market_bars", "news")
    for days in (1, 900):
        site.add_bars(days_ago(days), 5)
        site.add_articles(days_ago(days), 5)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    site.move("news", "hot-to-warm", "warm-to-cold")
    for key in [*site.lake_keys("iceberg/market_bars/"), *site.lake_keys("lake/news/")]:
        site.s3().delete_object(Bucket=site.setting("lake_bucket"), Key=key)

    checked = site.tiering("fsck", "--deep", "--json", "--at", NOW)
    assert codes(checked) == {"missing_metadata", "missing_object"}, checked.err
    assert checked.code == 3
    failed = site.tiering("query", "SELECT count(*) FROM news")
    assert failed.code == 1
    assert f"news/{days_ago(900):%Y-%m}" in failed.err
    assert "tiering reconcile" in " ".join(failed.err.split())

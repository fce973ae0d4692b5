"""The cost in `tiering plan` includes backups, requests and downloads."""

import re

import pytest

from tests.support import damage
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW

pytestmark = pytest.mark.slow

POLICY = """
prices: {gib_month: {STANDARD: 1024}, put_thousand: 0.005}  # 1 for each MiB
backup_strategy:
  postgresql: {full: daily 02:00 UTC, log: continuous, retention: 7d}
  lake: {full: daily 03:00 UTC, retention: 7d}
"""


def test_plan_prices_the_backups_and_the_archivers_interval(fresh_settings, tmp_path):
    site = damage.install(without_mongo(fresh_settings), tmp_path, POLICY, cold_months=1)
    site.ok("backup", "lake", "--no-prove")
    bucket = site.setting("backup_bucket")
    site.s3().put_object(Bucket=bucket, Key="log/postgresql/main/7/range", Body=bytes(20_000))
    objects = site.s3().list_objects_v2(Bucket=bucket)["Contents"]

    cost = site.ok("plan", "--at", NOW, "--json").json["running_cost"]

    assert cost["backups"] * 2**20 == pytest.approx(sum(item["Size"] for item in objects), rel=0.2)
    assert cost["requests_idle"] == pytest.approx(1.7, abs=0.1)
    assert cost["requests_busy"] == pytest.approx(67, abs=1)
    with (site.directory / ".env").open("a") as env:
        env.write("TIERING_ARCHIVE_INTERVAL_SECONDS=5\n")
    assert "4.9800" in site.ok("plan", "--at", NOW).out  # 777,600 requests for uploads and 218,400 others


INCREMENTAL = """
prices: {gib_month: {STANDARD: 1024}, download_gib: {backups: 1024}}  # 1 for each MiB
backup_strategy:
  postgresql: {full: daily 02:00 UTC, incremental: every 4h, retention: 30d}
"""


def test_doctor_prints_a_line_that_lowers_the_traffic_in_the_plan(fresh_settings, tmp_path):
    def find_traffic():
        return [remark for remark in site.tiering("doctor", "--json").json["remarks"] if remark["topic"] == "traffic"]

    def download_cost():
        return site.ok("plan", "--at", NOW, "--json").json["running_cost"]["downloads"][0]["cost"]

    site = damage.install(without_mongo(fresh_settings), tmp_path, INCREMENTAL, cold_months=1)
    site.ok("backup", "postgresql", "--no-prove")
    [(stored_mib,)] = site.sql("SELECT stored_bytes / 2 ^ 20 FROM tiering.backup", database="warm")
    assert download_cost() == pytest.approx(210 * stored_mib, rel=0.01)
    assert "downloads: backups and test restores" in site.ok("plan", "--at", NOW).out

    [remark] = find_traffic()
    line = re.search("`(test_restore: .*?)`", remark["remedy"])[1]
    damage.set_policy(site, INCREMENTAL.replace("postgresql: {", f"postgresql: {{{line}, "))

    assert download_cost() == pytest.approx((30 + 2 * 30 / 7) * stored_mib, rel=0.02)
    assert find_traffic() == []

"""Rewriting a warm unit does not hide that it has lost rows."""

import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation


class VisitsInstallation(OrdersInstallation):
    policy = """
shop: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 5y, retention: 10y}
datasets: {visits: {class: shop, table: Shop.visits, time_column: at, key: [id], unit: 1mo, subject: visitor}}
"""


@pytest.mark.slow
def test_fsck_finds_the_loss_after_an_erasure_and_a_delete(fresh_settings, tmp_path):
    site = VisitsInstallation.configured(without_mongo(fresh_settings), tmp_path)
    site.own("""CREATE SCHEMA "Shop"; CREATE TABLE visits (id int PRIMARY KEY, visitor text, at timestamptz NOT NULL);
                INSERT INTO visits SELECT n, 'visitor-' || n, '2026-01-10Z' FROM generate_series(1, 9) n;
                INSERT INTO visits VALUES (0, 'recent', '2026-06-10Z')""")
    site.ok("install")
    site.move("visits", "hot-to-warm", "compress")
    site.sql("UPDATE tiering.unit SET row_count = row_count + 1")

    assert site.ok("erase", "--user", "visitor-1", "--reason", "asked", "--json").json["complete"]
    site.ok("delete", "visits", "--where", "id = 2")

    assert "7 rows, but Tiering recorded 8" in site.tiering("fsck", "--deep", "--at", NOW, "--json").out

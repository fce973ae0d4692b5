"""An obstacle that appears on an installed dataset pauses only that dataset's scheduled moves."""

import pytest

from flows.lifecycle import hot_to_warm
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation


class TwoTables(OrdersInstallation):
    policy = """
shop: {hot_to_warm: 3mo, retention: 10y}
datasets:
  files: {class: shop, table: Shop.files, time_column: at, key: [id], unit: 1mo}
  visits: {class: shop, table: Shop.visits, time_column: at, key: [id], unit: 1mo}
"""


@pytest.mark.slow
def test_the_other_datasets_move_and_the_paused_one_returns(prefect, fresh_settings, tmp_path):
    site = TwoTables.configured(without_mongo(fresh_settings), tmp_path)
    site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    for table in ("files", "visits"):
        site.both(f"""CREATE TABLE {table} (id int PRIMARY KEY, at timestamptz);
                      INSERT INTO {table} VALUES (1, '2025-01-10Z'), (2, '2026-06-15Z')""")
    site.ok("install")
    site.move("files", "hot-to-warm")
    site.both("ALTER TABLE files ADD source regclass; INSERT INTO files VALUES (3, '2025-02-10Z')")
    with site.entered():
        state = hot_to_warm(data_class="shop", at=NOW, return_state=True)
    assert state.is_failed()
    assert "column source of Shop.files" in state.message
    assert (site.count("files"), site.count("visits")) == (2, 1)
    site.assert_same_answer("files", "visits")
    site.ok("untier", "files")
    site.assert_all_in_place("files")

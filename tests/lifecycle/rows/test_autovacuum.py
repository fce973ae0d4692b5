"""Autovacuum skips the rows that are on their way to the lake, and gets back every table that stays."""

import pytest

from tests.lifecycle.rows.failures import require_positive
from tests.support.setups.installation import NOW
from tests.support.setups.shop import PARENT_AND_CHILD

NO_WARM_TIER = ("hot_to_warm: 3mo, compression: 3mo, ", "")
SKIPPED_TABLES = """SELECT relnamespace::regnamespace::text FROM pg_class
                    WHERE reloptions @> '{autovacuum_vacuum_insert_threshold=-1}' AND relkind = 'r' ORDER BY 1"""
CHANGED_TABLES = "SELECT relname FROM pg_class WHERE reloptions::text LIKE '%autovacuum%' AND relname NOT LIKE '%beat%'"


def test_only_old_copies_stay_without_autovacuum(open_shop):
    shop = open_shop(PARENT_AND_CHILD, "", NO_WARM_TIER)
    shop.move("orders", "to-cold")
    shop.move("orders", "to-cold")
    assert shop.sql(SKIPPED_TABLES) == [("tier_trash",)] * 2


@pytest.mark.slow
def test_rows_that_are_bound_for_the_warm_tier_keep_autovacuum(open_shop):
    shop = open_shop(PARENT_AND_CHILD)
    shop.move("orders", "hot-to-warm")
    assert shop.sql(CHANGED_TABLES) == []


@pytest.mark.slow
def test_the_next_run_resumes_autovacuum_for_rows_that_did_not_reach_the_lake(open_shop):
    shop = open_shop(PARENT_AND_CHILD, "", NO_WARM_TIER)
    shop.sql("ALTER TABLE tiering.audit ADD CHECK (action <> 'warm-to-cold')")
    assert shop.run("orders", "to-cold").code == 1
    assert shop.sql(SKIPPED_TABLES) == [("warm",)] * 2
    assert shop.run("orders", "to-cold").code == 1
    assert shop.sql(CHANGED_TABLES) == []
    shop.assert_same_answer(*PARENT_AND_CHILD)


@pytest.mark.slow
def test_quarantined_rows_that_cannot_return_get_autovacuum_at_once(open_shop):
    shop = open_shop(PARENT_AND_CHILD, "UPDATE orders SET total = -1 WHERE id = 5")
    shop.policy = shop.policy.replace(*NO_WARM_TIER).replace("subject: buyer", "acknowledge: [orders_total_check]")
    require_positive(shop, "orders", "total")
    shop.own("ALTER TABLE orders ADD CHECK (total >= 0) NOT VALID")
    assert shop.tiering("run", "to-cold", "--dataset", "orders", "--at", NOW).code == 3
    assert shop.count("hot.orders_sealed") == 1
    assert shop.sql(CHANGED_TABLES) == []

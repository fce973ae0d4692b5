"""A table that was restored without our schemas is not new, so its obstacles stop no recovery."""

import pytest

from tests.support.setups.application import OneTableApplication
from tests.support.setups.few_datasets import without_mongo


@pytest.mark.slow
@pytest.mark.parametrize("lost_schemas", ["hot", "hot, warm, live, tiering, tiering_stage, tier_trash"])
def test_an_obstacle_does_not_keep_moved_rows_from_a_restored_table(fresh_settings, tmp_path, lost_schemas):
    site = OneTableApplication.create(without_mongo(fresh_settings), tmp_path, "v int", "n")
    site.ok("install")
    site.move("t", "hot-to-warm", "warm-to-cold")
    site.own("CREATE TABLE tags (id int, at timestamptz, FOREIGN KEY (id, at) REFERENCES t)")
    site.sql(f"DROP SCHEMA {lost_schemas} CASCADE")
    assert "tags_id_at_fkey" in site.ok("install").err
    site.ok("reconcile")
    site.ok("untier", "t")
    site.assert_all_in_place("t")

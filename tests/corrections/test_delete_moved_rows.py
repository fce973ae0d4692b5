"""All of a customer's rows can be deleted, whichever tier they are in."""

import pytest

from tests.support.people import OTHER, PERSON, add_activity, rows_of
from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.setups.installation import NOW, OMIT_COLD_ROWS, days_ago


@pytest.mark.slow
def test_all_300_events_of_a_customer_are_deleted(fresh_settings, tmp_path):
    site = FewDatasets.on(without_mongo(fresh_settings), tmp_path, "user_activity")
    for at, each in ((NOW, 16), (days_ago(40), 184), (days_ago(800), 100)):
        add_activity(site, at, each=each)
    site.move("user_activity", "hot-to-warm", "warm-to-cold")
    reached = site.sql("SELECT count(*) FROM hot.user_activity WHERE user_id = %s", (PERSON,))
    assert reached == [(16,)], "SQL on the hot table reaches only these"

    ran = site.tiering("delete", "user_activity", "--where", f"user_id = '{PERSON}'", "--json")

    assert (rows_of(site, PERSON), rows_of(site, OTHER)) == (0, 300)
    assert [(one["tier"], one["row_count"]) for one in ran.json["units"]] == [("cold", 100), ("warm", 184), ("hot", 16)]
    assert site.sql(f"{OMIT_COLD_ROWS} SELECT count(*) FROM live.user_activity WHERE user_id = %s", (PERSON,)) == [(0,)]

"""A drill of `archival_data` passes on good backups, whatever else the primary is doing, and fails on a bad lake."""

import pytest

from tests.recovery.sites import drill_latest
from tests.support.setups.installation import days_ago
from tests.support.setups.rented_postgres import POLICY, RentedShop, rented_server
from tiering.model.recovery import Incident

pytestmark = pytest.mark.slow

CLICKS = "  clicks: {class: shop, collection: clicks, late: accept, time_column: ts, key: [ts, _id], unit: 1mo}\n"
LAKE_POLICY = POLICY.replace("postgresql_primary, shop_api, archival_data", "archival_data")


@pytest.fixture(scope="module")
def server():
    with rented_server() as running:
        yield running


@pytest.fixture
def shop(server, fresh_settings, tmp_path):
    shop = RentedShop.create(server, fresh_settings, tmp_path)
    shop.set("scratch_pg_url", server.url("postgres"))
    shop.write_policy(LAKE_POLICY)
    shop.tier()
    return shop


def back_up(shop):
    shop.back_up("--no-prove")
    shop.ok("backup", "lake", "--no-prove")


def test_a_collection_is_verified_without_mongodb_and_later_moves_or_a_new_column_are_no_defect(shop, fresh_settings):
    for name in ("hot_mongo_url", "warm_mongo_url"):
        shop.set(name, getattr(fresh_settings, name).get_secret_value())
    shop.write_policy(LAKE_POLICY.replace("datasets:\n", f"datasets:\n{CLICKS}"))
    with shop.mongo() as database:
        database.clicks.create_index("ts")
        database.clicks.insert_many({"ts": days_ago(days)} for days in (0, 90, 210, 210, 210))
        shop.ok("install")
        shop.move("clicks", "hot-to-warm", "warm-to-cold")
        shop.sql("ALTER TABLE orders ADD note text")
        back_up(shop)
        database.clicks.insert_one({"ts": days_ago(300)})
    shop.move("clicks", "hot-to-warm", "warm-to-cold")
    shop.back_up("--no-prove")

    report = drill_latest(shop, Incident.COMPLETE_OUTAGE)

    assert (report["defects"], report["passed"]) == ([], True)
    assert "schema_drift" in report["measured"][0]["text"]
    assert [note for note in report["notes"] if note.startswith("the lake has changed since its backup")]
    assert "2 objects verified, 23 rows read" in report["measured"][0]["text"]


def test_lost_rows_fail_the_drill_and_the_advice_finds_them_on_the_primary(shop):
    shop.sql("UPDATE tiering.unit SET row_count = row_count + 1 WHERE tier = 'warm'")
    back_up(shop)
    drill = shop.tiering("drill", "--json")
    assert drill.json["failed_by"] == ["failed_verification", "not_recovered"]
    assert "tiering fsck --deep" in drill.json["defects"][0]["text"]
    assert "wrong_rows" in shop.tiering("fsck", "--deep", "--json").out

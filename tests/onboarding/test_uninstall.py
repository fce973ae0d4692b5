"""`tiering uninstall` removes what is ours, and nothing else."""

import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation, days_ago
from tests.support.setups.shop import REPLACING, OrdersInstallation
from tiering.context import reuse_stores

SCHEMAS = "SELECT nspname FROM pg_namespace WHERE nspname ~ '^(hot|warm|live|tier)' ORDER BY 1"


def refusal(site):
    ran = site.tiering("uninstall")
    assert (ran.code, len(site.sql(SCHEMAS))) == (1, 6)
    return ran.err


@pytest.mark.slow
@reuse_stores()
def test_uninstall_is_refused_until_nothing_would_be_lost(fresh_settings, tmp_path):
    shop = OrdersInstallation.open(without_mongo(fresh_settings), tmp_path)
    shop.move("events", "hot-to-warm")
    assert "tiering untier events" in refusal(shop)
    shop.set_policy(("  events:", "  # events:"))
    assert "Add the dataset to the policy file again" in refusal(shop)
    shop.set_policy()
    shop.own(f"{REPLACING} INSERT INTO events VALUES (7, 0, '2026-06-01Z')")
    assert shop.tiering("untier", "events").code == 1
    assert "hot.events_sealed" in refusal(shop)
    shop.own("DELETE FROM events WHERE id = 7")
    shop.ok("untier", "events")
    shop.sql("CREATE VIEW public.report AS TABLE live.events; CREATE VIEW public.log AS TABLE tiering.audit")
    assert "view log, view report" in refusal(shop)
    shop.sql("DROP VIEW report, log; CREATE TABLE tiering.mine (); CREATE DOMAIN tiering.own AS int")
    assert "not created by Tiering: tiering.mine, tiering.own." in refusal(shop)
    shop.sql("ALTER TABLE tiering.mine SET SCHEMA live; DROP DOMAIN tiering.own")
    shop.ok("uninstall")
    assert (shop.sql(SCHEMAS), shop.sql("TABLE live.mine")) == ([("live",)], [])
    shop.assert_all_in_place("events")
    assert shop.ok("uninstall").out == "Nothing is installed.\n"


@reuse_stores()
@pytest.mark.slow
def test_the_shipped_datasets_stay_as_plain_tables_and_collections(fresh_two_database_settings, tmp_path):
    site = Installation.on(fresh_two_database_settings, tmp_path)
    for at in (days_ago(1000), days_ago(60), NOW):
        site.add_bars(at, 5)
        site.add_articles(at, 5)
    bars = site.sql("TABLE hot.market_bars ORDER BY ts, symbol")
    site.move("market_bars", "hot-to-warm", "compress", "warm-to-cold")
    site.move("news", "hot-to-warm", "warm-to-cold")
    site.ok("hold", "place", "news", "--reason", "case")
    for name in ("market_bars", "news"):
        assert [one["from"] for one in site.ok("untier", name, "--json").json["units"]] == ["cold", "warm"]
    assert "legal hold" in refusal(site)
    site.ok("hold", "lift", "news", "--reason", "closed")
    site.ok("uninstall")
    assert (site.sql(SCHEMAS), site.sql(SCHEMAS, None, "warm")) == ([("hot",)], [])
    assert site.sql("TABLE hot.market_bars ORDER BY ts, symbol") == bars
    site.add_bars(days_ago(500), 1)
    with site.mongo() as hot, site.mongo("warm") as warm:
        assert (hot.news.count_documents({}), list(hot.news.index_information())) == (15, ["_id_"])
        assert [name for name in hot.list_collection_names() if name.startswith(("tiering", "trash"))] == []
        assert warm.list_collection_names() == []

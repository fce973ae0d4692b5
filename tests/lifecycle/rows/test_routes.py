"""`plan` and `explain` say why a time range moves in batches, and the receipt says which route it took."""

import pytest

from tests.support.setups.in_place import ANY_SIZE, NO_WARM_TIER, count_exports
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS

pytestmark = pytest.mark.slow


def planned_route(shop):
    result = shop.ok("plan", "events", "--at", NOW, "--json")
    (estimate,) = result.json["estimates"]
    explanation = shop.ok("explain", "events", "--at", NOW, "--json")
    january = explanation.json["units"][0]
    assert (january["route"], january["route_reason"]) == (estimate["route"], estimate["route_reason"])
    assert estimate["route_reason"] in result.err
    assert estimate["route_reason"] in explanation.err
    return estimate["route"], estimate["route_reason"]


def routes_taken(shop):
    receipts = shop.ok("run", "to-cold", "--at", NOW, "--json").json["receipts"]
    return [receipt["route"] for receipt in receipts]


def test_each_obstacle_is_named_and_the_receipts_show_the_route(open_shop):
    shop = open_shop(EVENTS, "CREATE DOMAIN amount AS int; ALTER TABLE events ALTER n TYPE amount")
    for replacements, reason in [
        ((), "`hot_to_warm`"),
        ((NO_WARM_TIER,), "smaller than 1"),
        ((NO_WARM_TIER, ANY_SIZE, ("prefer_in_place", "batches")), "`route: batches`"),
        ((NO_WARM_TIER, ANY_SIZE, ("grace: 1d", "grace: 1d, wal_budget: 1kB")), "of WAL"),
        ((NO_WARM_TIER, ANY_SIZE), "its column n has the type"),
    ]:
        shop.set_policy(*replacements)
        route, text = planned_route(shop)
        assert (route, reason in text) == ("batches", True), text
    assert routes_taken(shop) == ["batches", ""]
    assert not count_exports(shop)


def test_an_export_in_place_has_no_reason(open_shop):
    shop = open_shop(EVENTS, "", NO_WARM_TIER, ANY_SIZE)
    assert planned_route(shop) == ("in place", "")
    assert routes_taken(shop) == ["in place"]
    assert count_exports(shop) == 1

"""A family moves and expires as a whole, and late rows that keep arriving do not hold it back."""

import pytest

from tests.lifecycle.rows.failures import TRIGGER, require_positive
from tests.support.setups.installation import NOW
from tests.support.setups.shop import FAMILY, PARENT_AND_CHILD

pytestmark = pytest.mark.slow

SHORT_RETENTION = ("retention: 10y", "retention: 16mo")
"""January expires, and February stays."""

LATE_ORDER = """WITH late AS (INSERT INTO {0}.orders (number, created_at) VALUES ({1}, '2025-01-20') RETURNING id)
                INSERT INTO {0}.items SELECT 5000 + id, id, 'late' FROM late"""


def january_tiers(shop):
    return dict(shop.sql("SELECT dataset, tier FROM tiering.unit WHERE begin_at = '2025-01-01Z'", database="warm"))


def on_unit_change(shop, condition, action):
    when = f"AFTER UPDATE ON tiering.unit FOR EACH ROW WHEN ({condition})"
    shop.sql(TRIGGER.format("on_change", when, f"{action}; RETURN NULL"), database="warm")


def expire_january_in_twin(shop):
    shop.twin("""DELETE FROM notes USING items i, orders o
                 WHERE (item_id, order_id) = (i.id, o.id) AND created_at < '2025-02-01';
                 DELETE FROM orders WHERE created_at < '2025-02-01'""")


def test_an_expiry_that_fails_for_one_member_removes_no_row_and_later_removes_all(open_shop):
    shop = open_shop(FAMILY, two_databases=True)
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    shop.set_policy(SHORT_RETENTION)
    for member in ("notes", "orders"):
        on_unit_change(shop, f"NEW.dataset = '{member}'", "RAISE 'refused'")
        assert "refused" in shop.run("orders", "expire").err
        assert january_tiers(shop) == dict.fromkeys(FAMILY, "cold")
    shop.assert_same_answer(*FAMILY)
    shop.sql("DROP FUNCTION on_change CASCADE", database="warm")

    receipts = shop.ok("run", "expire", "--dataset", "items", "--at", NOW, "--json").json["receipts"]
    assert [(receipt["unit"]["dataset"], receipt["row_count"]) for receipt in receipts] == [
        ("orders", 600),
        ("items", 1200),
        ("notes", 400),
    ]
    expire_january_in_twin(shop)
    shop.assert_same_answer(*FAMILY)
    shop.ok("fsck", "--at", NOW)


def test_the_trash_of_an_unusual_expiry_is_kept_undone_and_accepted_for_the_whole_family(open_shop):
    shop = open_shop(FAMILY)
    kept = "SELECT count(DISTINCT dataset) FROM tiering.trash WHERE keep_until IS NOT NULL AND reclaimed_at IS NULL"
    shop.move("orders", "hot-to-warm")
    shop.set_policy(SHORT_RETENTION)
    shop.move("orders", "expire")
    shop.sweep_at_once()
    shop.set_policy()
    shop.ok("undo", "orders", "--expired", "--at", NOW)
    shop.assert_same_answer(*FAMILY)

    shop.set_policy(SHORT_RETENTION)
    shop.move("orders", "expire")
    assert shop.sql(kept) == [(3,)]
    shop.ok("sweep", "--accept-expiry", "orders", "--at", NOW)
    assert shop.sql(kept) == [(0,)]


def test_a_quarantined_child_keeps_its_family_from_expiring(open_shop):
    shop = open_shop(FAMILY)
    shop.both("UPDATE notes SET id = -1 WHERE id = 1")
    require_positive(shop, "notes", "id")
    assert shop.run("orders").code == 3
    shop.set_policy(SHORT_RETENTION)
    assert "it expires together with notes/2025-01-01" in shop.run("orders", "expire").err
    assert "it expires together with notes/2025-01-01" in shop.ok("explain", "orders", "--at", NOW, "--json").out
    shop.assert_same_answer(*FAMILY)


def test_children_do_not_overtake_a_parent_whose_export_failed(open_shop):
    shop = open_shop(PARENT_AND_CHILD, months=2)
    shop.move("orders", "hot-to-warm")
    on_unit_change(shop, "NEW.dataset = 'orders' AND NEW.begin_at = '2025-01-01Z'", "RAISE 'refused'")
    assert shop.run("orders", "warm-to-cold").code == 1
    assert january_tiers(shop) == dict.fromkeys(PARENT_AND_CHILD, "warm")
    assert shop.sql("SELECT count(*) FROM tiering.unit WHERE tier = 'cold'") == [(2,)]


def test_a_saved_plan_takes_the_children_along(open_shop):
    shop = open_shop(PARENT_AND_CHILD, months=2)
    for replacements, tier in [([], "warm"), ([SHORT_RETENTION], "expired")]:
        shop.set_policy(*replacements)
        shop.ok("plan", "--dataset", "orders", "--at", NOW, "--out", "plan.json")
        shop.ok("plan", "--apply", "plan.json", "--at", NOW)
        assert january_tiers(shop) == dict.fromkeys(PARENT_AND_CHILD, tier)
    expire_january_in_twin(shop)
    shop.assert_same_answer(*PARENT_AND_CHILD)


def test_late_rows_that_arrive_during_every_merge_do_not_hold_a_unit_back(open_shop):
    shop = open_shop(PARENT_AND_CHILD)
    shop.move("orders", "hot-to-warm")
    shop.sql(";".join(LATE_ORDER.format(schema, "'late'") for schema in ('"Shop"', "twin")))
    trickle = ";".join(LATE_ORDER.format(schema, "NEW.generation") for schema in ('"Shop"', "twin"))
    on_unit_change(
        shop, "NEW.dataset = 'orders' AND NEW.generation > OLD.generation AND NEW.tier <> 'expired'", trickle
    )

    shop.move("orders", "warm-to-cold")
    assert january_tiers(shop) == dict.fromkeys(PARENT_AND_CHILD, "cold")
    assert shop.own("SELECT number FROM orders WHERE created_at < '2025-02-01'") == [("2",)]
    shop.assert_same_answer(*PARENT_AND_CHILD)

    shop.set_policy(SHORT_RETENTION)
    shop.move("orders", "expire")
    assert january_tiers(shop) == dict.fromkeys(PARENT_AND_CHILD, "expired")
    shop.move("orders", "expire")  # the order that arrived during the last merge
    expire_january_in_twin(shop)
    shop.assert_same_answer(*PARENT_AND_CHILD)


def test_children_keep_up_with_each_pass_through_a_backlog(open_shop):
    shop = open_shop(("orders", "items"), "", ("grace: 1d", "grace: 1d, run_budget: 1kB"), months=2)
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    moves = shop.sql("SELECT dataset, to_char(begin_at + '1 d', 'Mon') FROM tiering.move ORDER BY move_id")
    assert moves == [("orders", "Jan"), ("items", "Jan"), ("orders", "Feb"), ("items", "Feb")] * 2
    shop.assert_same_answer("orders", "items")

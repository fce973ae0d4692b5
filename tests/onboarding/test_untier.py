"""`tiering untier` on ordinary tables. The oracle is their twins, which are never tiered."""

import pytest

from tests.onboarding.shops import keep_one_month, open_events, open_orders
from tests.suites.hints.following import CHILD_ENTRY, TABLE, TwinTable
from tests.support import undone
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import FAMILY, REPLACING
from tiering import errors
from tiering.context import open_current_stores, reuse_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Transition

TO_COLD = ("hot-to-warm", "warm-to-cold")
slow = pytest.mark.slow


@pytest.fixture
def stores_settings(request, databases):
    return request.getfixturevalue("fresh_settings" if databases == 1 else "fresh_two_database_settings")


@pytest.fixture
def databases():
    return 1


@pytest.fixture
def events(stores_settings, tmp_path, shared_connections):
    return open_events(stores_settings, tmp_path)


@pytest.fixture
def shop(stores_settings, tmp_path, shared_connections):
    return open_orders(stores_settings, tmp_path)


@pytest.mark.parametrize("databases", [2])
@slow
def test_parents_and_children_come_back_and_stay_until_tiering_resumes(shop):
    shop.move("orders", *TO_COLD)
    assert len(shop.ok("untier", "orders", "--dry-run", "--json").json["units"]) == 6
    assert shop.count("orders") == 10
    shop.ok("untier", "orders", "--from", "2025-02-10", "--to", "2025-02-11T00:00Z")
    assert shop.own("SELECT min(created_at)::text FROM orders") == [("2025-02-01 00:00:00",)]
    shop.ok("untier", "orders")
    shop.both("DELETE FROM notes WHERE id < 5; DELETE FROM orders WHERE id < 5")
    shop.move("orders", *TO_COLD)
    shop.ok("untier", "orders")
    shop.assert_all_in_place(*FAMILY)
    assert "--resume-tiering" in shop.ok("explain", "orders", "--json").out
    shop.ok("undo")
    shop.ok("fsck", "--deep", "--at", NOW)
    shop.ok("untier", "orders", "--resume-tiering")
    keep_one_month(shop)
    shop.move("orders", *TO_COLD)
    assert shop.count("orders") == 10
    assert shop.sweep_at_once().code == 0
    shop.assert_same_answer(*FAMILY)


@slow
@pytest.mark.parametrize(
    ("moves", "databases"), [(("hot-to-warm",), 1), (("hot-to-warm", "compress"), 2), (TO_COLD, 1)]
)
def test_rows_follow_the_migrations_and_corrections_since_they_left(events, moves):
    events.move("events", *moves, at="2025-06-01T00:00Z" if "compress" in moves else NOW)
    events.both("ALTER TABLE events RENAME n TO m; ALTER TABLE events ADD channel text NOT NULL DEFAULT 'web'")
    events.both(
        f"{REPLACING} INSERT INTO events VALUES (6, -1, '2025-01-01 01:00Z') ON CONFLICT (id) DO UPDATE SET m = -1"
    )
    events.ok("untier", "events")
    events.assert_all_in_place("events")
    assert events.sweep_at_once().code == 0
    assert events.lake_keys() == []
    events.assert_same_answer("events")
    events.ok("fsck", "--deep", "--at", NOW)


def test_a_reused_key_is_named_and_nothing_is_lost(events):
    events.move("events", *TO_COLD)
    events.own(f"{REPLACING} INSERT INTO events VALUES (7, 0, '2026-06-01Z')")
    refused = events.tiering("untier", "events")
    assert (refused.code, "events_pkey" in refused.err) == (1, True)
    assert events.sweep_at_once().code == 0
    assert events.query("SELECT count(*) FROM events") == [(2002,)]
    events.own("DELETE FROM events WHERE id = 7")
    events.ok("untier", "events")
    events.assert_all_in_place("events")


@pytest.mark.parametrize("databases", [2])
@slow
def test_a_copy_that_differs_from_the_ledger_stays_away(events):
    events.move("events", *TO_COLD)
    events.sql(
        """UPDATE tiering.unit SET fingerprint = jsonb_set(fingerprint, '{columns,1,2}', '"00"')""", None, "warm"
    )
    refused = events.tiering("untier", "events")
    assert (refused.code, "Nothing was changed" in refused.err, events.count("events")) == (1, True, 1)
    events.assert_same_answer("events")


@pytest.mark.parametrize("databases", [1, 2])
@slow
def test_an_open_move_is_given_up_and_an_earlier_plan_is_refused(events):
    with events.entered(), open_current_stores() as stores:
        plan = lifecycle.plan_dataset(stores, stores.policies.dataset("events"), NOW, [Transition.HOT_TO_WARM])
        lifecycle.run_moves(
            stores, lifecycle.begin_moves(stores, plan), NOW, "test", [MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY]
        )
        assert events.count("events") == 1
        events.ok("untier", "events")
        with pytest.raises(errors.PermanentError, match="untiered"):
            lifecycle.begin_moves(stores, plan)
    events.assert_all_in_place("events")


@slow
@pytest.mark.parametrize(("moves", "restored"), [(("hot-to-warm",), "hot"), (TO_COLD, "warm"), (TO_COLD, "hot")])
def test_a_restore_of_one_database_to_before_the_untier_loses_nothing(
    fresh_two_database_settings, tmp_path, moves, restored
):
    with reuse_stores():
        apart = open_orders(fresh_two_database_settings, tmp_path)
        keep_one_month(apart)
        apart.move("orders", *moves)
    apart.sweep_at_once()
    with undone.in_postgres(apart, restored):
        apart.ok("untier", "orders")
    assert apart.sweep_at_once().code == 1
    with reuse_stores():
        apart.ok("reconcile")
        apart.assert_same_answer(*FAMILY)
        apart.ok("untier", "orders")
        apart.assert_all_in_place(*FAMILY)
        apart.ok("fsck", "--deep", "--at", NOW)


@slow
def test_erased_rows_do_not_come_back_and_the_trash_of_an_untier_is_erased(shop):
    keep_one_month(shop)
    shop.move("orders", *TO_COLD)
    for buyer in ("buyer-number-1", "buyer-number-2"):
        assert shop.ok("erase", "--user", buyer, "--reason", "request", "--json").json["complete"]
        shop.twin(
            f"""DELETE FROM notes USING items i, orders o WHERE (item_id, order_id, buyer) = (i.id, o.id, '{buyer}');
                DELETE FROM orders WHERE buyer = '{buyer}'"""
        )
        shop.ok("untier", "orders")
        shop.assert_all_in_place(*FAMILY)


@slow
def test_bad_requests_keep_nothing(shop):
    for words in ("items", "nothing", "orders --from soon", "orders --from 2025-02-01 --to 2025-01-01"):
        assert shop.tiering("untier", *words.split()).code == 2, words
    assert shop.sql("TABLE tiering.kept_hot") == []


@slow
def test_a_table_that_was_untiered_follows_its_new_parent(fresh_settings, tmp_path):
    child = "CREATE TABLE child (id int PRIMARY KEY, t_id int REFERENCES t, at timestamptz NOT NULL);"
    entry = "  child: {class: shop, table: Shop.child, time_column: at, key: [id], unit: 1mo}\n"
    site = TwinTable.configured(without_mongo(fresh_settings), tmp_path)
    site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    site.both(TABLE.format(key="PRIMARY KEY (id)", partitions=""))
    site.both(f"{child} INSERT INTO child SELECT id, id, at FROM t")
    site.policy = TwinTable.policy.partition("  t:")[0] + entry
    site.set_policy()
    site.ok("install")
    site.move("child", "hot-to-warm")
    site.ok("untier", "child")

    site.policy = TwinTable.policy + CHILD_ENTRY
    site.set_policy()
    site.ok("install")
    site.tier()

    assert site.sql("SELECT count(*) FROM hot.child_late") == [(0,)]
    assert site.sql("SELECT tier FROM tiering.unit WHERE dataset = 'child' ORDER BY begin_at") == [("cold",), ("warm",)]
    site.assert_returns("child")

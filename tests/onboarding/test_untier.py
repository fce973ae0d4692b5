"""`tiering untier` on ordinary tables. The oracle is their twins, which are never tiered."""

import pytest

from tests.support import undone
from tests.support.setups.installation import NOW
from tests.support.setups.shop import FAMILY, OrdersInstallation
from tiering import errors
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Transition

TO_COLD = ("hot-to-warm", "warm-to-cold")
slow = pytest.mark.slow


@pytest.fixture
def shop(fresh_settings, tmp_path):
    return OrdersInstallation.open(fresh_settings, tmp_path)


@pytest.fixture
def apart(fresh_two_database_settings, tmp_path):
    return OrdersInstallation.open(fresh_two_database_settings, tmp_path)


@pytest.fixture(params=["shop", pytest.param("apart", marks=slow)])
def either(request):
    return request.getfixturevalue(request.param)


def test_parents_and_children_come_back_and_stay_until_tiering_resumes(either):
    either.move("orders", *TO_COLD)
    assert len(either.ok("untier", "orders", "--dry-run", "--json").json["units"]) == 6
    assert either.count("orders") == 10
    either.ok("untier", "orders", "--from", "2025-02-10", "--to", "2025-02-11T00:00Z")
    assert either.own("SELECT min(created_at)::text FROM orders") == [("2025-02-01 00:00:00",)]
    either.ok("untier", "orders")
    either.both("DELETE FROM notes WHERE id < 5; DELETE FROM orders WHERE id < 5")
    either.move("orders", *TO_COLD)
    either.ok("untier", "orders")
    either.assert_all_in_place(*FAMILY)
    assert "--resume-tiering" in either.ok("explain", "orders", "--json").out
    either.ok("undo")
    either.ok("fsck", "--deep", "--at", NOW)
    either.ok("untier", "orders", "--resume-tiering")
    either.move("orders", *TO_COLD)
    assert either.count("orders") == 10
    assert either.sweep_at_once().code == 0
    either.assert_same_answer(*FAMILY)


@slow
@pytest.mark.parametrize("moves", [("hot-to-warm",), ("hot-to-warm", "compress"), TO_COLD])
def test_rows_follow_the_migrations_and_corrections_since_they_left(either, moves):
    either.move("events", *moves, at="2025-06-01T00:00Z" if "compress" in moves else NOW)
    either.both("ALTER TABLE events RENAME n TO m; ALTER TABLE events ADD channel text NOT NULL DEFAULT 'web'")
    either.both("INSERT INTO events VALUES (6, -1, '2025-01-01 01:00Z') ON CONFLICT (id) DO UPDATE SET m = -1")
    either.ok("untier", "events")
    either.assert_all_in_place("events")
    assert either.sweep_at_once().code == 0
    assert either.lake_keys() == []
    either.assert_same_answer("events")
    either.ok("fsck", "--deep", "--at", NOW)


@slow
def test_a_reused_key_is_named_and_nothing_is_lost(shop):
    shop.move("events", *TO_COLD)
    shop.own("INSERT INTO events VALUES (7, 0, '2026-06-01Z')")
    refused = shop.tiering("untier", "events")
    assert (refused.code, "events_pkey" in refused.err) == (1, True)
    assert shop.sweep_at_once().code == 0
    assert shop.query("SELECT count(*) FROM events") == [(2002,)]
    shop.own("DELETE FROM events WHERE id = 7")
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")


@slow
def test_a_copy_that_differs_from_the_ledger_stays_away(either):
    either.move("events", *TO_COLD)
    either.sql(
        """UPDATE tiering.unit SET fingerprint = jsonb_set(fingerprint, '{columns,1,2}', '"00"')""", None, "warm"
    )
    refused = either.tiering("untier", "events")
    assert (refused.code, "Nothing was changed" in refused.err, either.count("events")) == (1, True, 1)
    either.assert_same_answer("events")


@slow
def test_an_open_move_is_given_up_and_an_earlier_plan_is_refused(either):
    with either.entered(), open_current_stores() as stores:
        plan = lifecycle.plan_dataset(stores, stores.policies.dataset("events"), NOW, [Transition.HOT_TO_WARM])
        lifecycle.run_moves(
            stores, lifecycle.begin_moves(stores, plan), NOW, "test", [MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY]
        )
        assert either.count("events") == 1
        either.ok("untier", "events")
        with pytest.raises(errors.PermanentError, match="untiered"):
            lifecycle.begin_moves(stores, plan)
    either.assert_all_in_place("events")


@slow
@pytest.mark.parametrize("restored", ["hot", "warm"])
@pytest.mark.parametrize("moves", [("hot-to-warm",), TO_COLD])
def test_a_restore_of_one_database_to_before_the_untier_loses_nothing(apart, moves, restored):
    apart.move("orders", *moves)
    apart.sweep_at_once()
    with undone.in_postgres(apart, restored):
        apart.ok("untier", "orders")
    assert apart.sweep_at_once().code == 1
    apart.ok("reconcile")
    apart.assert_same_answer(*FAMILY)
    apart.ok("untier", "orders")
    apart.assert_all_in_place(*FAMILY)
    apart.ok("fsck", "--deep", "--at", NOW)


@slow
def test_erased_rows_do_not_come_back_and_the_trash_of_an_untier_is_erased(shop):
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
    for words in ("items", "nothing", "events --from soon", "events --from 2025-02-01 --to 2025-01-01"):
        assert shop.tiering("untier", *words.split()).code == 2, words
    assert shop.sql("TABLE tiering.kept_hot") == []

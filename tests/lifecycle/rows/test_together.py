"""The other features on ordinary tables: plans, holds, erasure, deletes, loads, the client and replicas."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

from tests.lifecycle.rows.failures import interrupt
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, FAMILY, PARENT_AND_CHILD, REPLACING
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import Budgets, open_access
from tiering.embedded import Stack

pytestmark = pytest.mark.slow


def test_plan_explain_and_doctor_say_what_moves_and_what_does_not(open_shop):
    shop = open_shop(FAMILY + EVENTS, months=2)
    shop.own("DROP INDEX items_order_id_idx; CREATE PUBLICATION warehouse FOR TABLE events")
    assert "warehouse" in (ran := shop.tiering("plan", "--at", NOW)).out + ran.err
    assert "371" in ran.out
    assert "without a time" in shop.ok("explain", "orders", "--at", NOW, "--json").out
    assert "with their parent rows" in shop.ok("explain", "notes", "--at", NOW, "--json").out
    report = shop.tiering("doctor", "--json").out
    assert "warehouse" in report
    assert "has no index for items_order_id_fkey" in report


def test_an_erasure_reaches_the_children_in_every_place(open_shop):
    shop = open_shop(FAMILY, months=2)
    interrupt(shop, "orders", 300)
    shop.move("orders", "warm-to-cold")  # February
    assert shop.ok("erase", "--user", "buyer-number-1", "--reason", "asked", "--json").json["complete"]
    shop.twin("""DELETE FROM notes USING items i, orders o
                 WHERE (item_id, order_id, buyer) = (i.id, o.id, 'buyer-number-1');
                 DELETE FROM orders WHERE buyer = 'buyer-number-1'""")
    shop.move("orders", "hot-to-warm")
    shop.assert_same_answer(*FAMILY)


def test_a_hold_keeps_the_children_from_expiring(open_shop):
    shop = open_shop(FAMILY)
    shop.move("orders", "hot-to-warm")
    shop.set_policy(("retention: 10y", "retention: 1y"))
    shop.ok("hold", "place", "orders/2025-01-01", "--reason", "a lawsuit")
    shop.move("orders", "expire")
    left = "SELECT count(*) FROM tiering.unit WHERE tier <> 'expired'"
    assert shop.sql(left) == [(3,)]
    shop.ok("hold", "lift", "orders/2025-01-01", "--reason", "settled")
    shop.move("orders", "expire")
    assert shop.sql(left) == [(0,)]


def test_a_hold_on_a_child_keeps_the_trash_of_its_whole_family(open_shop):
    shop = open_shop(FAMILY)
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    shop.ok("hold", "place", "items", "--reason", "a lawsuit")
    shop.ok("sweep", "--at", "2200-01-01T00:00Z")
    left = "SELECT dataset FROM tiering.trash WHERE reclaimed_at IS NULL"
    assert {name for (name,) in shop.sql(left)} == set(FAMILY)
    shop.ok("hold", "lift", "items", "--reason", "settled")
    shop.ok("sweep", "--at", "2200-01-01T00:00Z")
    assert shop.sql(left) == []


def test_a_delete_and_its_undo_reach_sealed_rows_and_rows_without_a_time(open_shop):
    shop = open_shop(PARENT_AND_CHILD + EVENTS, two_databases=True)
    shop.both("ALTER TABLE events ALTER at DROP NOT NULL; INSERT INTO events VALUES (5000, 5, NULL)")
    interrupt(shop, "events", 1000)
    number = shop.ok("delete", "events", "--where", "n IN (5, 1900)", "--json").json["number"]
    shop.move("events", "hot-to-warm")
    assert shop.query("SELECT count(*), count(*) FILTER (WHERE n IN (5, 1900)) FROM events") == [(1999, 0)]
    shop.ok("undo", "--delete", number)
    shop.assert_same_answer("events")
    assert "untier orders" in shop.tiering("delete", "items", "--where", "id = 1").err


def test_a_load_finds_rows_by_the_tables_key_and_fsck_names_a_reused_one(open_shop):
    shop = open_shop(EVENTS)
    shop.move("events", "hot-to-warm")
    file = shop.directory / "events.csv"
    file.write_text("id,n,at\n0,7,2026-06-14T00:00:00Z\n1,7,2025-01-01T00:10:00Z\n")
    assert shop.tiering("load", file, "--dataset", "events").code
    shop.ok("load", file, "--dataset", "events", "--on-conflict", "replace")
    shop.twin("UPDATE events SET n = 7, at = least(at, '2026-06-14Z') WHERE id < 2")
    shop.assert_same_answer("events")
    shop.ok("fsck", "--deep", "--at", NOW)
    shop.own(f"{REPLACING} INSERT INTO events VALUES (12, 0, '2026-06-01Z')")
    [finding] = shop.tiering("fsck", "--deep", "--at", NOW, "--json").json["findings"]
    assert (finding["code"], finding["finding"]) == ("reused_key", "1 key with several rows: (id) = (12)")


def test_the_client_reads_and_corrects_a_cold_row_by_its_key(open_shop, fresh_settings, redis_url):
    shop = open_shop(PARENT_AND_CHILD + EVENTS, settings=fresh_settings.model_copy(update={"redis_url": redis_url}))
    shop.move("events", "hot-to-warm", "warm-to-cold")
    row = {"id": 6, "n": 6, "at": datetime(2025, 1, 1, 1, tzinfo=UTC)}

    async def use():
        async with open_access(budgets=Budgets(warm=600, cold=600, write=600)) as access:
            assert await access.read_row("events", id=6, budget=600) == row
            assert (await access.read_row("orders", id=610, budget=600))["created_at"] is None
            with pytest.raises(errors.PermanentError, match="tiering update events"):
                await access.write("events", [row | {"n": 1}])
            await access.write("events", [row | {"n": 2}], mode="archival")
            with pytest.raises(errors.PermanentError, match="lacks at"):
                await access.write("events", [{"id": 7, "n": 0}])
            with pytest.raises(errors.PermanentError, match="child of orders"):
                await access.read_row("items", id=1)

    with shop.entered():
        asyncio.run(use())
    shop.twin("UPDATE events SET n = 2 WHERE id = 6")
    shop.assert_same_answer("events")


def test_batches_wait_for_a_replica_that_lags(open_shop, stack_directory, caplog):
    with Stack(stack_directory / "lagging", services={"postgres", "s3"}) as stack, ThreadPoolExecutor(1) as pool:
        shop = open_shop(EVENTS, settings=stack.settings())
        shop.add_key("events", "replica_lag_seconds: 0.5")
        stack.set_replicas(1)
        [replica] = stack.replicas.list_configured()
        replica.query("SELECT pg_wal_replay_pause()")
        lags = "UPDATE twin.events SET n = n WHERE id = 0; SELECT 1 FROM pg_stat_replication WHERE replay_lag > '1 s'"
        wait_until(lambda: shop.sql(lags), "the replica lags")
        ran = pool.submit(shop.run, "events")
        wait_until(lambda: ran.done() or "waiting for replicas" in caplog.text)
        count = shop.count("events")
        replica.query("SELECT pg_wal_replay_resume()")
        assert (count, ran.result().code, shop.count("events")) == (2001, 0, 1)

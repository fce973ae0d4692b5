"""`tiering shrink --now` ends the undo of one family, and keeps every other guard of the sweep."""

import pytest

from tests.suites.hints.following import printed_command
from tests.support.damage import LAKE_BACKUPS
from tests.support.setups.in_place import NO_WARM_TIER
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, PARENT_AND_CHILD
from tests.support.terminal import answer_on_terminal

pytestmark = pytest.mark.slow

WITHOUT_NOTES = "DROP TABLE IF EXISTS notes"


def trash_of(shop):
    """List the dataset and store of the old copies, after comparing the ledger's tables with those that exist."""
    rows = shop.sql("SELECT dataset, store, location FROM tiering.trash WHERE reclaimed_at IS NULL")
    tables = shop.sql("SELECT 'tier_trash.' || tablename FROM pg_tables WHERE schemaname = 'tier_trash'")
    assert {location for _, store, location in rows if store != "lake"} == {table for (table,) in tables}
    return {(dataset, "lake" if store == "lake" else "database") for dataset, store, _ in rows}


def table_bytes(shop):
    return shop.own("SELECT pg_total_relation_size('orders')")[0][0]


def test_the_space_of_one_family_returns_after_a_warning_and_a_confirmation(open_shop):
    shop = open_shop((*PARENT_AND_CHILD, *EVENTS), WITHOUT_NOTES, NO_WARM_TIER)
    shop.ok("run", "to-cold", "--at", NOW)
    shop.ok("delete", "orders", "--where", "id = 5", "--yes")
    shop.twin("DELETE FROM orders WHERE id = 5")
    before = trash_of(shop), table_bytes(shop)
    command = printed_command(shop.ok("shrink", "orders").err, "--now")

    refusal = shop.tiering(*command)
    assert refusal.code == 1
    assert refusal.err.startswith("Undo ends for orders, items: move (2 units), delete (2 units).")
    assert "only copy of 2 units" in refusal.err
    assert "ACCESS EXCLUSIVE" in refusal.err
    assert answer_on_terminal(shop, b"n\n", *command)[0] == 1
    assert (trash_of(shop), table_bytes(shop)) == before

    assert answer_on_terminal(shop, b"y\n", *command)[0] == 0
    assert trash_of(shop) == {("events", "database"), ("orders", "lake"), ("items", "lake")}
    assert table_bytes(shop) < before[1] / 2
    assert shop.sql("SELECT dataset FROM tiering.audit WHERE action = 'end-undo'") == [("orders",)]
    assert shop.tiering("undo", "orders/2025-01-01").code
    shop.assert_same_answer(*PARENT_AND_CHILD, *EVENTS)
    assert not shop.ok("fsck", "--deep", "--at", NOW, "--json").json["findings"]
    shop.ok("undo", "events/2025-01-01")
    shop.ok("untier", "orders")
    shop.assert_all_in_place(*PARENT_AND_CHILD)


def test_a_hold_and_a_lost_file_keep_the_old_copy(open_shop):
    shop = open_shop(EVENTS, "", NO_WARM_TIER)
    shop.move("events", "to-cold")
    command = ("shrink", "events", "--now", "--no-rewrite", "--yes", "--json")
    shop.ok("hold", "place", "events", "--reason", "a case")
    held = shop.ok(*command)
    assert ("legal hold" in held.err, held.json["swept"], held.json["steps"]) == (True, [], [])
    (hold,) = shop.ok("hold", "list", "--json").json["holds"]
    shop.ok("hold", "lift", hold["name"], "--reason", "closed")

    (key,) = shop.lake_keys()
    shop.destroy_object(key)
    assert {result["is_kept"] for result in shop.ok(*command).json["swept"]} == {True}
    assert trash_of(shop) == {("events", "database")}


def test_only_a_backup_after_the_move_counts_as_a_second_copy(open_shop):
    shop = open_shop(EVENTS, "", NO_WARM_TIER, ("datasets:", f"{LAKE_BACKUPS}\ndatasets:"))
    with (shop.directory / ".env").open("a") as file:
        file.write(f"TIERING_BACKUP_DIR={shop.directory / 'backups'}\nTIERING_BACKUP_KEY={'A' * 43}=\n")
    shop.ok("backups", "init")
    shop.ok("backup", "lake")
    shop.move("events", "to-cold", at="2200-01-01T00:00Z")  # the old copy gets this date, and is deleted all the same
    assert "only copy of 2 units" in shop.tiering("shrink", "events", "--now").err
    shop.ok("backup", "lake")
    assert "also have a backup" in shop.ok("shrink", "events", "--now", "--yes").err
    assert not trash_of(shop)
    shop.assert_same_answer(*EVENTS)

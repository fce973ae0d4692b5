"""The main pages print what they show, for someone with one ordinary table."""

import pytest

from tests.runbooks.pages import fill_target, follows
from tests.runbooks.shop import BACKUPS, SIDE_COPY, open_shop
from tests.support.wait import wait_until
from tiering.embedded.ports import choose_port

pytestmark = pytest.mark.slow


@pytest.fixture
def shop():
    """The shop after the tutorial's third step: January and February are in the lake."""
    with open_shop() as shop:
        for command in ("stack up", "install", "run warm-to-cold"):
            shop.shell.run(f"tiering {command}")
        yield shop


@follows("../guides/queries", "Queries", "Writing a file", "Make a query fast", "Differences from PostgreSQL")
def test_queries(shop):
    for heading in ("Queries", "Writing a file", "Make a query fast", "Differences from PostgreSQL"):
        shop.shell.follow("../guides/queries", heading)


@follows("legal-hold", "Place or lift a hold")
def test_a_hold_refuses_a_delete_until_it_is_lifted(shop):
    before = shop.orders()
    shop.shell.follow("legal-hold", "Place or lift a hold", codes={"delete": 1})
    assert shop.orders() == before
    shop.shell.run("tiering delete orders --where 'id = 7' --yes")


@follows("update", "Preview", "Update", "Undo")
def test_an_update_is_previewed_applied_and_undone(shop):
    before = shop.orders()
    shop.shell.follow("update", "Preview")
    assert shop.orders() == before
    shop.shell.follow("update", "Update")
    assert [row[0] for row in shop.orders() if row not in before] == list(range(7, len(before), 10))
    shop.shell.follow("update", "Undo")
    assert shop.orders() == before


@follows("erasure", "1. Preview", "2. Erase", "3. Verify")
def test_a_customer_is_erased(shop):
    others = [row for row in shop.orders() if "u-4711" not in row]
    shop.policy.write_text(shop.policy.read_text() + "    subject: customer\n")
    shop.shell.follow("erasure", "1. Preview")
    places = shop.shell.run("tiering erase --user u-4711 --dry-run --json").json["places"]
    assert {place["store"] for place in places} == {"warm", "lake"}, "JSON keeps its released names"
    for heading in ("2. Erase", "3. Verify"):
        shop.shell.follow("erasure", heading)
    assert shop.orders() == others


@follows("../guides/backups", "Take a backup", "See what you can restore")
@follows("../guides/repair", "Getting rows back after a mistake")
def test_deleted_rows_return_from_a_backup(shop):
    shop.set_up_backups()
    shop.shell.follow(BACKUPS, "See what you can restore")
    before = shop.orders()
    good = shop.wait_archived()

    place = ("../guides/repair", "Getting rows back after a mistake")
    shop.shell.follow(*place, only="DELETE")
    shop.wait_archived()
    shop.shell.follow(*place, only="repair", fill=fill_target(*place, good))
    assert shop.orders() == before


@follows("restore", "Restore to a separate server", "Recover production")
def test_an_emptied_table_is_restored_and_recovered(shop):
    shop.set_up_backups()
    before = shop.orders()
    good = shop.wait_archived()
    shop.sql("DELETE FROM orders")
    shop.wait_archived()

    place = ("restore", "Restore to a separate server")
    paths = shop.places(SIDE_COPY)
    port = choose_port(set())
    shop.shell.follow(*place, only=slice(1), fill=fill_target(*place, good) | paths)
    shop.hand_over(SIDE_COPY)
    shop.shell.follow(*place, only=slice(1, 2), fill={"5433": port} | paths)
    shop.wait_open(port)
    shop.shell.follow(*place, only=slice(2, None), fill={"5433": port} | paths)

    place = ("restore", "Recover production")
    paths = shop.places("/srv/pg")
    shop.stop_services()
    shop.shell.follow(*place, only=slice(3), fill=fill_target(*place, good) | paths, codes={"approve": 0, "recover": 1})
    shop.shell.follow(*place, only=slice(3, 4), fill=paths)
    shop.shell.follow(*place, only=slice(4, None))
    assert shop.orders() == before
    assert shop.shell.run("tiering backups --json").json["gaps"] == []
    assert shop.sql("SELECT slot_name FROM pg_replication_slots") == [], "an unused slot would fill the disk"
    assert "postgresql/main" not in shop.shell.run("tiering recover --finish --json").json["backups"]


@follows("drill", "Run a drill", "Evidence for auditors")
def test_a_drill_passes_and_leaves_evidence(shop):
    shop.set_up_backups()
    shop.extend_policy("drill", "Run a drill")
    shop.start_service("tiering heartbeat")
    wait_until(lambda: shop.sql("SELECT to_regclass('tiering.heartbeat')") != [(None,)])
    wait_until(lambda: shop.sql("SELECT 1 FROM tiering.heartbeat WHERE seq >= 10"))
    shop.wait_archived()

    shop.shell.follow("drill", "Run a drill")
    shop.shell.follow("drill", "Evidence for auditors")

"""One reader follows the handbook in its order, from the first table to removing Tiering.

The schema `plain` has untiered copies of the shop's tables. Each page's changes are made there with ordinary SQL, and
the tiered tables must have the same rows after every page.
"""

import os
import re
import socket

import pytest

from tests.suites.handbook.first_table import remove_tiering, tier_the_first_table
from tests.suites.handbook.shop import CONNECT, FIRST_TABLE, SIDE_COPY, VAULT, open_shop
from tests.suites.runbooks.pages import code_block, fill_target, follows
from tests.support.wait import wait_until
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import NOBODY

pytestmark = pytest.mark.slow

QUERIES = (
    "SELECT id, customer, shop_id, (total * 100)::bigint FROM {schema}orders ORDER BY id",
    "SELECT order_id, product FROM {schema}order_items ORDER BY order_id, product",
)


def test_the_trial_prints_what_the_handbook_shows():
    with open_shop() as shop:
        tier_the_first_table(shop)
        shop.sql("CREATE SCHEMA plain; SET search_path = plain;" + code_block(FIRST_TABLE, CONNECT, "sql"))
        # The recent orders are dated from the time of their insert, which was a little earlier for the tiered table.
        shop.sql("UPDATE plain.orders p SET created_at = o.created_at FROM orders o WHERE p.id = o.id AND p.id >= 1440")
        for follow_page in (
            look_at_the_moved_rows,
            read_in_psql,
            get_the_disk_space_back,
            update_old_rows,
            delete_old_rows,
            set_a_retention,
            add_a_table,
            migrate,
            place_a_hold,
            erase_a_customer,
            move_rows_back,
            set_up_backups,
            repair,
            restore_and_recover,
            drill,
        ):
            follow_page(shop)
            assert_same_rows(shop)
        remove_tiering(shop)
        assert shop.sql("TABLE orders ORDER BY id") == shop.sql("TABLE plain.orders ORDER BY id")
        assert shop.sql("TABLE order_items ORDER BY id") == shop.sql("TABLE plain.order_items ORDER BY id")


def assert_same_rows(shop, after=""):
    """Compare all tiers with the plain tables, optionally after a statement on those that is not kept."""
    for query in QUERIES:
        tiered = shop.shell.run(f"tiering query '{query.format(schema='')}' --json", quiet=True).json["rows"]
        assert [tuple(row) for row in tiered] == shop.sql(f"{after}; {query.format(schema='plain.')}", keep=False)


@follows("../handbook/your-application")
@follows("../handbook/how-it-works")
@follows("../handbook/queries")
def look_at_the_moved_rows(shop):
    shop.follow("../handbook/your-application", "Your SQL no longer finds moved rows")
    shop.follow("../handbook/how-it-works", "See where your rows are", "When something goes wrong")
    shop.follow("../handbook/queries", "Run a query", "Writing a file", "Make a query fast")
    shop.follow("../handbook/queries", "The same answer as PostgreSQL")


@follows("../handbook/psql")
def read_in_psql(shop):
    page = "../handbook/psql"
    shop.shell.follow(page, "1. Enable postgres_fdw", database="admin")
    shop.edit_policy(page, "2. Create the view")
    shop.follow(page, "2. Create the view")
    shop.start_service(page, "3. Start the lake service")
    wait_until(lambda: is_listening(shop.lake_service_port), "the lake service")
    shop.follow(page, "4. Query the view")

    shop.shell.run("psql $TIERING_ADMIN_PG_URL -c 'CREATE ROLE analyst LOGIN; GRANT SELECT ON orders TO analyst'")
    shop.shell.follow(page, "Use existing reports without changing them", database="admin")
    as_analyst = shop.url.replace("owner", "analyst")
    assert shop.shell.run(f"psql {as_analyst} -Atc 'SELECT count(*) FROM orders'").out == "2904\n"


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@follows("../handbook/disk-space")
def get_the_disk_space_back(shop):
    policy = shop.policy.read_text()
    shop.follow("../handbook/disk-space", "Return the space now")
    assert shop.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'tier_trash'") == []
    assert shop.policy.read_text() == policy
    assert shop.sql("SELECT pg_relation_size('orders') < 0.6 * pg_relation_size('plain.orders')") == [(True,)]


@follows("../handbook/update")
def update_old_rows(shop):
    page = "../handbook/update"
    shop.follow(page, "Preview the change")
    assert_same_rows(shop)
    [updated] = shop.shell.follow(page, "Apply the change")
    assert_same_rows(shop, after="UPDATE plain.orders SET total = total / 2 WHERE shop_id = 7")
    shop.shell.follow(page, "Undo the change", fill={"--update 9": re.search(r"--update \d+", updated.out)[0]})
    shop.follow(page, "Correct a child table, a key or a time")
    shop.sql("UPDATE plain.order_items SET product = 'mug' WHERE order_id = 7 AND product = 'cup'")


@follows("../handbook/delete")
def delete_old_rows(shop):
    page = "../handbook/delete"
    shop.follow(page, "Preview the delete")
    deleted, _ = shop.shell.follow(page, "Delete the rows")
    assert_same_rows(shop, after="DELETE FROM plain.orders WHERE shop_id = 3")
    shop.shell.follow(page, "Undo the delete", fill={"--delete 46": re.search(r"--delete \d+", deleted.out)[0]})


@follows("../handbook/policy")
def set_a_retention(shop):
    shop.edit_policy("../handbook/policy", "Delete rows after some years")
    # One day, the sample orders will be ten years old.
    shop.shell.follow(
        "../handbook/policy", "Delete rows after some years", fill={"plan": "plan --at 2025-01-01T00:00Z"}
    )
    shop.policy.write_text(shop.policy.read_text().replace("retention: 10y", "retention: never"))


@follows("../handbook/more-tables")
def add_a_table(shop):
    shop.follow("../handbook/more-tables", "Add a table to the policy")
    assert shop.sql("SELECT path FROM page_views") == []
    assert "append_only: true" in shop.policy.read_text()


@follows("../handbook/migrations")
def migrate(shop):
    shop.follow("../handbook/migrations", "Add or rename a column")
    heading = "Change the values of a column"
    shop.shell.follow("../handbook/migrations", heading, only=slice(2))
    shop.shell.follow("../handbook/migrations", heading, only=slice(2, 3), codes={"tiering query": 1})
    shop.shell.follow("../handbook/migrations", heading, only=slice(3, None))
    shop.sql("ALTER TABLE plain.orders ADD currency text DEFAULT 'EUR'; UPDATE plain.orders SET total = total * 100")


@follows("../handbook/legal-hold")
def place_a_hold(shop):
    shop.shell.follow("../handbook/legal-hold", "Place a hold", codes={"delete": 1})
    shop.follow("../handbook/legal-hold", "Lift the hold")  # or the erasure on the next page would be refused


@follows("../handbook/erasure")
def erase_a_customer(shop):
    page = "../handbook/erasure"
    shop.edit_policy(page, "1. Preview")
    shop.follow(page, "1. Preview")
    places = shop.shell.run("tiering erase --user u-4711 --dry-run --json").json["places"]
    assert {place["store"] for place in places} == {"warm", "lake"}, "JSON keeps its released names"
    shop.sql("DELETE FROM plain.orders WHERE customer = 'u-4711'")
    shop.follow(page, "2. Erase", "3. Verify")


@follows("../handbook/getting-data-back")
def move_rows_back(shop):
    page = "../handbook/getting-data-back"
    shop.follow(page, "Move old rows back into your table", "Undo a change that Tiering made")


@follows("../handbook/backups")
def set_up_backups(shop):
    page = "../handbook/backups"
    shop.shell.follow(page, "Grant the privileges", database="admin")
    shop.shell.follow(page, "Take a backup", fill=shop.places(VAULT))
    shop.edit_policy(page, "Back up continuously")
    shop.start_service(page, "Back up continuously")
    shop.wait_archived()
    shop.follow(page, "See what you can restore")


@follows("../handbook/repair")
def repair(shop):
    place = ("../handbook/repair", "Repair the table")
    good = shop.wait_archived()
    shop.shell.follow(*place, only=slice(2))
    shop.wait_archived()
    shop.shell.follow(*place, only="repair", fill=fill_target(*place, good))


@follows("../handbook/restore")
def restore_and_recover(shop):
    page = "../handbook/restore"
    good = shop.wait_archived()
    shop.sql("DELETE FROM orders")
    shop.wait_archived()
    shop.follow(page, "Choose the time")

    place = (page, "Restore to a separate server")
    paths = shop.places(SIDE_COPY)
    port = choose_port(set())
    owner = {"-o postgres": f"-o {os.geteuid() or NOBODY}"}
    shop.shell.follow(*place, only=slice(3), fill=fill_target(*place, good) | {"5433": port} | owner | paths)
    shop.wait_open(port)
    shop.shell.follow(*place, only=slice(3, None), fill={"5433": port} | paths)

    place = (page, "Recover production")
    paths = shop.places("/srv/pg")
    shop.stop_services()
    shop.shell.follow(*place, only=slice(3), fill=fill_target(*place, good) | paths, codes={"approve": 0, "recover": 1})
    shop.shell.follow(*place, only=slice(3, 4), fill=paths)
    shop.shell.follow(*place, only=slice(4, None))
    assert shop.shell.run("tiering backups --json").json["gaps"] == []
    assert shop.sql("SELECT slot_name FROM pg_replication_slots") == [], "an unused slot would fill the disk"
    assert "postgresql/main" not in shop.shell.run("tiering recover --finish --json").json["backups"]
    shop.start_service("../handbook/backups", "Back up continuously")


@follows("../handbook/drills")
def drill(shop):
    page = "../handbook/drills"
    shop.edit_policy(page, "Set your objectives")
    shop.start_service(page, "Set your objectives")
    wait_until(lambda: shop.sql("SELECT to_regclass('tiering.heartbeat')") != [(None,)])
    wait_until(lambda: shop.sql("SELECT 1 FROM tiering.heartbeat WHERE seq >= 10"))
    shop.wait_archived()
    shop.follow(page, "Run a drill", "Evidence for auditors")

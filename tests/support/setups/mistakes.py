"""The shop with backups and a collection, for repairs."""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

from tests.support.setups.installation import NOW
from tests.support.setups.shop import POLICY, OrdersInstallation
from tiering.context import open_current_stores
from tiering.model.repair import RepairRequest
from tiering.repair.api import open_repair

CLICKS = """  clicks: {class: shop, collection: userClicks, time_column: at, key: [_id], unit: 1mo,
           fields: {buyer: text}, subject: buyer, overrides: {compression: never}}
"""
BACKUPS = """backup_strategy:
  postgresql: {method: logical, full: every 1h, retention: 7d}
  mongodb: {full: every 1h, retention: 7d}
"""


class BackedUpShop(OrdersInstallation):
    policy = POLICY + CLICKS + BACKUPS

    def clock(self):
        return self.sql("SELECT clock_timestamp()")[0][0]

    def back_up(self, store="postgresql"):
        """Take a backup, and return a time after it."""
        self.ok("backup", store, "--no-prove")
        return self.clock()

    def repair(self, name, to, *options):
        ran = self.tiering("repair", name, "--to", to, *options, "--yes", "--json")
        assert ran.code in (0, 3), ran.err
        is_incomplete = any("triggers" not in text for text in ran.json["unchecked"])
        assert ran.code == (3 if is_incomplete else 0)
        return ran.json

    @contextmanager
    def compare(self, name, to, **options):
        """Yield a repair that waits for its approval."""
        request = RepairRequest(name, to, **options)
        with self.entered(), open_current_stores() as stores, open_repair(stores, request, NOW) as repair:
            yield repair

    def erase(self, buyer):
        """Erase a person, also from the twins."""
        self.twin(delete_orders(f"buyer = '{buyer}'"))
        with self.mongo() as database:
            database.twin.delete_many({"buyer": buyer})
        self.ok("erase", "--user", buyer, "--reason", "a request")

    def add_clicks(self):
        """Add 240 documents of January and February and 10 recent ones to the collection and its twin."""
        times = [datetime(2025, 1, 1, tzinfo=UTC) + timedelta(hours=5 * n) for n in range(240)] + [NOW] * 10
        clicks = [{"_id": n, "at": at, "buyer": f"clicker-{n % 7}", "n": n, "tags": [n]} for n, at in enumerate(times)]
        with self.mongo() as database:
            for collection in (database.userClicks, database.twin):
                collection.insert_many(clicks)


def delete_orders(condition):
    """Return the SQL that deletes orders. Their items follow by a cascade, but the notes of those do not."""
    items = f"SELECT id FROM items WHERE order_id IN (SELECT id FROM orders WHERE {condition})"
    return f"DELETE FROM notes WHERE item_id IN ({items}); DELETE FROM orders WHERE {condition}"

"""The shop with only the datasets that a test moves."""

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.shop import FAMILY, TABLES, OrdersInstallation


def open_events(settings, directory):
    return _open_without(settings, directory, *FAMILY, "subject")  # `subject` begins the second line of `orders`


def open_orders(settings, directory):
    return _open_without(settings, directory, "events")


def keep_one_month(shop):
    """Leave one unit of each member of the family to move, instead of two."""
    shop.both("UPDATE orders SET created_at = '2025-01-20' WHERE created_at BETWEEN '2025-02-01' AND '2025-03-01'")


def _open_without(settings, directory, *keys):
    """Install with the lines of these keys commented out of the policy."""
    shop = OrdersInstallation.configured(without_mongo(settings), directory)
    shop.set_policy(*((f"  {key}:", f"  # {key}:") for key in keys))
    shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    shop.both(TABLES)
    shop.ok("install")
    return shop

"""A partitioned table, and a parent with its child, laid out as a move needs them but without a ledger."""

from dataclasses import replace

import pytest

from tests.support.builders import dataset, unit
from tests.support.small_database import open_small_database

EVENTS = dataset(name="events", time_column="at", key=("id", "at"), sort=(), subject="person")
EVENT_COLUMNS = ("id", "at", "person", "note")
EVENTS_UNIT = unit("2024-01-05", dataset="events")
SEALED_EVENTS = "hot.events_20240105"

_PARENT = replace(EVENTS, name="orders", table="app.orders", table_key=("id",), subject="")
LINES = replace(
    _PARENT, name="lines", table="app.lines", time_column="orders_at", key=("id", "orders_at"), parent=_PARENT
)
ORDERS = replace(_PARENT, children=(LINES,))
ORDERS_UNIT = unit("2024-01-05", dataset="orders")
SEALED_ORDERS = "hot.orders_20240105"

_BOUNDS = "FOR VALUES FROM ('2024-01-05') TO ('2024-01-06')"
_EVENTS = f"""
    CREATE TABLE hot.events (id int, at timestamptz, person varchar(9), note varchar(9), PRIMARY KEY (id, at))
        PARTITION BY RANGE (at);
    CREATE TABLE hot.events_late PARTITION OF hot.events DEFAULT;
    CREATE TABLE hot.events_sealed (LIKE hot.events) PARTITION BY RANGE (at);
    CREATE TABLE {SEALED_EVENTS} PARTITION OF hot.events_sealed {_BOUNDS};
    INSERT INTO hot.events VALUES (1, '2024-01-04 23:59:59.999999', 'ann', 'hot'), (2, '2024-01-05', 'ann', 'hot'),
                                  (3, '2024-01-05 23:59:59.999999', 'ann', 'hot'), (4, '2024-01-06', 'ann', 'hot')"""
_ORDERS = f"""
    CREATE TABLE app.orders (id int PRIMARY KEY, at timestamptz DEFAULT '2024-01-05', other_id int);
    CREATE TABLE app.lines (id int PRIMARY KEY, order_id int REFERENCES app.orders ON DELETE CASCADE);
    CREATE TABLE hot.orders_sealed (LIKE app.orders) PARTITION BY RANGE (at);
    CREATE TABLE {SEALED_ORDERS} PARTITION OF hot.orders_sealed {_BOUNDS};
    CREATE TABLE hot.lines_late (LIKE app.lines, orders_at timestamptz, UNIQUE (id, orders_at));
    CREATE TABLE hot.lines_sealed (LIKE hot.lines_late) PARTITION BY RANGE (orders_at);
    INSERT INTO app.orders VALUES (1), (2);
    INSERT INTO app.lines VALUES (10, 1), (20, 2)"""


def ids_in(database, relation):
    return database.column(f"SELECT id FROM {relation} ORDER BY id")


@pytest.fixture
def events(module_settings):
    """Rows 2 and 3 are at the first and the last instant of the unit, and rows 1 and 4 just outside it."""
    with open_small_database(module_settings, _EVENTS) as database:
        yield database


@pytest.fixture
def orders(module_settings):
    """Orders 1 and 2, with the lines 10 and 20."""
    with open_small_database(module_settings, _ORDERS) as database:
        yield database

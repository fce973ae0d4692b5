"""The application: one thread for each of a family, a partitioned table and a collection, with plain drivers."""

from __future__ import annotations

import itertools
import random
import threading
import time
from datetime import UTC, datetime

import psycopg2
import psycopg2.errors
import pymongo

from tests.suites.soak.scenario import COLD_HOURS, HOUR, LAST_EXPIRED_HOUR, WARM_HOURS, Scenario
from tests.suites.soak.verdicts import RowKey, Write, item_ids
from tests.support.setups.installation import Installation

PAUSE_SECONDS = 0.3
HISTORY_ROWS_PER_HOUR = 40
LATE_SHARE = 0.4
TABLES = """
CREATE TABLE orders (id bigint PRIMARY KEY, created_at timestamptz NOT NULL, amount bigint NOT NULL);
CREATE INDEX ON orders (created_at);
CREATE TABLE order_items (
    id bigint PRIMARY KEY, order_id bigint NOT NULL REFERENCES orders ON DELETE CASCADE, amount bigint NOT NULL);
CREATE INDEX ON order_items (order_id);
CREATE TABLE readings (id bigint, created_at timestamptz, amount bigint NOT NULL, PRIMARY KEY (id, created_at))
    PARTITION BY RANGE (created_at);
"""
STATEMENTS = {
    ("insert", "orders"): """
        WITH items AS (INSERT INTO order_items SELECT unnest(%(items)s), %(id)s, %(amount)s)
        INSERT INTO orders VALUES (%(id)s, %(at)s, %(amount)s)""",
    ("update", "orders"): "UPDATE orders SET amount = %(amount)s WHERE id = %(id)s",
    ("update", "order_items"): "UPDATE order_items SET amount = %(amount)s WHERE id = %(id)s",
    ("delete", "orders"): "DELETE FROM orders WHERE id = %(id)s",
    ("insert", "readings"): "INSERT INTO readings (id, created_at, amount) VALUES (%(id)s, %(at)s, %(amount)s)",
    ("update", "readings"): "UPDATE readings SET amount = %(amount)s WHERE id = %(id)s AND created_at = %(at)s",
    ("delete", "readings"): "DELETE FROM readings WHERE id = %(id)s AND created_at = %(at)s",
}


def create_tables(site: Installation, scenario: Scenario) -> None:
    site.sql(f"SET search_path = public; {TABLES}")
    for number, hour in enumerate(scenario.hours):
        bounds = [datetime.fromtimestamp(scenario.begin_of(edge), UTC) for edge in (hour, hour + 1)]
        site.sql(f"CREATE TABLE public.readings_{number} PARTITION OF readings FOR VALUES FROM (%s) TO (%s)", bounds)


class Tables:
    """A connection to PostgreSQL, which is opened again after it breaks."""

    def __init__(self, site: Installation) -> None:
        self._url = site.setting("hot_pg_url")
        self._connection = psycopg2.connect(self._url)

    def execute(self, verb: str, key: RowKey, amount: int | None) -> int:
        dataset, row_id, created_at = key
        at = datetime.fromtimestamp(created_at, UTC)
        parameters = {"id": row_id, "at": at, "amount": amount, "items": list(item_ids(row_id))}
        if self._connection.closed:
            self._connection = psycopg2.connect(self._url)
        self._connection.autocommit = True
        with self._connection.cursor() as cursor:
            try:
                cursor.execute(STATEMENTS[verb, dataset], parameters)
            except psycopg2.errors.ObjectNotInPrerequisiteState:
                if (verb, dataset) != ("delete", "readings"):
                    raise
                return 0  # `late-delete` in docs/reference/limits.md#errors-by-design
            return cursor.rowcount


class Documents:
    """A connection to MongoDB."""

    def __init__(self, site: Installation) -> None:
        client = pymongo.MongoClient(site.setting("hot_mongo_url"), w="majority", journal=True)
        self._clicks = client.get_default_database().clicks

    def execute(self, verb: str, key: RowKey, amount: int | None) -> int:
        _, row_id, created_at = key
        if verb == "update":
            return self._clicks.update_one({"_id": row_id}, {"$set": {"amount": amount}}).matched_count
        if verb == "delete":
            return self._clicks.delete_one({"_id": row_id}).deleted_count
        at = datetime.fromtimestamp(created_at, UTC)
        self._clicks.insert_one({"_id": row_id, "id": row_id, "created_at": at, "amount": amount})
        return 1


class Writer(threading.Thread):
    """Writes to one dataset until `stopping` is set, and appends each statement to `log`."""

    def __init__(self, dataset: str, store: Tables | Documents, scenario: Scenario) -> None:
        super().__init__(name=dataset, daemon=True)
        self.log: list[Write] = []
        self.stopping = threading.Event()
        self._store = store
        self._scenario = scenario
        self._dice = random.Random(f"{scenario.seed} {dataset}")
        self._numbers = itertools.count(1)
        self._hour = 0
        self._hot_rows: dict[int, list[tuple[RowKey, ...]]] = {hour: [] for hour in scenario.hours}
        """The rows that were hot when they were last written, each with its children."""

    def write_history(self) -> None:
        for hour in self._scenario.history_hours * HISTORY_ROWS_PER_HOUR:
            self._insert(hour)

    def run(self) -> None:
        while not self.stopping.wait(PAUSE_SECONDS):
            # An outage must not leave an hour without rows.
            is_filled = len(self._hot_rows[self._hour]) >= HISTORY_ROWS_PER_HOUR
            if is_filled and self._hour < self._scenario.hour_at(time.time()):
                self._hour += 1
            hour = self._hour
            if self._dice.random() < LATE_SHARE:  # into the units that each transition takes next
                hour = self._dice.choice([hour - WARM_HOURS - 1, hour - COLD_HOURS - 1, LAST_EXPIRED_HOUR])
            verb = self._dice.choices(["insert", "update", "delete"], [5, 3, 2])[0]
            if verb == "insert" or not self._hot_rows[hour]:
                self._insert(hour)
            else:
                self._change(verb, hour)

    def has_written_since(self, at: float) -> bool:
        return self.log[-1].began_at > at and self.log[-1].matched is not None

    def _insert(self, hour: int) -> None:
        row_id = next(self._numbers)
        created_at = self._scenario.begin_of(hour) + self._dice.randrange(HOUR)
        keys = ((self.name, row_id, created_at),)
        if self.name == "orders":
            keys += tuple(("order_items", item_id, created_at) for item_id in item_ids(row_id))
        if self._write("insert", keys, row_id, hour):
            self._hot_rows[hour].append(keys)

    def _change(self, verb: str, hour: int) -> None:
        """Change one of an hour's latest rows: older late rows have been merged, and no longer race a move."""
        rows = self._hot_rows[hour]
        keys = rows.pop(-self._dice.randint(1, min(len(rows), 20)))
        if verb == "delete":
            self._write(verb, keys, None, hour)
        elif self._write(verb, (self._dice.choice(keys),), next(self._numbers), hour):
            rows.append(keys)

    def _write(self, verb: str, keys: tuple[RowKey, ...], amount: int | None, hour: int) -> int | None:
        began_at = time.time()
        matched = None
        error = ""
        try:
            matched = self._store.execute(verb, keys[0], amount)
        except (psycopg2.Error, pymongo.errors.PyMongoError) as exc:
            error = repr(exc)
        self.log.append(Write(verb, keys, amount, matched, hour == self._hour, began_at, time.time(), error))
        return matched

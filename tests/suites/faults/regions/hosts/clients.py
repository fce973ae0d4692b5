"""Applications that keep writing to both regions, whichever is the primary, and record each attempt."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Sequence
from datetime import UTC, datetime

import psycopg2
from pymongo import MongoClient

from tests.suites.faults.regions.hosts.checker import MONGODB, POSTGRESQL, History, Write
from tests.suites.faults.regions.hosts.host import UNREACHABLE, Host

PAUSE_SECONDS = 0.4
OLD_ROWS = "old rows"
_ids = itertools.count(1)


class Client:
    """One application's connection to one database of one region."""

    def __init__(self, history: History, host: Host, store: str, name: str) -> None:
        self.store = store
        self.name = name
        self._history = history
        self._host = host

    def insert(self, at: datetime, count: int = 1) -> list[int]:
        """Insert rows with the time `at`, and return their ids if that was acknowledged."""
        ids = [next(_ids) for _ in range(count)]
        began = time.time()
        try:
            self._insert(ids, at)
            is_acknowledged = True
        except UNREACHABLE:
            is_acknowledged = False
        facts = (self.store, self._host.name, self.name, began, time.time(), is_acknowledged)
        self._history.writes.extend([Write(row_id, *facts) for row_id in ids])
        return ids if is_acknowledged else []

    def keep_writing(self) -> None:
        while True:
            self.insert(datetime.now(UTC))
            time.sleep(PAUSE_SECONDS)

    def _insert(self, ids: Sequence[int], at: datetime) -> None:
        raise NotImplementedError


class PostgresClient(Client):
    def __init__(self, history: History, host: Host, name: str, begin: str = "BEGIN") -> None:
        super().__init__(history, host, POSTGRESQL, name)
        self._begin = begin
        self._connection = None

    def _insert(self, ids: Sequence[int], at: datetime) -> None:
        if not self._connection or self._connection.closed:
            timeouts = {"connect_timeout": 2, "tcp_user_timeout": 3000, "keepalives_idle": 1, "keepalives_interval": 1}
            self._connection = psycopg2.connect(self._host.postgres_url("app"), **timeouts)
            self._connection.autocommit = True
        cursor = self._connection.cursor()
        try:
            cursor.execute(f"{self._begin}; INSERT INTO events SELECT unnest(%s), %s; COMMIT", (ids, at))
        except psycopg2.Error:
            cursor.execute("ROLLBACK")
            raise


class MongoDbClient(Client):
    def __init__(self, history: History, host: Host, name: str) -> None:
        super().__init__(history, host, MONGODB, name)
        options = {"directConnection": True, "retryWrites": False, "timeoutMS": 3000, "connectTimeoutMS": 2000}
        self._clicks = MongoClient(host.mongo_url("app"), **options).shop.clicks

    def _insert(self, ids: Sequence[int], at: datetime) -> None:
        self._clicks.insert_many([{"_id": row_id, "id": row_id, "at": at} for row_id in ids])


def start_clients(history: History, host: Host) -> None:
    for client in (
        PostgresClient(history, host, POSTGRESQL),
        PostgresClient(history, host, "READ WRITE", "BEGIN READ WRITE"),  # as Go's lib/pq does
        MongoDbClient(history, host, MONGODB),
    ):
        threading.Thread(target=client.keep_writing, daemon=True).start()


def insert_old_rows(history: History, host: Host, month: int) -> dict[str, list[int]]:
    """Insert rows that are due to move into a month of their own, and return their ids by store."""
    at = datetime(1990 + month // 12, month % 12 + 1, 15, tzinfo=UTC)
    clients = (PostgresClient(history, host, OLD_ROWS), MongoDbClient(history, host, OLD_ROWS))
    return {client.store: client.insert(at, 20) for client in clients}


def delete_row(history: History, host: Host, store: str, row_id: int) -> None:
    """Delete a row if the primary's own table or collection still has it."""
    if store == POSTGRESQL:
        is_deleted = bool(host.sql(f"DELETE FROM events WHERE id = {row_id} RETURNING id", user="app"))
    else:
        with MongoClient(host.mongo_url("app"), directConnection=True) as client:
            is_deleted = client.shop.clicks.delete_one({"_id": row_id}).deleted_count == 1
    if is_deleted:
        history.deleted.add(row_id)

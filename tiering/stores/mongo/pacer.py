"""Slow down bulk writes to a MongoDB replica set, so that its members and Tiering's oplog archiver can keep up.

The limits come from the policy keys `replica_lag_seconds` and `sweep.wal_budget`, as they do for PostgreSQL tables.

A majority write concern is not enough, because it waits for neither the slowest member nor the archiver. If the oplog
overwrites entries before they are read, the member needs a full resync, and the archive has a gap. Bulk writes
therefore never let a reader fall behind by more than half of the oplog. The other half is left for the application's
writes.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from pymongo.database import Database

from tiering import errors
from tiering.model import REPLICA_LAG_SECONDS, Policies
from tiering.model.text import format_bytes
from tiering.stores.mongo import oplog_readers
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.oplog_readers import OplogReader, OplogWindow
from tiering.stores.pacing import POLL_SECONDS, STALLED_SECONDS, Lag, wait_for_lag

log = logging.getLogger(__name__)

BULK_BYTES = 256 << 10
"""An operation that writes less oplog than this never waits."""
_BURST_BYTES = 4 << 20


class PacedDatabase(Protocol):
    """The part of `MongoDatabase`'s interface that is needed to slow down bulk writes when replicas fall behind."""

    name: str

    @property
    def database(self) -> Database[dict[str, Any]]:
        """The underlying pymongo `Database`."""

    @property
    def has_transactions(self) -> bool:
        """Whether the server is a replica set or a sharded cluster."""

    @property
    def is_router(self) -> bool:
        """Whether the server is a `mongos`."""


@dataclass(frozen=True, slots=True)
class OplogBacklog:
    """How far the slowest reader of the MongoDB oplog is behind. Bulk writes wait once `free_bytes` reaches zero."""

    lag: Lag
    free_bytes: int
    is_unreachable: bool


class OplogPacer:
    """Delays bulk writes to one database while a reader of the oplog is too far behind.

    Thread-safe: while one thread waits, all other threads wait too.
    """

    def __init__(self, server: PacedDatabase, policies: Policies, stalled_seconds: float = STALLED_SECONDS) -> None:
        self._server = server
        self._policies = policies
        self._stalled_seconds = stalled_seconds
        self._meter = oplog_readers.OplogMeter()
        self._lock = threading.RLock()
        self._context = copy_context()  # with it, the log lines of a writing thread reach the flow run
        self._unpolled_bytes = 0
        self._burst_bytes = 0
        self._polled_at = float("-inf")
        self._waiting_since: float | None = None
        self._warnings: set[str] = set()

    def wait(self, collection: str, oplog_bytes: int) -> None:
        """Block until the oplog's readers have caught up enough for a write of this size. Call this outside a
        transaction.

        Raises:
            StoreUnavailable: a member or the archiver is too far behind, and is not catching up.
        """
        with self._lock:
            self._unpolled_bytes += oplog_bytes
            is_recent = time.monotonic() < self._polled_at + POLL_SECONDS
            if self._unpolled_bytes < BULK_BYTES or (is_recent and self._unpolled_bytes < self._burst_bytes):
                return
            # Once a wait has timed out, the other threads and units fail at once instead of one after the other.
            self._waiting_since = self._waiting_since or time.monotonic()
            seconds = self._stalled_seconds - (time.monotonic() - self._waiting_since)
            for name, find_lag in (("replicas", self._find_member_lag), ("the oplog", self._find_oplog_lag)):
                self._context.run(wait_for_lag, name, collection, partial(find_lag, collection), seconds)
            self._waiting_since = None
            self._unpolled_bytes = 0
            self._polled_at = time.monotonic()

    def find_backlog(self, collection: str) -> OplogBacklog | None:
        """Return how far the slowest reader of the oplog is behind, or None if none is or the policy sets no
        `wal_budget`.
        """
        budget_bytes = self._policies.budget.wal_bytes
        if not budget_bytes:
            return None
        try:
            with self._lock, map_errors("measure the lag of", self._server.name):
                return self._measure_backlog(self._list_readers(), budget_bytes)
        except errors.PermanentError:  # the role is missing, or a managed service lacks these commands
            return self._await_members(collection)

    def _find_oplog_lag(self, collection: str) -> Lag | None:
        backlog = self.find_backlog(collection)
        self._burst_bytes = backlog.free_bytes // 2 if backlog else _BURST_BYTES
        return backlog.lag if backlog and backlog.free_bytes <= 0 else None

    def _find_member_lag(self, collection: str) -> Lag | None:
        try:
            slowest = max(self._list_readers(), key=lambda reader: reader.lag_seconds, default=None)
        except errors.PermanentError:
            self._warn_once("without the role `clusterMonitor`, writes do not wait for hidden members or the archiver")
            return None
        if not slowest or not 0 < self._lag_seconds_max(collection) < slowest.lag_seconds:
            return None
        hint = f"{slowest.hint}, or raise the dataset's `replica_lag_seconds`."
        return Lag(slowest.lag_seconds, f"{slowest.name} is {slowest.lag_seconds:.0f} s behind", hint)

    def _list_readers(self) -> list[OplogReader]:
        if not self._server.has_transactions:  # a standalone server has no oplog
            return []
        if self._server.is_router:
            self._warn_once("writes wait only for a majority of each shard: mongos does not show their members")
            return []
        with map_errors("measure the lag of", self._server.name):
            return oplog_readers.list_readers(self._server.database.client)

    def _measure_backlog(self, readers: list[OplogReader], budget_bytes: int) -> OplogBacklog | None:
        if not readers:
            return None
        client = self._server.database.client
        window = oplog_readers.read_window(client)
        if not (reader := self._choose_slowest(readers, window)):
            return None
        size_bytes = self._meter.measure(client, reader.position, window)
        is_retained = window.newest.time - reader.position.time < window.retention_seconds / 2
        if is_retained or budget_bytes < window.capacity_bytes // 2:
            limit_bytes = budget_bytes
            limit = "`sweep.wal_budget`"
            remedy = "raise `wal_budget` in the policy file"
        else:
            limit_bytes = window.capacity_bytes // 2
            limit = "half of the oplog"
            remedy = "enlarge the oplog with `replSetResizeOplog`"
        cause = f"{reader.name} is {format_bytes(size_bytes)} of oplog behind"
        hint = f"The limit is {limit} ({format_bytes(limit_bytes)}). {reader.hint}; or {remedy}."
        return OplogBacklog(Lag(size_bytes, cause, hint), limit_bytes - size_bytes, reader.is_unreachable)

    def _choose_slowest(self, readers: list[OplogReader], window: OplogWindow) -> OplogReader | None:
        """Return the oplog reader that is furthest behind but can still catch up, or None.

        Readers whose position has already been overwritten are skipped, because waiting cannot help them.
        """
        for reader in sorted(readers, key=lambda reader: reader.position):
            if reader.position.time >= window.oldest.time:
                return reader
            self._warn_once(
                f"writes do not wait for {reader.name}: the oplog no longer contains the entries that it needs"
            )
        return None

    def _await_members(self, collection: str) -> OplogBacklog | None:
        """Wait for all members to catch up, and return a backlog that blocks writes if any member does not.

        This fallback tolerates no lag at all, because the remaining space in the oplog is unknown.
        """
        try:
            with map_errors("measure the lag of", self._server.name):
                member = oplog_readers.find_unacknowledged(self._server.database.client, collection)
        except errors.PermanentError as exc:
            self._warn_once(f"writes wait only for a majority: {exc.cause}")
            return None
        hint = (
            "Start that member, or remove it with `rs.remove()` if it is permanently gone. If you grant "
            "Tiering's user the role `clusterMonitor`, writes continue without the member while the oplog has "
            "space."
        )
        return OplogBacklog(Lag(0, f"{member} is behind", hint), 0, is_unreachable=True) if member else None

    def _lag_seconds_max(self, collection: str) -> float:
        """Return the maximum replica lag (`replica_lag_seconds`) of the dataset that a collection belongs to, or the
        default.

        The collection may be the application's, or one in which Tiering keeps warm documents, old copies or temporary
        copies.
        """
        for dataset in self._policies.datasets:
            is_ours = re.fullmatch(rf"(warm|trash|stage_rehydrated)_{dataset.name}(_\d.*)?", collection)
            if dataset.hot == "mongodb" and (is_ours or collection == dataset.hot_collection):
                return dataset.replica_lag_seconds
        return REPLICA_LAG_SECONDS

    def _warn_once(self, text: str) -> None:
        if self._unpolled_bytes >= BULK_BYTES and text not in self._warnings:
            self._warnings.add(text)
            log.warning("%s: %s", self._server.name, text)

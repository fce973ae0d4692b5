"""Build, start and close the components of the access client. The client's public methods are in `client.py`."""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime
from functools import partial
from typing import override

from tiering import errors
from tiering.access.binding import LoopBound
from tiering.access.blocking import StoreThreads
from tiering.access.calendars import CalendarCache
from tiering.access.directory import DatasetDirectory
from tiering.access.metrics import CallCounter, ClientMetrics
from tiering.access.read.by_key import Budgets, KeyReader
from tiering.access.read.reader import RangeReader
from tiering.access.read.sessions import SessionStore
from tiering.access.read.sources import CacheLoaders
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.cache.trust import TRUST_SECONDS, CacheTrust
from tiering.access.stores.mongo import AsyncMongoDatabase
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.stores.replicas import ReadReplicas
from tiering.access.watch import Watch
from tiering.access.write.archival import ArchivalWriter
from tiering.access.write.behind import WriteBehind
from tiering.access.write.flushing import JournalFlusher
from tiering.access.write.forgetting import CacheInvalidator
from tiering.access.write.rejected import RejectedRows
from tiering.access.write.replaced import ReplacedDocuments
from tiering.access.write.through import STATEMENT_SECONDS, WriteThrough
from tiering.model import Policies
from tiering.settings import Settings


class ClientParts(LoopBound):
    """The connections, readers and writers that a client has in one process."""

    def __init__(self, settings: Settings, policies: Policies, budgets: Budgets, metrics: ClientMetrics) -> None:
        super().__init__()
        self.metrics = metrics
        self.budgets = budgets
        self.policies = policies
        self._settings = settings
        self._build()

    @override
    def _build(self) -> None:
        settings = self._settings
        policies = self.policies
        budgets = self.budgets
        metrics = self.metrics
        self._calls = CallCounter(metrics)
        self._calls.take_report()  # after a fork, the parent reports the reads so far
        postgres = partial(AsyncPostgres, statement_seconds=STATEMENT_SECONDS, took=self._calls.note_query)
        self.warm = postgres(settings.warm_pg_url, "warm PostgreSQL")
        self.hot = self.warm
        if not settings.is_one_database:
            self.hot = postgres(settings.hot_pg_url, "hot PostgreSQL")
        self._replicas = ReadReplicas(self.hot, settings.hot_pg_url, postgres)
        self._bulk = AsyncPostgres(settings.hot_pg_url, "hot PostgreSQL", size=3)
        self._hot_documents = AsyncMongoDatabase(settings.hot_mongo_url, "hot MongoDB")
        self._warm_documents = AsyncMongoDatabase(settings.warm_mongo_url or settings.hot_mongo_url, "warm MongoDB")
        self.cache = CacheClient(settings.redis_url, bypassed=metrics.note_bypass)
        self._directory = DatasetDirectory(policies, self.hot, self.warm)
        self.trust = CacheTrust(self.warm, self.cache.set_epoch, self._directory.invalidate_locations)
        self._calendars = CalendarCache()
        self._reading = KeyReader(self.cache, self.trust, metrics, budgets, self._calendars)
        self._sessions = SessionStore(self.cache, settings.redis_url, metrics)
        self.watch = Watch(self.observe, self._reading.log.symbol_reads, self.cache, metrics, self._calls)
        self._blocking = StoreThreads(settings, policies)
        databases = (self.hot, self.warm)
        mongo = (self._hot_documents, self._warm_documents)
        self._reader = RangeReader(
            self._directory,
            databases,
            self._replicas,
            mongo,
            self._blocking,
            self.cache,
            budgets,
            self._calls,
            lambda dataset: self._behind.wait_until_readable(dataset, budgets.cold),
        )
        self._tickets = self._reader.tickets
        invalidator = CacheInvalidator(self.cache, self.trust, metrics)
        self._archival = ArchivalWriter(self._blocking, self._directory, invalidator, metrics)
        self._sources = CacheLoaders(
            self._directory, databases, self._hot_documents, self._reader, budgets.warm, self._reading.note_volatility
        )
        replaced = ReplacedDocuments(self._hot_documents, self._warm_documents)
        self._writing = WriteThrough(
            self.cache, self.trust, self._directory, self._reading, self.hot, self._hot_documents, replaced, metrics
        )
        self._rejected = RejectedRows(settings.journal_dir, policies, self.warm)
        flushing = JournalFlusher(
            self._directory, (self._bulk, self.warm), mongo[0], replaced, invalidator, self._rejected, metrics
        )
        self._behind = WriteBehind(settings.journal_dir, self._directory, self._bulk, flushing, metrics)

    def observe(self) -> None:
        """Update the circuit breaker metrics now. This also happens every ten seconds."""
        now = time.monotonic()
        for store in (self.hot, self.warm, self._hot_documents, self._warm_documents):
            self.metrics.breaker.labels(store.name).set(store.breaker.state(now))
        for name, state in self.cache.breakers(now).items():
            self.metrics.breaker.labels(name).set(state)

    async def _connect_cache(self) -> None:
        try:
            await self.cache.masters(TRUST_SECONDS)
        except errors.StoreUnavailable as exc:
            self.metrics.note_bypass(exc.cause)

    @override
    async def start(self) -> None:
        """Connect to Redis, and listen for changes to Tiering's metadata. Called by `open_access`."""
        await asyncio.gather(self.trust.start(TRUST_SECONDS), self._connect_cache())
        self._reading.log.start()
        for market in ("CN", "HK", "US"):
            self._calendars.sessions(market, datetime.now(UTC))
        self.watch.start()

    async def close(self, drain_seconds: float) -> None:
        """Flush buffered writes and close all connections. Called by `open_access`."""
        self._is_closed = True
        if self._is_inherited:  # this process has not used it
            return
        await self._enter()
        await self._behind.close(drain_seconds)
        await self._writing.unknown.close()
        await self._reading.close()
        self._calendars.close()
        await self.watch.close()
        self._tickets.close()
        await asyncio.to_thread(self._blocking.close)
        await self.trust.close()
        await self._sessions.close()
        await self.cache.close()
        await self._replicas.close()
        for store in (self.hot, self.warm, self._bulk, self._hot_documents, self._warm_documents):
            await store.close()

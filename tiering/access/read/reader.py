"""Route the client's time range reads to the tiers that hold the rows.

Hot and warm rows come straight from their databases. Cold rows are read from S3 in the background, and the caller gets
a handle for the result (a ticket).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

from tiering import errors
from tiering.access import extras
from tiering.access.blocking import StoreThreads
from tiering.access.directory import DatasetDirectory
from tiering.access.metrics import CallCounter
from tiering.access.read.by_key import Budgets
from tiering.access.read.cold import ColdReader
from tiering.access.read.kinds import RangeSource, TableRanges
from tiering.access.read.ranges import RangePart, RangeQuery, ReadRoute, cold_unit_error, split_range
from tiering.access.read.reconciled import ReconciliationCheck
from tiering.access.read.tables import LargeResultError, OutdatedViewError, TableReadPath, UndecodedRowError
from tiering.access.read.tickets import TicketedReads
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.fair_timeout import FairTimeout
from tiering.access.stores.mongo import AsyncMongoDatabase
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.stores.replicas import ReadReplicas
from tiering.model import Dataset
from tiering.model.kinds import select_by_kind

if TYPE_CHECKING:
    import pyarrow as pa

    from tiering.access.read import document_ranges
else:
    document_ranges = extras.DOCUMENTS.module("tiering.access.read.document_ranges")


log = logging.getLogger(__name__)

Lake = Literal["ticket", "direct", "never"]
"""How a read gets rows from the cold tier: "ticket", "direct" or "never".

"ticket" uses a background read, which identical reads share and which waits for a restore from deep archive. "direct"
is for results that will be cached, and requests no restore.
"""


class RangeReader:
    """Reads time ranges from any tier. Bound to one event loop.

    `postgres` and `mongo` are each a pair of the hot and the warm database. `flush` is as for `TicketedReads`.
    """

    def __init__(
        self,
        directory: DatasetDirectory,
        postgres: tuple[AsyncPostgres, AsyncPostgres],
        replicas: ReadReplicas,
        mongo: tuple[AsyncMongoDatabase, AsyncMongoDatabase],
        threads: StoreThreads,
        cache: CacheClient,
        budgets: Budgets,
        calls: CallCounter,
        flush: Callable[[str], Awaitable[None]],
    ) -> None:
        self._directory = directory
        self._budgets = budgets
        self._calls = calls
        self.tables = TableReadPath(directory, *postgres, replicas)
        self._reconciled = ReconciliationCheck(directory, *postgres, *mongo, threads)
        self._table_ranges = TableRanges(directory, self.tables, postgres[0], threads, budgets.cold)
        self._mongo = mongo
        self._threads = threads
        self._cold = ColdReader(directory, self._source_of, self._reconciled, budgets.cold)
        self.tickets = TicketedReads(self._cold, cache, flush)
        self._warned: set[str] = set()

    async def read(
        self, request: RangeQuery, as_arrow: bool = False, budget: float | None = None, lake: Lake = "ticket"
    ) -> Any:
        """Read a time range as dicts or an Arrow table, stopping early once the query's limit is reached.

        Raises:
            NotFound: The result needs rows from the cold tier, and `lake` is "never".
            InDeepArchive: The result needs rows that are in S3 Glacier Deep Archive.
        """
        dataset = self._directory.readable_dataset(request.dataset)
        seconds = _choose_timeout(budget, self._budgets.warm, lake)
        await self._reconciled.require_definition(dataset, seconds)
        locations = []
        if dataset.is_tiered:
            locations = await self._directory.locations(dataset.name, request.begin, request.end, seconds)
        parts: list[Any] = []
        for step in split_range(request, locations):
            part = replace(step.request, limit=request.limit and request.limit - sum(map(len, parts)))
            if step.is_cold and lake == "never":
                raise cold_unit_error(dataset.name)
            if lake == "direct" and any(unit.is_archived for unit in step.units):
                cause = "the value is not cached, and the rows for it are in deep archive on S3"
                raise errors.InDeepArchive(
                    "read",
                    dataset.name,
                    cause,
                    "To request their restore from deep archive, call the client's method `read`.",
                )
            parts.append(await self._read_step(dataset, RangePart(part, step.units), as_arrow, budget, lake))
            if 0 < request.limit <= sum(map(len, parts)):
                break
        return self._source_of(dataset).join(dataset, request, parts, as_arrow)

    def _source_of(self, dataset: Dataset) -> RangeSource:
        open_source = select_by_kind(dataset, table=self._table_source, documents=self._document_source, files=None)
        return open_source(dataset)

    def _table_source(self, dataset: Dataset) -> RangeSource:
        return self._table_ranges

    def _document_source(self, dataset: Dataset) -> RangeSource:
        extras.DOCUMENTS.require("read", dataset.name)
        return document_ranges.DocumentRanges(
            self._directory, self._mongo, self._reconciled, self._threads, self._budgets.cold
        )

    async def _read_step(
        self, dataset: Dataset, step: RangePart, as_arrow: bool, budget: float | None, lake: Lake
    ) -> Any:
        """Read one part of a time range, from the databases if possible and otherwise with the cold reader."""
        request = step.request
        seconds = _choose_timeout(budget, self._budgets.warm, lake)
        if not (step.is_cold or request.is_for_delete):  # the views refuse the rows of an unfinished delete
            try:
                with self._calls.time_call("warm"):
                    await self._reconciled.require_reconciled(dataset, request.begin, request.end, seconds)
                    return await self._read_warm(dataset, request, as_arrow, budget, lake)
            except errors.NotFound:  # a unit has become cold since the locations were cached
                if lake == "never" or not dataset.is_tiered:
                    raise
            except UndecodedRowError:
                extras.COLD.require("read", dataset.name, "skipping a row with a value that Python cannot hold needs")
                log.debug("reading through the query engine dataset=%s", dataset.name)
            except OutdatedViewError:
                cause = "the table's columns have changed. Until Tiering's views are updated, warm reads need"
                extras.COLD.require(
                    "read", dataset.name, cause, "Alternatively, run `tiering install` to update the views."
                )
                if dataset.name not in self._warned:
                    self._warned.add(dataset.name)
                    log.warning("columns changed; reads are slower until `tiering install` dataset=%s", dataset.name)
        with self._calls.time_call("cold"):
            seconds = _choose_timeout(budget, self._budgets.cold, lake)
            if step.is_cold and lake == "ticket" and not request.is_for_delete:
                stored = await self.tickets.fetch(request).stored(seconds)
            else:
                stored = await self._read_directly(request, seconds)
            return await self._cold.decode(stored, as_arrow)

    async def _read_warm(
        self, dataset: Dataset, request: RangeQuery, as_arrow: bool, budget: float | None, lake: Lake
    ) -> Any:
        """Read hot and warm rows. A large Arrow table comes from the query engine, if this client can use it."""
        source = self._source_of(dataset)
        seconds = _choose_timeout(budget, self._budgets.warm, lake)
        # A cache miss reads few rows on a short budget, so finding a replica would cost the primary as much.
        route = ReadRoute(may_use_engine=as_arrow and self._threads.can_read_now, may_use_replica=lake != "direct")
        with suppress(LargeResultError):
            return await source.read_warm(dataset, request, as_arrow, seconds, route)
        seconds = budget or max(seconds, self._budgets.cold)
        try:
            return await self._cold.decode(await self._read_directly(request, seconds), as_arrow)
        except errors.TimedOut:
            raise
        except errors.TieringError as exc:  # a role may be allowed to read the views, but not the tables behind them
            log.info("reading without the query engine dataset=%s cause=%s", dataset.name, exc.cause)
        return await source.read_warm(dataset, request, as_arrow, seconds, replace(route, may_use_engine=False))

    async def _read_directly(self, request: RangeQuery, seconds: float) -> pa.Table:
        try:
            async with FairTimeout(seconds):
                return await self._cold.read(request)
        except TimeoutError:
            raise errors.TimedOut(
                "read",
                request.dataset,
                f"there was no response within {seconds:g} s",
                "Repeat the read. If it times out again, check the servers with `tiering doctor`.",
            ) from None


def _choose_timeout(budget: float | None, default: float, lake: Lake) -> float:
    """Return the timeout of a read: `budget` if given, and otherwise `default`.

    A direct read gets at least `default`. Such a read fills the cache after a miss, and should continue even if its
    caller has timed out.
    """
    if budget and lake == "direct":
        return max(budget, default)
    return budget or default

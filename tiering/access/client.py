"""The client that applications use. It finds the tier that holds the data, so callers do not have to.

    async with open_access() as access:
        quote = await access.get(QUOTE.key("600519", "CN"))
        bars = await access.read("market_bars", begin, end, where={"symbol": "600519"}, form="pandas")
        await access.write("positions", [row], mode="real_time")

Use one client per event loop. The client's callers share its connections, and concurrent requests for the same value
share one database query. The client is notified when data moves between tiers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Literal, override

from tiering import errors
from tiering.access import extras
from tiering.access.codec import encode_exactly
from tiering.access.directory import hot_table, tier_of
from tiering.access.invalidation import LISTED_DOCUMENTS, source_dataset
from tiering.access.parts import ClientParts
from tiering.access.plan import keys
from tiering.access.plan.keys import Key
from tiering.access.plan.stored_files import StoredFile
from tiering.access.plan.trends import SentimentHour, correlate_hours, price_by_hour, sentiment_by_hour
from tiering.access.read.by_key import Answer, Load
from tiering.access.read.ranges import make_range
from tiering.access.read.reader import Lake
from tiering.access.read.results import (
    PRICE_COLUMNS,
    SENTIMENT_COLUMNS,
    Correlation,
    ResultForm,
    convert_records,
    needs_arrow,
    to_form,
)
from tiering.access.read.statements import StatementParameters
from tiering.access.read.tickets import Ticket, TicketStatus
from tiering.access.read.versioned_keys import add_version
from tiering.access.stores.cache.entries import VALUE, pack_header
from tiering.access.write.deleting import Deleter
from tiering.access.write.through import Written
from tiering.corrections.plan import Deleted
from tiering.model import Tier
from tiering.model.document_time import instant_of
from tiering.model.table_time import on_clock, time_axis, time_of
from tiering.policy.spans import EARLIEST, LATEST

if TYPE_CHECKING:
    from tiering.access import files
else:
    files = extras.COLD.module("tiering.access.files")

Where = Literal["auto", "hot", "warm", "cold"]
Mode = Literal["real_time", "analytical", "archival"]
DRAIN_SECONDS = 30.0
ARCHIVAL_SECONDS = 600.0
_DOCUMENT_SOURCES = frozenset(kind.source for kind in (keys.NEWS, keys.ANALYSIS, keys.SENTIMENT))


class Access(ClientParts):
    """Reads and writes data in any tier. Created by `open_access` and bound to one event loop."""

    @override
    def _build(self) -> None:
        super()._build()
        self._deleter = Deleter(self._blocking, self._directory, self._reader, self._behind.drain)

    # -- by key --------------------------------------------------------------------------------------------

    async def get(self, key: Key, load: Load | None = None, *, budget: float | None = None) -> Any:
        """Return a key's value from the cache or, on a miss, from the database. Return None if there is none.

        Args:
            key: The cache key, for example `QUOTE.key("600519", "CN")`.
            load: An async function that loads the value on a miss, in place of the built-in query for this kind of key.
            budget: The timeout in seconds. The default is 0.1, or 30 if `load` is given.

        Raises:
            TimedOut: The timeout has passed. The load continues, so the next call may find its result in the cache.
            StoreUnavailable: Neither the cache nor the database responds.
        """
        if key.kind.is_sole:
            return (await self.look(key, load, budget=budget)).value
        if asyncio.get_running_loop() is not self._ready_loop:
            await self._enter()
        stored_key = await self._prepare_read(key, budget) if self._needs_preparing(key) else key
        if load is None:
            return await self._reading.get(stored_key, lambda: self._sources.load(key, budget), budget)
        return await self._reading.get(stored_key, load, self.budgets.cold if budget is None else budget)

    def _needs_preparing(self, key: Key) -> bool:
        return self._behind.has_backlog or key.kind.source in _DOCUMENT_SOURCES

    async def _prepare_read(self, key: Key, budget: float | None) -> Key:
        """Flush the buffered writes that can change a key's value, and return the key under which it is cached."""
        dataset = source_dataset(key)
        if dataset and self._behind.has_backlog:
            # The keys of the document that a buffered one replaces are not known yet.
            changed_key = keys.VERSION.key(dataset) if dataset in LISTED_DOCUMENTS else key
            await self._behind.wait_until_readable(dataset, budget or self.budgets.write, [changed_key.text])
        return await add_version(key, self._directory, self._reading, budget or self.budgets.warm)

    async def look(self, key: Key, load: Load | None = None, *, budget: float | None = None) -> Answer:
        """Like `get`, but also return where the value came from and whether it is confirmed to be current."""
        await self._enter()
        if key.kind.is_sole:
            if load is not None:
                raise errors.PermanentError(
                    "read",
                    key.text,
                    "this kind of cache key has no source dataset, so its value cannot be loaded from the database",
                    "Call this method without the argument `load`, and store the value yourself with `put`.",
                )
            return Answer(await self._sessions.get(key, self.budgets.hot if budget is None else budget), "cache")
        stored_key = await self._prepare_read(key, budget)
        return await self._reading.look(stored_key, load or self._loader(key, budget), self._budget(load, budget))

    async def get_many(
        self, wanted: Sequence[Key], load: Callable[[Key], Awaitable[Any]] | None = None, *, budget: float | None = None
    ) -> list[Any]:
        """Return the values of many keys in order. Cache hits take one round trip per server."""
        await self._enter()
        source = load or partial(self._sources.load, budget=budget)
        session_keys = [key for key in wanted if key.kind.is_sole]
        cache_keys = [key for key in wanted if not key.kind.is_sole] if session_keys else wanted
        stored_keys = [await self._prepare_read(k, budget) if self._needs_preparing(k) else k for k in cache_keys]
        other_values = await self._reading.get_many(
            stored_keys, lambda key: lambda: source(key.kind.key(*key.parts)), self._budget(load, budget)
        )
        if not session_keys:
            return other_values
        values = dict(
            zip(
                session_keys, await asyncio.gather(*(self.get(key, budget=budget) for key in session_keys)), strict=True
            )
        )
        remaining_values = iter(other_values)
        return [values[key] if key.kind.is_sole else next(remaining_values) for key in wanted]

    async def put(self, key: Key, value: Any) -> bool:
        """Store a value for a key that is not loaded from a dataset. It is kept only in Redis, until it expires.

        Returns:
            Whether the value would survive a Redis failover. This is True only for a `session:` key that a replica has
            confirmed.

        Raises:
            PermanentError: This kind of key is loaded from a dataset, or the value cannot be stored without changing
                it.
            StoreUnavailable: Redis does not respond.
        """
        await self._enter()
        if key.kind.source or key.kind is keys.ROW:
            raise errors.PermanentError(
                "put",
                key.text,
                "this kind of cache key has a source dataset, from which its value is loaded",
                "Write to the table or collection behind this key instead. The cache then loads the new value.",
            )
        if key.kind.is_sole:
            return await self._sessions.put(key, value, self.budgets.write)
        seconds = self._reading.lifetime(key)
        fresh_until = time.time() + seconds
        payload = encode_exactly(value, accepts_equal=True)
        await self.cache.put(
            key.text, lambda stamp: pack_header(VALUE, stamp, fresh_until) + payload, max(1, int(seconds * 1000))
        )
        return False

    async def forget(self, key: Key) -> None:
        """Remove a key from the cache, so that the next read queries its source. A `session:` key is lost for good."""
        await self._enter()
        if key.kind.is_sole:
            return await self._sessions.forget(key, self.budgets.write)
        return await self._reading.forget(await add_version(key, self._directory, self._reading, self.budgets.write))

    async def preload(self, key: Key, *, budget: float | None = None) -> None:
        """Load a key ahead of its first read. A key that is already cached is reloaded and gets a full TTL.

        Raises:
            TimedOut, StoreUnavailable: the cache or the database does not respond.
        """
        await self._enter()
        seconds = self.budgets.hot if budget is None else budget
        await self._reading.preload(await self._prepare_read(key, budget), self._loader(key, budget), seconds)

    def lifetime(self, key: Key) -> float:
        """Return the TTL in seconds that this key would get now."""
        return self._reading.lifetime(key)

    def _budget(self, load: object, budget: float | None) -> float | None:
        return self.budgets.cold if budget is None and load is not None else budget

    def _loader(self, key: Key, budget: float | None) -> Load:
        return lambda: self._sources.load(key, budget)

    async def read_row(self, /, dataset: str, *, budget: float | None = None, **key: Any) -> dict[str, Any] | None:
        """Return a row by primary key, or None. The row is never older than a write that has returned.

        Raises:
            InDeepArchive: The row is in S3 Glacier Deep Archive. Call `read` to request its restore.
            TimedOut, StoreUnavailable: As for `get`. A row in the cold tier needs a `budget` of several seconds.
        """
        await self._enter()
        definition = self._directory.dataset(dataset)
        seconds = max(budget or 0.0, self.budgets.warm)
        shape = await self._directory.shape(definition, seconds)
        if set(key) != set(shape.key):
            raise errors.PermanentError(
                "read",
                dataset,
                f"the given columns do not match the dataset, whose key is {', '.join(shape.key)}",
                "Pass every key column, and no other column.",
            )

        async def load() -> dict[str, Any] | None:
            rows: Sequence[Any] = ()
            time_value = key.get(definition.time_column)
            if not definition.is_tiered or time_of(definition, time_value) is None:
                parameters = StatementParameters()
                conditions = " AND ".join(
                    parameters.match_condition(column, [key[column.name]]) for column in shape.column_types(shape.key)
                )
                statement = f"SELECT * FROM {hot_table(definition)} WHERE {conditions}"
                rows = await self.hot.fetch(statement, *parameters.values, seconds=seconds, subject=dataset)
            if definition.is_tiered and not rows:
                at = time_axis(definition).position_of(time_value)
                where = {n: [v] for n, v in key.items()}
                span = (at, at + timedelta(microseconds=2)) if at else (EARLIEST, LATEST)  # a float is rounded down
                request = make_range(dataset, *span, where, (), False, 0)
                rows = await self._reader.read(request, budget=budget, lake="direct")
            return dict(rows[-1]) if rows else None

        cache_key = shape.row_keys.exact_key(key)
        if self._behind.has_backlog:
            texts = [cache_key.text] if cache_key else []
            await self._behind.wait_until_readable(dataset, budget or self.budgets.write, texts)
        if cache_key is None:
            return await self._reading.load_directly(dataset, load, budget)
        value = await self._reading.get(cache_key, load, budget)
        return value if value is None else dict(value)

    # -- by range ------------------------------------------------------------------------------------------

    async def read(
        self,
        dataset: str,
        begin: datetime,
        end: datetime,
        *,
        where: Mapping[str, Any] | None = None,
        columns: Sequence[str] = (),
        tier: Where = "auto",
        form: ResultForm = "rows",
        newest_first: bool = False,
        limit: int = 0,
        budget: float | None = None,
    ) -> Any:
        """Return a dataset's rows in `[begin, end)`, each exactly once, from any tier, ordered by time and key.

        Args:
            dataset: The dataset's name in the policy file.
            begin: The inclusive start, with a time zone. For a table with a `time_zone`, a naive time is in that zone.
            end: The exclusive end, with a time zone.
            where: For each column to filter by, a value or a list of accepted values. None matches NULL or a missing
                field.
            columns: The columns to return. The default is all columns.
            tier: Where to read. "auto" reads whichever tiers hold the rows. "hot" and "warm" read only the
                databases, and fail instead of reading S3. "cold" runs the read in the background, as `fetch` does, and
                waits for it.
            form: The type of the result: "rows" (a list of dicts), "arrow" or "pandas".
            newest_first: Whether to reverse the order.
            limit: The maximum number of rows, or 0 for no limit. Time ranges beyond the last returned row are not read.
            budget: The timeout in seconds. The default is 1, or 30 for rows on S3.

        Raises:
            NotFound: The dataset is unknown, or "hot" or "warm" was requested for a range that is partly in the cold
                tier.
            InDeepArchive: Some rows must first be restored from S3 Glacier Deep Archive. The error has the expected
                time.
            NotReconciled: After a restore or failover, rows could be missing from the result until `tiering reconcile`
                has run.
            TimedOut, StoreUnavailable: A database or S3 does not respond within the timeout.
        """
        await self._enter()
        begin, end = (on_clock(self._directory.readable_dataset(dataset), at) for at in (begin, end))
        request = make_range(dataset, begin, end, where, columns, newest_first, limit)
        as_arrow = needs_arrow(form)
        if tier == "cold":
            with self._calls.time_call("cold"):
                return await self._tickets.fetch(request).result(budget or self.budgets.cold, form)
        if self._behind.has_backlog:
            await self._behind.wait_until_readable(dataset, budget or self.budgets.write)
        lake: Lake = "ticket" if tier == "auto" else "never"
        return to_form(await self._reader.read(request, as_arrow, budget, lake), form)

    async def recent(
        self,
        symbol: str,
        *,
        days: int = 7,
        timeframe: str = "1m",
        columns: Sequence[str] = (),
        form: ResultForm = "rows",
        budget: float | None = None,
    ) -> Any:
        """Return a symbol's price bars of the last `days`, oldest first. Raises the same errors as `read`."""
        now = datetime.now(UTC)
        where = {"symbol": symbol, "timeframe": timeframe}
        return await self.read(
            "market_bars", now - timedelta(days=days), now, where=where, columns=columns, form=form, budget=budget
        )

    async def sentiment_by_hour(
        self,
        symbols: Sequence[str],
        begin: datetime,
        end: datetime,
        *,
        form: ResultForm = "rows",
        budget: float | None = None,
    ) -> Any:
        """Return hourly sentiment as rows of symbol, hour, score and posts. Raises the same errors as `read`."""
        return convert_records(await self._read_sentiment(symbols, begin, end, budget), SENTIMENT_COLUMNS, form)

    async def _read_sentiment(
        self, symbols: Sequence[str], begin: datetime, end: datetime, budget: float | None
    ) -> list[SentimentHour]:
        where = {"symbol": symbols}
        columns = ("symbol", "ts", "score", "post_count")
        rows = await self.read("social_sentiment", begin, end, where=where, columns=columns, budget=budget)
        dataset = self._directory.dataset("social_sentiment")
        return sentiment_by_hour(row | {"ts": instant_of(dataset, row["ts"])} for row in rows)

    async def correlate(
        self,
        symbol: str,
        begin: datetime,
        end: datetime,
        *,
        lag: timedelta = timedelta(),
        timeframe: str = "1m",
        form: ResultForm = "rows",
        budget: float | None = None,
    ) -> Correlation:
        """Correlate a symbol's hourly price changes (PostgreSQL) with its social sentiment (MongoDB).

        `lag` is the number of whole hours by which the price follows the sentiment, and `timeframe` selects the bars.
        `form`, `budget` and the errors are as for `read`.
        """
        if lag % timedelta(hours=1):
            raise errors.PermanentError(
                "correlate", symbol, f"the lag is {lag}, which is not a whole number of hours", "Use whole hours."
            )
        where = {"symbol": symbol, "timeframe": timeframe}
        bars, sentiment = await asyncio.gather(
            self.read("market_bars", begin, end, where=where, columns=("ts", "close"), budget=budget),
            self._read_sentiment([symbol], begin - lag, end - lag, budget),
        )
        hours = price_by_hour(bars, sentiment, lag)
        return Correlation(symbol, correlate_hours(hours), convert_records(hours, PRICE_COLUMNS, form))

    def fetch(
        self,
        dataset: str,
        begin: datetime,
        end: datetime,
        *,
        where: Mapping[str, Any] | None = None,
        columns: Sequence[str] = (),
        newest_first: bool = False,
        limit: int = 0,
    ) -> Ticket:
        """Start reading a time range from any tier in the background, and immediately return a `Ticket` for it.

        To get the result, use `await ticket.result()` or `ticket.on_ready(callback)`. Any process can also subscribe to
        the Redis channel `ticket.channel` or call `access.poll(ticket.id)`.
        """
        self._bind()
        begin, end = (on_clock(self._directory.readable_dataset(dataset), at) for at in (begin, end))
        return self._tickets.fetch(make_range(dataset, begin, end, where, columns, newest_first, limit))

    async def poll(self, ticket_id: str) -> TicketStatus:
        """Return the status of a background read that `fetch` has started. Raises NotFound after an hour."""
        await self._enter()
        return await self._tickets.poll(ticket_id)

    async def collect(self, ticket_id: str, form: ResultForm = "arrow") -> Any:
        """Return the result of a finished `fetch`, even if another process started it.

        Raises NotFound after an hour, or if the result was too large to store.
        """
        await self._enter()
        return await self._tickets.collect(ticket_id, form)

    async def tier_of(self, dataset: str, at: datetime) -> Tier:
        """Return the tier that holds a dataset's rows with the timestamp `at`, according to Tiering's metadata."""
        await self._enter()
        locations = await self._directory.locations(dataset, at, at.max.replace(tzinfo=UTC), self.budgets.warm)
        return tier_of([unit for unit in locations if unit.begin <= at < unit.end], at, at.max.replace(tzinfo=UTC))

    # -- writing -------------------------------------------------------------------------------------------

    async def write(
        self, dataset: str, rows: Sequence[Mapping[str, Any]], *, mode: Mode = "real_time", budget: float | None = None
    ) -> Written:
        """Upsert rows by primary key.

        Args:
            dataset: The dataset's name in the policy file.
            rows: The rows to write, each a mapping from column name to value.
            mode: What has happened when the call returns. With "real_time", the rows are in the database and the cache
                is updated. With "analytical", they are in a journal on local disk, and reach the database in about a
                second, or before this client reads them. With "archival", they are written to Parquet files on S3 and
                verified; this mode is only for rows that are old enough for the cold tier.
            budget: The timeout in seconds. The default is 2, or 600 for archival writes.

        Raises:
            TimedOut: The outcome is unknown. Retrying is safe.
            Throttled: Rows in "analytical" mode arrive faster than their database accepts them.
            StoreUnavailable: Nothing was written. An archival write may be partly done, and a retry resumes it.
            InDeepArchive: An archival write concerns data that must first be restored from S3 Glacier Deep Archive. The
                error has the expected time.
        """
        await self._enter()
        definition = self._directory.dataset(dataset)
        seconds = budget or self.budgets.write
        if not rows:
            return Written(0)
        if mode not in ("real_time", "analytical", "archival"):
            hint = "Use one of real_time, analytical, archival."
            raise errors.PermanentError("write", dataset, f"there is no such mode: {mode}", hint)
        is_unchecked = mode == "analytical" and definition.subject and not self._rejected.is_buffering_allowed
        if is_unchecked and not await self._rejected.may_buffer_personal_rows():
            mode = "real_time"
        with self._calls.time_call(mode):
            if mode == "real_time":
                return await self._behind.write_after_backlog(self._writing.write, definition, rows, seconds)
            if mode == "archival":
                seconds = budget or ARCHIVAL_SECONDS
                return Written(await self._behind.write_after_backlog(self._archival.write, definition, rows, seconds))
            await self._behind.write(definition, rows, seconds)
            return _journaled_result(len(rows))

    async def delete(
        self,
        dataset: str,
        begin: datetime | None = None,
        end: datetime | None = None,
        *,
        where: Mapping[str, Any] | None = None,
        dry_run: bool = False,
        reason: str = "",
        budget: float | None = None,
    ) -> Deleted:
        """Delete the rows that `read` returns for a range and `where`, in every tier; `tiering undo` brings them back.

        At least one of `begin`, `end` and `where` is required. `dry_run` only counts the rows. `reason` goes to the
        audit trail. The default budget is 600 seconds.

        Raises:
            HeldError, ObjectLocked, InDeepArchive, NotReconciled: some rows cannot be deleted now; none were.
            TimedOut, StoreUnavailable: the delete may be partly done. A retry finishes it.
        """
        await self._enter()
        return await self._deleter.delete(dataset, (begin, end), where, dry_run, reason, budget or ARCHIVAL_SECONDS)

    async def flush(self, seconds: float = DRAIN_SECONDS) -> bool:
        """Wait until the rows that this client wrote in `analytical` mode have reached their database.

        Return False on timeout, or if any rows were rejected since the last flush (see `rejected`).
        """
        await self._enter()
        return await self._behind.flush(seconds)

    async def recover(self, seconds: float = DRAIN_SECONDS) -> bool:
        """Write the buffered rows left in the journals of dead clients, and then call `flush`.

        Return False if `flush` does, or if any replayed rows were rejected (see `rejected`). A client also replays
        these journals before its first analytical write, and every minute from then on.

        Raises:
            StoreUnavailable: the journal directory cannot be used.
            PermanentError: this client lacks a privilege or an extra. The journals keep their rows.
        """
        await self._enter()
        return await self._behind.recover(seconds)

    async def rejected(self) -> list[dict[str, Any]]:
        """List the rows from this host's `analytical` writes that could not be written to their database.

        Each entry has the keys `dataset`, `written_at`, `problem` and `row`.
        """
        await self._enter()
        return await self._rejected.read()

    # -- files ---------------------------------------------------------------------------------------------

    async def put_file(self, dataset: str, name: str, source: files.LocalFile) -> StoredFile:
        """Store a model, chart or other file, from a path or a binary stream. Retrying is safe.

        Raises:
            AlreadyExists: the name has other contents. A stored file is never replaced.
        """
        await self._enter()
        extras.COLD.require("store a file in", dataset, "files need")
        return await self._blocking.transfer(lambda stores: files.put_file(stores, dataset, name, source))

    async def list_files(self, dataset: str, prefix: str = "") -> list[StoredFile]:
        """List a dataset's files in all tiers whose names start with `prefix`."""
        await self._enter()
        extras.COLD.require("list the files of", dataset, "files need")
        return await self._blocking.transfer(lambda stores: files.list_files(stores, dataset, prefix))

    async def get_file(
        self, dataset: str, name: str, target: files.LocalFile, *, overwrite: bool = False
    ) -> StoredFile:
        """Download a file from any tier to a path or a binary stream. `overwrite` permits a path that exists.

        Raises:
            NotFound: no such file.
            InDeepArchive: its restore has been requested. The error has the expected time.
        """
        await self._enter()
        extras.COLD.require("fetch a file from", dataset, "files need")
        now = datetime.now(UTC)
        return await self._blocking.transfer(
            lambda stores: files.get_file(stores, dataset, name, target, now, overwrite=overwrite)
        )


@lru_cache(maxsize=64)
def _journaled_result(row_count: int) -> Written:
    """Return the result of a write in `analytical` mode. Cached, so that single-row writes allocate nothing."""
    return Written(row_count, is_durable=False, is_cached=False)

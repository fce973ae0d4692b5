"""The access client that applications import. It knows in which tier data is, so that callers need not.

    async with open_access() as access:
        quote = await access.get(QUOTE.key("600519", "CN"))
        bars = await access.read("market_bars", begin, end, where={"symbol": "600519"}, form="pandas")
        await access.write("positions", [row], mode="real_time")

One client per process and event loop: it shares connections and loads under way, and is told when the ledger changes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from typing import Any, Literal

from tiering import errors
from tiering.access.blocking import StoreThreads
from tiering.access.calendars import Calendars
from tiering.access.calls import Calls
from tiering.access.codec import encode
from tiering.access.directory import Directory, tier_of
from tiering.access.metrics import Metrics
from tiering.access.plan import keys
from tiering.access.plan.keys import Key
from tiering.access.read.by_key import Answer, Budgets, KeyReader, Load
from tiering.access.read.ranges import Ranges, Rows, make_range
from tiering.access.read.results import Form, of_table, shaped
from tiering.access.read.sessions import Sessions
from tiering.access.read.sources import Sources
from tiering.access.read.tickets import Ticket, Tickets, TicketStatus
from tiering.access.read.trends import Correlation, ask_correlation, ask_sentiment
from tiering.access.stores.cache.client import Cache
from tiering.access.stores.cache.entries import VALUE, pack_header
from tiering.access.stores.cache.trust import TRUST_SECONDS, Trust
from tiering.access.stores.mongo import AsyncDocuments
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.touched import row_key
from tiering.access.watch import Watch
from tiering.access.write.archival import ArchivalWriter
from tiering.access.write.behind import WriteBehind
from tiering.access.write.flushing import JournalFlusher
from tiering.access.write.through import STATEMENT_SECONDS, WriteThrough, Written
from tiering.model import Policies, Tier
from tiering.settings import Settings

Where = Literal["auto", "hot", "warm", "cold"]
Mode = Literal["real_time", "analytical", "archival"]
DRAIN_SECONDS, ARCHIVAL_SECONDS = 30.0, 600.0


class Access:
    """Read and write, wherever the data is. Made by `open_access`; belongs to one event loop."""

    def __init__(self, settings: Settings, policies: Policies, budgets: Budgets, metrics: Metrics) -> None:
        self.metrics, self.budgets, self.policies = metrics, budgets, policies
        self._calls = Calls(metrics)
        postgres = partial(AsyncPostgres, statement_seconds=STATEMENT_SECONDS, took=self._calls.note_query)
        self.warm = postgres(settings.warm_pg_url, "warm PostgreSQL")
        self.hot = self.warm
        if not settings.is_one_database:
            self.hot = postgres(settings.hot_pg_url, "hot PostgreSQL")
        self._bulk = AsyncPostgres(settings.hot_pg_url, "hot PostgreSQL", size=2)
        self._hot_documents = AsyncDocuments(settings.hot_mongo_url, "hot MongoDB")
        self._warm_documents = AsyncDocuments(settings.warm_mongo_url or settings.hot_mongo_url, "warm MongoDB")
        self.cache = Cache(settings.redis_url)
        self._directory = Directory(policies, self.hot, self.warm)
        self.trust = Trust(self.warm, self.cache.set_epoch, self._directory.units_moved)
        self._calendars = Calendars()
        self._reading = KeyReader(self.cache, self.trust, metrics, budgets, self._calendars)
        self._sessions = Sessions(self.cache, settings.redis_url, metrics)
        self.watch = Watch(self.observe, self._reading.log.symbol_reads, self.cache, metrics, self._calls)
        self._ranges = Ranges(self._directory, self.hot, self.warm, self._hot_documents, self._warm_documents)
        self._blocking = StoreThreads(settings, policies)
        self._tickets = Tickets(self._blocking, policies, self.cache)
        self._archival = ArchivalWriter(self._blocking, self._directory, self.cache, metrics)
        self._sources = Sources(
            self.hot, self._hot_documents, self._warm_documents, self._ranges, self._tickets, budgets.warm,
            self._reading.note_volatility,
        )  # fmt: skip
        self._writing = WriteThrough(
            self.cache, self.trust, self._directory, self._reading, self.hot, self._hot_documents, metrics
        )
        flushing = JournalFlusher(self._directory, self._bulk, self._hot_documents, self.cache, metrics)
        self._behind = WriteBehind(settings.journal_dir, self._directory, self._bulk, flushing, metrics)

    # -- by key --------------------------------------------------------------------------------------------

    async def get(self, key: Key, load: Load | None = None, *, budget: float | None = None) -> Any:
        """Return the value of a key, from the cache or else from its source; None: there is none.

        Args:
            key: made by a kind of the table: `QUOTE.key("600519", "CN")`.
            load: asks for the value instead of the kind's own source.
            budget: seconds; default: the hot budget, 0.1.

        Raises:
            TimedOut: the budget is used up; what was begun goes on, and the next call may find it.
            StoreUnavailable: neither cache nor database answers.
        """
        if key.kind.is_sole:
            return (await self.look(key, load, budget=budget)).value
        return await self._reading.get(key, load or self._loader(key), budget)

    async def look(self, key: Key, load: Load | None = None, *, budget: float | None = None) -> Answer:
        """As `get`, and say where the value comes from and whether it is confirmed."""
        if key.kind.is_sole:
            if load is not None:
                raise errors.PermanentError("read", key.text, "its kind has no source", "Ask without `load`; `put` it.")
            return Answer(await self._sessions.get(key, self.budgets.hot if budget is None else budget), "cache")
        return await self._reading.look(key, load or self._loader(key), budget)

    async def get_many(
        self, wanted: Sequence[Key], load: Callable[[Key], Awaitable[Any]] | None = None, *, budget: float | None = None
    ) -> list[Any]:
        """Return the values of many keys, in their order, with one round trip per server for those in the cache."""
        source = load or self._sources.load
        sole = [key for key in wanted if key.kind.is_sole]
        others = [key for key in wanted if not key.kind.is_sole] if sole else wanted
        other_values = await self._reading.get_many(others, lambda key: lambda: source(key), budget)
        if not sole:
            return other_values
        values = dict(zip(sole, await asyncio.gather(*(self.get(key, budget=budget) for key in sole)), strict=True))
        rest = iter(other_values)
        return [values[key] if key.kind.is_sole else next(rest) for key in wanted]

    async def put(self, key: Key, value: Any) -> bool:
        """Store the value of a key that has no source: in Redis alone, until it expires.

        Returns:
            Whether it outlives the server that has it: a `session:` that a replica has too. Other kinds never do.

        Raises:
            PermanentError: the kind has a source: write to its dataset.
            StoreUnavailable: Redis does not answer.
        """
        if key.kind.source or key.kind is keys.ROW:
            raise errors.PermanentError("put", key.text, "the kind has a source", "Write to its dataset.")
        if key.kind.is_sole:
            return await self._sessions.put(key, value, self.budgets.write)
        seconds = self._reading.lifetime(key)
        until, payload = time.time() + seconds, encode(value)
        await self.cache.put(
            key.text, lambda stamp: pack_header(VALUE, stamp, until) + payload, max(1, int(seconds * 1000))
        )
        return False

    async def forget(self, key: Key) -> None:
        """Drop a key from the cache: the next reader asks its source. A `session:` is gone for good."""
        if key.kind.is_sole:
            return await self._sessions.forget(key, self.budgets.write)
        return await self.cache.forget(key.text)

    async def preload(self, key: Key, *, budget: float | None = None) -> None:
        """Load a key before anybody asks for it; one that is there is fetched anew, so that it lives its full time.

        Raises:
            TimedOut, StoreUnavailable: cache or database does not answer.
        """
        await self._reading.preload(key, self._loader(key), self.budgets.hot if budget is None else budget)

    def lifetime(self, key: Key) -> float:
        """Say how many seconds an entry of this key would live if it was stored now."""
        return self._reading.lifetime(key)

    def _loader(self, key: Key) -> Load:
        return lambda: self._sources.load(key)

    async def read_row(self, /, dataset: str, *, budget: float | None = None, **key: Any) -> dict[str, Any] | None:
        """Return one row by its primary key, never older than an acknowledged `real_time` write; None: there is none.

        Raises:
            NotFound: its unit is in the lake: `read` fetches it from there.
            TimedOut, StoreUnavailable: as `get`.
        """
        definition = self._directory.dataset(dataset)
        shape = await self._directory.shape(definition, self.budgets.warm)
        if set(key) != set(shape.key):
            raise errors.PermanentError("read", dataset, f"its key is {', '.join(shape.key)}", "Give all of it.")
        tests = " AND ".join(f'"{name}" = ${place}::{shape.type_of(name)}' for place, name in enumerate(shape.key, 1))

        async def load() -> dict[str, Any] | None:
            if definition.state == "moves":  # it may be warm by now
                at = key[definition.time_column]
                asked = make_range(dataset, at, at + timedelta(microseconds=1), key, (), False, 1)
                live_rows = await self._ranges.read(asked, self.budgets.warm)
                return dict(zip(live_rows.columns, live_rows.tuples[0], strict=True)) if live_rows.tuples else None
            rows = await self.hot.fetch(
                f"SELECT * FROM hot.{dataset} WHERE {tests}", *(key[name] for name in shape.key),
                seconds=self.budgets.warm, subject=dataset,
            )  # fmt: skip
            return dict(rows[0]) if rows else None

        value = await self._reading.get(row_key(dataset, shape.key, key), load, budget)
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
        form: Form = "rows",
        newest_first: bool = False,
        limit: int = 0,
        budget: float | None = None,
    ) -> Any:
        """Return the rows of a dataset in `[begin, end)`, each once, whichever tiers they are in.

        Args:
            dataset: its name.
            begin: with a time zone.
            end: as begin.
            where: column → value, or a list of values any of which will do.
            columns: wanted; empty: all.
            tier: "auto" asks the ledger. "hot": from the cache first, if somebody asked the same lately. "warm": from
                the database, and from the cache where that does not answer. "cold": through a ticket.
            form: "rows", "arrow" or "pandas".
            newest_first: order by time, descending.
            limit: rows at most; 0: all.
            budget: seconds; default: 0.1 hot, 1 warm, 30 cold.

        Raises:
            NotFound: no such dataset; or "hot" or "warm" was demanded of a range that is partly cold.
            InDeepArchive: rows must be restored first; it says when that is expected.
            TimedOut, StoreUnavailable: a store does not answer, or not within the budget.
        """
        asked = make_range(dataset, begin, end, where, columns, newest_first, limit)
        definition = self._directory.dataset(dataset)
        if tier == "auto":
            tier = "warm"
            if definition.state == "moves":
                homes = await self._directory.homes(dataset, asked.begin, asked.end, self.budgets.warm)
                tier = "cold" if tier_of(homes, asked.begin, asked.end) is Tier.COLD else "warm"
            if tier == "warm":
                try:
                    with self._calls.timed("warm"):
                        return shaped(await self._ranges.read(asked, budget or self.budgets.warm), form)
                except errors.NotFound:
                    tier = "cold"  # a unit moved after the ledger was read and before the rows were
        if tier == "cold":
            with self._calls.timed("cold"):
                return of_table(await self._tickets.fetch(asked).result(budget or self.budgets.cold), form)
        key = keys.LATEST.key(dataset, asked.digest)
        seconds = budget or (self.budgets.hot if tier == "hot" else self.budgets.warm)

        async def load(limit: float = max(seconds, self.budgets.warm)) -> list[Any]:
            rows = await self._ranges.read(asked, limit)
            return [list(rows.columns), [list(row) for row in rows.tuples]]

        if tier == "hot":
            content = await self._reading.get(key, load, seconds)
        else:
            try:
                content = await load(seconds)
            except errors.StoreUnavailable:
                content = (await self._reading.last_resort(key)).value
            else:
                with suppress(errors.StoreUnavailable):
                    await self.put(key, content)
        names, tuples = content or ([], [])
        return shaped(Rows(tuple(names), tuples), form)

    async def recent(
        self,
        symbol: str,
        *,
        days: int = 7,
        timeframe: str = "1m",
        columns: Sequence[str] = (),
        form: Form = "rows",
        budget: float | None = None,
    ) -> Any:
        """Return the bars of a symbol's last days, oldest first; raises as `read`."""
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
        form: Form = "rows",
        budget: float | None = None,
    ) -> Any:
        """Return what was said of some symbols, summed up by the hour: symbol, hour, score, posts; raises as `read`."""
        return await ask_sentiment(self.read, symbols, begin, end, form, budget)

    async def correlate(
        self,
        symbol: str,
        begin: datetime,
        end: datetime,
        *,
        lag: timedelta = timedelta(),
        timeframe: str = "1m",
        form: Form = "rows",
        budget: float | None = None,
    ) -> Correlation:
        """Tell whether a symbol's price changes as people speak of it: bars from PostgreSQL, sentiment from MongoDB.

        Args:
            symbol: whose.
            begin: of the hours looked at.
            end: as begin.
            lag: whole hours by which the price is later than what was said.
            timeframe: of the bars.
            form: of the hours in the answer.
            budget: seconds; default: as for `read`, which this raises as well.
        """
        return await ask_correlation(self.read, symbol, begin, end, lag, timeframe, form, budget)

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
        """Begin to fetch a range from whichever tiers it is in, and return a ticket for it at once.

        The ticket resolves by `await ticket.result()`, by `ticket.on_ready(callback)`, by a message on the Redis
        channel `ticket.channel`, or by `access.poll(ticket.id)` in any process.
        """
        self._directory.dataset(dataset)
        return self._tickets.fetch(make_range(dataset, begin, end, where, columns, newest_first, limit))

    async def poll(self, ticket_id: str) -> TicketStatus:
        """Say where a ticket's answer is; NotFound after an hour."""
        return await self._tickets.poll(ticket_id)

    async def collect(self, ticket_id: str, form: Form = "arrow") -> Any:
        """Return the answer of a ready ticket that any process made; NotFound after an hour, or if it was too big."""
        return of_table(await self._tickets.collect(ticket_id), form)

    async def tier_of(self, dataset: str, at: datetime) -> Tier:
        """Say where the rows of an instant are, by the ledger."""
        homes = await self._directory.homes(dataset, at, at.max.replace(tzinfo=UTC), self.budgets.warm)
        return tier_of([home for home in homes if home.begin <= at < home.end], at, at.max.replace(tzinfo=UTC))

    # -- writing -------------------------------------------------------------------------------------------

    async def write(
        self, dataset: str, rows: Sequence[Mapping[str, Any]], *, mode: Mode = "real_time", budget: float | None = None
    ) -> Written:
        """Write rows by their key; a row that is there gets the new values.

        Args:
            dataset: its name.
            rows: column → value each.
            mode: "real_time": in the database, then the cache, when this returns. "analytical": on this machine's
                disk when this returns, in the database within a second or so. "archival": in the lake, committed and
                read back, when this returns; for units that are old enough for it.
            budget: seconds to wait; default: 2, archival 600.

        Raises:
            TimedOut: it may be written or not; writing it again is safe.
            Throttled: analytical rows come faster than their database takes them.
            StoreUnavailable: nothing was written; archival rows may be, and the same call again takes them on.
            InDeepArchive: of archival rows: their unit must be restored first; it says when that is expected.
        """
        definition, seconds = self._directory.dataset(dataset), budget or self.budgets.write
        if not rows:
            return Written(0)
        if mode not in ("real_time", "analytical", "archival"):
            hint = "Use one of real_time, analytical, archival."
            raise errors.PermanentError("write", dataset, f"no such mode: {mode}", hint)
        with self._calls.timed(mode):
            if mode == "real_time":
                return await self._writing.write(definition, rows, seconds)
            if mode == "archival":
                return Written(await self._archival.write(definition, rows, budget or ARCHIVAL_SECONDS))
            return _in_journal(await self._behind.write(definition, rows, seconds))

    async def flush(self, seconds: float = DRAIN_SECONDS) -> bool:
        """Wait until all analytical rows of this client are in their database; tell whether they are."""
        return await self._behind.drain(seconds)

    async def recover(self, seconds: float = DRAIN_SECONDS) -> bool:
        """Take over what clients that died left in their journals, and wait for it as `flush`.

        The first analytical write of a client does this too, and does not wait.

        Raises:
            StoreUnavailable: the journal's directory cannot be used.
        """
        await self._behind.start()
        return await self._behind.drain(seconds)

    # -- itself --------------------------------------------------------------------------------------------

    def observe(self) -> None:
        """Bring the metrics of breakers up to date; that is done every ten seconds anyway."""
        now = time.monotonic()
        for store in (self.hot, self.warm, self._hot_documents, self._warm_documents):
            self.metrics.breaker.labels(store.name).set(store.breaker.state(now))
        for name, state in self.cache.breakers(now).items():
            self.metrics.breaker.labels(name).set(state)

    async def start(self) -> None:
        """Listen to the ledger; `open_access` does this."""
        await self.trust.start(TRUST_SECONDS)
        self._reading.log.start()
        for market in ("CN", "HK", "US"):
            self._calendars.sessions(market, datetime.now(UTC))
        self.watch.start()

    async def close(self, drain_seconds: float) -> None:
        """Flush what is buffered and close everything; `open_access` does this."""
        await self._behind.close(drain_seconds)
        await self._reading.close()
        self._calendars.close()
        await self.watch.close()
        self._tickets.close()
        await asyncio.to_thread(self._blocking.close)
        await self.trust.close()
        await self._sessions.close()
        await self.cache.close()
        for store in (self.hot, self.warm, self._bulk, self._hot_documents, self._warm_documents):
            await store.close()


@lru_cache(maxsize=64)
def _in_journal(row_count: int) -> Written:
    """Answer an analytical write; callers with a row each share one answer."""
    return Written(row_count, is_durable=False, is_cached=False)

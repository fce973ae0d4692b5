"""Load a value from the databases when it is missing from the Redis cache.

Each kind of cache key in plan/keys.py has its own loader. The loaders can read from any storage tier.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from statistics import fmean
from typing import Any

from tiering import errors
from tiering.access.directory import DatasetDirectory
from tiering.access.plan.calendars import ZONES
from tiering.access.plan.freshness import realised_volatility
from tiering.access.plan.keys import SENTIMENT_SPANS, Key, market_of
from tiering.access.read.ranges import RangeQuery, make_range
from tiering.access.read.reader import RangeReader
from tiering.access.stores.mongo import AsyncMongoDatabase
from tiering.access.stores.postgres import AsyncPostgres
from tiering.lifecycle.plan import hot_until
from tiering.model import Tier
from tiering.model.document_time import time_field
from tiering.policy.spans import EARLIEST, LATEST

Row = dict[str, Any]

RECENT = timedelta(days=7)
BARS = 21
"""The window of a volume spike: the newest bar is compared with the mean of the previous twenty."""

MINUTES_A_YEAR = 252 * 240
NEWS_MAX = 200

ABSENT_MAX = 10_000
"""How many keys without a warm or cold row are remembered."""

_SUMMED = ("symbol", "ts", "source", "open", "close", "volume", "amount")
_NEWEST_BARS = f"""SELECT DISTINCT ON (symbol) {", ".join(_SUMMED)} FROM {{}}
                   WHERE market = $1 AND timeframe = $2 AND ts >= $3 AND ts < $4
                   ORDER BY symbol, ts DESC, source COLLATE "C" DESC"""
_SUMMARY = f"""SELECT count(*) AS symbols, count(*) FILTER (WHERE close > open) AS advancers,
                      count(*) FILTER (WHERE close < open) AS decliners, sum(volume)::bigint AS volume,
                      sum(amount) AS amount, max(ts) AS ts
               FROM (SELECT DISTINCT ON (symbol) * FROM
                     (SELECT *, true AS is_hot FROM ({_NEWEST_BARS.format("hot.market_bars")}) hot UNION ALL
                      SELECT *, false FROM unnest($5::text[], $6::timestamptz[], $7::text[], $8::numeric[],
                                                  $9::numeric[], $10::bigint[], $11::numeric[])) bars
                     ORDER BY symbol, ts DESC, source COLLATE "C" DESC, is_hot DESC) newest"""
"""SQL that summarizes a market from each symbol's newest price bar.

The array parameters contain the bars that have left the hot tier.
"""


class CacheLoaders:
    """Loads the value of a cache key from the databases after a miss.

    Bound to one event loop. `postgres` is the pair of hot and warm databases.
    """

    def __init__(
        self,
        directory: DatasetDirectory,
        postgres: tuple[AsyncPostgres, AsyncPostgres],
        documents: AsyncMongoDatabase,
        reader: RangeReader,
        seconds: float,
        note_volatility: Callable[[str, float], None],
    ) -> None:
        self._directory = directory
        (self._hot, self._warm) = postgres
        self._documents = documents
        self._reader = reader
        self._seconds = seconds
        self._absent: dict[str, int] = {}
        self._note_volatility = note_volatility
        self._loaders: dict[str, Callable[[Key, float], Awaitable[Any]]] = {
            "quote": self._load_quote,
            "price": self._load_price,
            "volume": self._load_volume,
            "ohlcv": self._load_ohlcv,
            "tech": self._load_indicator,
            "summary": self._load_summary,
            "analysis": self._load_analysis,
            "sentiment": self._load_sentiment,
            "news": self._load_news,
            "watchlist": self._load_watchlist,
            "prefs": self._load_prefs,
        }

    async def load(self, key: Key, budget: float | None = None) -> Any:
        """Load a key's value from the database; None if there is no value or the kind has no source.

        Raises:
            TimedOut, StoreUnavailable: the database does not respond.
        """
        if not key.kind.source:
            return None
        return await self._loaders[key.kind.source](key, max(budget or 0.0, self._seconds))

    async def _read(self, request: RangeQuery, seconds: float) -> list[Row]:
        rows: list[Row] = await self._reader.read(request, budget=seconds, lake="direct")
        return rows

    async def _newest_rows(self, name: str, where: Row, limit: int, seconds: float, needed: int = 1) -> list[Row]:
        """Return the newest `limit` matching rows within the period RECENT.

        If there are no such rows, search the whole history for the newest `needed` rows.
        """
        dataset = self._directory.dataset(name)
        now = datetime.now(UTC)
        recent = make_range(name, now - RECENT, LATEST, where, (), True, limit)
        rows: list[Row] = await self._reader.tables.read(dataset, recent, False, seconds, is_hot_table=True)
        if not rows:
            return await self._read(recent, seconds) or await self._search_history(
                replace(recent, begin=EARLIEST, limit=needed), seconds
            )
        oldest = rows[-1][dataset.time_column] if len(rows) == limit else recent.begin
        may_have_moved = hot_until(dataset, self._directory.policies.placement, min(oldest, now)) <= now
        if may_have_moved and await self._directory.locations(name, oldest, LATEST, seconds):
            return await self._read(recent, seconds)
        return rows

    async def _search_history(self, request: RangeQuery, seconds: float, *, is_hot_searched: bool = False) -> list[Row]:
        """Search all tiers for matching rows, remembering empty results.

        After an empty result, the warm and cold tiers are not searched again until one of their time ranges changes.
        `is_hot_searched` means that the caller has already found no match in the whole hot tier.
        """
        dataset = self._directory.dataset(request.dataset)
        absent_hash = self._absent.pop(request.digest, None)
        is_absent = absent_hash is not None and (
            is_hot_searched or not await self._reader.tables.may_have_hot_rows(dataset, request, seconds)
        )
        units_hash = hash(tuple(await self._directory.locations(dataset.name, EARLIEST, LATEST, seconds)))
        rows = [] if is_absent and absent_hash == units_hash else await self._read(request, seconds)
        if not rows:
            self._absent[request.digest] = units_hash
            if len(self._absent) > ABSENT_MAX:
                del self._absent[next(iter(self._absent))]
        return rows

    async def _newest_bars(self, key: Key, needed: int, seconds: float) -> list[Row]:
        """Return a symbol's newest bars, and record their volatility for the choice of TTLs."""
        rows = await self._newest_rows("market_bars", {"symbol": key.part("symbol")}, BARS, seconds, needed)
        closes = [float(row["close"]) for row in reversed(rows) if row["close"] is not None]
        volatility = realised_volatility(closes, MINUTES_A_YEAR) if rows and rows[0]["timeframe"] == "1m" else None
        if volatility is not None:
            self._note_volatility(key.part("symbol"), volatility)
        return rows

    async def _load_quote(self, key: Key, seconds: float) -> dict[str, Any] | None:
        where = {name: key.part(name) for name in ("symbol", "market") if key.part(name)}
        rows = await self._newest_rows("market_bars", where, 1, seconds)
        return rows[0] if rows else None

    async def _load_price(self, key: Key, seconds: float) -> dict[str, Any] | None:
        rows = await self._newest_bars(key, 1, seconds)
        if not rows:
            return None
        return {"price": rows[0]["close"], "ts": rows[0]["ts"], "market": rows[0]["market"]}

    async def _load_volume(self, key: Key, seconds: float) -> dict[str, Any] | None:
        rows = await self._newest_bars(key, BARS, seconds)
        if not rows:
            return None
        earlier_volumes = [int(row["volume"]) for row in rows[1:] if row["volume"] is not None]
        mean = fmean(earlier_volumes) if earlier_volumes else 0.0
        volume = rows[0]["volume"]
        ratio = float(volume) / mean if mean and volume is not None else None
        return {"volume": volume, "mean": mean, "ratio": ratio, "ts": rows[0]["ts"]}

    async def _load_ohlcv(self, key: Key, seconds: float) -> dict[str, Any] | None:
        """Return the bars of one exchange day, from any tier."""
        rows = await self._symbol_rows("market_bars", *day_bounds(key), key, seconds)
        return {"columns": list(rows[0]), "rows": [list(row.values()) for row in rows]} if rows else None

    async def _symbol_rows(
        self, dataset: str, begin: datetime, end: datetime, key: Key, seconds: float, limit: int = 0
    ) -> list[Row]:
        return await self._read(
            make_range(dataset, begin, end, {"symbol": key.part("symbol")}, (), False, limit), seconds
        )

    async def _load_indicator(self, key: Key, seconds: float) -> dict[str, Any] | None:
        where = {"symbol": key.part("symbol"), "indicator": key.part("indicator")}
        rows = await self._newest_rows("technical_indicators", where, 1, seconds)
        return {name: rows[0][name] for name in ("ts", "timeframe", "value", "params")} if rows else None

    async def _load_summary(self, key: Key, seconds: float) -> dict[str, Any] | None:
        where = {"market": key.part("market"), "timeframe": key.part("timeframe")}
        since = datetime.now(UTC) - RECENT
        units = await self._directory.locations("market_bars", since, LATEST, seconds)
        moved_bars: list[Any] = []
        # The view of a separate warm database cannot see a migration of the table.
        if any(unit.tier is Tier.COLD or self._warm is not self._hot for unit in units):
            moved_bars = await self._read(
                make_range("market_bars", since, units[-1].end, where, _SUMMED, False, 0), seconds
            )
        elif units:
            statement = _NEWEST_BARS.format("live.market_bars")
            moved_bars = await self._warm.fetch(statement, *where.values(), since, units[-1].end, seconds=seconds)
        arrays = []
        for name in _SUMMED:
            arrays.append([bar[name] for bar in moved_bars])
        rows = await self._hot.fetch(_SUMMARY, *where.values(), since, LATEST, *arrays, seconds=seconds)
        return dict(rows[0]) if rows and rows[0]["symbols"] else None

    async def _load_analysis(self, key: Key, seconds: float) -> dict[str, Any] | None:
        name = "analysis_sessions"
        where = {"session_id": key.part("session_id"), "symbol": key.part("symbol")}
        order = [(time_field(self._directory.dataset(name)).name, -1), ("_id", -1)]
        collection = self._directory.dataset(name).hot_collection
        sessions = await self._documents.find(collection, where, seconds=seconds, sort=order, limit=1)
        sessions = sessions or await self._search_history(
            make_range(name, EARLIEST, LATEST, where, (), True, 1), seconds, is_hot_searched=True
        )
        return sessions[0] if sessions else None

    async def _load_sentiment(self, key: Key, seconds: float) -> dict[str, Any] | None:
        span = SENTIMENT_SPANS.get(key.part("timeframe"))
        if span is None:
            hint = f"Use one of these timeframes: {', '.join(SENTIMENT_SPANS)}."
            raise errors.PermanentError("read", key.text, "there is no such timeframe", hint)
        end = datetime.now(UTC)
        rows = await self._symbol_rows("social_sentiment", end - span, end, key, seconds)
        if not rows:
            return None
        weights = [float(row.get("post_count") or 1) for row in rows]
        mean = sum(float(row.get("score") or 0.0) * w for row, w in zip(rows, weights, strict=True)) / sum(weights)
        return {"score": mean, "posts": int(sum(weights)), "until": end}

    async def _load_news(self, key: Key, seconds: float) -> list[dict[str, Any]] | None:
        return await self._symbol_rows("news", *day_bounds(key), key, seconds, NEWS_MAX) or None

    async def _load_watchlist(self, key: Key, seconds: float) -> list[Any] | None:
        settings = await self._load_prefs(key, seconds)
        watchlist = settings.get("watchlist") if settings else None
        return list(watchlist) if isinstance(watchlist, list) else None

    async def _load_prefs(self, key: Key, seconds: float) -> dict[str, Any] | None:
        self._directory.dataset("user_configurations")  # raises if the policy lacks it
        rows = await self._hot.fetch(
            "SELECT settings FROM hot.user_configurations WHERE user_id = $1", key.part("user_id"),
            seconds=seconds, subject="user_configurations",
        )  # fmt: skip
        return dict(rows[0][0]) if rows else None


def day_bounds(key: Key) -> tuple[datetime, datetime]:
    """Return the start and end of a key's date at its exchange. Raises PermanentError for an invalid date."""
    try:
        midnight = datetime.fromisoformat(key.part("date"))
    except ValueError:
        raise errors.PermanentError(
            "read", key.text, "the key contains an invalid date", "Write the date as 2024-06-19."
        ) from None
    zone = ZONES.get(market_of(key), UTC)
    begin = midnight.replace(hour=0, minute=0, second=0, microsecond=0, tzinfo=zone)
    end = (midnight + timedelta(days=1)).replace(hour=0, minute=0, second=0, microsecond=0, tzinfo=zone)
    return begin.astimezone(UTC), end.astimezone(UTC)

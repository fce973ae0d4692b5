"""Who is interested in what: symbols by heat, watchlists, positions and alerts; users by what they did lately.

Does not: decide what follows from it (access/plan/warming.py).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from tiering import errors
from tiering.access.plan.keys import PRICE, market_of
from tiering.access.plan.warming import Interest, popular_symbols
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.watch import HEATED
from tiering.stores.redis.heat import HeatCounters

ASKED_MAX = 10_000
"""Of each source the most wanted; a market's own are picked from these."""

EXAMPLES = 5
"""Symbols that are looked at to learn which indicators and timeframes there are."""

DATASETS = ("market_bars", "technical_indicators", "news", "social_sentiment")
TIMEFRAME = "1m"
RECENT = timedelta(days=7)
SECONDS = 30.0

_WATCHERS = """SELECT one #>> '{}', count(*) FROM hot.user_configurations,
               jsonb_array_elements(CASE jsonb_typeof(settings -> 'watchlist') WHEN 'array'
                                    THEN settings -> 'watchlist' ELSE '[]' END) one
               WHERE jsonb_typeof(one) = 'string' GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT $1"""
_HOLDERS = """SELECT symbol, count(*) FROM (SELECT user_id, symbol FROM hot.positions WHERE quantity <> 0 UNION
                                            SELECT user_id, symbol FROM hot.alert_triggers WHERE is_active) wanted
              GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT $1"""
_USERS = """SELECT user_id, count(*) / 7.0 FROM hot.user_activity WHERE ts >= $2 AND ts < $2 + interval '7 days'
            GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT $1"""
_MARKETS = """SELECT one, market FROM unnest($1::text[]) one, LATERAL
              (SELECT market FROM hot.market_bars WHERE symbol = one AND ts >= $2 LIMIT 1) bar"""
_INDICATORS = "SELECT DISTINCT indicator FROM hot.technical_indicators WHERE symbol = ANY($1) AND ts >= $2 ORDER BY 1"
_TIMEFRAMES = "SELECT DISTINCT timeframe FROM hot.market_bars WHERE symbol = ANY($1) AND ts >= $2 ORDER BY 1"


async def find_interest(
    hot: AsyncPostgres, heat: HeatCounters, market: str, now: datetime, *, with_users: bool
) -> tuple[Interest, str]:
    """Find out who is interested in what of one market; and say what is not known, if anything.

    `with_users`: ask also who was active, the largest table of all that is asked here.

    Raises:
        StoreUnavailable: PostgreSQL does not answer.
        NotFound: its tables are not there.
    """
    since = now - RECENT

    async def ask(statement: str, *values: Any) -> list[Any]:
        return await hot.fetch(statement, *values, seconds=SECONDS, subject="interest")

    reads, note = await asyncio.to_thread(_read_heat, heat, now)
    watchers, holders = await asyncio.gather(ask(_WATCHERS, ASKED_MAX), ask(_HOLDERS, ASKED_MAX))
    users = await ask(_USERS, ASKED_MAX, since) if with_users else []
    counted: list[Mapping[str, Any]] = [reads, dict(watchers), dict(holders)]
    # A symbol is of the market in which it trades; one that does not trade lately, of the one it looks like.
    markets = dict(await ask(_MARKETS, list(set().union(*counted)), since))
    by_source = [
        {s: n for s, n in each.items() if markets.get(s, market_of(PRICE.key(s))) == market} for each in counted
    ]
    interest = Interest(by_source[0], by_source[1], by_source[2], {user: float(actions) for user, actions in users})
    examples = [symbol for symbol, _, _ in popular_symbols(interest)[:EXAMPLES]]
    indicators, timeframes = await asyncio.gather(ask(_INDICATORS, examples, since), ask(_TIMEFRAMES, examples, since))
    words = tuple(row[0] for row in indicators), tuple(row[0] for row in timeframes) or (TIMEFRAME,)
    return replace(interest, indicators=words[0], timeframes=words[1]), note


def _read_heat(heat: HeatCounters, now: datetime) -> tuple[dict[str, float], str]:
    """Add up a symbol's accesses over the datasets; without heat the rest is enough."""
    reads: dict[str, float] = defaultdict(float)
    try:
        for dataset in (HEATED, *DATASETS):
            for symbol, rate in heat.read(dataset, now).symbols.items():
                reads[symbol] += rate
    except errors.TieringError as exc:
        return reads, f"heat is not known: {exc.cause}"
    return reads, "" if reads else "nobody's reads were counted lately: watchlists, positions and alerts decide"

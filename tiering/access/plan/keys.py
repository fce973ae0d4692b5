"""Define the kinds of Redis cache keys, such as quotes and sessions, and the TTL of each kind.

Each kind builds its own keys. For example, `QUOTE.key("600519", "CN")` is `quote:600519:CN`. Parts are escaped, so a
symbol or user ID cannot produce another key or inject a hash tag. Users are divided into numbered groups (sessions.py).
A user's keys have the group's number as their hash tag, as in `session:{007}:u-4711`, and therefore share one Redis
Cluster slot.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, lru_cache
from typing import Final
from urllib.parse import unquote

from tiering.access.plan.key_text import escape_part
from tiering.access.plan.sessions import user_key
from tiering.errors import PermanentError

_MINUTE = 60
_HOUR = 3600
_DAY = 86400


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of cache key, such as quotes or sessions: its pattern and the rules for its TTL.

    Attributes:
        name: The kind's unique name, which is also its label in metrics.
        pattern: The key's text, with its parts in braces, in the order in which `key` takes them.
        seconds: The maximum TTL.
        by_session, by_volatility: Whether trading hours, or the symbol's volatility, shorten the TTL (freshness.py).
        stale_seconds: How long an expired entry may still be served while it is refreshed.
        missing_seconds: How long the absence of a value is cached.
        source: The name of the loader that handles a miss (read/sources.py). It is empty if the caller supplies one.
        by_user: Whether the key's only part is a user ID. Such a key has a hash tag that depends on the user.
        is_sole: Whether Redis holds the only copy of the value, as for a session (read/sessions.py).
    """

    name: str
    pattern: str
    seconds: int
    by_session: bool = False
    by_volatility: bool = False
    stale_seconds: int = 0
    missing_seconds: int = 5
    source: str = ""
    by_user: bool = False
    is_sole: bool = False

    @property
    def parts(self) -> tuple[str, ...]:
        """The names of its parts, in order."""
        return _part_names(self.pattern)

    def __hash__(self) -> int:
        return hash(self.name)  # hashing every field would cost more than building a key

    def key(self, *parts: str) -> Key:
        """Build a key from its parts.

        Raises:
            PermanentError: the number of parts is wrong, or one is empty or not text.
        """
        try:
            return _make_key(self, parts)
        except TypeError:  # also from the lookup of an unhashable part
            raise PermanentError(
                "make key", self.pattern, "a part of the key is not text", "Convert each part with `str`."
            ) from None


@dataclass(frozen=True, slots=True)
class Key:
    """A cache key: its kind, its unescaped parts, and its text in Redis."""

    kind: Kind
    parts: tuple[str, ...]
    text: str

    def part(self, name: str) -> str:
        """Return a part by name, or an empty string if the kind has no such part."""
        names = self.kind.parts
        return self.parts[names.index(name)] if name in names else ""

    def __str__(self) -> str:
        return self.text

    def __hash__(self) -> int:
        return hash(self.text)


@cache
def _part_names(pattern: str) -> tuple[str, ...]:
    return tuple(re.findall(r"{(\w+)}", pattern))


@lru_cache(maxsize=65536)
def _make_key(kind: Kind, parts: tuple[str, ...]) -> Key:
    names = kind.parts
    if not all(isinstance(part, str) for part in parts):
        raise TypeError("a part is not text")
    if len(parts) != len(names) or not all(parts):
        raise PermanentError(
            "make key", kind.pattern, f"the key needs {', '.join(names)}, and no part may be empty", "Pass every part."
        )
    if kind.by_user:
        return Key(kind, parts, user_key(kind.name, parts[0]))
    text = kind.pattern
    for name, part in zip(names, parts, strict=True):
        text = text.replace("{" + name + "}", escape_part(part), 1)
    return Key(kind, parts, text)


QUOTE: Final = Kind(
    "quote", "quote:{symbol}:{market}", 60, by_session=True, by_volatility=True, stale_seconds=60, source="quote"
)
PRICE: Final = Kind(
    "price", "price:{symbol}:latest", 300, by_session=True, by_volatility=True, stale_seconds=300, source="price"
)
VOLUME: Final = Kind(
    "volume", "volume:{symbol}:spike", 600, by_session=True, by_volatility=True, stale_seconds=300, source="volume"
)
OHLCV: Final = Kind("ohlcv", "ohlcv:{symbol}:{date}", _DAY, by_session=True, source="ohlcv")
TECH: Final = Kind("tech", "tech:{symbol}:{indicator}", _HOUR, by_session=True, stale_seconds=300, source="tech")
SUMMARY: Final = Kind(
    "summary", "summary:{market}:{timeframe}", 30 * _MINUTE, by_session=True, stale_seconds=300, source="summary"
)
ANALYSIS: Final = Kind("analysis", "analysis:{symbol}:{session_id}", 2 * _HOUR, source="analysis")
SENTIMENT: Final = Kind(
    "sentiment", "sentiment:{symbol}:{timeframe}", 30 * _MINUTE, stale_seconds=300, source="sentiment"
)
SENTIMENT_SPANS: Final = {
    "1h": timedelta(hours=1), "4h": timedelta(hours=4), "1d": timedelta(days=1), "7d": timedelta(days=7),
}  # fmt: skip
NEWS: Final = Kind("news", "news:{symbol}:{date}", _HOUR, stale_seconds=300, source="news")
SESSION: Final = Kind("session", "session:{user_id}", _DAY, missing_seconds=0, by_user=True, is_sole=True)
WATCHLIST: Final = Kind("watchlist", "watchlist:{user_id}", _HOUR, source="watchlist", by_user=True)
PREFS: Final = Kind("prefs", "prefs:{user_id}", _DAY, source="prefs", by_user=True)

# General-purpose kinds. The caller names the dataset or model, and the query.
LATEST: Final = Kind("latest", "latest:{dataset}:{name}", _HOUR, by_session=True, stale_seconds=300)
SIGNALS: Final = Kind("signals", "signals:{dataset}:{name}", 4 * _HOUR)
INFERENCE: Final = Kind("inference", "inference:{model}:{name}", 30 * _MINUTE)

# A row by primary key. `real_time` writes keep it current (write/through.py), so it is never served stale.
ROW: Final = Kind("row", "row:{dataset}:{name}", _HOUR)

# A random text that every write to a collection invalidates (read/versioned_keys.py). ACL rules for `row:*` cover it.
VERSION: Final = Kind("version", "row:{dataset}", _DAY)

# A user's pseudonym in the read log (read/read_log.py). Its TTL limits how long reads can be linked to the user.
READER: Final = Kind("reader", "reader:{user_id}", 60 * _DAY, missing_seconds=0, by_user=True)

KINDS: Final = (
    QUOTE, PRICE, VOLUME, OHLCV, TECH, SUMMARY, ANALYSIS, SENTIMENT, NEWS, SESSION, WATCHLIST, PREFS,
    LATEST, SIGNALS, INFERENCE, ROW,
)  # fmt: skip

SHARED_KINDS: Final = frozenset({"quote", "price", "volume", "ohlcv", "tech", "summary", "sentiment", "news"})
"""The kinds of cache keys that do not identify a person or a session. Only reads of these kinds are logged."""

MARKET_SUFFIXES: Final = {"SH": "CN", "SZ": "CN", "BJ": "CN", "SS": "CN", "HK": "HK"}


def market_of(key: Key) -> str:
    """Return a key's market: its `market` part, or else a guess from its symbol (`600519.SH`, `00700`, `AAPL`)."""
    if market := key.part("market"):
        return market
    symbol = key.part("symbol")
    suffix = symbol.rpartition(".")[2].upper() if "." in symbol else ""
    if suffix in MARKET_SUFFIXES:
        return MARKET_SUFFIXES[suffix]
    if symbol.isdigit():
        return "CN" if len(symbol) == 6 else "HK"
    return "US" if symbol else ""


_BY_NAME: Final = {kind.name: kind for kind in KINDS}


def parse_key(text: str) -> Key | None:
    """Parse a key from its text in Redis; None if it matches no kind."""
    name, *raw_parts = text.split(":")
    kind = _BY_NAME.get(name)
    if kind is None:
        return None
    values = [unquote(part) for part in raw_parts if not part.startswith("{")]  # skip the hash tag
    words = kind.pattern.split(":")[1:]
    parts = [part for word, part in zip(words, values, strict=False) if word.startswith("{")]
    key = kind.key(*parts) if len(words) == len(values) and all(parts) else None
    return key if key is not None and key.text == text else None

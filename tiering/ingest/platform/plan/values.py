"""Values as TradingAgents-CN stores them, and what they mean: times, codes of shares, numbers.

The platform writes the time of its containers, Shanghai's, as if it were UTC, in some collections and since some
dates; each route says which. Documents come as plain values: an identity has `generation_time` where it is MongoDB's.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal, InvalidOperation
from functools import lru_cache
from hashlib import blake2b
from json import JSONEncoder
from math import isfinite
from typing import Any
from zoneinfo import ZoneInfo

from tiering.ingest.files.plan.names import Unclear, symbol_of

Document = Mapping[str, Any]

SHANGHAI = ZoneInfo("Asia/Shanghai")
CODES = ("symbol", "code", "stock_code", "stock_symbol", "ts_code")
"""Where the platform keeps the code of a share, whichever version wrote it."""

LOCAL = "a time of Shanghai, stored as UTC"
"""How that is counted."""

MARKETS = {"港股": "HK", "美股": "US", "HK": "HK", "US": "US"}
AHEAD_MIN = timedelta(hours=7)
"""What is dated so long after it was written was written in Shanghai's time: that is eight hours ahead."""

_SECRET = re.compile(r"passw|secret|api_?key|private_?key|credential|jwt|(^|_)token$", re.IGNORECASE)

_quoted = JSONEncoder(ensure_ascii=False).encode


class Unusable(ValueError):
    """A document that no rule settles; its text says why."""


@dataclass(frozen=True, slots=True)
class Adopted:
    """What a document becomes.

    Attributes:
        mended: what was wrong with it and is settled, in words that are counted.
    """

    values: dict[str, Any]
    mended: tuple[str, ...] = ()


def code_of(document: Document, market: str = "CN") -> str:
    """Return the code of the share that a document is of: six digits in China. Unusable where it names none."""
    for name in CODES:
        if document.get(name):
            try:
                return _symbol_of(str(document[name]), market)
            except Unclear:
                continue
    raise Unusable("it names no share")


_symbol_of = lru_cache(maxsize=20_000)(symbol_of)


def instant_of(value: Any, *, is_local: bool) -> datetime:
    """Read a time; `is_local`: what says no zone is Shanghai's. Unusable where it is none."""
    if isinstance(value, str):
        try:
            value = datetime.fromisoformat(value.strip())
        except ValueError:
            raise Unusable(f"{value!r} is no time") from None
    if not isinstance(value, datetime):
        raise Unusable(f"{value!r} is no time")
    if value.tzinfo is not None and not is_local:
        return value.astimezone(UTC)
    if value.tzinfo in (None, UTC):
        return value.replace(tzinfo=SHANGHAI if is_local else UTC).astimezone(UTC)
    return value.astimezone(UTC)


def is_ahead(document: Document, value: Any) -> bool:
    """Tell whether a time is later than its document: then it was written in Shanghai's."""
    written = getattr(document.get("_id"), "generation_time", None)
    if written is None or not isinstance(value, datetime):
        return False
    return bool(value.replace(tzinfo=value.tzinfo or UTC) - written > AHEAD_MIN)


def day_of(value: Any) -> date:
    """Read a day, with dashes or without.

    Raises:
        Unusable: it is none; versions before 23 October 2025 stored numbers of rows there.
    """
    return _day_of(str(value or "").strip()[:10])


@lru_cache(maxsize=20_000)
def _day_of(text: str) -> date:
    for form in ("%Y-%m-%d", "%Y%m%d"):
        try:
            if len(text) >= 8:
                return datetime.strptime(text, form).date()  # noqa: DTZ007 (a day, of whatever zone)
        except ValueError:
            continue
    raise Unusable(f"{text!r} is no day")


def midnight(day: date) -> datetime:
    """Return the instant by which a day's bar is known: its date at 00:00 UTC, whatever the exchange's hours."""
    return datetime(day.year, day.month, day.day, tzinfo=UTC)


def number_of(value: Any) -> Decimal | None:
    """Read a number, every digit as written; None for what is none, or not finite."""
    if value is None or value == "" or isinstance(value, bool) or (isinstance(value, float) and not isfinite(value)):
        return None
    try:
        found = Decimal(repr(value) if isinstance(value, float) else str(value))
    except InvalidOperation:
        return None
    return found if found.is_finite() else None


def plain(value: Any) -> Any:
    """Write a value as JSON has it: identities and times as text, what is no number as null."""
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [plain(item) for item in value]
    if isinstance(value, datetime):
        return instant_of(value, is_local=False).isoformat().replace("+00:00", "Z")
    if isinstance(value, str):
        return value.replace("\0", "\ufffd")  # PostgreSQL stores none
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, float):
        return value if isfinite(value) else None
    return value.hex() if isinstance(value, bytes) else str(value)


def without_secrets(value: Any) -> Any:
    """Leave out passwords, keys and tokens, however deep: nobody needs them in a history."""
    if isinstance(value, Mapping):
        return {name: without_secrets(item) for name, item in value.items() if not _is_secret(str(name))}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [without_secrets(item) for item in value]
    return value


@lru_cache(maxsize=10_000)
def _is_secret(name: str) -> bool:
    return _SECRET.search(name) is not None


def event_id_of(document: Document) -> str:
    """Make a UUID of a document's `_id`: the same one each time."""
    text = f"tradingagents/{document['_id']}"
    digits = blake2b(text.encode("utf-8", "replace"), digest_size=16).hexdigest()
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def jsonb_text(value: Any) -> str:
    """Write a plain value as PostgreSQL writes a jsonb: shorter names first, numbers without exponents."""
    if isinstance(value, Mapping):
        names = sorted(value, key=lambda name: (len(name.encode("utf-8", "replace")), name))
        return "{" + ", ".join(f"{_quoted(name)}: {jsonb_text(value[name])}" for name in names) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(jsonb_text, value)) + "]"
    if isinstance(value, float):
        return f"{Decimal(repr(value)) if value else Decimal('0.0'):f}"
    return _quoted(value)


def market_of(document: Document) -> str:
    """Return the market of the share that an analysis is of."""
    return MARKETS.get(str(document.get("market_type") or document.get("market")), "CN")

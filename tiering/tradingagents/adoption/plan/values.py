"""Parse the timestamps, stock codes and numbers in TradingAgents-CN documents.

In some collections and versions, TradingAgents-CN stores Shanghai time as if it were UTC. Each converter decides
whether that applies. Documents are plain Python values, and an ObjectId is recognised by its attribute
`generation_time`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal, InvalidOperation
from functools import lru_cache
from hashlib import blake2b
from json import JSONEncoder
from math import isfinite
from typing import Any
from zoneinfo import ZoneInfo

from tiering.ingest.files.plan import ParseError, symbol_of
from tiering.tradingagents.originals.plan import is_secret_name

Document = Mapping[str, Any]

SHANGHAI = ZoneInfo("Asia/Shanghai")
CODES = ("symbol", "code", "stock_code", "stock_symbol", "ts_code")
"""The fields in which different versions of TradingAgents-CN store the stock code."""

TIMES = frozenset(
    (
        *("created_at", "updated_at", "started_at", "completed_at", "finished_at", "saved_at", "added_at"),
        *("publish_time", "scheduled_time", "timestamp", "last_login", "last_sync", "_created_at", "original_utc_time"),
    )
)
"""The fields that are timestamps in the TradingAgents-CN database, but strings in its JSON exports."""


LOCAL = "Shanghai time stored as UTC"
"""The label under which the migration report counts timestamps that were corrected from Shanghai time to UTC."""

MARKETS = {"港股": "HK", "美股": "US", "A股": "CN", "CN": "CN", "HK": "HK", "US": "US"}
CURRENCIES = {"CN": "CNY", "HK": "HKD", "US": "USD"}
AHEAD_MIN = timedelta(hours=7)
"""If a timestamp is this much later than its document's creation, it is assumed to be in Shanghai time (UTC+8)."""

_HONG_KONG = re.compile(r"\d{4,5}|\d{1,5}\.hk|hk\.?\d{1,5}", re.IGNORECASE)
_SHENZHEN_UNPADDED = re.compile(r"[1-3]\d{3}")
_BOOKKEEPING = frozenset(("_id", "full_symbol", "version"))

_quoted = JSONEncoder(ensure_ascii=False).encode


class Unusable(ValueError):
    """A document cannot be converted. The message is the reason, optionally followed by `: ` and the bad value."""


@dataclass(frozen=True, slots=True)
class ConvertedDocument:
    """The result of converting a TradingAgents-CN document.

    `values` is the new row, `mended` names the defects that were repaired, and `omitted` names the dropped fields.
    """

    values: dict[str, Any]
    mended: tuple[str, ...] = ()
    omitted: tuple[str, ...] = ()


def omitted_fields(document: Document, used: frozenset[str]) -> tuple[str, ...]:
    """List the fields of a document that its conversion has not used."""
    return tuple(sorted(document.keys() - used - _BOOKKEEPING))


def code_of(document: Document, market: str = "") -> str:
    """Return a document's stock code, which has six digits in China. Raises Unusable if there is none."""
    for name in CODES:
        if document.get(name):
            try:
                return _symbol_of(str(document[name]), market or market_of(document))
            except ParseError:
                continue
    raise Unusable("document without a stock code")


_symbol_of = lru_cache(maxsize=20_000)(symbol_of)


def instant_of(value: Any, *, is_local: bool) -> datetime:
    """Parse a timestamp, or raise Unusable. With `is_local`, a naive or UTC value is taken as Shanghai time."""
    if isinstance(value, str):
        with suppress(ValueError):
            value = datetime.fromisoformat(value.strip())
    if not isinstance(value, datetime):
        raise Unusable(f"invalid timestamp: {value!r}")
    if value.tzinfo in (None, UTC):
        return value.replace(tzinfo=SHANGHAI if is_local else UTC).astimezone(UTC)
    return value.astimezone(UTC)


def written_at(document: Document) -> datetime | None:
    """Return when TradingAgents-CN last saved a price bar, article or post, in UTC, or None if that is unknown."""
    at = document.get("updated_at") or document.get("created_at")
    if isinstance(at, datetime) and at.tzinfo:
        return at
    try:
        return instant_of(at, is_local=False)
    except Unusable:
        return None


def is_ahead_of_creation(document: Document, value: Any) -> bool:
    """Return whether a timestamp is so far ahead of its document's creation that it must be in Shanghai time."""
    created_at = getattr(document.get("_id"), "generation_time", None)
    if created_at is None or not isinstance(value, datetime):
        return False
    return bool(value.replace(tzinfo=value.tzinfo or UTC) - created_at > AHEAD_MIN)


def day_of(value: Any) -> date:
    """Parse a date, with or without dashes.

    Raises:
        Unusable: it is invalid. Versions before 23 October 2025 stored row numbers in the date field.
    """
    return _day_of(str(value or "").strip()[:10])


@lru_cache(maxsize=20_000)
def _day_of(text: str) -> date:
    for form in ("%Y-%m-%d", "%Y%m%d"):
        try:
            if len(text) >= 8:
                return datetime.strptime(text, form).date()  # noqa: DTZ007 (a date has no time zone)
        except ValueError:
            continue
    raise Unusable(f"invalid date: {text!r}")


def midnight(day: date) -> datetime:
    """Return the timestamp of a daily bar: 00:00 UTC of its date, regardless of the exchange's hours."""
    return datetime(day.year, day.month, day.day, tzinfo=UTC)


def number_of(value: Any) -> Decimal | None:
    """Parse a number without losing digits. Return None if it is missing, invalid or not finite."""
    if value is None or value == "" or isinstance(value, bool) or (isinstance(value, float) and not isfinite(value)):
        return None
    try:
        number = Decimal(repr(value) if isinstance(value, float) else str(value))
    except InvalidOperation:
        return None
    return number if number.is_finite() else None


def to_json_value(value: Any) -> Any:
    """Convert a value to JSON types: ObjectIds and timestamps become strings, NaN and infinity become null."""
    if isinstance(value, Mapping):
        return {str(key): to_json_value(item) for key, item in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [to_json_value(item) for item in value]
    if isinstance(value, datetime):
        return instant_of(value, is_local=False).isoformat().replace("+00:00", "Z")
    if isinstance(value, str):
        return value.replace("\0", "\ufffd")  # PostgreSQL cannot store NUL
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, float):
        return value if isfinite(value) else None
    return value.hex() if isinstance(value, bytes) else str(value)


def fields_except(document: Document, *names: str) -> dict[str, Any]:
    """Copy a document without its `_id` and the named fields."""
    return {key: value for key, value in document.items() if key != "_id" and key not in names}


def without_secrets(value: Any) -> Any:
    """Remove passwords, keys and tokens at any depth."""
    if isinstance(value, Mapping):
        return {name: without_secrets(item) for name, item in value.items() if not is_secret_name(str(name))}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [without_secrets(item) for item in value]
    return value


def event_id_of(document: Document) -> str:
    """Derive a deterministic UUID from a document's `_id`."""
    text = f"tradingagents/{document['_id']}"
    digits = blake2b(text.encode("utf-8", "replace"), digest_size=16).hexdigest()
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def jsonb_text(value: Any) -> str:
    """Serialise a value as PostgreSQL prints jsonb: shorter keys first, numbers without exponents."""
    if isinstance(value, Mapping):
        names = sorted(value, key=lambda name: (len(name.encode("utf-8", "replace")), name))
        return "{" + ", ".join(f"{_quoted(name)}: {jsonb_text(value[name])}" for name in names) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(jsonb_text, value)) + "]"
    if isinstance(value, float):
        return f"{Decimal(repr(value)) if value else Decimal('0.0'):f}"
    return _quoted(value)


def market_of(document: Document) -> str:
    """Return the market that a document refers to: CN, HK or US.

    The label CN is only the platform's default, so a Hong Kong stock code overrides it.
    """
    market = MARKETS.get(str(document.get("market_type") or document.get("market")))
    if market and market != "CN":
        return market
    code = next(filter(None, map(document.get, CODES)), None)
    if not isinstance(code, str) or not _HONG_KONG.fullmatch(code.strip()):
        return "CN"
    return "CN" if market and _SHENZHEN_UNPADDED.fullmatch(code) else "HK"


def parse_export_times(collection: str, document: Mapping[str, Any]) -> dict[str, Any]:
    """Parse the timestamps of an exported document, except those that the database also stores as strings."""
    if collection.startswith("paper_"):
        return dict(document)
    parsed: dict[str, Any] = _parse_times(document)
    if collection == "token_usage" and "timestamp" in document:
        parsed["timestamp"] = document["timestamp"]
    return parsed


def _parse_times(value: Any, *, is_time: bool = False) -> Any:
    if isinstance(value, Mapping):
        return {name: _parse_times(item, is_time=name in TIMES) for name, item in value.items()}
    if isinstance(value, list):
        return [_parse_times(item) for item in value]
    if is_time and isinstance(value, str) and len(value) >= len("2025-12-05T01:30:00"):
        with suppress(ValueError):
            at = datetime.fromisoformat(value)
            return at if at.tzinfo else at.replace(tzinfo=UTC)
    return value

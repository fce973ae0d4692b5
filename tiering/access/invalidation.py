"""Work out which Redis cache keys become outdated when the client writes a row."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from tiering.access.plan import keys
from tiering.access.plan.calendars import local_date
from tiering.access.plan.keys import Key, market_of
from tiering.access.plan.row_keys import RowKeys, format_key_part
from tiering.model import Dataset
from tiering.model.document_time import instant_of, time_field
from tiering.stores.postgres.copy_text import decode_columns

Row = Mapping[str, Any]

KEY_INPUTS = ("symbol", "market", "timeframe", "ts", "indicator", "user_id", "publish_time", "session_id")
"""The columns of a written row that determine which other cache keys it invalidates (see `affected_keys`)."""

LISTED_DOCUMENTS = ("news", "analysis_sessions", "social_sentiment")
"""The MongoDB datasets for which `affected_keys` returns cache keys."""

PLAIN_KEY_TYPES = ("text", "varchar", "int2", "int4", "int8", "numeric", "uuid", "date", "timestamp", "timestamptz")
"""The PostgreSQL types whose stored values have only one text form, which simplifies building cache keys.

`RowKeys` handles all types and all forms.
"""

_TIMES = ("ts", "publish_time")
_SOURCE_DATASETS = {
    **dict.fromkeys(("quote", "price", "volume", "ohlcv", "summary"), "market_bars"),
    **dict.fromkeys(("prefs", "watchlist"), "user_configurations"),
    "tech": "technical_indicators",
    "news": "news",
    "analysis": "analysis_sessions",
    "sentiment": "social_sentiment",
}


def source_dataset(key: Key) -> str:
    """Return the name of the dataset whose writes can change a key's value, or "" if there is none."""
    return key.parts[0] if key.kind is keys.ROW else _SOURCE_DATASETS.get(key.kind.source, "")


def row_key(dataset: str, key: Sequence[str], row: Row) -> Key:
    """Return the cache key of a stored row whose key has only the types in PLAIN_KEY_TYPES."""
    return keys.ROW.key(dataset, "|".join(format_key_part(row[name]) for name in key))


def affected_keys(dataset: Dataset, row: Row) -> list[Key]:
    """Return the cache keys that become outdated when a row is written, apart from the row's own key."""
    symbol = str(row.get("symbol") or "")
    if dataset.name in LISTED_DOCUMENTS:
        return [keys.VERSION.key(dataset.name), *(_document_keys(dataset, symbol, row) if symbol else ())]
    if dataset.name == "market_bars" and symbol:
        affected = [keys.PRICE.key(symbol), keys.VOLUME.key(symbol)]
        if row.get("market"):
            affected.append(keys.QUOTE.key(symbol, str(row["market"])))
            if row.get("timeframe"):
                affected.append(keys.SUMMARY.key(str(row["market"]), str(row["timeframe"])))
        return affected + _keys_for_day(keys.OHLCV, symbol, row.get("ts"))
    if dataset.name == "technical_indicators" and symbol and row.get("indicator"):
        return [keys.TECH.key(symbol, str(row["indicator"]))]
    if dataset.name == "user_configurations" and row.get("user_id"):
        return [keys.PREFS.key(str(row["user_id"])), keys.WATCHLIST.key(str(row["user_id"]))]
    return []


def _document_keys(dataset: Dataset, symbol: str, document: Row) -> list[Key]:
    if dataset.name == "news":
        return _keys_for_day(keys.NEWS, symbol, instant_of(dataset, time_field(dataset).value_in(document)))
    if dataset.name == "social_sentiment":
        return [keys.SENTIMENT.key(symbol, timeframe) for timeframe in keys.SENTIMENT_SPANS]
    return [keys.ANALYSIS.key(symbol, str(document["session_id"]))] if document.get("session_id") else []


def _keys_for_day(kind: keys.Kind, symbol: str, at: Any) -> list[Key]:
    if not isinstance(at, datetime):
        return []
    market = market_of(kind.key(symbol, "1970-01-01"))
    try:
        day = local_date(market, at)
    except OverflowError:  # infinity has no trading day
        return []
    return [kind.key(symbol, day.isoformat())]


def affected_key_texts(dataset: Dataset, row_keys: RowKeys, columns: Sequence[str], lines: bytes) -> set[str] | None:
    """Return the cache keys invalidated by rows in COPY text format, or None if the keys cannot be determined."""
    texts = dict(zip(columns, decode_columns(lines), strict=True))
    own_keys = row_keys.written_texts(texts)
    if own_keys is None:
        return None
    affected = set(own_keys)
    # Deduplicate by the deciding columns, truncating times to the hour: every market's day starts on a whole hour.
    names = [name for name in columns if name in KEY_INPUTS]
    key_inputs = [texts[name] for name in names]
    hourly_inputs = [_truncate_to_hours(texts[name]) if name in _TIMES else texts[name] for name in names]
    for values in dict(zip(zip(*hourly_inputs, strict=True), zip(*key_inputs, strict=True), strict=True)).values():
        row: dict[str, Any] = dict(zip(names, values, strict=True))
        row.update((name, _parse_timestamp(row[name])) for name in _TIMES if row.get(name))
        affected.update(cache_key.text for cache_key in affected_keys(dataset, row))
    return affected


def _parse_timestamp(text: str) -> datetime | None:
    try:
        return datetime.fromisoformat(text)
    except ValueError:  # infinity, or a column of that name with another type
        return None


def _truncate_to_hours(timestamps: Sequence[str | None]) -> list[str | None]:
    return [timestamp and timestamp[:13] for timestamp in timestamps]

"""Find the cache keys whose values a row changes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

from tiering.access.plan import keys
from tiering.access.plan.calendars import ZONES
from tiering.access.plan.key_text import escaped_all
from tiering.access.plan.keys import Key, market_of
from tiering.model import Dataset
from tiering.stores.postgres.copy.text import decode_columns

Row = Mapping[str, Any]

DECIDING = ("symbol", "market", "ts", "indicator", "user_id", "publish_time", "session_id")
"""The columns that `touched` looks at."""

_TIMES = ("ts", "publish_time")


def row_key(dataset: str, key: Sequence[str], row: Row) -> Key:
    """The cache key of a row, by the values of its primary key."""
    return keys.ROW.key(dataset, "|".join(_as_text(row[name]) for name in key))


def _as_text(value: Any) -> str:
    """Write a value so that equal values are equal texts, and no text holds the separator."""
    if isinstance(value, datetime):
        return str(value.astimezone(UTC))
    if isinstance(value, Decimal):
        return format(value.normalize(), "f")
    return str(value).replace("\\", "\\\\").replace("|", "\\p")


def touched(dataset: Dataset, row: Row) -> list[Key]:
    """The cache keys whose values a row changes, besides its own.

    Left out are those that may be stale by declaration and sum up many rows (`summary:`, `sentiment:`): each write
    of a bar would fetch them anew.
    """
    symbol = str(row.get("symbol") or "")
    if dataset.name == "market_bars" and symbol:
        affected = [keys.PRICE.key(symbol), keys.VOLUME.key(symbol)]
        if row.get("market"):
            affected.append(keys.QUOTE.key(symbol, str(row["market"])))
        return affected + _dated(keys.OHLCV, symbol, row.get("ts"))
    if dataset.name == "technical_indicators" and symbol and row.get("indicator"):
        return [keys.TECH.key(symbol, str(row["indicator"]))]
    if dataset.name == "user_configurations" and row.get("user_id"):
        return [keys.PREFS.key(str(row["user_id"])), keys.WATCHLIST.key(str(row["user_id"]))]
    if dataset.name == "news" and symbol:
        return _dated(keys.NEWS, symbol, row.get("publish_time"))
    if dataset.name == "analysis_sessions" and symbol and row.get("session_id"):
        return [keys.ANALYSIS.key(symbol, str(row["session_id"]))]
    return []


def _dated(kind: keys.Kind, symbol: str, at: Any) -> list[Key]:
    if not isinstance(at, datetime):
        return []
    market = market_of(kind.key(symbol, "1970-01-01"))
    try:
        day: date = at.astimezone(ZONES.get(market, UTC)).date()
    except OverflowError:  # infinity is no day of an exchange
        return []
    return [kind.key(symbol, day.isoformat())]


def touched_by_lines(
    dataset: Dataset, key: Sequence[str], types: Sequence[str], columns: Sequence[str], lines: bytes
) -> set[str]:
    """The texts of all cache keys whose values rows change; the rows are given as COPY takes them.

    `key` and `types` are those of its primary key.
    """
    texts = dict(zip(columns, decode_columns(lines), strict=True))
    own = [_as_texts(texts[name], pg_type) for name, pg_type in zip(key, types, strict=True)]
    prefix = keys.ROW.key(dataset.name, "x").text[:-1]
    affected = {prefix + text for text in escaped_all(list(map("|".join, zip(*own, strict=True))))}
    # Rows alike in all that decides count once; of a time that is the hour, as every market's day begins with one.
    names = [name for name in columns if name in DECIDING]
    deciding = [texts[name] for name in names]
    rough = [[at and at[:13] for at in texts[name]] if name in _TIMES else texts[name] for name in names]
    for values in dict(zip(zip(*rough, strict=True), zip(*deciding, strict=True), strict=True)).values():
        row: dict[str, Any] = dict(zip(names, values, strict=True))
        row.update((name, _instant(row[name])) for name in _TIMES if row.get(name))
        affected.update(changed.text for changed in touched(dataset, row))
    return affected


def _instant(text: str) -> datetime | None:
    return None if text.endswith("infinity") else datetime.fromisoformat(text)


def _as_texts(values: Sequence[str | None], pg_type: str) -> list[str]:
    """As `_as_text`, of a column as COPY has it."""
    if pg_type.startswith("numeric"):
        return [_as_text(Decimal(value or 0)) for value in values]
    texts = [value or "" for value in values]
    return list(map(_as_text, texts)) if any(sign in "".join(texts) for sign in "\\|") else texts

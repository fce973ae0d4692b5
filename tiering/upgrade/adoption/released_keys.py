"""Recompute the keys that earlier Tiering releases gave to rows converted from TradingAgents-CN.

`tiering adopt rederive` needs these keys to find the rows that were stored under a wrong key.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from tiering.ingest.files.plan import ParseError, symbol_of, timeframe_of
from tiering.tradingagents.adoption.plan.bars import PRICE
from tiering.tradingagents.adoption.plan.values import CODES, MARKETS, Document, Unusable, day_of, midnight, number_of

UPGRADED_AT = datetime(2025, 11, 6, tzinfo=UTC)
"""The date from which earlier Tiering releases assumed that Tushare price bars contain adjusted prices."""

Row = Mapping[str, Any]


def former_bar(document: Document, _converted: Row | None) -> Row:
    """Return the key and closing price that earlier releases stored for a bar.

    Raises Unusable if those releases skipped the bar.
    """
    saved_at = document.get("updated_at") or document.get("created_at")
    vendor = document.get("data_source")
    is_early = vendor == "tushare" and isinstance(saved_at, datetime) and saved_at < UPGRADED_AT
    close = number_of(document.get("close"))
    if not close or vendor == "example":
        raise Unusable("it was never stored")
    return {
        "symbol": _former_symbol(document, "CN"),
        "market": "CN",
        "timeframe": timeframe_of(str(document.get("period") or "daily")),
        "ts": midnight(day_of(document.get("trade_date"))),
        "source": "tushare-unadjusted" if is_early else str(vendor or "unknown"),
        "close": close.quantize(PRICE),
    }


def former_statement(document: Document, converted: Row | None) -> Row:
    """Return a financial statement's row as earlier releases stored it, always assuming the Chinese market."""
    return _with_symbol(converted, _former_symbol(document, "CN"))


def former_position(document: Document, converted: Row | None) -> Row:
    """Return a position's row as earlier releases stored it, with China as the default market."""
    market = MARKETS.get(str(document.get("market_type") or document.get("market")), "CN")
    return _with_symbol(converted, _former_symbol(document, market))


def _with_symbol(converted: Row | None, symbol: str) -> Row:
    if converted is None:
        raise Unusable("it was never stored")
    return {**converted, "symbol": symbol}


def _former_symbol(document: Document, market: str) -> str:
    for code in filter(None, map(document.get, CODES)):
        with suppress(ParseError):
            return symbol_of(str(code), market)
    raise Unusable("document without a stock code")

"""Convert user data: accounts, favourites, and the orders and positions of paper trading.

Several source documents merge into one row per account. Passwords and keys are not migrated.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any

from tiering.tradingagents.adoption.plan.values import (
    CODES,
    CURRENCIES,
    ConvertedDocument,
    Document,
    Unusable,
    code_of,
    event_id_of,
    fields_except,
    instant_of,
    market_of,
    number_of,
    omitted_fields,
    to_json_value,
    without_secrets,
)

Row = dict[str, Any]
Key = tuple[str, ...]

CONFIGURATIONS = "user_configurations"
POSITIONS = "positions"
ACTIVITY = "user_activity"
KEYS = {CONFIGURATIONS: ("user_id",), POSITIONS: ("user_id", "symbol")}
"""The primary key columns of each table that holds users' current data."""

POSITION_FIELDS = frozenset((*CODES, "user_id", "quantity", "avg_cost", "currency", "updated_at"))
QUANTITY = Decimal("0.0001")
PRICE = Decimal("0.00000001")
OLD_FAVOURITES = "favourites stored in the account by an old version"
OLD_CASH = "cash without a currency, assumed to be CNY"


def convert_account(document: Document) -> ConvertedDocument:
    """Convert a TradingAgents-CN user account to a row of `user_configurations`, leaving out passwords and keys."""
    fields = fields_except(document, "favorite_stocks")
    stocks = document.get("favorite_stocks")
    settings = to_json_value(without_secrets(fields)) | (_watchlist_settings(stocks) if stocks else {})
    return ConvertedDocument(
        _settings_row(str(document["_id"]), settings, document), (OLD_FAVOURITES,) if stocks else ()
    )


def convert_favourites(document: Document) -> ConvertedDocument:
    """Convert a user's list of favourite stocks to settings for the user's row in `user_configurations`.

    This list replaces the list that old versions of TradingAgents-CN stored in the user's account.
    """
    return ConvertedDocument(
        _settings_row(_user_id(document), _watchlist_settings(document.get("favorites")), document)
    )


def convert_tag(document: Document) -> ConvertedDocument:
    """Convert one of a user's tags to settings for the user's row in `user_configurations`."""
    fields = (
        dict.fromkeys(("name", "color", "sort_order")) | {"_id": document["_id"]} | fields_except(document, "user_id")
    )
    return ConvertedDocument(
        _settings_row(_user_id(document), {"tags": [to_json_value(without_secrets(fields))]}, document)
    )


def convert_cash(document: Document) -> ConvertedDocument:
    """Convert the balances of a paper trading account."""
    sums = {name: document.get(name) for name in ("cash", "realized_pnl")}
    legacy_names = [name for name, value in sums.items() if not isinstance(value, Mapping)]
    sums |= {name: {"CNY": sums[name] or 0.0, "HKD": 0.0, "USD": 0.0} for name in legacy_names}
    fields = fields_except(document, "user_id")
    settings = {"paper_account": to_json_value(without_secrets(fields | sums))}
    return ConvertedDocument(_settings_row(_user_id(document), settings, document), (OLD_CASH,) if legacy_names else ())


def convert_position(document: Document) -> ConvertedDocument:
    """Convert a position to a row of `positions`."""
    market = market_of(document)
    quantity = number_of(document.get("quantity"))
    price = number_of(document.get("avg_cost"))
    if quantity is None or price is None:
        raise Unusable("position without a quantity or price")
    updated_at = _updated_at(document)
    row = {
        "user_id": _user_id(document),
        "symbol": code_of(document, market),
        "quantity": quantity.quantize(QUANTITY),
        "avg_price": price.quantize(PRICE),
        "currency": str(document.get("currency") or CURRENCIES[market]),
        "opened_at": getattr(document["_id"], "generation_time", updated_at),
        "updated_at": updated_at,
    }
    return ConvertedDocument(row, omitted=omitted_fields(document, POSITION_FIELDS))


def convert_order(document: Document) -> ConvertedDocument:
    """Convert an order to a row of `user_activity`."""
    return _convert_activity(document, "paper_order", document.get("created_at"))


def convert_trade(document: Document) -> ConvertedDocument:
    """Convert a trade to a row of `user_activity`."""
    return _convert_activity(document, "paper_trade", document.get("timestamp"))


def merge_rows(dataset: str, rows: Iterable[Row]) -> dict[Key, Row]:
    """Reduce rows to one per key: settings are merged, and in other tables the latest update wins."""
    by_key: dict[Key, Row] = {}
    for row in rows:
        key = tuple(row[name] for name in KEYS[dataset])
        previous = by_key.get(key)
        if previous is None:
            by_key[key] = row
        elif dataset == CONFIGURATIONS:
            tags = [*previous["settings"].get("tags", ()), *row["settings"].get("tags", ())]
            settings = previous["settings"] | row["settings"] | ({"tags": tags} if tags else {})
            updated_at = max(previous["updated_at"], row["updated_at"])
            by_key[key] = {**previous, "settings": settings, "updated_at": updated_at}
        elif row["updated_at"] >= previous["updated_at"]:
            by_key[key] = row
    return by_key


def overlay_settings(row: Row, existing: Row | None) -> Row:
    """Overlay partial settings on the user's existing row, if there is one."""
    if existing is None:
        return row
    updated_at = max(row["updated_at"], existing["updated_at"])
    return {**row, "settings": existing["settings"] | row["settings"], "updated_at": updated_at}


def close_sold_positions(
    configurations: Mapping[Key, Row], positions: Mapping[Key, Row], existing: Mapping[Key, Row]
) -> dict[Key, Row]:
    """Return the stored stock positions that TradingAgents-CN no longer has, with their quantity set to zero.

    TradingAgents-CN deletes a position when it is sold. A position that was updated in Tiering after the user's last
    trade in TradingAgents-CN is newer, and is left unchanged.
    """
    traded_at = {key: _last_trade_time(row["settings"].get("paper_account")) for key, row in configurations.items()}
    closed_rows = {}
    for key, row in existing.items():
        at = traded_at.get(key[:1])
        if key not in positions and row["quantity"] and at and row["updated_at"] <= at:
            closed_rows[key] = {**row, "quantity": Decimal(0), "updated_at": at}
    return closed_rows


def _last_trade_time(paper: Any) -> datetime | None:
    return instant_of(paper["updated_at"], is_local=False) if paper and paper.get("updated_at") else None


def _convert_activity(document: Document, action: str, at: Any) -> ConvertedDocument:
    row = {
        "user_id": _user_id(document),
        "activity_id": event_id_of(document),
        "ts": instant_of(at, is_local=False),
        "action": action,
        "symbol": code_of(document),
        "details": to_json_value(without_secrets(fields_except(document))),
    }
    return ConvertedDocument(row)


def _settings_row(user: str, settings: Row, document: Document) -> Row:
    return {"user_id": user, "settings": settings, "updated_at": _updated_at(document)}


def _user_id(document: Document) -> str:
    if not document.get("user_id"):
        raise Unusable("document without a user id")
    return str(document["user_id"])


def _updated_at(document: Document) -> datetime:
    """Return the time of a document's last update, or of its creation if it records none."""
    at = document.get("updated_at") or document.get("created_at")
    return instant_of(at or getattr(document["_id"], "generation_time", None), is_local=False)


def _watchlist_settings(favorites: Any) -> Row:
    """Return the user settings `favorites`, with the entries as given, and `watchlist`, with their valid symbols."""
    entries = [entry for entry in favorites or () if isinstance(entry, Mapping)]
    symbols = dict.fromkeys(filter(None, map(_symbol_or_empty, entries)))
    return {"favorites": to_json_value(entries), "watchlist": list(symbols)}


def _symbol_or_empty(entry: Mapping[str, Any]) -> str:
    try:
        return code_of(entry)
    except Unusable:
        return ""

"""Convert user data: accounts, favourites, and the orders and positions of paper trading.

Several source documents merge into one row per account. Passwords and keys are not migrated.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any

from tiering.ingest.platform.plan.values import (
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
    omitted_from,
    plain,
    without_secrets,
)

Row = dict[str, Any]
Key = tuple[str, ...]

CONFIGURATIONS, POSITIONS, ACTIVITY = "user_configurations", "positions", "user_activity"
KEYS = {CONFIGURATIONS: ("user_id",), POSITIONS: ("user_id", "symbol")}
"""State table → its primary key."""

POSITION_FIELDS = frozenset((*CODES, "user_id", "quantity", "avg_cost", "currency", "updated_at"))
QUANTITY, PRICE = Decimal("0.0001"), Decimal("0.00000001")
OLD_FAVOURITES = "favourites stored in the account by an old version"
OLD_CASH = "cash without a currency, assumed to be CNY"


def account(document: Document) -> ConvertedDocument:
    """Convert an account to the base of the user's row in `user_configurations`."""
    own = fields_except(document, "favorite_stocks")
    old = document.get("favorite_stocks")
    settings = plain(without_secrets(own)) | (_listed(old) if old else {})
    return ConvertedDocument(_part(str(document["_id"]), settings, document), (OLD_FAVOURITES,) if old else ())


def favourites(document: Document) -> ConvertedDocument:
    """Convert a watch list. It replaces the one that old versions stored in the account."""
    return ConvertedDocument(_part(_user(document), _listed(document.get("favorites")), document))


def tag(document: Document) -> ConvertedDocument:
    """Convert one of a user's tags."""
    kept = (
        dict.fromkeys(("name", "color", "sort_order")) | {"_id": document["_id"]} | fields_except(document, "user_id")
    )
    return ConvertedDocument(_part(_user(document), {"tags": [plain(without_secrets(kept))]}, document))


def cash(document: Document) -> ConvertedDocument:
    """Convert the balances of a paper trading account."""
    sums = {name: document.get(name) for name in ("cash", "realized_pnl")}
    are_old = [name for name, value in sums.items() if not isinstance(value, Mapping)]
    sums |= {name: {"CNY": sums[name] or 0.0, "HKD": 0.0, "USD": 0.0} for name in are_old}
    rest = fields_except(document, "user_id")
    settings = {"paper_account": plain(without_secrets(rest | sums))}
    return ConvertedDocument(_part(_user(document), settings, document), (OLD_CASH,) if are_old else ())


def position(document: Document) -> ConvertedDocument:
    """Convert a position to a row of `positions`."""
    market = market_of(document)
    quantity, price = number_of(document.get("quantity")), number_of(document.get("avg_cost"))
    if quantity is None or price is None:
        raise Unusable("position without a quantity or price")
    changed = _changed(document)
    row = {
        "user_id": _user(document),
        "symbol": code_of(document, market),
        "quantity": quantity.quantize(QUANTITY),
        "avg_price": price.quantize(PRICE),
        "currency": str(document.get("currency") or CURRENCIES[market]),
        "opened_at": getattr(document["_id"], "generation_time", changed),
        "updated_at": changed,
    }
    return ConvertedDocument(row, omitted=omitted_from(document, POSITION_FIELDS))


def order(document: Document) -> ConvertedDocument:
    """Convert an order to a row of `user_activity`."""
    return _activity(document, "paper_order", document.get("created_at"))


def trade(document: Document) -> ConvertedDocument:
    """Convert a trade to a row of `user_activity`."""
    return _activity(document, "paper_trade", document.get("timestamp"))


def merge_rows(dataset: str, rows: Iterable[Row]) -> dict[Key, Row]:
    """Reduce rows to one per key: settings are merged, and in other tables the latest update wins."""
    found: dict[Key, Row] = {}
    for row in rows:
        key = tuple(row[name] for name in KEYS[dataset])
        before = found.get(key)
        if before is None:
            found[key] = row
        elif dataset == CONFIGURATIONS:
            tags = [*before["settings"].get("tags", ()), *row["settings"].get("tags", ())]
            settings = before["settings"] | row["settings"] | ({"tags": tags} if tags else {})
            changed = max(before["updated_at"], row["updated_at"])
            found[key] = {**before, "settings": settings, "updated_at": changed}
        elif row["updated_at"] >= before["updated_at"]:
            found[key] = row
    return found


def overlay(row: Row, existing: Row | None) -> Row:
    """Overlay partial settings on the user's existing row, if there is one."""
    if existing is None:
        return row
    changed = max(row["updated_at"], existing["updated_at"])
    return {**row, "settings": existing["settings"] | row["settings"], "updated_at": changed}


def close_sold(
    configurations: Mapping[Key, Row], positions: Mapping[Key, Row], existing: Mapping[Key, Row]
) -> dict[Key, Row]:
    """Set the quantity of existing positions to zero if the source lacks them: the platform deletes sold positions.

    A position that was updated here after its owner's last trade on the platform is newer, and is left unchanged.
    """
    traded = {key: _traded(row["settings"].get("paper_account")) for key, row in configurations.items()}
    found = {}
    for key, row in existing.items():
        at = traded.get(key[:1])
        if key not in positions and row["quantity"] and at and row["updated_at"] <= at:
            found[key] = {**row, "quantity": Decimal(0), "updated_at": at}
    return found


def _traded(paper: Any) -> datetime | None:
    return instant_of(paper["updated_at"], is_local=False) if paper and paper.get("updated_at") else None


def _activity(document: Document, action: str, at: Any) -> ConvertedDocument:
    row = {
        "user_id": _user(document),
        "activity_id": event_id_of(document),
        "ts": instant_of(at, is_local=False),
        "action": action,
        "symbol": code_of(document),
        "details": plain(without_secrets(fields_except(document))),
    }
    return ConvertedDocument(row)


def _part(user: str, settings: Row, document: Document) -> Row:
    return {"user_id": user, "settings": settings, "updated_at": _changed(document)}


def _user(document: Document) -> str:
    if not document.get("user_id"):
        raise Unusable("document without a user id")
    return str(document["user_id"])


def _changed(document: Document) -> datetime:
    """Return the time of a document's last update, or of its creation if it records none."""
    at = document.get("updated_at") or document.get("created_at")
    return instant_of(at or getattr(document["_id"], "generation_time", None), is_local=False)


def _listed(found: Any) -> Row:
    """Return the favourites unchanged, plus their valid symbols as the `watchlist` that other features read."""
    entries = [one for one in found or () if isinstance(one, Mapping)]
    symbols = dict.fromkeys(filter(None, map(_symbol, entries)))
    return {"favorites": plain(entries), "watchlist": list(symbols)}


def _symbol(entry: Mapping[str, Any]) -> str:
    try:
        return code_of(entry)
    except Unusable:
        return ""

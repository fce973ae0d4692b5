"""What users of the platform have and did: accounts, favourites, and orders and positions of its simulated trading.

An account is one row here, and several documents there. Passwords and keys stay there.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any

from tiering.ingest.files.plan.names import Unclear, symbol_of
from tiering.ingest.platform.plan.values import (
    MARKETS,
    Adopted,
    Document,
    Unusable,
    code_of,
    event_id_of,
    instant_of,
    market_of,
    number_of,
    plain,
    without_secrets,
)

Row = dict[str, Any]
Key = tuple[str, ...]

CONFIGURATIONS, POSITIONS, ACTIVITY = "user_configurations", "positions", "user_activity"
KEYS = {CONFIGURATIONS: ("user_id",), POSITIONS: ("user_id", "symbol")}
"""State table → what tells its rows apart."""

CURRENCIES = {"CN": "CNY", "HK": "HKD", "US": "USD"}
QUANTITY, PRICE = Decimal("0.0001"), Decimal("0.00000001")
OLD_FAVOURITES = "favourites in the account, where old versions kept them"
OLD_CASH = "cash without a currency, as yuan"


def account(document: Document) -> Adopted:
    """Make the first part of a user's row of `user_configurations`."""
    own = {key: value for key, value in document.items() if key not in ("_id", "favorite_stocks")}
    old = document.get("favorite_stocks")
    settings = plain(without_secrets(own)) | (_listed(old) if old else {})
    return Adopted(_part(str(document["_id"]), settings, document), (OLD_FAVOURITES,) if old else ())


def favourites(document: Document) -> Adopted:
    """Make a user's watch list, in the place of the one that old versions kept."""
    return Adopted(_part(_user(document), _listed(document.get("favorites")), document))


def tag(document: Document) -> Adopted:
    """Make one of a user's tags."""
    kept = {name: document.get(name) for name in ("name", "color", "sort_order")}
    return Adopted(_part(_user(document), {"tags": [plain(kept)]}, document))


def cash(document: Document) -> Adopted:
    """Make what a user has to trade with in the simulation."""
    sums = {name: document.get(name) for name in ("cash", "realized_pnl")}
    are_old = [name for name, value in sums.items() if not isinstance(value, Mapping)]
    sums |= {name: {"CNY": sums[name] or 0.0, "HKD": 0.0, "USD": 0.0} for name in are_old}
    rest = {key: value for key, value in document.items() if key not in ("_id", "user_id")}
    settings = {"paper_account": plain(without_secrets(rest | sums))}
    return Adopted(_part(_user(document), settings, document), (OLD_CASH,) if are_old else ())


def position(document: Document) -> Adopted:
    """Make a row of `positions`."""
    market = market_of(document)
    quantity, price = number_of(document.get("quantity")), number_of(document.get("avg_cost"))
    if quantity is None or price is None:
        raise Unusable("a position without a quantity or a price")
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
    return Adopted(row)


def order(document: Document) -> Adopted:
    """Make a row of `user_activity` of an order."""
    return _activity(document, "paper_order", document.get("created_at"))


def trade(document: Document) -> Adopted:
    """Make a row of `user_activity` of a trade."""
    return _activity(document, "paper_trade", document.get("timestamp"))


def joined(dataset: str, rows: Iterable[Row]) -> dict[Key, Row]:
    """Join the rows of one key: of settings all count, of all else the last changed."""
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


def added_to(row: Row, there: Row | None) -> Row:
    """Put a part of what a user has set over what is there."""
    if there is None:
        return row
    changed = max(row["updated_at"], there["updated_at"])
    return {**row, "settings": there["settings"] | row["settings"], "updated_at": changed}


def closed(configurations: Mapping[Key, Row], positions: Mapping[Key, Row], there: Mapping[Key, Row]) -> dict[Key, Row]:
    """Close positions that are `there` and that the platform has no more: it deletes what was sold.

    One that was changed here after its owner last traded on the platform is newer, and stays.
    """
    traded = {key: _traded(row["settings"].get("paper_account")) for key, row in configurations.items()}
    found = {}
    for key, row in there.items():
        at = traded.get(key[:1])
        if key not in positions and row["quantity"] and at and row["updated_at"] <= at:
            found[key] = {**row, "quantity": Decimal(0), "updated_at": at}
    return found


def _traded(paper: Any) -> datetime | None:
    return instant_of(paper["updated_at"], is_local=False) if paper and paper.get("updated_at") else None


def _activity(document: Document, action: str, at: Any) -> Adopted:
    row = {
        "user_id": _user(document),
        "activity_id": event_id_of(document),
        "ts": instant_of(at, is_local=False),
        "action": action,
        "symbol": code_of(document, market_of(document)),
        "details": plain(without_secrets({key: value for key, value in document.items() if key != "_id"})),
    }
    return Adopted(row)


def _part(user: str, settings: Row, document: Document) -> Row:
    return {"user_id": user, "settings": settings, "updated_at": _changed(document)}


def _user(document: Document) -> str:
    if not document.get("user_id"):
        raise Unusable("it names no user")
    return str(document["user_id"])


def _changed(document: Document) -> datetime:
    """Find when a document was last changed; one without a date was when it was made."""
    at = document.get("updated_at") or document.get("created_at")
    return instant_of(at or getattr(document["_id"], "generation_time", None), is_local=False)


def _listed(found: Any) -> Row:
    """List favourites as they are, and the symbols of which there are any: others read these."""
    entries = [one for one in found or () if isinstance(one, Mapping)]
    symbols = dict.fromkeys(filter(None, map(_symbol, entries)))
    return {"favorites": plain(entries), "watchlist": list(symbols)}


def _symbol(entry: Mapping[str, Any]) -> str:
    market = MARKETS.get(str(entry.get("market")), "CN")
    try:
        return symbol_of(str(entry.get("stock_code") or ""), market) if entry.get("stock_code") else ""
    except Unclear:
        return ""

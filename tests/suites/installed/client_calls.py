"""A program that makes each kind of client call, and prints its result or the extra that it needs as JSON."""

import json
import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal

from tiering import errors
from tiering.access import INFERENCE, QUOTE, SESSION, Budgets, open_sync_access

NOW = datetime(2026, 6, 15, 12, tzinfo=UTC)
WARM, COMPRESSED, COLD, END = (NOW - timedelta(days=days) for days in (10, 100, 1000, -1))


def bar(symbol, at):
    prices = dict.fromkeys(("open", "high", "low", "close", "amount"), Decimal("10.5"))
    return {"symbol": symbol, "market": "US", "timeframe": "1d", "ts": at, "volume": 1, "source": "test", **prices}


def calls(access):
    """Return the calls by name. Each writes rows of its own, so that no result depends on another call."""

    def read(begin, **options):
        return access.read("market_bars", begin, END, where={"symbol": ["S0", "S1"]}, **options)

    def write_bar(mode, at):
        access.write("market_bars", [bar(mode, at)], mode=mode)
        return access.flush(), access.read("market_bars", at, END, where={"symbol": mode})

    def write_article(mode):
        access.write("news", [{"_id": mode, "symbol": mode, "publish_time": NOW}], mode=mode)
        return access.flush(), access.read("news", NOW, END, where={"symbol": mode})

    def delete():
        access.write("market_bars", [bar("deleted", NOW)])
        access.delete("market_bars", NOW, END, where={"symbol": "deleted"})
        return access.read("market_bars", NOW, END, where={"symbol": "deleted"})

    def put(key):
        access.put(key, {"at": NOW, "price": Decimal("1.50")})
        return access.get(key)

    return {
        "session": lambda: put(SESSION.key("ann")),
        "cached value": lambda: put(INFERENCE.key("model", "x")),
        "quote": lambda: access.get(QUOTE.key("S0", "US")),
        "hot rows": lambda: read(NOW, tier="hot"),
        "warm rows": lambda: read(WARM),
        "compressed rows": lambda: read(COMPRESSED),
        "newest rows": lambda: read(COLD, newest_first=True, limit=2),
        "no longer tiered": lambda: access.read("events", COLD, END),
        "real_time": lambda: write_bar("real_time", NOW),
        "analytical": lambda: write_bar("analytical", NOW),
        "late row": lambda: write_bar("real_time", COMPRESSED),
        "documents: warm": lambda: access.read("news", COMPRESSED, END, where={"symbol": "AAPL"}),
        "documents: real_time": lambda: write_article("real_time"),
        "documents: analytical": lambda: write_article("analytical"),
        "arrow: table": lambda: read(COMPRESSED, form="arrow").to_pylist(),
        "arrow: frame": lambda: read(COMPRESSED, form="pandas").to_csv(),
        "cold: rows": lambda: read(COLD),
        "cold: ticket": lambda: read(COLD, tier="cold"),
        "cold: documents": lambda: access.read("news", COLD, END, where={"symbol": "AAPL"}),
        "lifecycle: archival": lambda: write_bar("archival", COLD),
        "lifecycle: delete": delete,
    }


def outcome(call):
    try:
        return re.sub(r" at 0x\w+", "", repr(call()))
    except errors.MissingExtra as exc:
        return re.search(r"tiering-client\[\w+\]", str(exc))[0]


if __name__ == "__main__":
    with open_sync_access(budgets=Budgets(hot=60, warm=60, cold=600, write=60)) as client:
        print(json.dumps({name: outcome(call) for name, call in calls(client).items()}))

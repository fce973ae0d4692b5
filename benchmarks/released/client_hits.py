"""For each line of input, make a slice of cache hits and print their mean CPU microseconds. Runs on any release."""

import asyncio
import sys
import time
from datetime import UTC, datetime
from decimal import Decimal

from tiering.access import INFERENCE, open_access
from tiering.access.plan.calendars import EXCHANGES, sessions_for

SLICE = 300


async def load_bar() -> dict[str, object]:
    prices = dict.fromkeys(("open", "high", "low", "close", "amount"), Decimal("1712.50000000"))
    return {"symbol": "600519", "market": "CN", "ts": datetime(2024, 6, 3, tzinfo=UTC), "volume": 100, **prices}


async def refuse_miss() -> None:
    raise AssertionError("a timed read missed the cache")


async def main(name: str) -> None:
    for market in EXCHANGES:  # or a thread would build them during the first slices
        sessions_for(market, datetime.now(UTC))
    key = INFERENCE.key("bench", name)
    async with open_access() as access:
        async with asyncio.timeout(120):
            while (await access.look(key, load_bar, budget=60)).source != "cache":
                await asyncio.sleep(0.1)
        while await asyncio.to_thread(sys.stdin.readline):
            began = time.process_time()
            for _ in range(SLICE):
                await access.get(key, refuse_miss, budget=60)
            print(1e6 * (time.process_time() - began) / SLICE, flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

"""For each line of input, make a slice of the calls that it names, and print their mean CPU microseconds.

Runs on any release.
"""

import asyncio
import itertools
import sys
import time
from datetime import UTC, datetime
from decimal import Decimal

from tiering.access import INFERENCE, PREFS, open_access
from tiering.access.plan.calendars import EXCHANGES, sessions_for

SLICE = 300
TIME = datetime(2024, 6, 3, tzinfo=UTC)


async def load_bar() -> dict[str, object]:
    prices = dict.fromkeys(("open", "high", "low", "close", "amount"), Decimal("1712.50000000"))
    return {"symbol": "600519", "market": "CN", "ts": TIME, "volume": 100, **prices}


async def refuse_miss() -> None:
    raise AssertionError("a timed read missed the cache")


async def main(name: str) -> None:
    for market in EXCHANGES:  # or a thread would build them during the first slices
        sessions_for(market, datetime.now(UTC))
    key = INFERENCE.key("bench", name)
    bar = await load_bar() | {"timeframe": "1m", "source": name}
    numbers = itertools.count()

    async def hit() -> None:
        await access.get(key, refuse_miss, budget=60)

    async def miss() -> None:
        assert await access.get(PREFS.key(f"{name}{next(numbers)}"), budget=60) is not None

    async def write_through() -> None:
        row = {"user_id": f"{name}{next(numbers)}", "settings": {"theme": "dark"}, "updated_at": TIME}
        await access.write("user_configurations", [row], budget=60)

    async def write_behind() -> None:
        await access.write("market_bars", [bar | {"symbol": f"S{next(numbers)}"}], mode="analytical", budget=60)

    calls = {call.__name__: call for call in (hit, miss, write_through, write_behind)}
    async with open_access() as access:
        async with asyncio.timeout(120):
            while (await access.look(key, load_bar, budget=60)).source != "cache":
                await asyncio.sleep(0.1)
        while line := await asyncio.to_thread(sys.stdin.readline):
            call = calls[line.strip()]
            began = time.process_time()
            for _ in range(SLICE):
                await call()
            if call is write_behind:
                assert await access.flush(120)
            print(1e6 * (time.process_time() - began) / SLICE, flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

"""The blocking client, and its example in docs/tradingagents/porting.md."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.setups.access_client import EASY, bar, installed
from tiering import errors
from tiering.access import INFERENCE, SESSION, SyncAccess, open_sync_access, reading_as
from tiering.access.read.read_log import _reader
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.policy.parser import parse_policies
from tiering.settings import Settings

PAGE = Path(__file__).parents[2] / "docs/tradingagents/porting.md"


@pytest.fixture
def access(fresh_settings: Settings, redis_url: SecretStr, tmp_path: Path) -> Iterator[SyncAccess]:
    with installed(fresh_settings, tmp_path / "journal", redis_url) as (world, settings):
        install.install_dataset(world.stores, lifecycle.require_dataset(world.stores, "index_bars"))
        policies = parse_policies(settings.policies.read_text(), "policies")
        with open_sync_access(settings, policies=policies, budgets=EASY) as opened:
            yield opened


def test_threads_share_the_client_and_the_documented_example_works(access: SyncAccess) -> None:
    days = [datetime(2026, 3, day, tzinfo=UTC) for day in range(2, 10)]
    rows = [bar("600519", 0, f"{1700 + day.day}.25", "tushare", ts=day, timeframe="1d") for day in days]
    with ThreadPoolExecutor(4) as threads:
        written = list(threads.map(lambda row: access.write("index_bars", [row]), rows))
    assert [one.row_count for one in written] == [1] * len(rows)

    example = re.search(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert example
    names: dict[str, object] = {}
    exec(example[1].partition("\nwith open_sync_access")[0], names)  # noqa: S102 - the page's own text
    found = names["get_historical_data"](access, "600519", "2026-03-03", "2026-03-08")  # type: ignore[operator]
    assert found["trade_date"].tolist() == [f"2026-03-0{day}" for day in range(3, 9)]
    assert found["close"].tolist() == [1700.25 + day for day in range(3, 9)]
    assert names["get_historical_data"](access, "600000", "2026-03-03", "2026-03-08") is None  # type: ignore[operator]


@pytest.mark.slow
def test_values_errors_and_the_reader_cross_the_thread_boundary(access: SyncAccess) -> None:
    access.put(SESSION.key("u-1"), {"cart": [Decimal("1.50")]})
    assert access.get(SESSION.key("u-1")) == {"cart": [Decimal("1.50")]}

    async def who() -> str | None:
        await asyncio.sleep(0)
        return _reader.get()

    with reading_as("u-4711"):
        assert access.get(INFERENCE.key("test", "who"), who) == "u-4711"
    with pytest.raises(errors.NotFound):
        access.read("no_such_dataset", datetime(2026, 3, 2, tzinfo=UTC), datetime(2026, 3, 3, tzinfo=UTC))

"""The switch from a platform: refused while it is written, and afterwards nothing of it overwrites what is newer."""

from __future__ import annotations

from datetime import datetime

import pytest

from tests.ingest.platform.adoption import Adoption, demand_all, quiet
from tests.ingest.platform.platform_database import LATE
from tiering.errors import PermanentError
from tiering.ingest.platform import api as ops
from tiering.ingest.platform.api import follow_once, go_back, switch
from tiering.ingest.platform.stores.mongo import HOME
from tiering.stores.postgres.connection import execute, fetch

pytestmark = pytest.mark.slow

AT = LATE.replace(year=2026)


def test_a_platform_that_is_still_written_is_not_left(adoption: Adoption) -> None:
    quotes = adoption.client[HOME]["market_quotes"]

    def write(_count: int, name: str) -> None:
        if name == "stock_news":  # while it is read; what a platform that runs writes all day
            quotes.update_one({"code": "600519"}, {"$inc": {"volume": 1}}, upsert=True)

    with pytest.raises(PermanentError, match="market_quotes changed while being read"):
        switch(adoption.stores, adoption.platform, AT, write)
    assert follow_once(adoption.stores, adoption.platform, quiet).written == 0, "all of it was copied, and goes on"


def test_after_the_switch_the_newer_rows_stay(adoption: Adoption) -> None:
    stores, platform = adoption.stores, adoption.platform
    follow_once(stores, platform, quiet)
    adoption.database.add_bar("600519", "2025-12-21", "baostock", LATE)
    adoption.expected.bars["600519", "1d", "2025-12-21", "baostock"] = ("10.50000000", "2000", "21000.00")
    adoption.expected.counts["index_bars"] += 1

    done, found = switch(stores, platform, AT, quiet)
    assert {one.dataset: one.written for one in found if one.written} == {"index_bars": 1}
    demand_all(adoption)
    assert switch(stores, platform, AT.replace(month=6), quiet) == (done, []), "it was switched once"

    with stores.hot.transaction("write", "a newer row") as connection:
        execute(connection, "UPDATE hot.index_bars SET close = 99 WHERE ts = '2025-12-21' AND source = 'baostock'")
        execute(connection, "UPDATE hot.audit_log SET ts = %s WHERE action = 'qwen/max'", (AT,))
    for write in (ops.copy, follow_once):
        with pytest.raises(PermanentError, match="already switched over at 2026-12-01"):
            write(stores, platform, quiet)
    assert _newest_close(adoption) == 99

    adoption.database.add_bar("600519", "2025-12-22", "baostock", LATE)
    with pytest.raises(PermanentError, match="stock_daily_quotes changed after the switchover"):
        switch(stores, platform, AT, quiet)

    assert go_back(stores, platform) == (done, {"audit_log": 1})
    with pytest.raises(PermanentError, match="there has been no switchover"):
        go_back(stores, platform)
    ops.copy(stores, platform, quiet)
    assert _newest_close(adoption) == 10.5, "the platform counts again"


def _newest_close(adoption: Adoption) -> float:
    statement = "SELECT close FROM hot.index_bars WHERE ts = %s AND source = 'baostock'"
    with adoption.stores.hot.transaction("read", "a row") as connection:
        return float(fetch(connection, statement, (datetime.fromisoformat("2025-12-21T00:00Z"),))[0][0])

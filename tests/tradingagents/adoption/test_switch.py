"""The switchover is refused while the platform is writing. Afterwards, the source cannot overwrite newer rows."""

from __future__ import annotations

from datetime import datetime

import pytest

from tests.suites.hints.following import printed_commands, refusal_of
from tests.support.setups.adoption import Adoption, assert_migrated, quiet
from tests.support.setups.installation import Installation
from tests.support.setups.platform_database import LATE
from tiering.errors import PermanentError
from tiering.stores.postgres.connection import execute, fetch
from tiering.tradingagents.adoption import api as ops
from tiering.tradingagents.adoption.api import follow_once, switch, undo_switchover
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE

pytestmark = pytest.mark.slow

AT = LATE.replace(year=2026)


def test_switchover_is_refused_while_the_platform_writes(adoption: Adoption) -> None:
    quotes = adoption.client[MAIN_DATABASE]["market_quotes"]

    def write(_count: int, name: str) -> None:
        if name == "stock_news":  # write during the read, as a running platform does
            quotes.update_one({"code": "600519"}, {"$inc": {"volume": 1}}, upsert=True)

    with pytest.raises(PermanentError, match="market_quotes changed while being read"):
        switch(adoption.stores, adoption.platform, AT, write)
    assert follow_once(adoption.stores, adoption.platform, quiet).written == 0, "the copy is complete"


def test_newer_rows_survive_after_the_switchover(adoption: Adoption) -> None:
    stores = adoption.stores
    platform = adoption.platform
    follow_once(stores, platform, quiet)
    adoption.database.add_bar("600519", "2025-12-21", "baostock", LATE)
    adoption.expected.bars["600519", "1d", "2025-12-21", "baostock"] = ("10.50000000", "2000", "21000.00")
    adoption.expected.counts["index_bars"] += 1

    done, found = switch(stores, platform, AT, quiet)
    assert {one.dataset: one.written for one in found if one.written} == {"index_bars": 1, "originals": 1}
    assert_migrated(adoption)
    assert switch(stores, platform, AT.replace(month=6), quiet) == (done, []), "a second call changes nothing"

    with stores.hot.transaction("write", "a newer row") as connection:
        execute(connection, "UPDATE hot.index_bars SET close = 99 WHERE ts = '2025-12-21' AND source = 'baostock'")
        execute(connection, "UPDATE hot.audit_log SET ts = %s WHERE action = 'qwen/max'", (AT,))
    for write in (ops.copy, follow_once):
        with pytest.raises(PermanentError, match="already switched over to Tiering, at 2026-12-01"):
            write(stores, platform, quiet)
    assert _newest_close(adoption) == 99

    adoption.database.add_bar("600519", "2025-12-22", "baostock", LATE)
    with pytest.raises(PermanentError, match="stock_daily_quotes changed after the switchover"):
        switch(stores, platform, AT, quiet)

    assert undo_switchover(stores, platform) == (done, {"audit_log": 1})
    with pytest.raises(PermanentError, match="there has been no switchover"):
        undo_switchover(stores, platform)
    ops.copy(stores, platform, quiet)
    assert _newest_close(adoption) == 10.5, "the platform is authoritative again"


def test_a_restarted_platform_is_switched_again_as_the_refusal_says(adoption, tmp_path) -> None:
    site = Installation.configured(adoption.settings, tmp_path)
    file = tmp_path / "platform.env"
    url = adoption.settings.hot_mongo_url.get_secret_value()
    file.write_text(f"MONGODB_CONNECTION_STRING={url}\nMONGODB_DATABASE={adoption.other}\n")
    site.ok("adopt", "switch", file)
    site.sql("UPDATE hot.index_bars SET close = 99")
    adoption.database.add_bar("600519", "2025-12-21", "baostock", LATE)
    adoption.expected.bars["600519", "1d", "2025-12-21", "baostock"] = ("10.50000000", "2000", "21000.00")
    adoption.expected.counts["index_bars"] += 1

    of_copy, of_switch = (" ".join(refusal_of(site, "adopt", name, file).split()) for name in ("copy", "switch"))
    assert all("overwrites the rows that were changed in Tiering" in hint for hint in (of_copy, of_switch))
    back, switch_again = printed_commands(of_switch, PLATFORM=file)
    assert printed_commands(of_copy, PLATFORM=file) == [back]
    site.ok(*back)
    site.ok(*switch_again)
    assert_migrated(adoption)


def test_going_back_does_not_count_the_platforms_own_later_dates(adoption: Adoption) -> None:
    done, _ = switch(adoption.stores, adoption.platform, LATE, quiet)
    assert done.ahead["audit_log"] > 0
    assert undo_switchover(adoption.stores, adoption.platform) == (done, {})


def _newest_close(adoption: Adoption) -> float:
    statement = "SELECT close FROM hot.index_bars WHERE ts = %s AND source = 'baostock'"
    with adoption.stores.hot.transaction("read", "a row") as connection:
        return float(fetch(connection, statement, (datetime.fromisoformat("2025-12-21T00:00Z"),))[0][0])

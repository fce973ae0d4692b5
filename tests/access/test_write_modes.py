"""The client's write modes accept and refuse the same values, and store what an upsert into one table would."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from tests.support.setups.installation import Installation
from tiering import errors
from tiering.access import open_sync_access

BAR = {"symbol": "NAIVE", "market": "US", "timeframe": "1m", "source": "mine", "volume": 100, "amount": None}
BAR |= dict.fromkeys(("open", "high", "low", "close"), 10.2) | {"ts": datetime(2019, 3, 4, 9, 31, tzinfo=UTC)}


@pytest.fixture
def opened(fresh_settings, redis_url, tmp_path):
    settings = fresh_settings.model_copy(update={"redis_url": redis_url, "journal_dir": tmp_path / "journal"})
    site = Installation.on(settings, tmp_path)
    with site.entered(), open_sync_access() as access:
        yield site, access


@pytest.mark.slow
def test_times_without_a_zone_and_fractions_are_refused_by_every_mode(opened):
    site, access = opened
    refused = (
        ({"ts": datetime(2019, 3, 4, 9, 31)}, "ts.*has no time zone"),
        ({"ts": BAR["ts"].date()}, "ts.*a date, not a timestamp"),
        ({"volume": 100.7}, "volume.*100.7 is not a whole number"),
        ({"volume": Decimal("100.7")}, "volume.*not a whole number"),
        ({"volume": float("nan")}, "volume.*not a whole number"),
    )
    for mode in ("real_time", "analytical", "archival"):
        for change, cause in refused:
            for rows in ([BAR | change], [BAR | {"symbol": "GOOD"}, BAR | change]):
                with pytest.raises(errors.PermanentError, match=cause):
                    access.write("market_bars", rows, mode=mode, budget=60)
    assert access.flush(60)
    assert site.count("market_bars") == 0
    for mode in ("real_time", "analytical"):  # as pandas gives it for a column with missing values
        access.write("market_bars", [BAR | {"symbol": mode, "volume": 100.0}], mode=mode, budget=60)
    assert access.flush(60)
    assert site.sql("SELECT volume FROM hot.market_bars") == [(100,), (100,)]


@pytest.mark.slow
def test_rows_of_one_call_keep_the_columns_that_each_omits(opened):
    site, access = opened
    site.sql("ALTER TABLE hot.technical_indicators ADD levels integer[], ADD note varchar(3) DEFAULT 'new'")
    ahead = datetime.now(UTC) + timedelta(days=1)
    for mode in ("real_time", "analytical"):
        a, b, c = ({"symbol": mode, "indicator": name, "timeframe": "1d", "ts": ahead} for name in "abc")
        whole = [a | {"value": 1.0, "params": [1], "levels": [1, 2]}, b | {"value": 2.0, "params": [2], "levels": [3]}]
        access.write("technical_indicators", whole, mode=mode, budget=60)
        parts = [a | {"value": 5.0}, b | {"note": "b"}, c | {"value": 3.0}, a | {"note": "a"}, a | {"value": 6.0}]
        access.write("technical_indicators", parts, mode=mode, budget=60)
        assert access.flush(60)
        stored = "SELECT value, params, levels, note FROM hot.technical_indicators WHERE symbol = %s ORDER BY indicator"
        assert site.sql(stored, (mode,)) == [(6.0, [1], [1, 2], "a"), (2.0, [2], [3], "b"), (3.0, None, None, "new")]
    with pytest.raises(errors.PermanentError, match="too long"):
        access.write("technical_indicators", [a | {"note": "four"}], budget=60)


@pytest.mark.slow
def test_simultaneous_writes_follow_a_change_of_a_columns_type(opened):
    site, access = opened
    site.sql("ALTER TABLE hot.market_bars ADD note integer")
    access.write("market_bars", [BAR | {"note": 1}], budget=60)
    site.sql("ALTER TABLE hot.market_bars ALTER note TYPE text")
    rows = [BAR | {"symbol": f"S{number}", "note": "text"} for number in range(8)]
    with ThreadPoolExecutor(len(rows)) as pool:
        list(pool.map(lambda row: access.write("market_bars", [row], budget=60), rows))
    assert site.sql("SELECT count(*) FROM hot.market_bars WHERE note = 'text'") == [(len(rows),)]

"""The flow of docs/tradingagents/daily-bars.md, deployed as printed, against the aggregate of a plain table."""

from datetime import UTC, datetime

import pytest

from tests.suites.runbooks.pages import Shell, code_block, follows

pytestmark = pytest.mark.slow

PAGE = "../tradingagents/daily-bars"
NOW = datetime(2026, 1, 20, tzinfo=UTC)
MINUTES = """
    INSERT INTO plain_bars
    SELECT symbol, market, timeframe, ts, price, price + n % 7, price - n % 5, price + n % 7 / 3.0, n, n * 1.01, source
    FROM unnest(ARRAY['2024-01-02', '2024-01-03', '2025-07-01', '2026-01-15', '2026-01-16']::timestamp[]) day,
         generate_series(0, 959, 7) minute,
         (VALUES ('A', 'US', '1m', 'x'), ('A', 'US', '1m', 'y'), ('B', 'US', '1m', 'x'),
                 ('A', 'US', '5m', 'x'), ('C', 'CN', '1m', 'x')) series (symbol, market, timeframe, source),
         timezone('America/New_York', day + interval '4 h' + minute * interval '1 min') ts,
         abs(hashtext(concat(symbol, timeframe, source, extract(epoch FROM ts))) % 100000) n,
         round(100 + n / 997.0, 8) price
    WHERE day <> '2024-01-03' OR minute < 900  -- or 4 January would have so few rows that it is quarantined
"""
"""From 04:00 to 20:00 in New York, so that in winter the last hour has the next date in UTC."""
AGGREGATE = """
    SELECT symbol, market, '1d', timezone('UTC', date_trunc('day', timezone('America/New_York', ts))),
           (array_agg(open ORDER BY ts))[1], max(high), min(low), (array_agg(close ORDER BY ts DESC))[1],
           sum(volume), sum(amount), source || '-1m'
    FROM plain_bars WHERE market = 'US' AND timeframe = '1m' GROUP BY 1, 2, 4, source ORDER BY 4, 1, 11
"""
LATE_MINUTES = """
    ('A', 'US', '1m', '2024-01-02 09:00Z', 50, 60, 40, 55, 1, 1, 'x'),
    ('B', 'US', '1m', '2024-01-03 00:59:30Z', 900, 999, 800, 950, 2, 2, 'x'),
    ('A', 'US', '1m', '2025-07-01 08:00Z', 30, 35, 20, 25, 3, 3, 'y')
    ON CONFLICT (symbol, market, timeframe, ts, source) DO UPDATE SET open = EXCLUDED.open, high = EXCLUDED.high,
        low = EXCLUDED.low, close = EXCLUDED.close, volume = EXCLUDED.volume, amount = EXCLUDED.amount
"""
"""A correction of a cold minute, a new last minute of a cold day, and a correction of a warm minute."""


@pytest.fixture
def site(served_site):
    yield served_site
    # The package's other tests use the same worker, so the schedule must not outlive this one.
    Shell(served_site.directory).run("prefect --no-prompt deployment delete daily-bars/us")


def daily_bars(site):
    return site.sql("SELECT * FROM live.index_bars WHERE source <> 'x' ORDER BY ts, symbol, source")


def tiers(site):
    return {unit["tier"] for unit in site.ok("explain", "market_bars", "--json").json["units"]}


@follows("../tradingagents/daily-bars", "Schedule it", "Repeat older days")
def test_daily_bars_equal_the_aggregate_of_a_plain_table(site, shell):
    site.sql("CREATE TABLE plain_bars (LIKE hot.market_bars INCLUDING INDEXES)")
    site.sql(MINUTES)
    site.sql("INSERT INTO hot.market_bars SELECT * FROM plain_bars")
    site.sql("INSERT INTO hot.index_bars VALUES ('A', 'US', '1d', '2024-01-02Z', 1, 1, 1, 1, 1, 1, 'x')")
    site.move("market_bars", "hot-to-warm", "warm-to-cold", at=NOW)
    assert tiers(site) == {"hot", "warm", "cold"}
    (site.directory / "daily_bars.py").write_text(code_block(PAGE, "Daily bars from minute bars", "python"))
    shell.follow(PAGE, "Schedule it")
    whole_history = {"end=2024-02-01": "end=2026-02-01", "days=31": "days=800"}

    # A scheduled run has no parameters. At this time, 16 January has not ended in New York.
    shell.run("prefect deployment run daily-bars/us --start-at '2026-01-17 03:00 UTC' --watch")
    assert daily_bars(site) == site.sql(AGGREGATE)[9:12]

    shell.follow(PAGE, "Repeat older days", fill=whole_history)
    first_bars = site.sql(AGGREGATE)
    assert len(first_bars) == 15
    assert daily_bars(site) == first_bars

    for table in ("plain_bars", "hot.market_bars"):
        site.sql(f"INSERT INTO {table} VALUES {LATE_MINUTES}")
    shell.follow(PAGE, "Repeat older days", fill=whole_history)
    corrected_bars = site.sql(AGGREGATE)
    assert len(set(corrected_bars) - set(first_bars)) == 3
    assert daily_bars(site) == corrected_bars

    site.set_policy(("storage: {GLACIER_IR: 3y}\n\n  index_bars:", "overrides: {retention: 2y}\n\n  index_bars:"))
    site.move("market_bars", "expire", at=NOW)
    assert site.count("market_bars", "ts < '2025-01-01'") == 0
    shell.follow(PAGE, "Repeat older days")
    assert daily_bars(site) == corrected_bars
    assert site.sql("SELECT close FROM live.index_bars WHERE source = 'x'") == [(1,)]

"""Moves wait for an `acknowledge` where a job of TimescaleDB can destroy data, and only there."""

import pytest

from tests.support.setups.installation import NOW

pytestmark = pytest.mark.slow

RETENTION = "SELECT public.add_retention_policy('bars', interval '{}', initial_start => now() + '1 year')"


@pytest.mark.parametrize("start_offset", ["NULL", "'1 month'", "'30 days 1 minute'", ""])
def test_a_refresh_that_reaches_moved_rows_pauses_the_moves(bars, start_offset):
    bars.add_candles(start_offset)
    candles = bars.candles()
    ran = bars.export()
    assert (ran.code, bars.tiers()) == (1, [])
    assert "acknowledge: [candles]" in ran.err
    bars.add_key("bars", "acknowledge: [candles]")
    assert bars.export().code == 0
    bars.refresh_candles()
    assert bars.candles() == candles


def test_safe_policies_get_no_warning(bars):
    bars.add_candles("'30 days'")
    bars.own(RETENTION.format("100 years"))
    report = bars.tiering("doctor").out
    assert "candles" not in report
    assert "drops chunks" not in report
    assert bars.export().code == 0


def test_a_retention_job_stops_what_would_hand_rows_to_it(site):
    site.create().own(RETENTION.format("1 year"))
    assert "acknowledge: [retention_job]" in site.tiering("install").err
    site.own("SELECT public.remove_retention_policy('bars')")
    site.ok("install")
    site.own(RETENTION.format("20 days"))
    assert site.export().code == 1
    site.own("SELECT public.remove_retention_policy('bars'); " + RETENTION.format("1 year"))
    assert site.export().code == 0
    assert "acknowledge: [retention_job]" in site.tiering("untier", "bars").err
    assert site.tiers() == ["cold"]


def test_a_hypertable_of_epoch_seconds_is_understood(site):
    site.sql('CREATE EXTENSION timescaledb; CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    site.both("CREATE TABLE bars (symbol text, ts bigint NOT NULL)")
    site.own(
        f"""SELECT public.create_hypertable('bars', 'ts', chunk_time_interval => 86400);
            CREATE FUNCTION clock() RETURNS bigint STABLE RETURN {NOW.timestamp():.0f};
            SELECT public.set_integer_now_func('bars', 'clock'); ALTER TABLE bars SET (timescaledb.compress)"""
    )
    site.both("INSERT INTO bars SELECT 'S', 1767225600 + n / 2 * 600 FROM generate_series(1, 500) n")
    site.own("SELECT public.compress_chunk(public.show_chunks('bars'))")
    site.both(f"INSERT INTO bars VALUES (NULL, {NOW.timestamp():.0f})")
    site.set_policy(("key: [symbol, ts]", "append_only: true, time_format: epoch_seconds"))
    site.ok("install")
    select = 'SELECT time_bucket(86400, ts), count(*) FROM "Shop".bars GROUP BY 1'
    site.sql(f"CREATE MATERIALIZED VIEW public.counts WITH (timescaledb.continuous) AS {select}")
    for days, code in ((31, 1), (30, 0)):
        site.sql("SELECT remove_continuous_aggregate_policy('counts', if_exists => true)")
        site.sql(f"SELECT add_continuous_aggregate_policy('counts', {days * 86400}, 0, interval '1 day')")
        assert site.export().code == code
    assert site.routes() == ["chunks"]
    site.assert_returns_equal()

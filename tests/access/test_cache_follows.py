"""After a command has changed rows, a running client reads the new ones."""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from tests.support.setups.access_client import cached
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.access import NEWS, OHLCV, PREFS, SUMMARY, open_sync_access

OPTIONS = ["--set", "symbol=600998", "--set", "market=CN", "--set", "timeframe=1m", "--set", "source=mine"]
HEADER = "datetime,open,high,low,close,volume\n"
DAY = OHLCV.key("600998", "2024-03-04")
FIRST = {"symbol": "600998", "market": "CN", "timeframe": "1m", "source": "mine"}
FIRST["ts"] = datetime(2024, 3, 4, 1, 31, tzinfo=UTC)


@contextmanager
def running(settings, redis_url, directory):
    site = Installation.on(settings.model_copy(update={"redis_url": redis_url}), directory)
    with site.entered(), open_sync_access() as access:
        yield site, access


def load(site, lines):
    (site.directory / "bars.csv").write_text(HEADER + "".join(f"{line}\n" for line in lines))
    site.ok("load", "bars.csv", *OPTIONS, "--on-conflict", "replace")


def closes(value):
    return [row[value["columns"].index("close")] for row in value["rows"]]


def test_a_load_invalidates_its_own_keys_only(fresh_settings, redis_url, tmp_path):
    with running(fresh_settings, redis_url, tmp_path) as (site, access):
        site.sql("""INSERT INTO hot.user_configurations VALUES ('u-1', '{"theme": "dark"}', %s)""", (NOW,))
        load(site, ["2024-03-04 09:31,10,11,9,10.1,100"])
        assert closes(cached(access, DAY)) == [Decimal("10.1")]
        assert access.read_row("market_bars", budget=30, **FIRST)["close"] == Decimal("10.1")
        cached(access, PREFS.key("u-1"))

        load(site, ["2024-03-04 09:31,10,11,9,10.9,100", "2024-03-04 09:32,10,11,9,10.8,100"])
        assert closes(access.get(DAY, budget=30)) == [Decimal("10.9"), Decimal("10.8")]
        assert access.read_row("market_bars", budget=30, **FIRST)["close"] == Decimal("10.9")
        assert access.look(PREFS.key("u-1"), budget=30).source != "database"


@pytest.mark.slow
def test_a_large_load_invalidates_the_whole_cache(fresh_settings, redis_url, tmp_path):
    with running(fresh_settings, redis_url, tmp_path) as (site, access):
        load(site, ["2024-03-04 09:31,10,11,9,10.1,100"])
        assert closes(cached(access, DAY)) == [Decimal("10.1")]
        later = (datetime(2024, 3, 5, 9) + timedelta(seconds=n) for n in range(20_000))
        load(site, ["2024-03-04 09:31:00,10,11,9,10.9,100", *(f"{at},10,11,9,10,100" for at in later)])
        assert closes(access.get(DAY, budget=30)) == [Decimal("10.9")]


@pytest.mark.slow
def test_an_erasure_invalidates_results_that_do_not_name_the_person(fresh_settings, redis_url, tmp_path):
    with running(fresh_settings, redis_url, tmp_path) as (site, access):
        site.sql("""INSERT INTO hot.user_configurations VALUES ('user-0001', '{}', %s)""", (NOW,))
        key = SUMMARY.key("US", "1d")
        cached(access, key)
        site.ok("erase", "--user", "user-0001", "--reason", "request 17", "--at", NOW, "--json")
        assert access.look(key, budget=30).source == "database"


@pytest.mark.slow
def test_a_document_with_a_new_day_leaves_the_list_of_its_old_day(fresh_settings, redis_url, tmp_path):
    settings = fresh_settings.model_copy(update={"journal_dir": tmp_path / "journal"})
    with running(settings, redis_url, tmp_path) as (site, access):
        for at in (NOW, days_ago(90)):
            site.add_articles(at, 3)
        site.move("news", "hot-to-warm")
        for at in (NOW, days_ago(90)):
            key = NEWS.key("AAPL", f"{at:%F}")
            for left, mode in ((2, "real_time"), (1, "analytical")):
                moved = cached(access, key)[0] | {"publish_time": days_ago(2)}
                access.write("news", [moved], mode=mode, budget=30)
                assert access.flush(60)
                assert len(access.get(key, budget=30)) == left

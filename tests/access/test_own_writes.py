"""Once a write has returned, every read of the same client sees it."""

import asyncio
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from tests.support.setups.access_client import EASY, TODAY, bar, cached, client, configuration, run
from tests.support.setups.installation import Installation, days_ago
from tests.support.tiered_bars import session
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import ANALYSIS, NEWS, PREFS, PRICE, SENTIMENT, SUMMARY, open_sync_access
from tiering.access.stores.cache.entries import FENCE_SECONDS

pytestmark = pytest.mark.slow

HOUR = ("market_bars", TODAY - timedelta(hours=1), TODAY)
# Like the wait for a synchronous replica, this outlasts the statement timeout and the client's connection.
HOLD_COMMITS = """
    CREATE FUNCTION hot.hold_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        PERFORM set_config('client_connection_check_interval', '0', false);
        LOOP BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; EXCEPTION WHEN query_canceled THEN END; END LOOP;
    END $$;
    CREATE CONSTRAINT TRIGGER hold AFTER UPDATE ON hot.user_configurations INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION hot.hold_commit()"""


@pytest.fixture
def site(fresh_settings, redis_url, tmp_path):
    settings = fresh_settings.model_copy(update={"redis_url": redis_url, "journal_dir": tmp_path / "journal"})
    site = Installation.on(settings, tmp_path)
    with site.entered(), open_sync_access(budgets=EASY) as site.access:
        site.client_settings = settings
        yield site


@pytest.mark.parametrize("mode", ["real_time", "analytical"])
def test_every_kind_of_read_sees_the_last_write(site, mode):
    access = site.access
    key = {name: bar("S", 1)[name] for name in ("symbol", "market", "timeframe", "ts", "source")}
    reads = [
        *(lambda tier=tier: access.read(*HOUR, tier=tier)[0]["close"] for tier in ("hot", "warm", "auto", "cold")),
        lambda: access.read_row("market_bars", **key)["close"],
        lambda: access.get(PRICE.key("S"))["price"],
        lambda: access.get_many([PRICE.key("S")])[0]["price"],
        lambda: access.look(SUMMARY.key("CN", "1m")).value["amount"] / 100,
    ]
    access.write("market_bars", [bar("S", 1, "1")])
    cached(access, PRICE.key("S"))
    for close, read in enumerate(reads, start=2):
        read()
        access.write("market_bars", [bar("S", 1, str(close))], mode=mode)
        assert read() == Decimal(close)

    post = {"_id": "p", "ts": datetime.now(UTC) - timedelta(minutes=1), "symbol": "S", "post_count": 1}
    for score in (0.25, 0.5):
        access.write("social_sentiment", [post | {"score": score}], mode=mode)
        assert access.get(SENTIMENT.key("S", "1d"))["score"] == score
    access.write("social_sentiment", [post | {"symbol": "T"}], mode=mode)
    assert access.get(SENTIMENT.key("S", "1d")) is None


def test_a_read_does_not_join_a_cold_read_that_began_before_a_write(site):
    at = days_ago(900)
    site.add_articles(at, 3)
    site.move("news", "hot-to-warm", "warm-to-cold")
    span = ("news", at, at + timedelta(hours=1))
    is_waiting = "SELECT FROM pg_locks WHERE relation = 'tiering.conflict_check'::regclass AND NOT granted"

    async def work(gate):
        async with client(site.client_settings) as access:
            first = access.fetch(*span)
            await asyncio.to_thread(wait_until, lambda: gate(is_waiting), "the read to have its documents")
            await access.write("news", [{"_id": 4, "publish_time": at}])
            second = access.fetch(*span)
            gate("COMMIT")
            assert [len(await ticket.result(600)) for ticket in (first, second)] == [3, 4]

    # The last step of a read looks up the collection's conflicts.
    with session(site, "BEGIN", "LOCK tiering.conflict_check") as gate:
        run(work(gate))


def test_a_cold_document_leaves_its_former_keys(site):
    at = days_ago(900)
    site.add_articles(at, 3)
    analysis = {"_id": "a", "created_at": at, "symbol": "AAPL", "session_id": "s"}
    site.access.write("analysis_sessions", [analysis])
    for dataset in ("news", "analysis_sessions"):
        site.move(dataset, "hot-to-warm", "warm-to-cold")
    with site.mongo() as database:  # as the sweep does
        database.warm_news.delete_many({})
        database.warm_analysis_sessions.delete_many({})
    key = NEWS.key("AAPL", f"{at:%F}")
    for left, mode in ((2, "real_time"), (1, "analytical")):
        site.access.write("news", [cached(site.access, key)[0] | {"symbol": "MSFT"}], mode=mode)
        assert len(site.access.get(key, budget=60)) == left
    assert cached(site.access, ANALYSIS.key("AAPL", "s"))
    site.access.write("analysis_sessions", [analysis | {"symbol": "MSFT"}])
    assert site.access.get(ANALYSIS.key("AAPL", "s"), budget=60) is None


def test_a_write_that_commits_long_after_its_timeout_leaves_no_stale_value(site):
    access = site.access
    key = PREFS.key("late")
    access.write("user_configurations", [configuration("late", v=1)])
    cached(access, key)
    site.sql(HOLD_COMMITS)
    with session(site) as gate:
        gate("SELECT pg_advisory_lock(1)")
        with pytest.raises(errors.TimedOut):
            access.write("user_configurations", [configuration("late", v=2)], budget=2)
        gate(f"SELECT pg_sleep({FENCE_SECONDS + 1})")
        assert access.get(key) == {"v": 1}
    wait_until(lambda: site.sql("SELECT settings FROM hot.user_configurations") == [({"v": 2},)], "the commit")
    assert access.get(key) == {"v": 2}
    assert cached(access, key) == {"v": 2}

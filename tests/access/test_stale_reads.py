"""The client refuses moved rows that are out of step, also where it reads them without the query engine."""

import pytest

from tests.support.failing_commands import fail_at
from tests.support.setups.access_client import EASY, cached
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation, days_ago
from tests.support.setups.shop import OrdersInstallation
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import NEWS, open_sync_access

pytestmark = pytest.mark.slow

TIMES = OLDEST, OLDER, OLD, _ = days_ago(260), days_ago(200), days_ago(140), NOW
TOMORROW = days_ago(-1)
TABLE = "CREATE TABLE {} (id int PRIMARY KEY, at timestamptz NOT NULL, v int)"


def is_refused(read):
    try:
        read()
    except errors.UnfinishedChange as exc:
        return "tiering undo --delete" in exc.hint
    return False


def test_warm_documents_are_refused_during_a_half_done_delete_and_its_undo(fresh_settings, redis_url, tmp_path):
    site = Installation.on(fresh_settings.model_copy(update={"redis_url": redis_url}), tmp_path)
    with site.mongo() as database:
        for at in TIMES:
            database.news.insert_many({"publish_time": at, "symbol": symbol} for symbol in ("AAPL", "MSFT"))
    site.move("news", "hot-to-warm")
    delete = ("delete", "news", "--where", f"symbol = 'MSFT' AND publish_time BETWEEN '{OLDER}' AND '{OLD}'")
    key = NEWS.key("MSFT", f"{OLD:%F}")

    with site.entered(), open_sync_access(budgets=EASY) as access:

        def count(begin, end):
            return len(access.read("news", begin, end))

        assert len(cached(access, key)) == 1
        fail_at(site, delete, f"NEW.begin_at = '{OLDER:%F} 00:00Z'")
        wait_until(lambda: is_refused(lambda: access.get(key)), "the cached value to be refused")
        assert is_refused(lambda: count(OLDEST, NOW))
        assert (count(OLDEST, days_ago(250)), count(NOW, TOMORROW)) == (2, 2)
        assert access.delete("news", OLDER, OLD, where={"symbol": "AAPL"}, dry_run=True).row_count == 1

        site.ok(*delete)
        assert (access.get(key), count(OLDEST, NOW)) == (None, 4)

        number = site.ok("delete", "news", "--where", f"publish_time < '{OLD}'", "--json").json["number"]
        undo = ("undo", "--delete", number)
        fail_at(site, undo, f"NEW.begin_at = '{OLDER:%F} 00:00Z'")
        assert is_refused(lambda: count(OLDEST, OLD))
        site.ok(*undo)
        assert count(OLDEST, NOW) == 4


@pytest.fixture
def site(fresh_two_database_settings, tmp_path):
    site = OrdersInstallation.configured(without_mongo(fresh_two_database_settings), tmp_path)
    site.policy = """
shop: {hot_to_warm: 3mo, warm_to_cold: 5y, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets: {t: {class: shop, table: Shop.t, time_column: at, key: [id], unit: 1mo}}
"""
    site.set_policy()
    site.own(f'CREATE SCHEMA "Shop"; {TABLE.format("t")}')
    site.sql('INSERT INTO "Shop".t VALUES %s, %s, %s, %s', [(n, at, n) for n, at in enumerate(TIMES, start=1)])
    site.ok("install")
    site.move("t", "hot-to-warm")
    with site.entered(), open_sync_access(budgets=EASY) as access:
        site.read = lambda begin, end=TOMORROW: [row["v"] for row in access.read("t", begin, end, budget=600)]
        assert site.read(OLDEST) == [1, 2, 3, 4]
        yield site


def test_a_separate_warm_database_refuses_the_rows_of_a_half_done_delete(site):
    fail_at(site, ("delete", "t", "--where", "id IN (2, 3)"), f"NEW.begin_at = '{OLDER:%Y-%m}-01 00:00Z'")
    with pytest.raises(errors.PermanentError, match="tiering undo --delete"):
        site.read(OLDEST)
    assert (site.read(OLDEST, days_ago(250)), site.read(NOW)) == ([1], [4])


def test_a_separate_warm_database_refuses_rows_that_have_missed_a_rewrite(site, caplog):
    site.sql('VACUUM FULL "Shop".t')
    assert site.read(OLDEST) == [1, 2, 3, 4]
    assert "reads are slower" not in caplog.text
    site.own("ALTER TABLE t ALTER v TYPE int USING v * 100")
    with pytest.raises(errors.PermanentError, match="tiering convert t"):
        site.read(OLDEST)
    assert site.read(NOW) == [400]


@pytest.mark.parametrize("removal", ["DROP TABLE t CASCADE", "ALTER TABLE t RENAME TO former"])
def test_a_separate_warm_database_refuses_the_rows_of_a_replaced_table(site, removal):
    site.own(f"{TABLE.format('other')}; {removal}; ALTER TABLE other RENAME TO t")
    with pytest.raises(errors.PermanentError, match="`tiering "):
        site.read(OLDEST)

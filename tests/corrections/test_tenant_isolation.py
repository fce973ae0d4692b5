"""One tenant's expiry neither waits for another's rows nor takes them, and reads them at most twice."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg2
import pytest

from tests.suites.twin.tenants import TenantCollection, TenantFamily, TenantTable, time_of
from tests.support.growth import calls
from tests.support.setups.few_datasets import without_mongo
from tests.support.wait import wait_until
from tiering.context import open_current_stores
from tiering.corrections.tenants.expire import expire_tenants

pytestmark = pytest.mark.slow

SURVEY_ROWS = 20_000
"""A survey stops counting a hot unit there. A run has one for whole units, and one before and after its deletes."""


@pytest.fixture
def site(fresh_settings, tmp_path):
    return TenantTable.create(without_mongo(fresh_settings), tmp_path)


def count_rows_read(site, table):
    """A session reports its counters when it ends."""
    ours = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'tiering'"
    wait_until(lambda: not site.sql(ours))
    statement = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_all_tables WHERE relid = %s::regclass"
    return site.sql(statement, (table,))[0][0]


def test_a_reply_keeps_only_the_rows_that_it_refers_to(site):
    site.set_plans(3, "free")
    site.write(0, [1, 1, 1, 3, 3])
    site.sql(
        """ALTER TABLE orders ADD reply_to int REFERENCES orders ON DELETE SET NULL;
           UPDATE orders SET reply_to = id + 1 WHERE id IN (1, 2, 5)"""
    )
    ran = site.run_expiry(13)
    assert site.sql("SELECT id, reply_to FROM orders ORDER BY id") == [(1, 2), (2, 3), (3, None)]
    assert ran.code == 0
    assert "2 due rows stay while referenced by orders_reply_to_fkey" in ran.err
    site.sql("UPDATE orders SET reply_to = NULL WHERE id = 1")
    site.expire(13)


def test_a_chain_of_due_replies_goes_in_one_run(site):
    for day in range(3):
        site.write(day, [1])
    site.sql("ALTER TABLE orders ADD reply_to int REFERENCES orders; UPDATE orders SET reply_to = id - 1 WHERE id > 2")
    assert "referenced" not in str(site.expire(14)["warnings"])


def expire_overtaken(site, statement):
    """Run an expiry, and a statement between its search and its delete."""
    site.sql("ALTER TABLE orders ADD note text")  # the delete adds it to the sealed table, after its search
    with ThreadPoolExecutor(1) as pool, closing(psycopg2.connect(site.setting("hot_pg_url"))) as blocker:
        blocker.cursor().execute("LOCK hot.orders_sealed IN ACCESS SHARE MODE")
        expiry = pool.submit(site.run_expiry, 13)
        waiting = f"SELECT 1 FROM pg_stat_activity WHERE {blocker.get_backend_pid()} = ANY(pg_blocking_pids(pid))"
        wait_until(lambda: expiry.done() or site.sql(waiting))
        blocker.cursor().execute(statement)
        blocker.commit()
    assert expiry.result().code == 0, expiry.result().err


def test_a_row_that_goes_to_another_tenant_after_the_search_stays(site):
    site.write(0, [1, 1, 4])
    expire_overtaken(site, "UPDATE orders SET tenant = 4 WHERE id = 2")
    assert site.sql("SELECT id FROM orders ORDER BY id") == [(1,), (2,), (4,)]


@pytest.mark.parametrize("late_ids", [[2], [2, 9]])
def test_a_stored_row_stays_if_the_due_late_row_over_it_goes_after_the_search(site, late_ids):
    site.write(0, [4])
    site.move_until(0, "hot-to-warm")
    unguarded = "SET LOCAL session_replication_role = replica"
    site.sql(f"{unguarded}; INSERT INTO orders SELECT unnest(%s), 1, %s", (late_ids, time_of(0.5)))
    expire_overtaken(site, f"{unguarded}; DELETE FROM orders WHERE id = 2")
    site.compare()


def test_a_collections_hot_and_warm_units_are_searched_twice(fresh_settings, tmp_path):
    site = TenantCollection.create(fresh_settings, tmp_path)
    site.write(0)
    site.move_until(0, "hot-to-warm")
    site.write(1)
    with site.entered(), open_current_stores() as stores:
        assert calls(lambda: expire_tenants(stores, "orders", time_of(13), time_of(13), "test"), "query") == 2 * 2
    site.expire_twin(13)
    site.compare()


@pytest.mark.parametrize(("form", "row_count"), [(TenantTable, 150_000), (TenantFamily, 60_000)])
def test_a_due_unit_is_read_twice_and_not_by_the_next_run(fresh_settings, tmp_path, form, row_count):
    site = form.create(without_mongo(fresh_settings), tmp_path)
    site.write(0, [1] * 5)
    insert = "INSERT INTO orders SELECT 99 + n, 4, %s + n * interval '0.1 s' FROM generate_series(1, %s) n; ANALYZE"
    site.sql(insert, (time_of(0), row_count))

    def count_reads_of_run():
        before = count_rows_read(site, "orders")
        assert site.run_expiry(13).code == 0
        return count_rows_read(site, "orders") - before

    assert count_reads_of_run() < 2 * row_count + 3 * SURVEY_ROWS + 1000
    assert count_reads_of_run() < 2 * SURVEY_ROWS + 1000
    assert not site.sql("SELECT 1 FROM orders WHERE tenant = 1")

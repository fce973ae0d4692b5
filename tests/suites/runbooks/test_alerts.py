"""The commands that the runbook for alerts gives to find and end the sessions behind an alert."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg2
import pytest

from tests.suites.runbooks.pages import follows
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow


@follows("alerts", "QueriesSlow", "ConnectionPoolFills")
def test_idle_transaction_that_blocks_a_query_is_found_and_terminated(site, shell):
    url = site.setting("warm_pg_url")
    with ThreadPoolExecutor(1) as client, closing(psycopg2.connect(url, application_name="careless")) as idle:
        idle.cursor().execute("LOCK TABLE hot.positions")
        query = client.submit(site.sql, "SELECT count(*) FROM hot.positions")
        wait_until(lambda: site.sql("SELECT 1 FROM pg_locks WHERE NOT granted AND mode = 'AccessShareLock'"))

        [waits] = shell.follow("alerts", "QueriesSlow")
        assert re.search(rf"\{{{idle.info.backend_pid}\}} +\| active +\| SELECT count", waits.out)
        [sessions] = shell.follow("alerts", "ConnectionPoolFills")
        [pid] = re.findall(r"(\d+) \| careless +\| idle in transaction", sessions.out)
        shell.run(f'warm -c "SELECT pg_terminate_backend({pid})"')

        assert wait_until(query.done)
        assert query.result() == [(0,)]

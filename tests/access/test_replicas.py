"""The client's range reads go to a replica, and never return less than an acknowledged write."""

import os
import signal

import pytest
from psycopg2.extensions import make_dsn
from pydantic import SecretStr

from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.setups.installation import NOW, days_ago
from tests.support.wait import wait_until
from tiering.access import Budgets, open_sync_access

READS = 20
ROUNDS_MAX = 100
_LAST_READ = """SELECT max(query_start) FROM pg_stat_activity
                WHERE application_name = 'tiering-access' AND query LIKE '%is_stale%'"""


@pytest.fixture(scope="module")
def replica(stack):
    stack.set_replicas(1)
    yield stack.replicas.list_configured()[0]
    stack.set_replicas(0)


@pytest.mark.slow
@pytest.mark.parametrize("databases", ["fresh_settings", "fresh_two_database_settings"])
def test_range_reads_reach_a_replica_only_while_it_is_current(databases, replica, request, tmp_path):
    settings = without_mongo(request.getfixturevalue(databases))
    site = FewDatasets.on(settings, tmp_path, "market_bars")
    site.add_bars(days_ago(20), 1)
    site.add_bars(NOW, 1)
    site.move("market_bars", "hot-to-warm")
    changes = {"policies": site.policy_file}
    for name in ("hot_pg_url", "warm_pg_url"):
        changes[name] = SecretStr(make_dsn(site.setting(name), target_session_attrs="read-write"))

    with (
        site.entered(),
        open_sync_access(settings.model_copy(update=changes), budgets=Budgets(warm=60)) as access,
        replica.connect("postgres") as observer,
        observer.cursor() as cursor,
    ):

        def on_replica(statement):
            cursor.execute(statement)
            return cursor.fetchone()[0]

        def count_replica_reads(reads=READS):
            """Read after each write of another session."""
            count = 0
            for _ in range(reads):
                before = on_replica(_LAST_READ)
                [(volume,)] = site.sql("UPDATE hot.market_bars SET volume = volume + 1 RETURNING volume")
                rows = access.read("market_bars", days_ago(30), days_ago(-1))
                assert [row["volume"] for row in rows] == [100, volume]
                if on_replica(_LAST_READ) not in (before, None):
                    count += 1
            return count

        def takes_most_reads():
            return any(count_replica_reads() > READS * 0.75 for _ in range(ROUNDS_MAX))

        wait_until(lambda: site.sql("SELECT FROM pg_stat_replication WHERE replay_lsn >= pg_current_wal_lsn()"))
        assert takes_most_reads()
        on_replica("SELECT pg_wal_replay_pause()")
        wait_until(lambda: on_replica("SELECT pg_get_wal_replay_pause_state()") == "paused")
        assert count_replica_reads() == 0
        on_replica("SELECT pg_wal_replay_resume()")
        assert takes_most_reads()

        backend = on_replica("SELECT pid FROM pg_stat_activity WHERE application_name = 'tiering-access'")
        os.kill(backend, signal.SIGSTOP)
        try:
            assert count_replica_reads(1) == 0, "the primary answers for a replica that hangs"
        finally:
            os.kill(backend, signal.SIGCONT)

"""An export in place gives way under an ordinary login too, and rows move in batches if it cannot."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from psycopg2.extensions import make_dsn

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.in_place import begin_move, count_exports, list_cancellations, run_steps
from tests.support.setups.installation import NOW, Installation
from tests.support.wait import wait_until
from tiering.lifecycle.plan.steps import MoveStep

pytestmark = pytest.mark.slow

POLICY = """
history: {warm_to_cold: 3mo, retention: never}
datasets:
  events: {class: history, table: public.events, time_column: ts, key: [id], unit: 1mo, route: prefer_in_place,
           move_when: public.is_done(id)}
"""
# The delete of an export in place hangs at the 50th row.
TABLES = f"""
CREATE TABLE events (id int PRIMARY KEY, ts timestamptz NOT NULL, note text); CREATE INDEX ON events (ts);
INSERT INTO events SELECT n, timestamptz '2025-01-01Z' + n * interval '1 h' FROM generate_series(1, 100) n;
INSERT INTO events VALUES (101, '{NOW}'); ANALYZE events;
CREATE FUNCTION is_done(n int) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF n = 50 AND current_setting('application_name') ^@ 'tiering export'
       AND current_setting('transaction_read_only') = 'off' THEN
        PERFORM pg_sleep(600);
    END IF;
    RETURN true;
END $$"""
IS_STALLED = """SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()
                AND application_name ^@ 'tiering export'"""
REVOKE = "REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC"


@pytest.fixture
def sites(fresh_settings, tmp_path):
    """Return the administrator's site, and Tiering's, whose login is switched to the role that owns the table."""
    settings = without_mongo(fresh_settings)
    admin = Installation.configured(settings, tmp_path)
    [(database,)] = admin.sql("SELECT current_database()")
    login = f"{database}_mover"
    owner = f"{database}_app"
    admin.sql(f"""CREATE ROLE {owner}; CREATE ROLE {login} LOGIN NOINHERIT PASSWORD 'secret' IN ROLE {owner};
                  ALTER ROLE {login} SET role = {owner}; GRANT CREATE ON DATABASE {database} TO {owner};
                  GRANT CREATE ON SCHEMA public TO {owner}; SET ROLE {owner}; {TABLES}""")
    url = make_dsn(admin.setting("hot_pg_url"), user=login, password="secret")
    (tmp_path / "mover").mkdir()
    mover = Installation.configured(
        settings.model_copy(update={"hot_pg_url": url, "warm_pg_url": url}), tmp_path / "mover"
    )
    (mover.directory / "deployments" / "policies.yaml").write_text(POLICY)
    mover.ok("install")
    return admin, mover


def update_during_the_export(admin, mover, before=""):
    """Update a row that the hanging export has deleted, and return why the export was cancelled."""
    with ThreadPoolExecutor(1) as pool:
        moving = pool.submit(run_steps, mover, begin_move(mover), MoveStep)
        wait_until(lambda: moving.done() or admin.sql(IS_STALLED), "the move hangs")
        try:
            if before:
                admin.sql(before)
            admin.sql("SET lock_timeout = '60s'; UPDATE events SET note = 'changed' WHERE id = 7")
        finally:
            admin.sql(IS_STALLED.replace("SELECT", "SELECT pg_terminate_backend(pid)"))
        moving.result()
    assert admin.sql("SELECT count(*), count(note) FROM events") == [(101, 1)]
    [cause] = list_cancellations(admin)
    return cause


def test_an_export_gives_way_under_a_switched_role(sites):
    assert "waiting for one of its locks" in update_during_the_export(*sites)


def test_an_export_is_cancelled_if_its_watcher_fails_and_the_rows_then_move_in_batches(sites, caplog):
    admin, mover = sites

    cause = update_during_the_export(admin, mover, before=REVOKE)

    assert "permission denied for function pg_terminate_backend" in cause
    assert cause in caplog.text
    [estimate] = mover.ok("plan", "--at", NOW, "--json").json["estimates"]
    assert (estimate["route"], "pg_terminate_backend" in estimate["route_reason"]) == ("batches", True)
    mover.ok("run", "to-cold", "--at", NOW)
    assert (count_exports(admin), admin.sql("SELECT id FROM events"), mover.count("events")) == (0, [(101,)], 101)

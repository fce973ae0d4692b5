"""The server releases the locks of a worker that has gone silent, and leaves slow work alone."""

import io
import multiprocessing
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from contextvars import Context

import psycopg2
import pyarrow as pa
import pytest
from psycopg2 import sql

from tests.support.setups.installation import Installation
from tests.support.setups.shop import EVENTS, FAMILY
from tests.support.wait import wait_until
from tiering.errors import PermanentError
from tiering.model import Column, Kind
from tiering.stores.postgres.connection import Postgres, execute, fetch_value, map_errors
from tiering.stores.postgres.copy import read_batches, write_rows

pytestmark = pytest.mark.slow

PARTITIONED = """
    ALTER TABLE events RENAME TO old; DROP INDEX events_at_idx; ALTER TABLE old DROP CONSTRAINT events_pkey;
    CREATE TABLE events (LIKE old, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
    CREATE TABLE january PARTITION OF events FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
    CREATE TABLE june PARTITION OF events FOR VALUES FROM ('2026-06-01Z') TO ('2026-07-01Z');
    INSERT INTO events TABLE old; DROP TABLE old"""
PARTITIONED_KEY = ("time_column: at, key: [id]", "time_column: at, key: [id, at]")
PAUSE_AT_DETACH = """
    CREATE FUNCTION pause() RETURNS event_trigger LANGUAGE plpgsql
    AS $$ BEGIN PERFORM pg_advisory_xact_lock(7) WHERE current_query() ~ 'DETACH PARTITION'; END $$
    SET lock_timeout = 0;
    CREATE EVENT TRIGGER pause ON ddl_command_end EXECUTE FUNCTION pause()"""
PAUSE_IN_BATCH = """
    CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END $$ SET lock_timeout = 0;
    CREATE TRIGGER pause AFTER DELETE ON events FOR EACH ROW
    WHEN (OLD.id = 1 AND current_setting('tiering.moving') = 'on') EXECUTE FUNCTION pause()"""
LOG_LOCKS = """
    CREATE TABLE public.locks (name text, timeout interval, statement text);
    CREATE FUNCTION log_locks() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO public.locks
        SELECT relname, current_setting('idle_in_transaction_session_timeout')::interval, current_query()
        FROM pg_locks JOIN pg_class c ON c.oid = relation
        WHERE pid = pg_backend_pid() AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'AccessExclusiveLock')
          AND (relnamespace = '"Shop"'::regnamespace OR relname ~ '_(late|sealed)$');
    END $$;
    CREATE EVENT TRIGGER log_locks ON ddl_command_end EXECUTE FUNCTION log_locks()"""
HERE = "FROM pg_stat_activity WHERE datname = current_database()"
OUR_LOCKS = f"SELECT FROM pg_locks WHERE pid IN (SELECT pid {HERE} AND application_name ~ '^tiering')"
NUMBER = [Column("n", "bigint", Kind.INT8, field_id=1)]
ROW_COUNT = 2_000_000
"""More than the sockets' buffers hold."""


@contextmanager
def forked(work, *arguments):
    process = multiprocessing.get_context("fork").Process(target=Context().run, args=(work, *arguments))
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join()


@pytest.mark.parametrize(
    ("layout", "pause", "write"),
    [
        ((PARTITIONED, PARTITIONED_KEY), PAUSE_AT_DETACH, "INSERT INTO events VALUES (-1, 0, '2026-06-15Z')"),
        ((), PAUSE_IN_BATCH, "UPDATE events SET n = -1 WHERE id = 1"),
    ],
    ids=["detach", "batch"],
)
def test_the_application_writes_while_a_worker_stays_frozen_in_a_move(open_shop, layout, pause, write):
    shop = open_shop(EVENTS, *layout)
    shop.own(pause)
    with forked(move_when_paused, shop) as worker:
        with shop.uncommitted("SELECT pg_advisory_xact_lock(7)"):
            wait_until(lambda: shop.sql(f"SELECT {HERE} AND wait_event = 'advisory'"), "the move has its locks")
            os.kill(worker.pid, signal.SIGSTOP)
        shop.both(f"SET lock_timeout = '60s'; {write}")
        os.kill(worker.pid, signal.SIGCONT)
        worker.join()
    shop.move("events", "hot-to-warm")
    shop.assert_same_answer("events")


def move_when_paused(shop):
    pause = f"SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = 7 AND pid IN (SELECT pid {HERE})"
    wait_until(lambda: shop.sql(pause), "the test has its lock")
    shop.run("events")


def test_each_ddl_statement_that_blocks_writes_has_the_short_limit(open_shop):
    shop = open_shop((*FAMILY, *EVENTS), PARTITIONED, PARTITIONED_KEY)
    shop.own(LOG_LOCKS)
    for dataset in ("events", "orders"):
        shop.move(dataset, "hot-to-warm")
        shop.ok("untier", dataset)
    shop.ok("install")
    assert shop.sql("SELECT FROM public.locks WHERE name = 'events'")
    assert shop.sql("SELECT * FROM public.locks WHERE timeout NOT BETWEEN '1 s' AND '15 s'") == []


def hold_table(database, pause):
    with database.transaction("lock", "numbers", lock_timeout_ms=2000) as connection:
        execute(connection, "LOCK numbers IN ACCESS SHARE MODE")
        pause()


def hold_snapshot(database, pause):
    with database.snapshot("read", "numbers") as connection:
        execute(connection, "TABLE numbers LIMIT 1")
        pause()


def hold_operation(database, pause):
    with database.hold_session_lock(f"work of {os.getpid()}", "work on", "numbers") as is_held:
        pause()
        assert is_held()


def copy_out(database, pause):
    with database.snapshot("read", "numbers") as connection:
        batches = read_batches(connection, "series", NUMBER)
        first_count = next(batches).num_rows
        pause()
        assert first_count + sum(batch.num_rows for batch in batches) == ROW_COUNT


def copy_out_buffered(database, pause):
    """The server has sent every row, and is idle."""
    with database.transaction("read", "numbers", lock_timeout_ms=2000) as connection:
        batches = read_batches(connection, sql.SQL("generate_series(1, 100::int8) n"), NUMBER, rows_per_batch=10)
        next(batches)
        pause()
        assert sum(batch.num_rows for batch in batches) == 90
        assert fetch_value(connection, "SHOW tcp_user_timeout") == "12000"


def copy_in(database, pause):
    def batches():
        yield pa.record_batch({"n": [1]})
        pause()
        yield pa.record_batch({"n": [2]})

    with database.transaction("write", "numbers", lock_timeout_ms=2000) as connection:
        assert write_rows(connection, "numbers", NUMBER, batches()) == 2


def copy_file(database, pause):
    class SlowFile:
        def read(self, _size):
            pause()
            return b""

    # The watchdog of a failed COPY, with its shorter limit, must not outlive it.
    with (
        pytest.raises(PermanentError),
        database.transaction("write", "numbers", lock_timeout_ms=2000) as connection,
        map_errors("write", "numbers"),
    ):
        connection.cursor().copy_expert("COPY numbers FROM STDIN", io.StringIO("no number"))
    with database.transaction("write", "numbers") as connection:
        connection.cursor().copy_expert("COPY numbers FROM STDIN", SlowFile())


def run_program(database, pause):
    from tiering.stores.postgres.liveness import watch_program

    name = f"tiering program {os.getpid()}"
    program = psycopg2.connect(database.url.get_secret_value(), application_name=name)
    with closing(program), database.snapshot("dump", "numbers") as connection:
        execute(connection, "SELECT pg_export_snapshot()")
        with watch_program(connection, name):
            execute(program, "TABLE numbers")
            pause()
            assert fetch_value(program, "SELECT true")


WORK = (hold_table, hold_snapshot, hold_operation, copy_out, copy_out_buffered, copy_in, copy_file, run_program)


def test_frozen_sessions_lose_their_locks_and_slow_ones_keep_them(fresh_two_database_settings, tmp_path):
    """All cases share one wait for the server's limit. The slow ones, in the other database, pause longer."""
    settings = fresh_two_database_settings
    site = Installation.configured(settings, tmp_path)
    tables = f"CREATE TABLE numbers (n int8); CREATE VIEW series AS SELECT generate_series(1, {ROW_COUNT}::int8) n"
    for name in ("hot", "warm"):
        site.sql(tables, database=name)
    with ExitStack() as stack:
        for work in WORK:
            frozen = forked(work, Postgres(settings.hot_pg_url, "hot"), lambda: signal.raise_signal(signal.SIGSTOP))
            _, status = os.waitpid(stack.enter_context(frozen).pid, os.WUNTRACED)
            assert os.WIFSTOPPED(status), work.__name__
        assert site.sql(OUR_LOCKS)

        database = stack.enter_context(closing(Postgres(settings.warm_pg_url, "warm")))
        with ThreadPoolExecutor(len(WORK)) as pool:
            for slow_work in [pool.submit(work, database, lambda: time.sleep(85)) for work in WORK]:
                slow_work.result()
        wait_until(lambda: not site.sql(OUR_LOCKS), "the frozen sessions have ended")
    assert site.sql("TABLE numbers", database="warm") == [(1,), (2,)]
    assert site.sql("TABLE numbers") == []

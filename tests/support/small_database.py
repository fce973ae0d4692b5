"""A database for tests of single statements and locks, which share it within their module."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import tiering.sql
from tests.support.wait import wait_until
from tiering import errors
from tiering.stores.postgres.connection import Postgres, execute, fetch


class SmallDatabase(Postgres):
    """Each method runs in a transaction of its own. A `function` takes the connection as its first argument."""

    def call(self, function, *arguments, **options):
        with self.transaction("test", self.name) as connection:
            return function(connection, *arguments, **options)

    def run(self, statement, *values):
        self.call(execute, statement, values or None)

    def column(self, query, *values):
        return [row[0] for row in self.call(fetch, query, values or None)]

    @contextmanager
    def uncommitted(self, function, *arguments, **options):
        """Keep a function's locks until the block ends."""
        with self.transaction("test", self.name) as connection:
            yield function(connection, *arguments, **options)

    def is_blocked(self, function, *arguments, **options):
        """Return whether a function has to wait for a lock."""
        try:
            with self.transaction("test", self.name, lock_timeout_ms=1) as connection:
                function(connection, *arguments, **options)
        except errors.CommitConflict as error:
            if "lock timeout" not in str(error.__cause__):
                raise
            return True
        return False

    def call_overtaken(self, lock, write, function, *arguments):
        """Call a function. While it waits for the statement `lock`, that transaction runs `write` and commits."""
        waiting = "SELECT pid FROM pg_locks WHERE NOT granted AND %s = ANY(pg_blocking_pids(pid))"
        with ThreadPoolExecutor(1) as pool, self.transaction("test", self.name) as writer:
            execute(writer, lock)
            call = pool.submit(self.call, function, *arguments)
            wait_until(lambda: call.done() or self.column(waiting, writer.get_backend_pid()))
            execute(writer, write)
        return call.result()


@contextmanager
def open_small_database(settings, tables):
    """Replace the database's content by our schemas and the script `tables`. There is no ledger."""
    with closing(SmallDatabase(settings.hot_pg_url, "the test's database")) as database:
        database.run("DROP SCHEMA IF EXISTS app, hot, warm, tiering, tiering_stage, tier_trash CASCADE")
        database.run("CREATE SCHEMA app;" + tiering.sql.read("schemas") + tables)
        yield database

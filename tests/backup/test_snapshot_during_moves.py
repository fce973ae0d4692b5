"""Moves that keep renaming tables do not starve a logical backup."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from tests.support.setups.table_dataset import days_ago, open_world
from tests.support.wait import wait_until
from tiering.backup.stores.postgres.dump_snapshot import hold_snapshots
from tiering.model import Transition
from tiering.stores.postgres.connection import execute, fetch

WAITING = """SELECT FROM pg_locks JOIN pg_database d ON d.oid = database
             WHERE datname = current_database() AND NOT granted AND (locktype = %s OR relation = to_regclass(%s))"""


def test_moves_pause_for_a_backup_that_failed_to_get_a_consistent_snapshot(fresh_settings):
    with open_world(fresh_settings) as world, ThreadPoolExecutor() as pool:
        database = world.stores.warm
        for days in (800, 0):
            world.insert_day(days_ago(days))
        [move_id] = world.begin(Transition.HOT_TO_WARM)

        def take_step():
            with world.stores.ledger.leases([move_id], "test"):
                pass

        def back_up():
            with hold_snapshots([database]):
                take_step()  # moves go on during the dump

        def is_awaited(lock):
            with database.transaction("list", "locks") as connection:
                return fetch(connection, WAITING, (lock, lock))

        with database.transaction("create", "tables") as connection:
            execute(connection, "CREATE TABLE renamed (); CREATE TABLE busy ()")
        with closing(database.connect("rename")) as renamer, closing(database.connect("lock")) as locker:
            execute(renamer, "ALTER TABLE renamed RENAME TO moved")
            execute(locker, "LOCK busy")
            backup = pool.submit(back_up)
            wait_until(lambda: is_awaited("renamed"), "the first attempt")
            renamer.commit()
            wait_until(lambda: is_awaited("busy"), "the second attempt")
            step = pool.submit(take_step)
            wait_until(lambda: step.done() or is_awaited("advisory"), "the step")
            assert not step.done()
        backup.result()
        step.result()

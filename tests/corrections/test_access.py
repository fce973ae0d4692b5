"""`access.delete` removes what `access.read` returns."""

import asyncio
import subprocess
import sys
import time
from contextlib import closing, contextmanager

import psycopg2
import pytest

from tests.corrections.notes import COLD, DATASETS, DOCUMENTS, HOT, TABLE, TODAY, WARM, NotesInstallation, time_of
from tests.support.failing_commands import at_audit_row
from tests.support.setups.few_datasets import without_mongo
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import LATEST, open_sync_access
from tiering.lifecycle import TRUST_SECONDS

pytestmark = pytest.mark.slow

KILLED_BEFORE_THE_INVALIDATION = """
import os
from tiering.cli.main import main
from tiering.lifecycle import cache
cache.advance_cache_epoch = lambda connection: os._exit(9)
main()"""


@contextmanager
def client_of(site):
    with site.entered(), open_sync_access() as access:
        yield access


@pytest.mark.parametrize("dataset", DATASETS)
def test_a_range_and_where_choose_the_rows(site, dataset):
    site.fill(dataset, (HOT, WARM, COLD, COLD + 1))
    site.write(dataset, [WARM], ["bert"], "corrected")
    where = {"more.of" if dataset == DOCUMENTS else "person": ["anna", "bert"], "note": "first"}
    with client_of(site) as access:
        assert access.delete(dataset, time_of(COLD), time_of(HOT), where=where, dry_run=True).row_count == 3
        site.check(dataset)
        assert access.delete(dataset, time_of(COLD), time_of(HOT), where=where).row_count == 3
        site.forget(dataset, lambda person, age, note: HOT < age <= COLD and note == "first")
        site.check(dataset)

        assert access.delete(dataset, where={"person": []}).row_count == 0
        assert access.delete(dataset, where={"person": "anna"}).row_count == 2
        site.forget(dataset, lambda person, age, note: person == "anna")
        with pytest.raises(errors.BadArgument, match="no rows were chosen"):
            access.delete(dataset, where={})
    site.check(dataset)


def test_the_cache_follows_a_delete_and_its_undo(fresh_settings, redis_url, tmp_path):
    settings = without_mongo(fresh_settings).model_copy(update={"redis_url": redis_url})
    site = NotesInstallation.create(settings, tmp_path, TABLE)
    site.fill(TABLE, (HOT, WARM))
    with client_of(site) as access:
        key = LATEST.key(TABLE, "anna")

        async def load():
            return [note for (note,) in site.sql(f"SELECT note FROM live.{TABLE} WHERE person = 'anna'")]

        def notes():
            wait_until(lambda: access.look(key, load, budget=30).source != "database", "the value to be cached")
            return access.get(key, load, budget=30)

        assert notes() == ["first"] * 2
        number = site.delete(TABLE, "person = 'anna'")["number"]
        assert notes() == []
        site.ok("undo", "--delete", number)
        assert notes() == ["first"] * 2


def test_the_cache_follows_a_command_that_is_killed_before_it_clears_the_cache(fresh_settings, redis_url, tmp_path):
    settings = without_mongo(fresh_settings).model_copy(update={"redis_url": redis_url})
    site = NotesInstallation.create(settings, tmp_path, TABLE)
    site.fill(TABLE, (HOT, WARM))
    key = LATEST.key(TABLE, "anna")
    # The delete has cleared the cache when it began. This key is cached again before its last change.
    pause = "SET LOCAL lock_timeout = 0; PERFORM pg_advisory_xact_lock(42)"
    words = ("delete", TABLE, "--where", "person = 'anna'", "--at", TODAY.isoformat())

    async def load():
        return [note for (note,) in site.sql(f"SELECT note FROM warm.{TABLE} WHERE person = 'anna'")]

    old_notes = asyncio.run(load())

    async def load_old():
        return old_notes  # the paused delete has locked the table

    assert old_notes
    with (
        client_of(site) as access,
        at_audit_row(site, f"NEW.begin_at = '{time_of(WARM):%F} 00:00Z'", pause),
        closing(psycopg2.connect(site.setting("warm_pg_url"))) as blocker,
    ):
        blocker.cursor().execute("SELECT pg_advisory_lock(42)")
        command = [sys.executable, "-c", KILLED_BEFORE_THE_INVALIDATION, *words]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
            try:
                wait_until(lambda: site.sql("SELECT FROM pg_locks WHERE objid = 42 AND NOT granted"), "the delete")
                time.sleep(TRUST_SECONDS)
                wait_until(lambda: access.look(key, load_old, budget=30).source != "database", "the cached value")
            finally:
                blocker.close()
        assert process.returncode == 9

        wait_until(lambda: access.get(key, load, budget=30) == [], "the deleted row to leave the cache")

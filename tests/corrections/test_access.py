"""`access.delete` removes what `access.read` returns."""

from contextlib import contextmanager

import pytest

from tests.corrections.notes import COLD, DATASETS, DOCUMENTS, HOT, TABLE, WARM, NotesInstallation, time_of
from tests.support.setups.few_datasets import without_mongo
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import LATEST, open_sync_access

pytestmark = pytest.mark.slow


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

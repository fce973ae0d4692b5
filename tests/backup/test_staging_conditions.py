"""A restore cleans up only what it has created, and stops when another process has taken it over."""

from contextlib import closing

import pytest

from tests.support.builders import NOW
from tests.support.small_database import SmallDatabase
from tiering import errors
from tiering.backup.stores.mongo.staging import StagedRestore, end_interrupted_restore
from tiering.backup.stores.postgres.scratch_databases import _ABANDONED
from tiering.stores.mongo.server.connection import CollectionShape, MongoServer
from tiering.stores.postgres.connection import execute


@pytest.fixture
def server(module_settings):
    with closing(MongoServer(module_settings.hot_mongo_url, "the target")) as opened:
        yield opened
        end_interrupted_restore(opened, NOW)


@pytest.fixture
def notes(server):
    database = server.client.get_default_database()
    server.client.drop_database(database)
    database.notes.insert_one({"_id": "old"})
    return database.notes


@pytest.fixture
def restore(server):
    begun = StagedRestore(server, NOW)
    begun.begin()
    return begun


def set_aside(restore, notes):
    restore.swap([CollectionShape(notes.database.name, notes.name)], {})


def test_only_the_restore_that_owns_the_journal_swaps(server, notes, restore):
    second = StagedRestore(server, NOW)
    with pytest.raises(errors.CommitConflict):
        second.begin()
    end_interrupted_restore(server, NOW)
    second.begin()
    with pytest.raises(errors.CommitConflict):
        set_aside(restore, notes)
    assert notes.distinct("_id") == ["old"]


def test_an_undone_restore_keeps_every_document_that_is_not_its_own(server, notes, restore):
    for name, creator in (("own", restore), ("foreign", StagedRestore(server, NOW))):
        server.collection(creator.create_collection(notes.full_name, {})).insert_one({"_id": name})
    set_aside(restore, notes)
    notes.insert_one({"_id": "meanwhile"})
    restore.end()
    ids = {notes.database[name].find_one()["_id"] for name in notes.database.list_collection_names()}
    assert ids == {"old", "meanwhile", "foreign"}
    assert notes.distinct("_id") == ["old"]


def test_a_scratch_database_counts_as_abandoned_only_if_it_is_ours_and_unused(module_settings, fresh_settings):
    name = f"tiering_scratch_{'0' * 24}"
    with closing(SmallDatabase(fresh_settings.hot_pg_url, "scratch")) as scratch:
        (old_name,) = scratch.column("SELECT current_database()")

    def is_abandoned(change):
        # The connection ends without a commit, so the database keeps its name.
        with closing(SmallDatabase(module_settings.hot_pg_url, "the server").connect()) as connection:
            execute(connection, f"ALTER DATABASE {old_name} RENAME TO {name}; {change}")
            return bool(execute(connection, f"{_ABANDONED} AND starts_with(datname, '{name}')"))

    assert is_abandoned("")
    assert not is_abandoned(f"ALTER DATABASE {name} RENAME TO {name}_kept")
    assert not is_abandoned(f"ALTER DATABASE {name} OWNER TO pg_monitor")
    assert not is_abandoned(f"SET application_name = {name}")

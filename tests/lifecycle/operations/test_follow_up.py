"""What follows an operation that has failed, and how a registered catalog's outage and an erasure's purge are met."""

import socket
from contextlib import closing

import pytest

from tests.corrections.notes import COLD, OLDER, TABLE, TODAY
from tests.corrections.tiered_notes import TieredNotes
from tests.erasure.erasure_steps import BegunErasure
from tests.lifecycle.operations.cases import DELETE_BERT, correct_a_cold_row
from tests.lifecycle.operations.sites import NotesSite
from tests.lifecycle.saved_stores import SavedStores
from tiering import errors
from tiering.lifecycle import Operation, begin_operation
from tiering.lifecycle.lake import registrations
from tiering.stores.postgres.connection import execute

pytestmark = pytest.mark.slow

END_LOCK_HOLDERS = "SELECT pg_terminate_backend(pid, 60000) FROM pg_locks WHERE locktype = 'advisory' AND database = %s"


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, module_settings)) as stores:
        yield stores


@pytest.fixture
def site(saved_stores, tmp_path):
    site = NotesSite.configured(saved_stores.settings, tmp_path)
    site.declare()
    saved_stores.reset(site.fill)
    yield site
    registrations._retry_at.clear()


def read_people(catalog):
    return sorted(catalog.load_table(("lake", TABLE)).scan().to_arrow()["person"].to_pylist())


def read_state(site):
    """Return the cache's epoch and the newest mark."""
    return site.sql("SELECT (SELECT max(epoch) FROM tiering.access_epoch), max(number) FROM tiering.mark")[0]


def write_note(stores, note):
    with stores.hot.transaction("write", "a note") as connection:
        execute(connection, "UPDATE visits SET note = %s", (note,))


def test_an_operation_that_has_written_nothing_leaves_the_cache_and_the_marks(site):
    before = read_state(site)

    site.ok("delete", TABLE, "--where", "person = 'nobody'", "--at", TODAY)

    assert read_state(site) == before


def test_a_lost_lock_stops_the_writes_to_every_store_but_not_what_follows_the_earlier_ones(site):
    epoch, mark = read_state(site)
    [(database,)] = site.sql("SELECT oid FROM pg_database WHERE datname = current_database()")

    def write_and_swallow_errors(stores):
        write_note(stores, "before")
        site.sql(END_LOCK_HOLDERS, (database,))
        with pytest.raises(errors.StoreUnavailable, match="lock was lost"):
            write_note(stores, "after")
        with pytest.raises(errors.StoreUnavailable, match="lock was lost"):
            stores.objects.delete(site.lake_keys())
        with pytest.raises(errors.StoreUnavailable, match="lock was lost"):
            stores.hot_documents.drop("comments")

    with site.stores() as stores, pytest.raises(errors.StoreUnavailable, match="lock was lost"):  # noqa: SIM117
        with begin_operation(stores, Operation.CONVERT, "test", [stores.policies.dataset(TABLE)]):
            write_and_swallow_errors(stores)

    assert sorted(site.read().values()) == ["before"] * 3 + ["first"] * 21
    new_epoch, new_mark = read_state(site)
    assert new_epoch != epoch
    assert new_mark > mark


def test_a_catalog_is_refreshed_before_an_erasure_destroys_its_files(site, monkeypatch):
    theirs = site.register_catalog(monkeypatch)
    with site.stores() as stores:
        notes = TieredNotes(stores, stores.policies.dataset(TABLE))
        for age in (COLD, OLDER):
            BegunErasure(notes, "anna").erase(notes.record(age).location)

    assert read_people(theirs) == ["bert", "bert", "carl", "carl"]


@pytest.mark.parametrize("is_silent", [False, True], ids=["refused", "silent"])
def test_a_catalogs_outage_only_warns_until_the_next_change_or_sweep(site, monkeypatch, caplog, is_silent):
    theirs = site.register_catalog(monkeypatch)
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if is_silent:
            server.listen()
        site.configure_catalog(monkeypatch, type="rest", uri=f"http://127.0.0.1:{server.getsockname()[1]}")

        site.ok(*DELETE_BERT)

    assert "catalog theirs is stale" in caplog.text
    assert "bert" in read_people(theirs)
    site.configure_catalog(monkeypatch, uri=theirs.properties["uri"])
    registrations._retry_at.clear()  # as in the next process
    correct_a_cold_row(site)
    site.move(TABLE, "merge", at=TODAY)
    assert read_people(theirs) == ["anna", "anna", "carl", "carl"]

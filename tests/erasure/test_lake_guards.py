"""An erasure deletes no lake object that is held, still in use, or the last copy of other people's rows."""

from contextlib import closing
from io import BytesIO

import pytest

from tests.corrections.notes import COLD, HOT, TABLE
from tests.corrections.tiered_notes import saved_notes
from tests.erasure.erasure_steps import BegunErasure, request_for
from tests.lifecycle.saved_stores import SavedStores
from tests.support.setups.few_datasets import without_mongo
from tiering import errors
from tiering.erasure import lake, regions
from tiering.erasure.stores.lake import SubjectMatcher
from tiering.lifecycle.plan.compliance import ErasureRegistry
from tiering.model import Transition

LOCK_PUBLISHER = f"SELECT pg_advisory_xact_lock(hashtextextended('tiering.publish.{TABLE}', 0))"


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def notes(saved_stores):
    with saved_notes(saved_stores, TABLE, ages=(HOT, COLD)) as opened:
        yield opened


def list_files(bucket):
    return {stat.key for stat in bucket.list("lake/")}


def list_metadata(notes):
    return {stat.key for stat in notes.stores.objects.list(notes.stores.lake.metadata_prefix(TABLE))}


def cold_key(notes):
    return notes.stores.key(notes.record(COLD).location)


def merge_late_row(notes):
    notes.write(COLD, ["dora"])
    notes.move(Transition.MERGE)


def test_a_new_hold_keeps_the_present_and_the_superseded_file(notes):
    old_key = cold_key(notes)
    merge_late_row(notes)
    record = notes.record(COLD)
    begun = BegunErasure(notes, "anna")
    notes.hold(COLD)

    for place in (record.location, notes.stores.location(old_key)):
        with pytest.raises(errors.HeldError):
            begun.erase(place)

    assert notes.record(COLD) == record
    assert old_key in list_files(notes.stores.objects)


def test_a_file_that_was_rewritten_before_a_merge_is_not_published(notes):
    record = notes.record(COLD)
    begun = BegunErasure(notes, "anna")
    matcher = SubjectMatcher(begun.column, list(begun.erasures))
    rewrite = lake._rewrite_file(notes.stores, notes.dataset, record, matcher)
    merge_late_row(notes)
    places = {record.location: begun.rows_in(record.location)}
    metadata = list_metadata(notes)

    lake._swap_files(notes.stores, notes.dataset, [rewrite], places, begun.erasures, "test")

    assert "dora" in notes.read(COLD)
    assert list_metadata(notes) == metadata


def test_a_purge_waits_for_publishers_and_keeps_a_file_that_only_the_ledger_names(notes):
    stores = notes.stores
    location = notes.record(COLD).location
    stores.lake.publish(stores.lake.stage(TABLE, remove=[location]))  # as for a file in deep archive
    begun = BegunErasure(notes, "anna")
    metadata = list_metadata(notes)
    arguments = (stores, notes.dataset, begun.rows_in(location), begun.erasures, "test")

    with notes.paused(LOCK_PUBLISHER, lake.purge_old_objects, *arguments) as purge:
        assert list_metadata(notes) == metadata
    purge.result()

    assert list_files(stores.objects) == {cold_key(notes)}


def test_a_dry_run_keeps_the_manifests(notes):
    metadata = list_metadata(notes)

    lake.purge_manifests(notes.stores, notes.dataset, metadata, "test", went_back=True, dry_run=True)

    assert list_metadata(notes) == metadata


def test_snapshots_stay_unless_a_restore_has_undone_an_erasure_of_their_dataset(notes):
    metadata = list_metadata(notes)

    lake.purge_manifests(notes.stores, notes.dataset, ["lake/visits/a"], "test", went_back=False, dry_run=False)
    lake.purge_manifests(notes.stores, notes.dataset, ["lake/visits_2/a"], "test", went_back=True, dry_run=False)

    assert list_metadata(notes) == metadata


@pytest.fixture
def mirror(notes):
    """A second bucket with the cold unit's file."""
    notes.stores.objects.copy_to(notes.stores.files, cold_key(notes), BytesIO())
    return notes.stores.files


def purge_mirror(begun, mirror):
    """Purge it as another region's lake, and return what is outstanding there."""
    request = request_for("anna")
    result = regions.PurgeResult()
    mirrored = regions._MirroredDataset(begun.stores, "west", mirror, begun.column.dataset, [begun.column], result)
    mirrored.purge(ErasureRegistry([request]), ())
    return result.outstanding(request.subject_hash)


@pytest.mark.slow
def test_a_mirror_gets_the_successor_of_the_file_that_it_loses(notes, mirror):
    begun = BegunErasure(notes, "anna")
    begun.erase(notes.record(COLD).location)

    assert purge_mirror(begun, mirror) == []
    assert list_files(mirror) == {cold_key(notes)}


@pytest.mark.slow
def test_a_mirror_keeps_a_held_file(notes, mirror):
    old_key = cold_key(notes)
    begun = BegunErasure(notes, "anna")
    begun.erase(notes.record(COLD).location)
    notes.hold(COLD)

    assert len(purge_mirror(begun, mirror)) == 1
    assert old_key in list_files(mirror)


def test_a_mirror_keeps_the_last_copy_of_a_unit(notes, mirror):
    notes.stores.objects.delete([cold_key(notes)])

    assert len(purge_mirror(BegunErasure(notes, "anna"), mirror)) == 1
    assert list_files(mirror) == {cold_key(notes)}

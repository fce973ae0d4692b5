"""Of two writers of a claim, a mark or a lease, the stale one loses."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.stores.objects.buckets import on_seaweed, write
from tests.support.builders import NOW
from tests.support.small_database import open_small_database
from tiering import errors
from tiering.lifecycle.plan.marks import MARKS_COLLECTION
from tiering.lifecycle.stores.mark_holders import MongoHolder, PostgresHolder
from tiering.model.marks import Mark
from tiering.regions.stores.witness import PlainRecords
from tiering.stores.epochs import EpochLog, EpochState, past_epoch_names
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.owner.holders import _LOCK_PREFIX, BucketClaims, MongoClaims
from tiering.stores.owner.plan import HOT_MONGO, LAKE, VAULT, DatabaseIdentity, OwnerClaim

CLAIM = OwnerClaim("id", 5, "old", DatabaseIdentity("app", 16384, "7001", ("db:5432",), "100.5"))
SECOND = timedelta(seconds=1)


@pytest.fixture
def directory(tmp_path):
    objects = BackupDirectory(tmp_path)
    objects.initialize()
    return objects


@pytest.fixture
def mongo(module_settings):
    with closing(MongoDatabase(module_settings.hot_mongo_url, "hot")) as server:
        server.database[MARKS_COLLECTION].delete_many({})
        yield server


@pytest.fixture
def simple_bucket(module_settings):
    """A bucket that is configured as lacking create-only writes."""
    settings = module_settings.model_copy(update={"s3_url": f"{module_settings.s3_url}?create_only=none"})
    bucket = on_seaweed(settings).with_name(settings.backup_bucket)
    bucket.delete([stat.key for stat in (*bucket.list(), *bucket.list(_LOCK_PREFIX))])
    return bucket


@pytest.mark.parametrize("name", [VAULT, LAKE, HOT_MONGO])
def test_a_claim_replaces_only_the_one_that_was_seen(directory, simple_bucket, mongo, name):
    holder = {
        VAULT: BucketClaims(name, directory),
        LAKE: BucketClaims(name, simple_bucket),
        HOT_MONGO: MongoClaims(name, mongo.url, lambda: mongo),
    }[name]
    assert holder.write(CLAIM, holder.read(is_needed=True))
    seen = holder.read(is_needed=True)
    assert holder.write(replace(CLAIM, epoch=1, token="first"), seen)
    assert not holder.write(replace(CLAIM, epoch=1, token="second"), seen)
    assert holder.read(is_needed=True).claim.token == "first"


def test_without_create_only_writes_a_rival_prevents_the_claim(simple_bucket):
    write(simple_bucket, f"{_LOCK_PREFIX}rival", b"")
    holder = BucketClaims(LAKE, simple_bucket)
    assert not holder.write(CLAIM, holder.read(is_needed=True))
    assert len(list(simple_bucket.list(_LOCK_PREFIX))) == 1


def test_a_bucket_without_create_only_writes_cannot_hold_the_region_lease(simple_bucket):
    with pytest.raises(errors.Unsupported):
        PlainRecords(simple_bucket).put("record", b"")


@pytest.mark.parametrize(("stored", "confirmed", "expected"), [
    pytest.param([5], 5, [7], id="current"),
    pytest.param([4], 5, [4], id="restored"),
    pytest.param([], 5, [], id="emptied"),
    pytest.param([8], 5, [8], id="overtaken"),
    pytest.param([8], None, [7], id="reconciled"),
])  # fmt: skip
def test_a_new_mark_does_not_hide_a_restore(module_settings, mongo, stored, confirmed, expected):
    with open_small_database(module_settings, "") as database:
        for holder in (PostgresHolder(database), MongoHolder(mongo, "hot", None)):
            for number in stored:
                holder.write(Mark(number, "old"), 0)
            holder.write(Mark(7, "new"), confirmed)
            assert [mark.number for mark in holder.read(0).marks] == expected, holder


@pytest.mark.parametrize("epoch", [1, 2])
def test_a_taken_or_superseded_epoch_is_not_acquired(directory, epoch):
    log = EpochLog(PlainRecords(directory), "primary", "")
    log.acquire_epoch(2, "first", NOW, "first")
    with pytest.raises(errors.LeaseHeld):
        log.acquire_epoch(epoch, "second", NOW, "second")


def test_a_lease_runs_from_its_latest_renewal():
    state = EpochState({"held": NOW - 9 * SECOND, "beat-1": NOW - 5 * SECOND, "beat-2": NOW - SECOND}, NOW)
    assert state.time_since_renewal() == SECOND


def test_the_newest_and_recent_epochs_of_each_lease_are_kept(directory):
    records = PlainRecords(directory)
    for name in ("a/1/held", "a/2/held", "a/2/closed", "a/3/held", "b/1/held"):
        records.put(f"lease/{name}", b"")
        directory.set_modified_at(f"lease/{name}", NOW if "closed" in name else NOW - SECOND)
    assert past_epoch_names(records, NOW) == ["lease/a/1/held"]

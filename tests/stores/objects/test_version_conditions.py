"""Expiry and changes of storage class never delete or hide a version that somebody else wrote."""

import io
import uuid
from datetime import UTC, datetime

import pytest

from tests.stores.objects.buckets import on_seaweed, write
from tiering import errors
from tiering.stores.objects.classes import COPIED_FROM

COLDER = "STANDARD_IA"


@pytest.fixture
def bucket(module_settings):
    return on_seaweed(module_settings).with_name(module_settings.lake_bucket)


@pytest.fixture
def key():
    return f"{uuid.uuid4().hex}/file"


@pytest.fixture
def etag(bucket, key):
    """The ETag of the key's first version."""
    write(bucket, key, b"old")
    return bucket.stat(key).etag


def contents(bucket, key):
    """Read all versions, newest first."""
    found = []
    for version in bucket.versions_of(key):
        file = io.BytesIO()
        bucket.fetch(key, file, version.version_id)
        found.append(file.getvalue())
    return found


@pytest.mark.parametrize(("year", "kept"), [(2000, [b"newest", b"newer"]), (9000, [b"newest"])])
def test_an_expiry_keeps_what_was_written_since(bucket, key, etag, year, kept):
    for data in (b"newer", b"newest"):
        write(bucket, key, data)
    bucket.delete_expired(key, etag, datetime(year, 1, 1, tzinfo=UTC))
    assert contents(bucket, key) == kept


def test_a_repeated_expiry_spares_a_longer_key(bucket, key, etag):
    write(bucket, f"{key}2", b"old")
    for _ in range(2):
        bucket.delete_expired(key, etag, datetime(9000, 1, 1, tzinfo=UTC))
    assert [version.key for version in bucket.versions(key)] == [f"{key}2"]


@pytest.mark.parametrize("missing_count", [0, 10])
def test_a_delete_removes_every_version_and_no_other_key(bucket, key, etag, missing_count):
    for name in (key, f"{key}x"):
        write(bucket, name, b"new")
    bucket.delete([key, *(f"{key}{number}" for number in range(missing_count))])
    assert [version.key for version in bucket.versions(key)] == [f"{key}x"]


@pytest.mark.parametrize("storage_class", ["STANDARD", COLDER])
def test_an_overwritten_object_is_not_moved(bucket, key, etag, storage_class):
    write(bucket, key, b"new", StorageClass=storage_class)
    with pytest.raises(errors.CommitConflict):
        bucket.change_class(key, COLDER, etag)
    assert contents(bucket, key) == [b"new", b"old"]


def test_a_repeated_change_keeps_its_source_until_it_is_finished(bucket, key, etag):
    for _ in range(2):
        bucket.change_class(key, COLDER, etag, keep_source=True)
        assert contents(bucket, key) == [b"old", b"old"]
    for _ in range(2):
        bucket.finish_change(key)
        assert contents(bucket, key) == [b"old"]


def test_an_overwrite_after_the_copy_is_a_conflict(bucket, key, etag):
    copy = bucket.change_class(key, COLDER, etag, keep_source=True)
    write(bucket, key, b"new")
    with pytest.raises(errors.CommitConflict):
        bucket.finish_change(key, copy.etag)
    assert contents(bucket, key) == [b"new", b"old"]


def test_an_overwrite_below_the_copies_becomes_current(bucket, key):
    source = write(bucket, key, b"old")
    write(bucket, key, b"new")
    for _ in range(2):
        write(bucket, key, b"old", Metadata={COPIED_FROM: source})
    with pytest.raises(errors.CommitConflict):
        bucket.finish_change(key)
    assert contents(bucket, key) == [b"new", b"old"]


def test_a_copy_whose_source_is_gone_is_not_abandoned(bucket, key, etag):
    copy = bucket.change_class(key, COLDER, etag)
    write(bucket, key, b"new")
    with pytest.raises(errors.CommitConflict):
        bucket.finish_change(key, copy.etag)
    assert contents(bucket, key) == [b"new", b"old"]


def test_a_legal_hold_survives_a_change_of_class_and_a_delete(bucket, key):
    write(bucket, key, b"old", ObjectLockLegalHoldStatus="ON")
    bucket.change_class(key, COLDER, bucket.stat(key).etag)
    with pytest.raises(errors.ObjectLocked, match="legal hold"):
        bucket.delete([key])
    assert bucket.stat(key).storage_class == COLDER


def test_a_store_without_version_ids_keeps_its_only_copy(module_settings, key):
    settings = module_settings.model_copy(update={"s3_url": f"{module_settings.s3_url}?create_only=none"})
    bucket = on_seaweed(settings).with_name(settings.backup_bucket)
    write(bucket, key, b"old")
    bucket.finish_change(key)
    assert contents(bucket, key) == [b"old"]

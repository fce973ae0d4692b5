"""A restore of the lake overwrites only with approval, and a backup of a damaged table is not PROVEN."""

import io
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

import pytest

from tests.backup.lake.small_lake import put_random
from tests.lifecycle.few_datasets import open_bars
from tests.support.overwrite import put_new_version
from tests.support.setups.small_vault import open_catalogue
from tests.support.setups.table_dataset import days_ago
from tiering import errors
from tiering.backup.interface import RestoreRequest
from tiering.backup.lake.backups import LakeBackups
from tiering.backup.lake.restore import restore_in_place
from tiering.backup.lake.take import take_inventory
from tiering.model import Transition
from tiering.model.backup import BackupState
from tiering.stores.ledger.lake_catalog import read_table_pointers
from tiering.stores.limits import fetch_bytes
from tiering.stores.objects.s3 import S3Objects


class ColdBars:
    """A table with one cold unit, whose file has the name `key`."""

    def __init__(self, stores):
        self.bucket = stores.objects
        self.warm = stores.warm
        [self.key] = [stat.key for stat in self.bucket.list("lake/")]
        self.contents = self.read()
        self.sha256 = self.bucket.digest(self.key)

    def read(self):
        return fetch_bytes(self.bucket, self.key)

    def reset(self):
        self.bucket.delete([self.key])
        self.bucket.put_new(self.key, io.BytesIO(self.contents), len(self.contents), self.sha256)

    def back_up(self, catalogue):
        pointers = partial(read_table_pointers, self.warm)
        names = {"lake": self.bucket.bucket}
        return take_inventory(catalogue, {"lake": self.bucket}, pointers, datetime.now(UTC), names=names)

    def restore(self, catalogue, **options):
        return restore_in_place(catalogue, self.warm, self.bucket, **options)


@pytest.fixture(scope="module")
def cold_bars(module_settings):
    with open_bars(module_settings) as bars:
        for days in (900, 0):
            bars.insert_day(days_ago(days))
        bars.run(Transition.HOT_TO_WARM)
        bars.run(Transition.WARM_TO_COLD)
        yield ColdBars(bars.stores)


@pytest.fixture
def lake(cold_bars):
    cold_bars.reset()
    return cold_bars


@pytest.fixture
def catalogue(tmp_path):
    return open_catalogue(tmp_path)


def test_a_changed_object_stays_without_approval(lake, catalogue):
    put_new_version(lake.bucket, lake.key, b"changed")

    with pytest.raises(errors.HeldError, match="wrong contents"):
        lake.restore(catalogue)

    assert lake.read() == b"changed"


def test_a_dry_run_overwrites_nothing(lake, catalogue):
    put_new_version(lake.bucket, lake.key, b"changed")

    assert lake.restore(catalogue, is_approved=True, dry_run=True).from_versions == 1

    assert lake.read() == b"changed"


def test_a_wrong_copy_of_the_right_size_is_not_restored(lake, catalogue):
    lake.back_up(catalogue)
    lake.bucket.delete([lake.key])
    put_random(lake.bucket, lake.key, len(lake.contents))
    lake.back_up(catalogue)

    lake.restore(catalogue, is_approved=True)

    assert lake.read() == lake.contents


def test_an_object_without_any_copy_fails_the_restore(lake, catalogue):
    lake.bucket.delete([lake.key])

    with pytest.raises(errors.NotFound, match="no copy was found of 1 object"):
        lake.restore(catalogue)


def test_a_backup_of_a_truncated_data_file_fails(lake, catalogue):
    put_new_version(lake.bucket, lake.key, lake.contents[:-1])
    backup = lake.back_up(catalogue)

    with pytest.raises(errors.VerificationError, match="that the table metadata states"):
        LakeBackups(catalogue).prove(backup, datetime.now(UTC))

    assert catalogue.entry(backup.backup_id).state is BackupState.FAILED


def test_a_table_that_lost_a_file_without_a_commit_fails_the_next_backup(lake, catalogue):
    backups = LakeBackups(catalogue, reads_all=False)
    backups.prove(lake.back_up(catalogue), datetime.now(UTC))
    lake.bucket.delete([lake.key])

    with pytest.raises(errors.NotFound, match="not in the lake bucket"):
        backups.prove(lake.back_up(catalogue), datetime.now(UTC))


def test_a_store_with_one_used_bucket_is_written_only_with_approval(catalogue, fresh_settings):
    keys = (fresh_settings.s3_access_key, fresh_settings.s3_secret_key)
    names = {"lake": fresh_settings.lake_bucket, "files": fresh_settings.files_bucket}
    buckets = {role: S3Objects(fresh_settings.s3_url, name, *keys) for role, name in names.items()}
    files = buckets["files"]
    for key in ("deleted", "kept"):
        put_random(files, key, 10)
    take_inventory(catalogue, buckets, dict, datetime.now(UTC), names=names)
    files.delete(["deleted"])
    put_new_version(files, "kept", b"newer")
    login = ":".join(key.get_secret_value() for key in keys)
    request = RestoreRequest("latest", fresh_settings.s3_url.replace("//", f"//{login}@"), datetime.now(UTC))

    with pytest.raises(errors.HeldError, match="buckets with objects"):
        LakeBackups(catalogue).restore(request)
    assert not list(files.list("deleted"))

    LakeBackups(catalogue).restore(replace(request, is_approved=True))
    assert list(files.list("deleted"))
    assert fetch_bytes(files, "kept") == b"newer"

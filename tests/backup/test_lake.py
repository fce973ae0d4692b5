"""The lake bucket is restored to match its catalog, from surviving objects and the vault, or not at all."""

from __future__ import annotations

import hashlib
import io
import shutil
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import IO

import pytest
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tests.support.overwrite import put_new_version
from tests.support.servers.moto import ACCESS_KEY, SECRET_KEY, Moto
from tests.support.setups.table_dataset import InstalledTable, days_ago, open_world, with_retention
from tiering import errors
from tiering.backup.catalogue import Catalogue, mirror_to_postgres
from tiering.backup.interface import RestoreRequest
from tiering.backup.lake import restore as restore_lake
from tiering.backup.lake import take as backup_lake
from tiering.backup.lake.backups import LakeBackups
from tiering.backup.lake.inventory import read_inventory
from tiering.backup.lake.upload import upload_inventory
from tiering.backup.listing import read_chunks
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.backup.vault.transfer import Transfer
from tiering.erasure.api import reapply_erasures
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.fsck import run_fsck
from tiering.model import Span, Transition
from tiering.model.backup import Backup, BackupState
from tiering.recovery.reconcile import run_reconciliation
from tiering.settings import Settings
from tiering.stores.ledger.lake_catalog import read_table_pointers
from tiering.stores.objects.s3 import PART_BYTES, S3Objects

OLD = days_ago(2200)
OLDER = days_ago(2201)


def open_catalogue(directory: Path) -> Catalogue:
    key = SecretStr(b64encode(b"k" * 32).decode())
    return Catalogue(Vault(DirectoryObjects(directory), Keyring(key)))


@pytest.fixture
def catalogue(tmp_path: Path) -> Catalogue:
    return open_catalogue(tmp_path / "bucket")


@pytest.fixture(scope="module")
def early_vault(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a backup that `world` takes between its two moves."""
    return tmp_path_factory.mktemp("early")


@pytest.fixture(scope="module")
def world(module_settings: Settings, early_vault: Path) -> Iterator[InstalledTable]:
    """A table with two cold units. Each test restores what it destroys."""
    with cold_world(module_settings) as opened:
        take(open_catalogue(early_vault), opened)
        cool(opened, OLDER)
        yield opened


@pytest.fixture
def own_world(fresh_settings: Settings) -> Iterator[InstalledTable]:
    with cold_world(fresh_settings) as opened:
        yield opened


@contextmanager
def cold_world(settings: Settings) -> Iterator[InstalledTable]:
    with open_world(settings) as opened:
        opened.insert_day(days_ago(1))
        cool(opened, OLD)
        yield opened


def cool(world: InstalledTable, day: datetime) -> None:
    world.insert_day(day)
    world.run(Transition.HOT_TO_WARM)
    assert world.run(Transition.WARM_TO_COLD)


def take(catalogue: Catalogue, world: InstalledTable) -> Backup:
    buckets = {"lake": world.stores.objects, "files": world.stores.files}
    names = {"lake": world.stores.objects.bucket, "files": world.stores.files.bucket}
    pointed = partial(read_table_pointers, world.stores.warm)
    return backup_lake.take_inventory(catalogue, buckets, pointed, datetime.now(UTC), names=names)


def restore(catalogue: Catalogue, world: InstalledTable, *, is_approved: bool = False) -> restore_lake.RestoredLake:
    return restore_lake.restore_in_place(catalogue, world.stores.warm, world.stores.objects, is_approved=is_approved)


def data_keys(world: InstalledTable) -> list[str]:
    return [stat.key for stat in world.stores.objects.list("lake/")]


def is_sound(world: InstalledTable) -> bool:
    """Return whether a restored lake needs no repair, and passes `fsck` once the restore has been acknowledged."""
    done = run_reconciliation(world.stores, world.now, "test", reapply_erasures)
    assert (done.repairs, done.losses) == ((), ())
    return not [one for one in run_fsck(world.stores, world.now, deep=True).findings if not one.is_note]


@pytest.mark.slow
def test_lost_bucket_is_restored_to_match_its_catalog(
    catalogue: Catalogue, world: InstalledTable, early_vault: Path, tmp_path: Path
) -> None:
    shutil.copytree(early_vault, tmp_path / "bucket", dirs_exist_ok=True)
    second = take(catalogue, world)
    print(f"copied {second.facts['copied']} of {second.facts['versions']}")
    assert 0 < int(str(second.facts["copied"])) < int(str(second.facts["versions"]))
    assert LakeBackups(catalogue).verify(second, datetime.now(UTC))["bytes"] == second.size_bytes
    assert LakeBackups(catalogue).prove(second, datetime.now(UTC))["objects"] > 4
    assert catalogue.entry(second.backup_id).state is BackupState.PROVEN
    expected = world.rows()
    objects = world.stores.objects
    objects.delete([stat.key for stat in objects.list()])
    done = restore(catalogue, world)
    assert done.present == done.from_versions == 0
    assert done.from_vault == done.objects > 4
    assert world.rows() == expected
    assert is_sound(world)
    assert restore(catalogue, world).present == done.objects


@pytest.mark.slow
def test_surviving_objects_are_used_and_overwriting_needs_approval(catalogue: Catalogue, world: InstalledTable) -> None:
    take(catalogue, world)
    expected = world.rows()
    objects = world.stores.objects
    deleted, spoiled = data_keys(world)
    objects._client.delete_object(Bucket=objects.bucket, Key=deleted)  # adds a delete marker
    put_new_version(objects, spoiled, b"something else")
    before = [version.version_id for version in objects.versions()]
    with pytest.raises(errors.HeldError, match="contains 1 object with wrong contents"):
        restore(catalogue, world)
    assert [version.version_id for version in objects.versions()] == before
    done = restore(catalogue, world, is_approved=True)
    assert (done.from_versions, done.from_vault) == (2, 0)
    assert world.rows() == expected
    assert is_sound(world)


@pytest.mark.slow
def test_one_unrecoverable_object_fails_the_restore_after_the_others_are_back(
    catalogue: Catalogue, world: InstalledTable, early_vault: Path
) -> None:
    take(catalogue, world)
    world.stores.objects.delete(data_keys(world))
    with pytest.raises(errors.NotFound, match="no copy was found of 1 object:"):
        restore(open_catalogue(early_vault), world)
    assert len(data_keys(world)) == 1
    assert restore(catalogue, world).from_vault == 1


@pytest.mark.slow
def test_corrupt_copy_is_detected_and_copied_again(catalogue: Catalogue, world: InstalledTable, tmp_path: Path) -> None:
    first = take(catalogue, world)
    for stored in read_chunks(catalogue.vault, first):
        path = tmp_path / "bucket" / stored.name
        body = bytearray(path.read_bytes())
        body[-1] ^= 1
        path.write_bytes(body)
    with pytest.raises(errors.CorruptCopy):
        LakeBackups(catalogue).prove(first, datetime.now(UTC))
    with pytest.raises(errors.CorruptCopy):
        LakeBackups(catalogue).verify(first, datetime.now(UTC))
    second = take(catalogue, world)
    assert LakeBackups(catalogue).prove(second, datetime.now(UTC))
    objects = world.stores.objects
    objects.delete([stat.key for stat in objects.list()])
    restore(catalogue, world)
    assert is_sound(world)


@pytest.mark.slow
def test_buckets_are_restored_to_another_object_store(
    catalogue: Catalogue, world: InstalledTable, tmp_path: Path
) -> None:
    files = world.stores.files
    files.put_new("charts/a.png", io.BytesIO(b"chart"), 5, hashlib.sha256(b"chart").hexdigest())
    backup = take(catalogue, world)

    backups = LakeBackups(catalogue)
    assert backups.window().moments == (backup.began_at,)
    with backups.restore_to_scratch(datetime.now(UTC)) as restored:
        assert backups.check(restored) == ()
        for of in (world.stores.objects, files):
            keys = (restored.facts[name] for name in ("s3_url", "s3_access_key", "s3_secret_key"))
            url, access, secret = keys
            there = replace(of, endpoint_url=url, access_key=access, secret_key=secret)  # type: ignore[arg-type]
            assert {one.key: one.size for one in there.list()} == {one.key: one.size for one in of.list()}
    with (
        pytest.raises(errors.NotFound, match="or before"),
        backups.restore_to_scratch(datetime(2020, 1, 1, tzinfo=UTC)),
    ):
        pass


@pytest.mark.slow
def test_an_expiry_waits_for_a_backup_of_the_lake(catalogue: Catalogue, own_world: InstalledTable) -> None:
    """A backup from before the unit went cold does not count, and neither does one that failed its test restore."""
    waiting = replace(with_retention(own_world, Span(months=24)).dataset, wait_for_backup=True)

    def codes() -> list[str]:
        mirror_to_postgres(catalogue, own_world.stores.warm)
        plan = lifecycle.plan_dataset(own_world.stores, waiting, own_world.now)
        assert all(move.transition is not Transition.EXPIRE or move.unit.begin == OLD for move in plan.moves)
        by_begin = {move.unit.begin: str(move.transition) for move in plan.moves}
        by_begin |= {stay.unit.begin: stay.reasons[0].code for stay in plan.stays}
        return [by_begin[begin] for begin in (OLD, OLDER) if begin in by_begin]

    assert codes() == ["waiting_for_backup"]
    first = take(catalogue, own_world)
    assert codes() == ["expire"]
    cool(own_world, OLDER)
    assert codes() == ["expire", "waiting_for_backup"]
    second = take(catalogue, own_world)
    catalogue.mark_state(second, BackupState.FAILED, datetime.now(UTC), {}, "a part is damaged")
    assert codes() == ["expire", "waiting_for_backup"]
    assert first.began_at < second.began_at


@pytest.mark.slow
def test_object_moved_to_an_archive_class_keeps_its_copy(catalogue: Catalogue) -> None:
    """The move changes the ETag of a multipart object, and the object can no longer be read."""
    with Moto() as moto:
        files = S3Objects(moto.url, "files", SecretStr(ACCESS_KEY), SecretStr(SECRET_KEY), whole_bytes_max=PART_BYTES)
        files.ensure_bucket(versioned=True)
        data = hashlib.shake_256(b"chart").digest(PART_BYTES + 1)
        files.put_new("chart", io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
        first = backup_lake.take_inventory(catalogue, {"files": files}, dict, datetime.now(UTC))
        before = files.stat("chart").etag
        files.change_class("chart", "DEEP_ARCHIVE", before)
        assert files.stat("chart").etag != before
        second = backup_lake.take_inventory(catalogue, {"files": files}, dict, datetime.now(UTC))
    assert (first.facts["uncopied_count"], second.facts["uncopied_count"]) == (0, 0)
    (version,) = [one for one in read_inventory(catalogue.vault, second)[1] if one.is_latest]
    assert version.sha256 == hashlib.sha256(data).hexdigest()
    assert sum(piece.length for piece in version.pieces) == len(data)


@dataclass(frozen=True)
class Interrupted(S3Objects):
    """A bucket whose connection breaks at the end of the first download and the first upload of each data file."""

    broken: set[tuple[str, str]] = field(default_factory=set, compare=False)

    def fetch(self, key, file, version_id=""):
        super().fetch(key, file, version_id)
        self._break_once("fetch", key)

    def put_restored(self, key, *arguments, **options):
        super().put_restored(key, *arguments, **options)
        self._break_once("put", key)

    def _break_once(self, operation, key):
        if key.startswith("lake/") and (operation, key) not in self.broken:
            self.broken.add((operation, key))
            raise errors.StoreUnavailable(operation, key, "the store is away")


@pytest.mark.slow
def test_backup_and_restores_outlast_an_outage_of_the_lake(catalogue, own_world, fresh_settings):
    settings = fresh_settings
    lake = Interrupted(settings.s3_url, settings.lake_bucket, settings.s3_access_key, settings.s3_secret_key)
    catalogue.vault.transfer = Transfer(outage_seconds=600)
    [key] = data_keys(own_world)
    sha256 = lake.digest(key)
    backup = backup_lake.take_inventory(catalogue, {"lake": lake}, dict, datetime.now(UTC))
    assert lake.broken == {("fetch", key)}
    for restore_file in (
        partial(upload_inventory, catalogue.vault, backup, {"lake": lake}),
        partial(restore_lake.restore_in_place, catalogue, own_world.stores.warm, lake),
    ):
        lake.delete([key])
        lake.broken.clear()
        restore_file()
        assert ("put", key) in lake.broken
        assert lake.digest(key) == sha256


class Deleting(S3Objects):
    """A bucket that an application deletes from while it is read."""

    doomed: tuple[str, ...] = ()
    alone = threading.Lock()

    def fetch(self, key: str, file: IO[bytes], version_id: str = "") -> None:
        with self.alone:
            doomed = self.doomed
            self.doomed = ()
            self.delete(doomed)
        super().fetch(key, file, version_id)


def test_object_deleted_during_the_backup_is_excluded(catalogue: Catalogue, fresh_settings: Settings) -> None:
    of = fresh_settings
    files = Deleting(of.s3_url, of.files_bucket, of.s3_access_key, of.s3_secret_key)
    for name in ("a", "b", "c"):
        files.put_new(name, io.BytesIO(name.encode()), 1, hashlib.sha256(name.encode()).hexdigest())
    files.doomed = ("a", "b", "c")
    taken = backup_lake.take_inventory(catalogue, {"files": files}, dict, datetime.now(UTC))
    assert taken.facts["uncopied_count"] == 0
    assert not [one for one in read_inventory(catalogue.vault, taken)[1] if one.is_latest and not one.is_deletion]


@pytest.mark.slow
def test_unchanged_table_is_not_read_again_unless_it_has_lost_a_file(catalogue, own_world):
    def prove():
        return LakeBackups(catalogue, reads_all=False).prove(take(catalogue, own_world), datetime.now(UTC))

    assert prove()["objects"] > 0
    assert prove()["objects"] == 0
    cool(own_world, OLDER)
    assert prove()["objects"] > 0
    own_world.stores.objects.delete(data_keys(own_world))
    for _ in range(2):
        with pytest.raises(errors.NotFound, match="the object was not in the lake bucket"):
            prove()


def test_restore_uploads_the_named_inventory(catalogue: Catalogue, fresh_settings: Settings) -> None:
    keys = (fresh_settings.s3_access_key, fresh_settings.s3_secret_key)
    files = S3Objects(fresh_settings.s3_url, fresh_settings.files_bucket, *keys)
    take_files = partial(backup_lake.take_inventory, catalogue, {"files": files}, dict, names={"files": files.bucket})
    files.put_new("a", io.BytesIO(b"a"), 1, hashlib.sha256(b"a").hexdigest())
    older = take_files(datetime.now(UTC))
    files.delete(["a"])
    take_files(datetime.now(UTC))
    login = ":".join(key.get_secret_value() for key in keys)
    url = fresh_settings.s3_url.replace("//", f"//{login}@")
    request = RestoreRequest("latest", url, datetime.now(UTC), backup_id=older.backup_id)
    LakeBackups(catalogue).restore(request)
    assert [stat.key for stat in files.list()] == ["a"]
    with pytest.raises(errors.BadArgument, match="all backups"):
        LakeBackups(catalogue).restore(replace(request, into="in-place"))

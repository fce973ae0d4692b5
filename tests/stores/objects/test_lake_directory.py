"""The directory that holds a lake: the contract of an object store, its marker, and what it refuses."""

import io
import stat

import pytest

from tests.stores.objects.contract_objects import ObjectStoreContract, fetched, put
from tests.stores.objects.plain_calls import DATA, KEY, NEEDS_S3, SHA256
from tiering import errors
from tiering.stores.objects.lake_directory import LakeDirectory, LakeMove, MovePhase
from tiering.stores.ports import Bucket


@pytest.fixture
def store(tmp_path):
    directory = LakeDirectory(tmp_path / "冷 lake")
    directory.initialize()
    return directory


class TestContract(ObjectStoreContract):
    pass


def test_it_has_every_member_of_a_bucket(store):
    assert isinstance(store, Bucket)


def test_nothing_is_readable_by_other_users(store):
    put(store, KEY, DATA)
    assert {stat.S_IMODE(path.stat().st_mode) for path in (store.root, *store.root.rglob("*"))} == {0o600, 0o700}
    assert [found.key for found in store.list()] == [KEY]


@pytest.mark.parametrize("call", NEEDS_S3)
def test_what_needs_s3_is_refused(store, call):
    put(store, KEY, DATA)
    with pytest.raises(errors.Unsupported, match="a directory has no"):
        NEEDS_S3[call](store)
    assert [found.key for found in store.list()] == [KEY]


@pytest.mark.parametrize("call", ["ensure_bucket", "describe_bucket", "require_bucket"])
def test_an_empty_mount_point_is_neither_a_missing_bucket_nor_marked(tmp_path, call):
    with pytest.raises(errors.StoreUnavailable, match="Mount the lake's disk"):
        getattr(LakeDirectory(tmp_path), call)()
    assert list(tmp_path.iterdir()) == []


def test_a_directory_with_other_files_is_not_marked(tmp_path):
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(errors.SettingsError, match="not Tiering's"):
        LakeDirectory(tmp_path).initialize()
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]


def test_a_write_fails_if_the_disk_was_unmounted_meanwhile(store, tmp_path):
    class Unmounting(io.BytesIO):
        def seek(self, *position):
            (store.root / store.marker).unlink()
            return super().seek(*position)

    with pytest.raises(errors.StoreUnavailable):
        store.put_new(KEY, Unmounting(DATA), 4, SHA256)


def test_damage_is_noticed_and_repaired_only_with_the_right_bytes(store):
    put(store, KEY, DATA)
    (store.root / KEY).write_bytes(b"dat4")
    with pytest.raises(errors.CorruptCopy):
        fetched(store, KEY)
    with pytest.raises(errors.CorruptCopy):
        store.put_intact(KEY, io.BytesIO(b"else"), 4, SHA256, None)
    assert (store.root / KEY).read_bytes() == b"dat4"
    store.put_intact(KEY, io.BytesIO(DATA), 4, SHA256, None)
    assert fetched(store, KEY) == DATA


def test_a_sealed_directory_is_only_read_and_a_copied_one_not_at_all(store):
    put(store, KEY, DATA)
    store.record_move(LakeMove("s3://new", "", MovePhase.SEALED))
    with pytest.raises(errors.StoreUnavailable, match="tiering lake move s3://new"):
        put(store, "new", DATA)
    with pytest.raises(errors.StoreUnavailable):
        store.delete([KEY])
    assert [found.key for found in store.list()] == [KEY]
    store.record_move(LakeMove("s3://new", "", MovePhase.COPIED))
    with pytest.raises(errors.NotReconciled, match="has moved to s3://new"):
        fetched(store, KEY)

"""The catalogue needs only the bucket, commits by its last record, has one publisher, and isolates bad records."""

from __future__ import annotations

import io
import multiprocessing
import os
import random
import secrets
import threading
from base64 import b64encode
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import bson
import pytest
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tests.support.growth import calls
from tests.support.servers.moto import ACCESS_KEY, SECRET_KEY, Moto
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup import lease as backup_lease
from tiering.backup.catalogue import Catalogue, new_backup_id
from tiering.backup.mongo import oplog
from tiering.backup.plan.wal import merge_spans
from tiering.backup.postgres.wal.merge import merge_small_ranges
from tiering.backup.recent_ranges import RecentRanges
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.backup import Backup, BackupKind, BackupState, StoreName, decode_position, encode_position
from tiering.settings import Settings
from tiering.stores.epochs import EpochLog, past_epoch_names
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import ObjectStore

SEED = 20261123
NOW = datetime(2026, 11, 23, 2, tzinfo=UTC)
KEY, OTHER = (b64encode(bytes([number]) * 32).decode() for number in (1, 2))
PG = StoreName.POSTGRESQL
MONGO = StoreName.MONGODB
LIFE = timedelta(seconds=3)


@pytest.fixture(params=["directory", "s3"])
def objects(request: pytest.FixtureRequest, tmp_path: Path) -> ObjectStore:
    if request.param == "directory":
        return DirectoryObjects(tmp_path)
    settings: Settings = request.getfixturevalue("fresh_settings")
    return S3Objects(settings.s3_url, settings.backup_bucket, settings.s3_access_key, settings.s3_secret_key)


@pytest.fixture
def catalogue(objects: ObjectStore) -> Catalogue:
    return opened(objects)


def opened(objects: ObjectStore, key: str = KEY, life: timedelta = LIFE) -> Catalogue:
    return Catalogue(Vault(objects, Keyring(SecretStr(key))), expires_after=life)


def patient(objects: ObjectStore) -> Catalogue:
    """A catalogue whose leases survive a stall of a few seconds on a busy machine."""
    return opened(objects, life=timedelta(minutes=2))


def upload(
    catalogue: Catalogue, at: datetime = NOW, *, kind: BackupKind = BackupKind.FULL, parent: str | None = None
) -> Backup:
    backup_id = new_backup_id(kind, at)
    empty = Backup(backup_id, PG, "main", kind, parent, "7410", at, at + timedelta(minutes=5), "0/28", "1/A0", ())
    stored = catalogue.vault.put_stream(empty.prefix + "base/", io.BytesIO(b"pages" * 100))
    return replace(empty, objects=stored, facts={"version": 180003, "wal": ["a", 1]})


def test_bucket_and_key_are_enough_to_read_a_backup(catalogue: Catalogue, objects: ObjectStore) -> None:
    backup = upload(catalogue)
    assert catalogue.entries() == []
    catalogue.publish(backup)
    catalogue.publish(backup)
    [entry] = opened(objects).entries(PG, "main")
    assert entry.backup == backup
    assert entry.state is BackupState.UPLOADED
    assert opened(objects).entries(MONGO) == opened(objects).entries(PG, "hot") == []
    assert opened(objects).entry(backup.backup_id).backup == backup
    assert opened(objects).vault.fetch(entry.backup.objects[0]) == b"pages" * 100


def test_backups_of_one_second_are_ordered_by_their_start(catalogue: Catalogue) -> None:
    backups = [upload(catalogue, NOW + timedelta(milliseconds=100 * number)) for number in range(8)]
    for backup in backups:
        catalogue.publish(backup)
    assert catalogue.backups(PG, "main") == backups
    assert [entry.backup for entry in catalogue.newest_first(PG, "main")] == backups[::-1]


def test_partly_uploaded_backup_does_not_exist(catalogue: Catalogue) -> None:
    backup = upload(catalogue)
    with pytest.raises(errors.NotFound, match="HINT: To list the backups, run `tiering backups`"):
        catalogue.entry(backup.backup_id)
    catalogue.vault.discard([backup.objects[0].name])
    with pytest.raises(errors.NotFound, match="missing from the bucket"):
        catalogue.publish(backup)
    assert catalogue.entries() == []
    child = upload(catalogue, kind=BackupKind.INCREMENTAL, parent=backup.backup_id)
    with pytest.raises(errors.NotFound, match="is based on the backup .*, which is missing"):
        catalogue.publish(child)


def test_state_advances_with_each_check_and_drops_on_failure(catalogue: Catalogue) -> None:
    backup = upload(catalogue)
    catalogue.publish(backup)

    def state_after(state: BackupState, hour: int, problem: str = "") -> tuple[BackupState, datetime | None, str]:
        catalogue.mark_state(backup, state, NOW + timedelta(hours=hour), {"rows": 7}, problem)
        entry = catalogue.entry(backup.backup_id)
        return entry.state, entry.proven_at, entry.problem

    first, second = (NOW + timedelta(hours=hour) for hour in (2, 5))
    assert state_after(BackupState.VERIFIED, 1) == (BackupState.VERIFIED, None, "")
    assert state_after(BackupState.PROVEN, 2) == (BackupState.PROVEN, first, "")
    assert state_after(BackupState.FAILED, 3, "row 7") == (BackupState.FAILED, first, "row 7")
    assert state_after(BackupState.VERIFIED, 4)[0] is BackupState.FAILED
    assert state_after(BackupState.PROVEN, 5) == (BackupState.PROVEN, second, "")
    assert len(catalogue.checks(backup)) == 5
    with pytest.raises(errors.AlreadyExists):
        catalogue.mark_state(backup, BackupState.PROVEN, second, {"rows": 8})
    with pytest.raises(ValueError, match="publish"):
        catalogue.mark_state(backup, BackupState.UPLOADED, second, {})


def test_inconclusive_check_does_not_fail_the_backup(tmp_path: Path) -> None:
    """Otherwise an unknown command in the oplog, for example, would make every earlier backup unusable."""
    catalogue = opened(DirectoryObjects(tmp_path))
    backup = upload(catalogue)
    catalogue.publish(backup)
    for reason in (errors.Unsupported, errors.AccessDenied, errors.StoreUnavailable, errors.StoreFull):
        with pytest.raises(reason), catalogue.record_check(backup, BackupState.PROVEN, NOW):
            raise reason("prove", backup.backup_id, "not to be had here")
        assert [entry.state for entry in catalogue.usable_entries(PG, "main")] == [BackupState.UPLOADED]
    with pytest.raises(errors.CorruptCopy), catalogue.record_check(backup, BackupState.PROVEN, NOW):
        raise errors.CorruptCopy("prove", backup.backup_id, "a byte differs")
    assert catalogue.entry(backup.backup_id).state is BackupState.FAILED


def test_missing_key_is_reported_and_one_lost_record_hides_no_other(objects: ObjectStore, catalogue: Catalogue) -> None:
    old = upload(catalogue, NOW)
    catalogue.publish(old)
    with pytest.raises(errors.KeyMissing, match="HINT: Get that key") as caught:
        opened(objects, OTHER).entries()
    assert KEY not in str(caught.value)
    turned = opened(objects, f"{OTHER},{KEY}")
    new = upload(turned, NOW + timedelta(days=1))
    turned.publish(new)
    assert [entry.backup for entry in turned.entries()] == [old, new]
    told, well = opened(objects, OTHER).entries()
    assert (told.state, told.backup.backup_id, told.backup.began_at) == (BackupState.FAILED, old.backup_id, NOW)
    assert "cannot be read" in told.problem
    assert well.backup == new
    with pytest.raises(errors.KeyMissing):
        opened(objects, OTHER).entry(old.backup_id)


def test_outline_has_the_states_of_the_records_also_after_a_key_is_lost(tmp_path: Path) -> None:
    for day, key in enumerate((KEY, KEY, OTHER, OTHER, OTHER)):
        catalogue = opened(DirectoryObjects(tmp_path), key)
        catalogue.publish(backup := upload(catalogue, NOW + timedelta(days=day)))
        catalogue.mark_state(backup, BackupState.FAILED if day == 3 else BackupState.PROVEN, NOW, {})
    for keys, old_state in ((f"{OTHER},{KEY}", "PROVEN"), (OTHER, "FAILED")):
        catalogue = opened(DirectoryObjects(tmp_path), keys)
        states = [entry.state for entry in catalogue.outline_entries(catalogue.list_backups())]
        assert states == [old_state, old_state, "PROVEN", "FAILED", "PROVEN"]


def test_corrupt_record_fails_only_its_backup(tmp_path: Path) -> None:
    catalogue = opened(DirectoryObjects(tmp_path))
    for day in range(2):
        catalogue.publish(upload(catalogue, NOW + timedelta(days=day)))
    record = sorted(tmp_path.glob("catalogue/*/*/*/UPLOADED"))[0]
    record.chmod(0o600)
    data = bytearray(record.read_bytes())
    data[random.Random(SEED).randrange(40, len(data))] ^= 1
    record.write_bytes(data)
    states = [entry.state for entry in opened(DirectoryObjects(tmp_path)).entries()]
    assert states == [BackupState.FAILED, BackupState.UPLOADED]


def test_ranges_are_listed_by_name_in_order(catalogue: Catalogue, objects: ObjectStore) -> None:
    spans = [("0/28", "0/FF000000"), ("0/FF000000", "1/0"), ("1/0", "1/28")]
    for number in random.Random(SEED).sample(range(3), 3):
        catalogue.put_log(PG, "main", "7410", 1, *spans[number], b"x" * number)
    catalogue.put_log(PG, "main", "7410", 16, "1/28", "1/30", b"after a switch")
    catalogue.put_log(PG, "main", "7411", 1, "0/28", "0/30", b"another history")
    catalogue.put_log(MONGO, "main", "abc", 0, "1700000000,7", "1700000009,1", b"oplog")
    found = opened(objects).logs(PG, "main", "7410")
    assert [(one.begins, one.ends) for one in found] == [*spans, ("1/28", "1/30")]
    assert [one.timeline for one in found] == [1, 1, 1, 16]
    assert [one.incarnation for one in opened(objects).logs(PG, "main")] == ["7410"] * 4 + ["7411"]
    assert catalogue.vault.read(found[2].stored.name) == b"xx"
    [oplog] = catalogue.logs(MONGO, "main")
    assert (oplog.begins, oplog.ends) == ("1700000000,7", "1700000009,1")


@pytest.mark.slow
def test_covered_coalesces_adjacent_ranges(catalogue: Catalogue) -> None:
    spans = [(1, at, at + 1) for at in (*range(20), *range(21, 30))] + [
        (1, 3, 9),
        (1, 25, 40),
        (2, 40, 41),
        (2, 41, 50),
    ]
    for timeline, begins, ends in spans:
        catalogue.put_log(PG, "main", "7410", timeline, f"0/{begins:X}", f"0/{ends:X}", b"x")
    covered = catalogue.covered_ranges(PG, "main", "7410")
    assert merge_spans(covered) == merge_spans(catalogue.logs(PG, "main")) == {1: [(0, 20), (21, 40)], 2: [(40, 50)]}
    assert len(covered) == 3


def test_range_is_written_once(catalogue: Catalogue) -> None:
    first = catalogue.put_log(PG, "main", "7410", 1, "0/28", "0/30", b"once")
    assert catalogue.put_log(PG, "main", "7410", 1, "0/28", "0/30", b"once") == first
    with pytest.raises(errors.AlreadyExists):
        catalogue.put_log(PG, "main", "7410", 1, "0/28", "0/30", b"else")


def test_storing_a_range_lists_nothing(catalogue: Catalogue) -> None:
    assert calls(lambda: catalogue.put_log(PG, "main", "7410", 1, "0/28", "0/30", b"x"), "list_objects") == 0
    assert calls(lambda: catalogue.logs(PG, "main"), "list_objects") == 1


def test_merge_downloads_only_the_ranges_that_are_not_in_memory(tmp_path: Path) -> None:
    downloads = []

    class RecordingObjects(DirectoryObjects):
        def fetch(self, key, *arguments):
            downloads.append(key)
            super().fetch(key, *arguments)

    catalogue = opened(RecordingObjects(tmp_path))
    recent = RecentRanges(size_bytes_max=256)
    wal = random.Random(SEED).randbytes(258)
    for lsn in range(len(wal)):
        data = wal[lsn : lsn + 1]
        recent.add(catalogue.put_log(PG, "main", "7410", 1, f"0/{lsn:X}", f"0/{lsn + 1:X}", data), data)
    merge_small_ranges(catalogue, "main", "7410", 1 << 24, recent)
    assert len(downloads) == 3, "the two oldest ranges, and the merged object"
    assert [catalogue.vault.read(span.stored.name) for span in catalogue.logs(PG, "main")] == [wal]


def test_encoded_positions_sort_as_strings() -> None:
    print(f"seed {SEED}")
    choice = random.Random(SEED)
    for make in (
        lambda: f"{choice.randrange(1 << choice.randrange(1, 33)):X}/{choice.randrange(1 << 32):X}",
        lambda: f"{choice.randrange(1 << 32)},{choice.randrange(1 << choice.randrange(1, 33))}",
        lambda: str(choice.randrange(1 << choice.randrange(1, 64))),
    ):
        positions = [make() for _ in range(200)]
        assert [decode_position(encode_position(one)) for one in positions] == positions
        in_order = sorted(positions, key=lambda one: [int(part, 16) for part in one.replace(",", "/").split("/")])
        if "," in positions[0] or positions[0].isdecimal():
            in_order = sorted(positions, key=lambda one: [int(part) for part in one.split(",")])
        assert sorted(positions, key=encode_position) == in_order
    for wrong in ("", "now", "1/2/3", "-1", "0/123456789"):
        with pytest.raises(ValueError, match="position"):
            encode_position(wrong)


def test_second_concurrent_backup_is_refused(catalogue: Catalogue, objects: ObjectStore) -> None:
    with catalogue.lease(PG, "main", "the first", NOW):
        with pytest.raises(errors.LeaseHeld, match="the first has held the lease since 2026"):
            patient(objects).lease(PG, "main", "the second", NOW).__enter__()
        with opened(objects).lease(PG, "warm", "of something else", NOW):
            pass
        first = upload(catalogue)
        catalogue.publish(first)
        second = upload(catalogue, NOW + timedelta(hours=1))
        catalogue.publish(second)
    with opened(objects).lease(PG, "main", "the second", NOW) as lease:
        lease.check()
    assert len(catalogue.entries()) == 2


def test_one_of_many_contenders_gets_the_lease(catalogue: Catalogue, objects: ObjectStore) -> None:
    start = threading.Barrier(8, timeout=60)
    done = threading.Barrier(8, timeout=60)
    won = []
    lost = []

    def contend(number: int) -> None:
        mine = patient(objects)
        start.wait()
        try:
            with mine.lease(PG, "main", f"number {number}", NOW):
                won.append(number)
                done.wait()
        except errors.LeaseHeld as exc:
            lost.append(exc)
            done.wait()

    threads = [threading.Thread(target=contend, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (len(won), len(lost)) == (1, 7)


@pytest.mark.slow
def test_renewals_keep_a_lease_and_leave_few_objects(catalogue: Catalogue, objects: ObjectStore) -> None:
    def beats() -> list[str]:
        return [stat.key for stat in catalogue.vault.list_objects("lease/") if "/beat-" in stat.key]

    with catalogue.lease(PG, "main", "the first", NOW):
        for number in (2, 6):
            wait_until(lambda number=number: any(int(key[-10:]) >= number for key in beats()))
            with pytest.raises(errors.LeaseHeld):
                opened(objects).lease(PG, "main", "the second", NOW).__enter__()
        assert len(beats()) <= 2


def _hold_and_die(objects: ObjectStore, ready: object) -> None:
    with opened(objects).lease(PG, "main", "who is killed", NOW):
        ready.set()  # type: ignore[attr-defined]
        threading.Event().wait()


@pytest.mark.slow
def test_lease_of_a_process_that_was_killed_on_this_machine_is_free_at_once(objects: ObjectStore) -> None:
    context = multiprocessing.get_context("spawn")
    ready = context.Event()
    process = context.Process(target=_hold_and_die, args=(objects, ready))
    process.start()
    try:
        assert ready.wait(60)
        with pytest.raises(errors.LeaseHeld, match="who is killed"):
            patient(objects).lease(PG, "main", "the next", NOW).__enter__()
    finally:
        process.kill()
        process.join()
    with patient(objects).lease(PG, "main", "the next", NOW) as lease:
        lease.check()


@pytest.mark.slow
def test_lease_of_a_dead_machine_is_awaited_until_it_expires(
    catalogue: Catalogue, objects: ObjectStore, caplog: pytest.LogCaptureFixture
) -> None:
    epochs = EpochLog(catalogue.vault, "postgresql/main", "")
    epochs.acquire_epoch(1, "who is gone", NOW, "token", f"another-boot {os.getpid() + 1} 1")
    with pytest.raises(errors.LeaseHeld, match="who is gone"):
        patient(objects).lease(PG, "main", "the next", NOW).__enter__()
    waiting = replace(catalogue, expires_after=timedelta(seconds=5), awaits_expiry=True)
    epochs.write_renewal(1, "last")
    with waiting.lease(PG, "main", "the next", NOW - timedelta(days=400)) as lease:
        lease.check()
    assert "who is gone has held the lease" in caplog.text


@pytest.mark.slow
def test_waiting_for_a_lease_ends_when_its_holder_renews_it(catalogue: Catalogue, objects: ObjectStore) -> None:
    waiting = replace(catalogue, expires_after=timedelta(minutes=2), awaits_expiry=True)
    with catalogue.lease(PG, "main", "who is alive", NOW), pytest.raises(errors.LeaseHeld, match="who is alive"):
        waiting.lease(PG, "main", "the next", NOW).__enter__()


def test_holder_of_an_expired_lease_cannot_publish(catalogue: Catalogue, objects: ObjectStore) -> None:
    """The holder stalls and a successor takes over. Only one of them publishes, whatever their clocks show."""
    what = f"{PG}/main"
    lease = backup_lease.hold_lease(catalogue.vault, what, "stalled", NOW, timedelta(days=1))
    stalled = lease.__enter__()
    catalogue._held[(PG, "main")] = stalled
    early = upload(catalogue)
    late = upload(catalogue)
    impatient = Catalogue(opened(objects).vault, expires_after=timedelta(seconds=-5))
    with impatient.lease(PG, "main", "successor", NOW):
        with pytest.raises(errors.LeaseHeld, match="another process took it over"):
            stalled.check()
        with pytest.raises(errors.LeaseHeld, match="another process took it over"):
            catalogue.publish(early)
        impatient.publish(late)
    lease.__exit__(None, None, None)
    assert [entry.backup for entry in catalogue.entries()] == [late]


def test_expired_lease_records_can_be_deleted_except_the_newest(catalogue: Catalogue) -> None:
    for _ in range(3):
        with catalogue.lease(PG, "main", secrets.token_hex(4), NOW):
            pass
    far = datetime.now(UTC) + timedelta(days=1)
    litter = past_epoch_names(catalogue.vault, far)
    assert {name.split("/")[3] for name in litter} == {"0000000001", "0000000002"}
    assert past_epoch_names(catalogue.vault, far - timedelta(days=2)) == []
    catalogue.vault.discard(litter)
    with catalogue.lease(PG, "main", "the fourth", NOW) as lease:
        assert lease.epoch == 4


@pytest.mark.slow
def test_leases_work_in_a_bucket_with_object_lock() -> None:
    """A crashed holder leaves renewal records that cannot be deleted until their lock expires."""
    with Moto() as moto:
        objects = S3Objects(moto.url, "locked", SecretStr(ACCESS_KEY), SecretStr(SECRET_KEY))
        objects.ensure_bucket(lockable=True)
        rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 30}}
        objects._client.put_object_lock_configuration(
            Bucket="locked", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
        )
        catalogue = opened(objects)
        killed = backup_lease.hold_lease(catalogue.vault, f"{PG}/main", "who is killed", NOW, timedelta(days=1))
        killed.__enter__()
        with pytest.raises(errors.LeaseHeld, match="who is killed"):
            patient(objects).lease(PG, "main", "who asks", NOW).__enter__()
        with opened(objects, life=timedelta(0)).lease(PG, "main", "the next", NOW):
            stored = catalogue.vault.put("spare", b"")
        catalogue.vault.discard([stored.name])
        assert objects.stat(stored.name), "it is locked, so it is deleted later"
        for second in range(1, 5):
            entry = bson.encode({"op": "n", "ts": bson.Timestamp(second, 0)})
            catalogue.put_log(MONGO, "main", "one", 0, f"{second},0", f"{second + 1},0", entry)
        assert oplog.merge_small_ranges(catalogue, "main", "one", 2) == 3

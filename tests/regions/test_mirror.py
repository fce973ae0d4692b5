"""The bucket mirror: copying, comparing, and the undo window for deletions."""

from __future__ import annotations

import hashlib
import io
import random
import threading
import time
import tracemalloc
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import SecretStr

from tests.support.overwrite import put_new_version
from tests.support.servers.faulty_proxy import Fault, FaultyProxy
from tests.support.wait import wait_until
from tiering.regions.buckets import BucketPair, unmirrored_reason
from tiering.regions.mirror import BucketMirror, open_mirrors
from tiering.settings import RegionSettings, Settings
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.objects.inventory import DifferenceKind, MirrorDifference, pair_listings
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import ObjectStat

SEED = 20261221
ANY_TIME = datetime(9999, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)


@pytest.fixture
def pair(fresh_settings: Settings) -> BucketPair:
    """A source and a target bucket with different names."""
    keys = fresh_settings.s3_access_key, fresh_settings.s3_secret_key
    source, target = (
        S3Objects(fresh_settings.s3_url, name, *keys)
        for name in (fresh_settings.backup_bucket, fresh_settings.lake_bucket)
    )
    return BucketPair("backups", "us-west-2", source, target, excluded=("lease/",))


def put(objects: S3Objects, key: str, data: bytes = b"", locked_until: datetime | None = None) -> None:
    data = data or key.encode()
    objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest(), locked_until=locked_until)


def differences(mirror: BucketMirror, *, read: bool = False) -> dict[str, str]:
    found = [one for one in mirror.compare(ANY_TIME, read=read) if one]
    assert all(isinstance(one, MirrorDifference) for one in found)
    return {one.key: str(one.kind) for one in found}


def test_high_water_mark_is_copied_only_after_the_objects_before_it(pair: BucketPair) -> None:
    damaged = {"Key": "lake/news/1", "Body": b"x", "Metadata": {"sha256": "0" * 64}}
    pair.source._client.put_object(Bucket=pair.source.bucket, **damaged)
    put(pair.source, "_marks/1")
    mirror = BucketMirror(pair, DAY, None)
    due = mirror.step(time.time())
    put(pair.source, "_marks/2")
    mirror.step(due)
    assert list(pair.target.list()) == []
    pair.source.delete(["lake/news/1"])
    put(pair.source, "lake/news/1")
    mirror.catch_up()
    assert [stat.key for stat in pair.target.list()] == ["_marks/1", "_marks/2", "lake/news/1"]


def test_backup_directory_is_mirrored_to_a_bucket(pair: BucketPair, tmp_path) -> None:
    source = BackupDirectory(tmp_path)
    source.initialize()
    put(source, "log/a/1")
    put(source, "log/a/2")
    mirror = BucketMirror(BucketPair("backups", "us-west-2", source, pair.target), timedelta(0), None)
    mirror.catch_up()
    source.set_modified_at("log/a/2", datetime.now(UTC) + DAY)  # the file server's clock is ahead
    source.delete(["log/a/1"])
    mirror.catch_up()
    assert (mirror.done.copied, mirror.done.deleted, mirror.done.failed) == (2, 1, 0)
    assert [stat.key for stat in pair.target.list()] == ["log/a/2"]
    assert differences(mirror) == {}


def test_backups_are_mirrored_between_the_backup_locations_of_the_regions(fresh_settings: Settings, tmp_path) -> None:
    def backups(own: dict[str, object], **lines: object) -> list[tuple[str, str]]:
        text = "".join(f"TIERING_{name.upper()}={value}\n" for name, value in lines.items())
        (tmp_path / ".env.us-west-2").write_text(text)
        settings = fresh_settings.model_copy(update={"regions_dir": tmp_path, **own})
        pairs = [mirror.pair for mirror in open_mirrors(settings, "us-east-1", "us-west-2")]
        return [(pair.source.location(""), pair.target.bucket) for pair in pairs if pair.name == "backups"]

    ours = fresh_settings.backup_bucket
    theirs = fresh_settings.files_bucket
    endpoint = {
        "backup_s3_url": fresh_settings.s3_url,
        "backup_s3_access_key": fresh_settings.s3_access_key.get_secret_value(),
        "backup_s3_secret_key": fresh_settings.s3_secret_key.get_secret_value(),
    }
    assert backups({}, **endpoint, backup_bucket=theirs) == [(f"s3://{ours}/", theirs)]
    assert backups({"backup_dir": tmp_path}, **endpoint, backup_bucket=theirs) == [(str(tmp_path), theirs)]
    assert backups({}, **endpoint, backup_bucket=ours) == [], "both regions use one bucket"
    assert backups({}, backup_dir=tmp_path) == []


def test_regions_may_share_backups_only_at_a_separate_endpoint(tmp_path) -> None:
    east = RegionSettings(s3_url="https://east.example")
    west = RegionSettings(s3_url="https://west.example")
    third = {"backup_s3_url": "https://third.example", "backup_s3_access_key": SecretStr("key")}
    assert unmirrored_reason("backups", east.model_copy(update=third), west.model_copy(update=third)) is None
    assert "same bucket as the primary region" in unmirrored_reason("backups", east, east)
    assert "directory" in unmirrored_reason("backups", east, west.model_copy(update={"backup_dir": tmp_path}))
    assert "does not exist" in unmirrored_reason("backups", east, west)


@pytest.mark.slow
def test_objects_are_copied_and_corrupt_or_missing_ones_are_reported(pair: BucketPair) -> None:
    keys = [
        "log/a/1",
        "log/a-b/1",
        "log/a.b",
        "chart é %2F.png",
        "deep/" * 20 + "x",
        *(f"many/{n:03}" for n in range(30)),
    ]
    for key in keys:
        put(pair.source, key)
    put(pair.source, "lease/postgresql/main/0000000001/held")
    pair.source._client.put_object(Bucket=pair.source.bucket, Key="page", Body=b"<p>", ContentType="text/html")
    mirror = BucketMirror(pair, DAY, None)
    assert set(differences(mirror).values()) == {DifferenceKind.MISSING}
    mirror.catch_up()
    assert (mirror.done.copied, mirror.done.failed) == (len(keys) + 1, 0)
    assert sorted(stat.key for stat in pair.target.list()) == sorted([*keys, "page"])
    assert pair.target._head("page")["ContentType"] == "text/html"
    assert differences(mirror, read=True) == {}
    mirror.catch_up()
    assert mirror.done.copied == len(keys) + 1, "nothing is copied twice"

    pair.target.delete(["many/007", "many/008"])
    put(pair.target, "many/008", b"many/009")
    assert differences(BucketMirror(pair, DAY, None)) == {"many/007": "missing", "many/008": "differs"}


def test_appended_objects_are_copied_without_a_full_listing(pair: BucketPair) -> None:
    put(pair.source, "log/1/0001")
    mirror = BucketMirror(pair, DAY, None, interval_seconds=1800)
    due = mirror.step(time.time())
    for number in (2, 4, 3):  # parallel uploads finish in any order
        put(pair.source, f"log/1/{number:04}")
        due = mirror.step(due)
    assert [stat.key for stat in pair.target.list("log/")] == [f"log/1/{number:04}" for number in range(1, 5)]
    assert mirror.done.rounds == 1


def test_deletion_waits_for_the_undo_window_and_is_cancelled_by_a_restore(pair: BucketPair) -> None:
    for key in ("a", "b", "c"):
        put(pair.source, key)
    patient = BucketMirror(pair, DAY, None)
    at_once = BucketMirror(pair, timedelta(0), None)
    patient.catch_up()
    pair.source.delete(["a", "b"])
    patient.catch_up()
    BucketMirror(pair, DAY, None).catch_up()
    assert [stat.key for stat in pair.target.list() if "/" not in stat.key] == ["a", "b", "c"]
    assert differences(patient) == {}, "a pending deletion is not a difference"
    assert len(list(pair.target.list(".tiering-mirror/"))) == 1, "recorded once, even after a restart"
    put(pair.source, "b")
    wait_until(lambda: at_once.catch_up() or at_once.done.deleted)
    assert [stat.key for stat in pair.target.list()] == ["b", "c"]


def test_objects_that_were_not_mirrored_are_not_deleted(pair: BucketPair) -> None:
    """After a failover and failback, the other region has objects that exist nowhere else."""
    put(pair.source, "a/1", b"one")
    put(pair.target, "b/written-there", b"while it was the primary")
    mirror = BucketMirror(pair, timedelta(0), None)
    for _ in range(3):
        mirror.catch_up()
    assert [stat.key for stat in pair.target.list("b/")] == ["b/written-there"]


def test_empty_source_does_not_empty_the_target(pair: BucketPair) -> None:
    put(pair.source, "a")
    mirror = BucketMirror(pair, timedelta(0), None)
    mirror.catch_up()
    pair.source.delete(["a"])
    for _ in range(3):
        mirror.catch_up()
    assert [stat.key for stat in pair.target.list()] == ["a"]


def test_object_locks_are_copied_and_overwritten_versions_are_kept(pair: BucketPair) -> None:
    source, target = (replace(one, bucket=f"{one.bucket}-locked") for one in (pair.source, pair.target))
    for bucket in (source, target):
        bucket.ensure_bucket(lockable=True)
    until = datetime.now(UTC).replace(microsecond=0) + DAY
    put(source, "locked", locked_until=until)
    put(source, "chart", b"old")
    mirror = BucketMirror(replace(pair, source=source, target=target), timedelta(0), None)
    mirror.catch_up()
    assert target.locked_until("locked") == until
    assert target.locked_until("chart") is None

    def is_newer() -> bool:  # S3 timestamps have whole seconds
        put_new_version(source, "chart", b"new")
        mirror.catch_up()
        return len(list(target.versions_of("chart"))) > 1

    wait_until(is_newer)
    with target.open("chart") as file:
        assert file.read() == b"new"


@pytest.mark.slow
def test_cut_link_only_delays_the_mirror(pair: BucketPair) -> None:
    proxy = FaultyProxy(pair.target.endpoint_url)
    try:
        keys = [f"many/{number:03}" for number in range(24)]
        for key in keys:
            put(pair.source, key, key.encode() * 1000)
        cut = BucketMirror(replace(pair, target=replace(pair.target, endpoint_url=proxy.url)), DAY, None)
        stop = threading.Event()
        troubles = []
        with proxy.fault(Fault("up", after_bytes=40_000, times=12)) as fault:
            worker = threading.Thread(target=cut.run, args=(stop, troubles.append))
            worker.start()
            wait_until(lambda: len(list(pair.target.list("many/"))) == len(keys))
            stop.set()
            worker.join()
        assert fault.struck
        assert differences(BucketMirror(pair, DAY, None), read=True) == {}
    finally:
        proxy.close()


def test_a_region_that_is_not_the_primary_copies_nothing(pair: BucketPair) -> None:
    put(pair.source, "a")
    checked = threading.Event()
    stop = threading.Event()

    def may_run(*_: float) -> bool:
        checked.set()
        return False

    mirror = BucketMirror(pair, timedelta(0), None, may_run)
    worker = threading.Thread(target=mirror.run, args=(stop, print))
    worker.start()
    wait_until(checked.is_set)
    stop.set()
    worker.join()
    assert list(pair.target.list()) == []


def _stats(keys: Iterator[str]) -> Iterator[ObjectStat]:
    return (ObjectStat(key, 1, "e", ANY_TIME) for key in keys)


def test_listings_are_joined_in_any_order() -> None:
    print(f"seed {SEED}")
    choice = random.Random(SEED)
    for _ in range(300):
        keys = {"/".join(choice.choices(["a", "a-b", "a.b", "b", "é"], k=choice.randrange(1, 4))) for _ in range(12)}
        here, there = ({key for key in keys if choice.random() < 0.8} for _ in range(2))
        orders = choice.choices([None, lambda key: key.split("/")], k=2)
        both = list(
            pair_listings(_stats(iter(sorted(here, key=orders[0]))), _stats(iter(sorted(there, key=orders[1]))))
        )
        assert {one.key for one, other in both if one and other} == here & there
        assert {one.key for one, other in both if one and not other} == here - there
        assert {other.key for one, other in both if other and not one} == there - here
        assert len(both) == len(here | there)


@pytest.mark.slow
def test_listings_of_any_length_are_joined_in_little_memory() -> None:
    def names(leave_out: int) -> Iterator[str]:
        return (f"log/{number:08}" for number in range(30_000) if number % 50 != leave_out)

    tracemalloc.start()
    try:
        alone = sum(not (here and there) for here, there in pair_listings(_stats(names(1)), _stats(names(2))))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert alone == 1_200
    assert peak < 2 << 20


def test_unusable_scratch_directory_fails_the_copy_and_holds_back_the_mark(pair: BucketPair, tmp_path) -> None:
    put(pair.source, "lake/news/1", bytes(5 << 20))  # too large to be spooled in memory
    put(pair.source, "_marks/1")
    mirror = BucketMirror(pair, DAY, tmp_path / "missing")
    mirror.catch_up()
    assert (mirror.done.failed, list(pair.target.list())) == (1, [])

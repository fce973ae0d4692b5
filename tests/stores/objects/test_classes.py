"""Storage classes, restores, versions and locks: on SeaweedFS where supported, and on moto for Glacier."""

from __future__ import annotations

import dataclasses
import hashlib
import io
import pickle
import threading
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from pydantic import SecretStr

from tests.stores.objects.buckets import made, on_seaweed, write
from tests.stores.objects.contract_objects import ObjectStoreContract, fetched, put
from tests.support.servers import s3_providers
from tests.support.servers.http_proxy import http_proxy
from tests.support.servers.moto import ACCESS_KEY, SECRET_KEY, Moto
from tiering import errors
from tiering.settings import Settings
from tiering.stores.objects.classes import COPIED_FROM
from tiering.stores.objects.probe import probe_bucket
from tiering.stores.objects.s3 import S3Objects, has_lock
from tiering.stores.ports import RestoreState

LADDER = ("STANDARD_IA", "GLACIER_IR", "DEEP_ARCHIVE")


@pytest.fixture(scope="module")
def moto() -> Iterator[Moto]:
    with Moto() as running:
        yield running


def on_moto(moto: Moto) -> S3Objects:
    return S3Objects(moto.url, "none", SecretStr(ACCESS_KEY), SecretStr(SECRET_KEY))


@pytest.fixture(params=["seaweed", "moto"])
def server(request: pytest.FixtureRequest, settings: Settings) -> S3Objects:
    return on_seaweed(settings) if request.param == "seaweed" else on_moto(request.getfixturevalue("moto"))


@pytest.fixture(params=[False, True], ids=["unversioned", "versioned"])
def store(request: pytest.FixtureRequest, server: S3Objects) -> S3Objects:
    return made(server, versioned=request.param)


@pytest.fixture(scope="module")
def versioned_bucket(settings: Settings) -> S3Objects:
    return made(on_seaweed(settings), versioned=True)


class TestVersionedS3(ObjectStoreContract):
    """The object store contract in a versioned bucket."""

    @pytest.fixture
    def store(self, versioned_bucket: S3Objects) -> S3Objects:
        return versioned_bucket


def test_unreachable_server_error_is_mapped() -> None:
    away = S3Objects("http://127.0.0.1:1", "none", SecretStr("key"), SecretStr("secret"))
    for request in (away.is_versioned, away.is_lockable, lambda: away.request_restore("x", 1)):
        with pytest.raises(errors.StoreUnavailable):
            request()


@pytest.mark.slow
def test_class_change_preserves_everything_else(store: S3Objects) -> None:
    data = b"picture" * 100_000
    kept = {"ContentType": "image/png", "CacheControl": "no-cache", "ContentDisposition": "inline"}
    sha256 = hashlib.sha256(data).hexdigest()
    write(store, "a/x", data, **kept, Metadata={"sha256": sha256, "owner": "desk 7"}, Tagging="team=quant&kind=chart")
    etag = store.stat("a/x").etag
    for name in LADDER:
        etag = store.change_class("a/x", name, etag).etag
        head = store._head("a/x")
        assert head["StorageClass"] == name
        assert {key: head[key] for key in kept} == kept
        assert {k: v for k, v in head["Metadata"].items() if k != COPIED_FROM} == {"sha256": sha256, "owner": "desk 7"}
        assert store.stat("a/x").sha256 == sha256
        assert [found.storage_class for found in store.list("a/")] == [name]
        assert len(list(store.versions("a/x"))) == 1, "no version is left behind"
        if name != "DEEP_ARCHIVE":
            assert fetched(store, "a/x") == data
            tags = store._client.get_object_tagging(Bucket=store.bucket, Key="a/x")["TagSet"]
            assert {(tag["Key"], tag["Value"]) for tag in tags} == {("team", "quant"), ("kind", "chart")}


@pytest.mark.slow
def test_multipart_class_change(store: S3Objects) -> None:
    """S3 copies in parts above 5 GiB; here every object is above the limit."""
    data = b"model" * 300_000
    write(store, "m", data, Metadata={"sha256": hashlib.sha256(data).hexdigest()}, ContentType="application/x-onnx",
          Tagging="team=a%2Bb%3Dc")  # fmt: skip
    by_parts = dataclasses.replace(store, whole_copy_max=0)
    found = by_parts.change_class("m", "STANDARD_IA", store.stat("m").etag)
    assert (found.storage_class, found.size) == ("STANDARD_IA", len(data))
    head = store._head("m")
    assert head["ContentType"] == "application/x-onnx"
    assert store._client.get_object_tagging(Bucket=store.bucket, Key="m")["TagSet"] == [
        {"Key": "team", "Value": "a+b=c"}
    ]
    assert fetched(store, "m") == data
    assert len(list(store.versions("m"))) == 1


@pytest.mark.parametrize("by_parts", [False, True])
def test_class_change_preserves_the_acl(moto: Moto, by_parts: bool) -> None:
    store = made(on_moto(moto))
    store = dataclasses.replace(store, whole_copy_max=1) if by_parts else store
    keys = (
        ("chart.png",) if by_parts else ("chart.png", "mine.png")
    )  # moto does not keep the owner of a multipart upload
    write(store, "chart.png", b"x" * 100, ACL="public-read")
    write(store, "mine.png", b"x" * 100)

    def grants(key: str) -> list[str]:
        return sorted(map(str, store._client.get_object_acl(Bucket=store.bucket, Key=key)["Grants"]))

    before = [grants(key) for key in keys]
    assert len(before[0]) == 2
    for key in keys:
        store.change_class(key, "GLACIER_IR", store.stat(key).etag)
    assert [grants(key) for key in keys] == before


def refuse(http_response: Any, parsed: dict[str, object], **_: object) -> None:
    """Turn an S3 response into the one that a role without the permission gets."""
    http_response.status_code = 403
    parsed["Error"] = {"Code": "AccessDenied", "Message": "Access Denied"}


@pytest.mark.parametrize("denied", [("GetObjectRetention",), ("GetObjectRetention", "GetObjectLockConfiguration")])
def test_bucket_without_locks_needs_no_permission_to_read_them(moto: Moto, denied: tuple[str, ...]) -> None:
    store = made(on_moto(moto))
    put(store, "chart", b"x")
    events = store._client.meta.events
    for name in denied:
        events.register(f"after-call.s3.{name}", refuse)
    try:
        assert store.change_class("chart", "GLACIER_IR", store.stat("chart").etag).storage_class == "GLACIER_IR"
        assert store.locked_until("chart") is None
    finally:
        for name in denied:
            events.unregister(f"after-call.s3.{name}", refuse)


def test_unreadable_lock_is_not_lost(moto: Moto) -> None:
    """For a role without the permission, the HEAD response omits the lock."""
    store = made(on_moto(moto), lockable=True)
    until = datetime.now(UTC) + timedelta(days=1)
    write(
        store, "audit", b"x", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until, ChecksumAlgorithm="SHA256"
    )
    events = store._client.meta.events

    def say_nothing(parsed: dict[str, object], **_: object) -> None:
        for name in ("ObjectLockMode", "ObjectLockRetainUntilDate"):
            parsed.pop(name, None)

    events.register("after-call.s3.HeadObject", say_nothing)
    events.register("after-call.s3.GetObjectRetention", refuse)
    try:
        with pytest.raises(errors.AccessDenied, match="GetObjectRetention"):
            store.change_class("audit", "GLACIER_IR", store.stat("audit").etag)
        with pytest.raises(errors.AccessDenied, match="GetObjectRetention"):
            store.locked_until("audit")
    finally:
        events.unregister("after-call.s3.HeadObject", say_nothing)
        events.unregister("after-call.s3.GetObjectRetention", refuse)
    assert store.locked_until("audit") is not None
    assert store.stat("audit").storage_class == "STANDARD"


def test_multipart_copy_is_completed_with_part_checksums(moto: Moto) -> None:
    """For a locked object AWS returns part checksums and requires them on completion; moto does neither."""
    store = dataclasses.replace(made(on_moto(moto)), whole_copy_max=0, timeout_seconds=31)
    completed = []
    events = store._client.meta.events  # the unusual timeout gives this store its own client
    events.register(
        "after-call.s3.UploadPartCopy", lambda parsed, **_: parsed["CopyPartResult"].update(ChecksumSHA256="c2hh")
    )
    events.register("provide-client-params.s3.CompleteMultipartUpload", lambda params, **_: completed.append(params))
    put(store, "x", b"data")
    store.change_class("x", "GLACIER_IR", store.stat("x").etag)
    assert [part["ChecksumSHA256"] for part in completed[0]["MultipartUpload"]["Parts"]] == ["c2hh"]


@pytest.mark.slow
def test_class_change_is_idempotent(store: S3Objects) -> None:
    put(store, "x", b"data")
    etag = store.stat("x").etag
    first = store.change_class("x", "STANDARD_IA", etag)
    again = store.change_class("x", "STANDARD_IA", etag)
    assert (again.etag, again.storage_class) == (first.etag, "STANDARD_IA")
    assert fetched(store, "x") == b"data"


def test_class_change_leaves_a_different_object_alone(store: S3Objects) -> None:
    put(store, "x", b"data")
    etag = store.stat("x").etag
    write(store, "x", b"other")
    with pytest.raises(errors.CommitConflict, match="x"):
        store.change_class("x", "STANDARD_IA", etag)
    assert store.stat("x").storage_class == "STANDARD"
    assert fetched(store, "x") == b"other"
    store.delete(["x"])
    with pytest.raises(errors.NotFound):
        store.change_class("x", "STANDARD_IA", etag)


def test_interrupted_class_change_is_finished_by_the_next(server: S3Objects) -> None:
    """After a kill between the copy and the deletion of its source, the copy's metadata names the source."""
    store = made(server, versioned=True)
    put(store, "x", b"data")
    etag = store.stat("x").etag
    store.change_class("x", "STANDARD_IA", etag, keep_source=True)
    assert len(list(store.versions("x"))) == 2
    store.change_class("x", "STANDARD_IA", etag)
    assert len(list(store.versions("x"))) == 1
    assert fetched(store, "x") == b"data"
    assert store.finish_change("x").storage_class == "STANDARD_IA"


def test_duplicate_copy_is_deleted_with_its_source(server: S3Objects) -> None:
    """This happens when the response is lost and the client retries."""
    store = made(server, versioned=True)
    put(store, "x", b"data")
    etag = store.stat("x").etag
    head = store._head("x")
    for _ in range(2):
        store._copy_whole("x", head, "STANDARD_IA")
    assert len(list(store.versions("x"))) == 3
    assert store.change_class("x", "STANDARD_IA", etag).storage_class == "STANDARD_IA"
    assert len(list(store.versions("x"))) == 1
    assert fetched(store, "x") == b"data"


@pytest.mark.slow
@pytest.mark.parametrize("finder", ["finish_change", "change_class"])
def test_copy_of_an_overwritten_object_is_deleted(server: S3Objects, finder: str) -> None:
    """After a write between copy and finish, the new and the original version each remain exactly once."""
    store = made(server, versioned=True)
    put(store, "x", b"data")
    etag = store.stat("x").etag
    was = [version.version_id for version in store.versions_of("x")]
    store.change_class("x", "STANDARD_IA", etag, keep_source=True)
    new = write(store, "x", b"other")
    with pytest.raises(errors.CommitConflict, match="x"):
        store.finish_change("x", etag) if finder == "finish_change" else store.change_class("x", "STANDARD_IA", etag)
    assert [version.version_id for version in store.versions_of("x")] == [new, *was]
    assert fetched(store, "x") == b"other"


@pytest.mark.slow
def test_concurrent_overwrite_wins(settings: Settings) -> None:
    """SeaweedFS checks a copy's conditions without a lock, so some copies end up above a newer version."""
    store = made(on_seaweed(settings), versioned=True)
    outcomes: list[str] = []
    for number in range(60):
        key = f"k{number}"
        new = b"new%d" % number
        put(store, key, b"old" * 1000)
        etag, start = store.stat(key).etag, threading.Barrier(2)

        def change(key: str = key, etag: str = etag, start: threading.Barrier = start) -> None:
            start.wait()
            try:
                store.change_class(key, "STANDARD_IA", etag, keep_source=True)
                outcomes.append("changed")
            except errors.CommitConflict:
                outcomes.append("overwritten")

        changer = threading.Thread(target=change)
        changer.start()
        start.wait()
        version = write(store, key, new)
        changer.join()
        try:
            store.finish_change(key, etag)
        except errors.CommitConflict:
            outcomes.append("came to light")
        assert fetched(store, key) == new
        left = [found.version_id for found in store.versions_of(key)]
        assert version in left
        assert len(left) <= 2, "what was there before, and nothing of ours"
    print({name: outcomes.count(name) for name in set(outcomes)})


@pytest.mark.slow
def test_deep_archive_fails_fast_and_is_readable_after_restore(moto: Moto) -> None:
    store = made(on_moto(moto), versioned=True)
    put(store, "x", b"data")
    store.change_class("x", "DEEP_ARCHIVE", store.stat("x").etag)
    for attempt in (lambda: fetched(store, "x"), lambda: store.open("x").read()):
        with pytest.raises(errors.InDeepArchive, match="no restore was requested") as caught:
            attempt()
        assert (caught.value.key, caught.value.is_requested) == ("x", False)
        assert pickle.loads(pickle.dumps(caught.value)).key == "x"
    moto.restore_in_steps(20)
    assert {store.restore_status("x").state for _ in range(20)} == {RestoreState.NONE}
    assert store.request_restore("x", 3).state is RestoreState.REQUESTED
    assert store.request_restore("x", 3).state is RestoreState.REQUESTED
    with pytest.raises(errors.InDeepArchive, match="in progress") as caught:
        fetched(store, "x")
    assert caught.value.is_requested
    states = [store.restore_status("x") for _ in range(20)]
    assert states[-1].state is RestoreState.AVAILABLE
    assert states[-1].until
    assert timedelta(days=2, hours=23) < states[-1].until - datetime.now(UTC) <= timedelta(days=3)
    assert fetched(store, "x") == b"data"
    assert store.stat("x").storage_class == "DEEP_ARCHIVE"
    assert store.request_restore("x", 1).until == states[-1].until, "asked again for less, it stays as long"


def test_object_in_deep_archive_cannot_change_class(moto: Moto) -> None:
    store = made(on_moto(moto))
    put(store, "x", b"data")
    etag = store.change_class("x", "DEEP_ARCHIVE", store.stat("x").etag).etag
    with pytest.raises(errors.InDeepArchive, match="x"):
        store.change_class("x", "STANDARD", etag)


def test_store_without_restores_reports_available(settings: Settings) -> None:
    store = made(on_seaweed(settings))
    put(store, "x", b"data")
    store.change_class("x", "DEEP_ARCHIVE", store.stat("x").etag)
    assert store.request_restore("x", 1).state is RestoreState.AVAILABLE
    assert fetched(store, "x") == b"data"


# moto drops the lock of a multipart upload, and rejects one on a copy.
def test_lock_protects_every_version_until_it_expires(settings: Settings) -> None:
    store = made(on_seaweed(settings), lockable=True)
    until = (datetime.now(UTC) + timedelta(days=1)).replace(microsecond=0)
    data = b"log"
    store.put_new("x", io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest(), locked_until=until)
    put(store, "free", b"data")
    assert store.locked_until("x") == until
    assert store.locked_until("free") is None
    store.change_class("x", "STANDARD_IA", store.stat("x").etag)
    assert store.locked_until("x") == until, "the copy is under the same lock"
    assert len(list(store.versions("x"))) == 2, "and what it was made of stays"
    with pytest.raises(errors.ObjectLocked, match=f"{until:%Y-%m-%d %H:%M}Z") as caught:
        store.delete(["x", "free"])
    assert caught.value.until == until
    assert pickle.loads(pickle.dumps(caught.value)).until == until
    assert list(store.versions("free")) == [], "what was not locked is gone"
    assert fetched(store, "x") == data


@pytest.mark.slow
def test_lock_expires_on_time(settings: Settings) -> None:
    store = made(on_seaweed(settings), lockable=True)
    until = (datetime.now(UTC) + timedelta(seconds=4)).replace(microsecond=0)
    store.put_new("x", io.BytesIO(b"log"), 3, hashlib.sha256(b"log").hexdigest(), locked_until=until)
    while datetime.now(UTC) <= until + timedelta(seconds=1):
        threading.Event().wait(0.2)
    store.delete(["x"])
    assert list(store.versions("x")) == []


def test_multipart_upload_can_be_locked(settings: Settings) -> None:
    store = dataclasses.replace(made(on_seaweed(settings), lockable=True), whole_bytes_max=0)
    until = (datetime.now(UTC) + timedelta(days=1)).replace(microsecond=0)
    store.put_new("x", io.BytesIO(b"log"), 3, hashlib.sha256(b"log").hexdigest(), locked_until=until)
    assert store.locked_until("x") == until


@pytest.mark.slow
def test_delete_leaves_no_version_and_no_marker(server: S3Objects) -> None:
    store = made(server, versioned=True)
    for data in (b"1", b"2", b"3"):
        write(store, "x", data)
    store._client.delete_object(Bucket=store.bucket, Key="x")
    write(store, "x2", b"other")
    found = list(store.versions("x"))
    assert [(v.key, v.is_latest, v.is_delete_marker) for v in found][0] == ("x", True, True)
    assert len(found) == 5
    old = next(v for v in store.versions_of("x") if not v.is_delete_marker)
    file = io.BytesIO()
    store.fetch("x", file, old.version_id)
    assert file.getvalue() == b"3"
    store.delete(["x", "none"])
    assert [v.key for v in store.versions()] == ["x2"]
    assert store.is_versioned()
    assert not made(server).is_versioned()


@pytest.mark.slow
def test_deleting_an_expired_object_keeps_its_overwrite(server: S3Objects) -> None:
    store = made(server, versioned=True)
    later = datetime.now(UTC) + timedelta(hours=1)
    put(store, "same", b"old")
    etag = store.stat("same").etag
    store.delete_expired("same", etag, later)
    assert list(store.versions("same")) == []
    put(store, "over", b"old")
    etag = store.stat("over").etag
    kept = write(store, "over", b"new")
    store.delete_expired("over", etag, later)
    assert [v.version_id for v in store.versions("over")] == [kept]
    store.delete_expired("none", "", later)


@pytest.mark.parametrize("operation", ["GetObjectAcl", "GetObjectRetention", "GetObjectLegalHold"])
def test_server_error_stops_a_class_change_and_a_missing_feature_does_not(settings: Settings, operation: str) -> None:
    store = made(on_seaweed(settings), lockable=True)
    store._client.put_bucket_ownership_controls(
        Bucket=store.bucket, OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]}
    )
    put(store, "chart", b"x")
    answers = [(500, "InternalError"), (503, "SlowDown"), (501, "NotImplemented")]

    def fail(http_response: Any, parsed: dict[str, object], **_: object) -> None:
        http_response.status_code, code = answers.pop(0)
        parsed["Error"] = {"Code": code}

    store._client.meta.events.register(f"after-call.s3.{operation}", fail)
    try:
        for error in (errors.StoreUnavailable, errors.Throttled):
            with pytest.raises(error):
                store.change_class("chart", "GLACIER_IR", store.stat("chart").etag)
        assert store.change_class("chart", "GLACIER_IR", store.stat("chart").etag).storage_class == "GLACIER_IR"
        assert not answers
    finally:
        store._client.meta.events.unregister(f"after-call.s3.{operation}", fail)


@pytest.mark.parametrize("unit", ["Days", "Years"])
def test_copies_keep_an_event_hold(moto: Moto, unit: str) -> None:
    """Neither moto nor SeaweedFS has event holds, so the header is added to moto's answers."""
    store = made(on_moto(moto), versioned=True)
    put(store, "x", b"data")
    hold = {"ObjectLockMode": "COMPLIANCE", "ObjectLockEventHold": "ON", f"ObjectLockEventHoldDuration{unit}": 3}
    sent = []

    def add_hold(parsed: dict[str, Any], **_: Any) -> None:
        parsed.update(hold)

    def record(request: Any, **_: Any) -> None:
        if request.method == "PUT":
            sent.append(request.headers.get(f"x-amz-object-lock-event-hold-duration-{unit.lower()}"))

    handlers = {"after-call.s3.HeadObject": add_hold, "before-send.s3": record}
    for event, handler in handlers.items():
        store._client.meta.events.register(event, handler)
    try:
        attributes = store.read_attributes("x")
        with suppress(errors.TieringError):  # moto wants a date with every mode
            store.put_restored("y", io.BytesIO(b"data"), 4, store.digest("x"), attributes, may_lock=True)
        assert (set(sent), has_lock(attributes)) == ({b"3"}, True)
        sent.clear()
        with suppress(errors.TieringError):
            store.change_class("x", "STANDARD_IA", store.stat("x").etag)
        assert set(sent) == {b"3"}
    finally:
        for event, handler in handlers.items():
            store._client.meta.events.unregister(event, handler)


def test_the_probe_reads_again_after_a_404(versioned_bucket: S3Objects) -> None:
    answers = iter([s3_providers.error(404, "NoSuchKey")])

    def answer(request):
        return next(answers, None) if "bytes=1-" in str(request) else None

    with http_proxy(versioned_bucket.endpoint_url, answer) as url:
        probe_bucket(dataclasses.replace(versioned_bucket, endpoint_url=url))
    assert next(answers, None) is None

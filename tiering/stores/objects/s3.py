"""Read, write and delete objects on Amazon S3 or a compatible server, using botocore.

This module never creates a bucket implicitly, never caches objects, and deletes only the keys that it is given.
"""

from __future__ import annotations

import base64
import hashlib
import io
import itertools
import os
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import IO, Any, BinaryIO, cast, override

from tiering.errors import (
    AlreadyExists,
    CorruptCopy,
    InDeepArchive,
    NotFound,
    PermanentError,
    StoreUnavailable,
    Unsupported,
)
from tiering.stores.hints import DAMAGED_DATA_HINT, RETRY_HINT
from tiering.stores.objects.classes import COPIED_FROM, HEADERS, ClassedBucket
from tiering.stores.objects.client import is_listed, stat_from_head
from tiering.stores.objects.dialects import content_md5
from tiering.stores.objects.errors import map_errors
from tiering.stores.objects.listing import STATS
from tiering.stores.objects.ranges import READ_AHEAD_BYTES, RangedReader
from tiering.stores.objects.versions import event_hold_parameters
from tiering.stores.ports import Bucket, ObjectStat, ObjectStore, RestoreState

WHOLE_BYTES_MAX = 64 << 20
"""The largest object that is uploaded with a single PUT. Larger objects use a multipart upload.

The limit is high because If-None-Match on a PUT is atomic on every server. SeaweedFS 4.48 does not check it atomically
for multipart uploads: in a test, three of four concurrent writers succeeded.
"""

PART_BYTES = 8 << 20
_PART_COUNT_MAX = 9_000  # S3 allows 10,000
_PARTS_AT_ONCE = 4
_READ_ATTEMPTS = 3

_IF_ABSENT = {"IfNoneMatch": "*"}
_MIRRORED = "tiering-mirrored"
"""The S3 metadata key that marks objects copied from another region. Only such objects are deleted by replication."""

_LOCK_HEADERS = ("ObjectLockMode", "ObjectLockRetainUntilDate", "ObjectLockLegalHoldStatus")
_LOCK_MARGIN = timedelta(minutes=1)
"""An Object Lock that expires within this time is not copied, because the target server might consider it past."""

_METADATA = "Metadata."
"""The prefix of user metadata among an object's attributes."""

MIRRORED_ATTRIBUTES = {_METADATA + _MIRRORED: "yes"}

_Parts = list[dict[str, Any]]


def has_lock(attributes: Mapping[str, str] | None) -> bool:
    """Return whether attributes from `read_attributes` include a hold, or a retention that has not ended."""
    return bool(_lock_parameters(attributes or {}))


def _attributes_from_head(head: Any) -> dict[str, str]:
    values = {name: head[name] for name in (*HEADERS, "StorageClass", *_LOCK_HEADERS) if head.get(name)}
    values |= {name: str(value) for name, value in event_hold_parameters(head).items()}
    internal_keys = ("sha256", COPIED_FROM, _MIRRORED)
    values |= {_METADATA + name: value for name, value in head["Metadata"].items() if name not in internal_keys}
    return {name: value.isoformat() if isinstance(value, datetime) else value for name, value in values.items()}


def _lock_parameters(attributes: Mapping[str, str]) -> dict[str, Any]:
    mode, date, hold = _LOCK_HEADERS
    lock: dict[str, Any] = {hold: "ON"} if attributes.get(hold) == "ON" else {}
    if date in attributes and (until := datetime.fromisoformat(attributes[date])) > datetime.now(UTC) + _LOCK_MARGIN:
        lock |= {mode: attributes[mode], date: until}
    return lock | event_hold_parameters(attributes)


@dataclass(frozen=True)
class S3Objects(ClassedBucket):
    """Implements the `Bucket` interface for S3. Cheap to create, because the client is shared within the process."""

    whole_bytes_max: int = WHOLE_BYTES_MAX

    @override
    def put_new(
        self,
        key: str,
        file: IO[bytes],
        size: int,
        sha256: str,
        *,
        locked_until: datetime | None = None,
        storage_class: str | None = None,
    ) -> None:
        """Upload a new S3 object, and fail if the key already exists.

        `locked_until` requires a bucket with Object Lock enabled. `storage_class` is ignored if the server does not
        support that class.

        If `has_create_only` is false, two concurrent writers may both succeed. That is harmless if the key is random or
        derived from the content. All other callers must check `has_create_only` first.
        """
        lock: dict[str, Any] = {}
        if locked_until:
            lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": locked_until}
        self._put_in_class(storage_class, key, file, size, sha256, {"Metadata": {"sha256": sha256}} | lock, _IF_ABSENT)

    def copy_to(self, target: Bucket, key: str, file: IO[bytes], *, over: bool = False) -> int:
        """Copy an object to another bucket, preserving its headers, metadata and Object Lock.

        The storage class is preserved too, if the target supports it.

        Args:
            target: The destination bucket, which may be on another server. It needs Object Lock if the object is
                locked.
            key: The object's key, which is the same in both buckets.
            file: An empty file in which the object is buffered.
            over: Whether to write even if the key exists in the target. The existing object is kept as an older
                version.

        Returns:
            The object's size in bytes.

        Raises:
            AlreadyExists: The target already has this key.
            CorruptCopy: The bytes differ from those originally stored, or changed in transit.
            NotFound: The object no longer exists in the source bucket.
            PermanentError: `over` is set and the target is unversioned, so the existing object would be lost.
        """
        if over and not target.is_versioned():
            hint = "Enable versioning on the bucket, or write the objects under new names."
            raise PermanentError(
                "copy over",
                target.location(key),
                "the bucket is not versioned, so the existing object would be lost",
                hint,
            )
        head, sha256 = self._fetch(key, file)
        size = file.tell()
        attributes = _attributes_from_head(head) | MIRRORED_ATTRIBUTES
        target.put_restored(key, file, size, sha256, attributes, may_lock=True, over=over)
        return size

    def copy_from(self, source: ObjectStore, key: str) -> int:
        """Copy an object into this bucket from a source without headers or locks, such as a directory. Return its size.

        The copy is marked as a replica, as with `copy_to`.
        """
        stat = source.stat(key)
        with source.open(key) as file:
            self._put_new(
                key, file, stat.size, stat.sha256, {"Metadata": {"sha256": stat.sha256, _MIRRORED: "yes"}}, _IF_ABSENT
            )
        return stat.size

    def read_attributes(self, key: str, version_id: str = "") -> dict[str, str]:
        """Return the headers, user metadata, storage class and lock of an S3 object version, so that a backup can save
        them.

        Raises:
            NotFound: no such version.
            AccessDenied: no permission to read locks.
        """
        return _attributes_from_head(self._head_with_lock(key, version_id))

    def put_restored(
        self, key: str, file: IO[bytes], size: int, sha256: str, attributes: Mapping[str, str] | None, *,
        may_lock: bool, over: bool = False,
    ) -> None:  # fmt: skip
        """Upload an S3 object together with the headers, metadata, storage class and lock that were saved from its
        original.

        The storage class is ignored if the server does not support it.

        Args:
            key: The object's key.
            file: The object's content.
            size: The content's size in bytes.
            sha256: The content's hash, in hex.
            attributes: The result of `read_attributes` for the original, or None if it was not saved.
            may_lock: Whether the bucket supports Object Lock. If not, the object is written without its lock.
            over: Whether to add a new version on top of an existing, damaged object.

        Raises:
            PermanentError: `over` is set but the bucket is not versioned, so data would be lost.
        """
        if over and not self.is_versioned():
            hint = "Restore into an empty bucket, or enable versioning."
            raise PermanentError(
                "put over",
                self.location(key),
                "the bucket is not versioned, so the existing object would be lost",
                hint,
            )
        self._put_with_attributes(attributes or {}, may_lock, key, file, size, sha256, {} if over else _IF_ABSENT)

    def put_intact(
        self, key: str, file: IO[bytes], size: int, sha256: str, attributes: Mapping[str, str] | None
    ) -> None:
        """Write an object's known-good bytes unconditionally, replacing a damaged object if there is one."""
        may_lock = has_lock(attributes) and self.is_lockable()
        self._put_with_attributes(attributes or {}, may_lock, key, file, size, sha256, {})

    def _put_with_attributes(
        self, attributes: Mapping[str, str], may_lock: bool, key: str, file: IO[bytes], size: int, sha256: str,
        condition: dict[str, str],
    ) -> None:  # fmt: skip
        metadata = {
            name.removeprefix(_METADATA): value for name, value in attributes.items() if name.startswith(_METADATA)
        }
        headers: dict[str, Any] = {name: attributes[name] for name in HEADERS if name in attributes}
        headers["Metadata"] = metadata | {"sha256": sha256}
        if may_lock:
            headers |= _lock_parameters(attributes)
        self._put_in_class(attributes.get("StorageClass"), key, file, size, sha256, headers, condition)

    def _put_in_class(
        self, storage_class: str | None, key: str, file: IO[bytes], size: int, sha256: str, headers: dict[str, Any],
        condition: dict[str, str],
    ) -> None:  # fmt: skip
        if storage_class not in (None, "STANDARD"):
            with suppress(Unsupported):
                return self._put_new(key, file, size, sha256, headers | {"StorageClass": storage_class}, condition)
        return self._put_new(key, file, size, sha256, headers, condition)

    def lock(self, key: str, until: datetime) -> None:
        """Put the latest version of an existing object under a compliance lock."""
        with map_errors("lock", self.location(key)):
            retention = {"Mode": "COMPLIANCE", "RetainUntilDate": until}
            self._client.put_object_retention(Bucket=self.bucket, Key=key, Retention=retention)

    def is_mirrored(self, key: str) -> bool:
        """Return whether an S3 object is a replica that Tiering copied here. Raise NotFound if the object does not
        exist.
        """
        return _MIRRORED in self._head(key)["Metadata"]

    def digest(self, key: str) -> str:
        """Download an object and return the SHA-256 of its current bytes, in hex.

        Raises:
            NotFound: no such object.
        """
        with open(os.devnull, "wb") as devnull:
            return self._fetch(key, devnull, must_match=False)[1]

    def _put_new(
        self, key: str, file: IO[bytes], size: int, sha256: str, attributes: dict[str, Any], condition: dict[str, str]
    ) -> None:
        # This check is not atomic. `put_new` says when that is acceptable.
        if condition and not self.has_create_only():
            with suppress(NotFound):
                self._head(key)
                raise AlreadyExists(
                    "put", self.location(key), "the object exists already, and Tiering does not overwrite it"
                )
        file.seek(0)
        if size > self.whole_bytes_max:
            self._put_parts(key, file, size, sha256, attributes, condition)
            return
        self._put(key, file, sha256, **attributes, **condition)

    @override
    def open(self, key: str) -> BinaryIO:
        reader = RangedReader(self.stat(key).size, partial(self._fill, key))
        return cast(BinaryIO, io.BufferedReader(reader, READ_AHEAD_BYTES))

    def read_range(self, key: str, begin: int, end: int) -> bytes:
        """Read the bytes from offset `begin` up to, but not including, `end`. The range must lie within the S3
        object.
        """
        reader = RangedReader(end, partial(self._fill, key))
        reader.seek(begin)
        return reader.readall()

    @override
    def fetch(self, key: str, file: IO[bytes], version_id: str = "") -> None:
        """Download an object into `file` with one GET, resuming with a range request if the connection breaks."""
        self._fetch(key, file, version_id)

    def _fetch(self, key: str, file: IO[bytes], version_id: str = "", *, must_match: bool = True) -> tuple[Any, str]:
        """Download an object to `file`; return the server's response and the hash of the bytes read."""
        digest = hashlib.sha256()
        bytes_read = 0
        etags: set[str] = set()
        for attempt in itertools.count(1):
            # botocore retries a request, but not a body that breaks off while it is being read.
            try:
                with self._map_read_errors("fetch", key):
                    response = self._get_range(key, bytes_read, version_id=version_id)
                    etags.add(response.get("ETag", ""))
                    for chunk in response["Body"].iter_chunks(READ_AHEAD_BYTES):
                        file.write(chunk)
                        digest.update(chunk)
                        bytes_read += len(chunk)
                    break
            except StoreUnavailable:
                if attempt == _READ_ATTEMPTS:
                    raise
                time.sleep(0.1 * attempt)
        # Objects that other programs wrote have no recorded hash.
        expected = response["Metadata"].get("sha256", "")
        # A response that broke off in its headers has no ETag, and no body either.
        if len(etags - {""}) > 1 and digest.hexdigest() != expected:
            raise StoreUnavailable(
                "fetch",
                self.location(key),
                "the object was replaced during the download",
                "To download the new version, run the command again.",
            )
        if must_match and expected and digest.hexdigest() != expected:
            raise CorruptCopy(
                "fetch",
                self.location(key),
                f"the downloaded object's sha256 is {digest.hexdigest()}, but {expected} was recorded at upload",
                DAMAGED_DATA_HINT,
            )
        return response, digest.hexdigest()

    @override
    def stat(self, key: str) -> ObjectStat:
        return stat_from_head(key, self._head(key))

    @override
    def list(self, prefix: str = "", *, after: str = "") -> Iterator[ObjectStat]:
        for page in self._list_pages("list", "list_objects_v2", prefix, **({"StartAfter": after} if after else {})):
            if STATS not in page:
                hint = f"Check that TIERING_S3_URL points to an object store. {RETRY_HINT}"
                raise StoreUnavailable(
                    "list", self.location(prefix), "the server's response is not a listing of S3 objects", hint
                )
            yield from (stat for stat in page[STATS] if is_listed(stat.key, prefix))

    @override
    def drop_unfinished(self, older_than: datetime, *, prefix: str = "") -> int:
        """Abort incomplete multipart uploads."""
        count = 0
        with map_errors("drop unfinished", self.location(prefix)):
            pages = self._client.get_paginator("list_multipart_uploads").paginate(Bucket=self.bucket, Prefix=prefix)
            for page in pages:
                for upload in page.get("Uploads", ()):
                    # Check the prefix again: aborting someone else's upload cannot be undone.
                    if upload["Initiated"] < older_than and upload["Key"].startswith(prefix):
                        self._abort_upload(upload["Key"], upload["UploadId"])
                        count += 1
        return count

    @contextmanager
    def _map_read_errors(self, operation: str, key: str) -> Iterator[None]:
        """Translate S3 read errors into Tiering's errors. For an archived object, say whether a restore has been
        requested.
        """
        try:
            with map_errors(operation, self.location(key)):
                yield
        except InDeepArchive as exc:
            is_requested = self.restore_status(key).state is RestoreState.REQUESTED
            status = "a restore is in progress" if is_requested else "no restore was requested"
            raise InDeepArchive(
                operation,
                exc.subject,
                f"the object is in deep archive and must be restored before it can be read; {status}",
                exc.hint,
                key=key,
                is_requested=is_requested,
            ) from exc

    def _get_range(self, key: str, begin: int, length: int | None = None, *, version_id: str = "") -> Any:
        """Start a GET of `[begin, begin + length)`, or to the end without a length. Raises botocore's exceptions."""
        end = "" if length is None else str(begin + length - 1)
        byte_range = {} if begin == 0 and length is None else {"Range": f"bytes={begin}-{end}"}
        version = {"VersionId": version_id} if version_id else {}
        return self._client.get_object(Bucket=self.bucket, Key=key, **byte_range, **version)

    def _put_parts(
        self, key: str, file: IO[bytes], size: int, sha256: str, attributes: dict[str, Any], condition: dict[str, str]
    ) -> None:
        """Upload a large file as a parallel multipart upload. `condition` is checked when the upload is completed."""
        address = {"Bucket": self.bucket, "Key": key}
        options = {"ChecksumAlgorithm": "SHA256"} if self.endpoint.checksum == "sha256" else {}
        if self.endpoint.has_own_header:  # OSS and COS want it at both ends
            options |= condition
        with map_errors("put", self.location(key)):
            upload = self._client.create_multipart_upload(**address, **options, **attributes)["UploadId"]
        try:
            with map_errors("put", self.location(key)):
                parts, read_sha256, read_size = self._send_parts(address | {"UploadId": upload}, file, size)
            # The server verifies only single parts, so the whole file is checked before it becomes visible.
            if (read_sha256, read_size) != (sha256, size):
                raise CorruptCopy(
                    "put",
                    self.location(key),
                    "the local file does not have the expected hash and size",
                    "Check that nothing changes the file during the upload, and try again.",
                )
            with map_errors("put", self.location(key)):
                self._client.complete_multipart_upload(
                    **address, UploadId=upload, MultipartUpload={"Parts": parts}, **condition
                )
        except NotFound as exc:
            # If the completion was retried after a lost response, the upload is gone because it succeeded.
            if not self._is_stored(key, size, sha256):
                raise StoreUnavailable("put", self.location(key), exc.cause, RETRY_HINT) from exc
        except BaseException:
            self._abort_upload(key, upload)
            raise

    def _send_parts(self, upload: dict[str, str], file: IO[bytes], size: int) -> tuple[_Parts, str, int]:
        """Upload the parts with bounded read-ahead; return them with the hash and size of the bytes read."""
        part_bytes = max(PART_BYTES, -(-size // _PART_COUNT_MAX))
        digest = hashlib.sha256()
        bytes_read = 0
        parts: _Parts = []
        pending: set[Future[dict[str, Any]]] = set()
        with ThreadPoolExecutor(_PARTS_AT_ONCE, "s3-part") as senders:
            try:
                for number in itertools.count(1):
                    if not (data := file.read(part_bytes)):
                        break
                    digest.update(data)
                    bytes_read += len(data)
                    pending.add(senders.submit(self._send_part, upload, number, data))
                    if len(pending) >= _PARTS_AT_ONCE:
                        finished_parts, pending = wait(pending, return_when=FIRST_COMPLETED)
                        parts += [future.result() for future in finished_parts]
                parts += [future.result() for future in pending]
            finally:
                senders.shutdown(cancel_futures=True)
        return sorted(parts, key=lambda part: int(part["PartNumber"])), digest.hexdigest(), bytes_read

    def _send_part(self, upload: dict[str, str], number: int, data: bytes) -> dict[str, Any]:
        if self.endpoint.checksum == "md5":
            response = self._client.upload_part(**upload, PartNumber=number, Body=data, ContentMD5=content_md5(data))
            return {"PartNumber": number, "ETag": response["ETag"]}
        checksum = base64.b64encode(hashlib.sha256(data).digest()).decode()
        response = self._client.upload_part(**upload, PartNumber=number, Body=data, ChecksumSHA256=checksum)
        return {"PartNumber": number, "ETag": response["ETag"], "ChecksumSHA256": checksum}

    def _is_stored(self, key: str, size: int, sha256: str) -> bool:
        try:
            stat = self.stat(key)
        except NotFound:
            return False
        return (stat.size, stat.sha256) == (size, sha256)

    def _abort_upload(self, key: str, upload: str) -> None:
        """Abort a multipart upload. If that fails too, `drop_unfinished` cleans up later."""
        try:
            with map_errors("abort upload", self.location(key)):
                self._client.abort_multipart_upload(Bucket=self.bucket, Key=key, UploadId=upload)
        except NotFound, StoreUnavailable:
            return

    def _fill(self, key: str, view: memoryview, begin: int) -> None:
        """Fill a buffer with an object's bytes from offset `begin`, resuming if the connection breaks."""
        bytes_read = 0
        for attempt in itertools.count(1):
            try:
                with self._map_read_errors("read", key):
                    while bytes_read < len(view):
                        bytes_read += self._read_into(key, view[bytes_read:], begin + bytes_read)
                return
            except StoreUnavailable:
                if attempt == _READ_ATTEMPTS:
                    raise
                time.sleep(0.1 * attempt)

    def _read_into(self, key: str, view: memoryview, begin: int) -> int:
        """Read until the view is full or the connection breaks; return the number of bytes received."""
        body = self._get_range(key, begin, len(view))["Body"]
        count = int(body.readinto(view))
        while 0 < count < len(view) and (chunk_bytes := int(body.readinto(view[count:]))):
            count += chunk_bytes
        body.close()
        return count

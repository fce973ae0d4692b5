"""S3 and whatever speaks it, through botocore, which only the modules of this package import.

Does not: create a bucket unasked, keep a copy of anything, delete unless told which keys.
"""

from __future__ import annotations

import base64
import hashlib
import io
import itertools
import os
import time
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import IO, Any, BinaryIO, cast

from typing_extensions import override

from tiering.errors import CorruptCopy, InDeepArchive, NotFound, PermanentError, StoreUnavailable
from tiering.stores.objects.classes import COPIED_FROM, KNOWN_BY, ClassedBucket
from tiering.stores.objects.client import describe
from tiering.stores.objects.errors import mapped
from tiering.stores.objects.listing import STATS
from tiering.stores.ports import ObjectStat, RestoreState

WHOLE_BYTES_MAX = 64 << 20
"""Up to here one PUT, larger in parts. Why so high: a PUT's If-None-Match is atomic everywhere, while SeaweedFS
4.48 checks it on CompleteMultipartUpload without a lock (of four at the same instant three won)."""

PART_BYTES = 8 << 20
_PART_COUNT_MAX = 9_000  # S3 allows 10,000
_PARTS_AT_ONCE = 4
_READ_AHEAD_BYTES = 1 << 20
_READ_ATTEMPTS = 3

_NEW = {"IfNoneMatch": "*"}
_MIRRORED = "tiering-mirrored"
"""Said of an object that `copy_to` made: who follows deletions may delete such ones only."""

_LOCKS = ("ObjectLockMode", "ObjectLockRetainUntilDate", "ObjectLockLegalHoldStatus")
_LOCK_ENDS = timedelta(minutes=1)
"""A lock that ends so soon is not copied: the other server's clock might find it over, and refuse."""

_Parts = list[dict[str, Any]]


@dataclass(frozen=True)
class S3Objects(ClassedBucket):
    """One bucket; see `ports.ObjectStore` for the contract. Free to make: the client is shared per process."""

    whole_bytes_max: int = WHOLE_BYTES_MAX

    @override
    def put_new(
        self, key: str, file: IO[bytes], size: int, sha256: str, *, locked_until: datetime | None = None
    ) -> None:
        """The bucket must have been made for locks."""
        lock: dict[str, Any] = {}
        if locked_until:
            lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": locked_until}
        self._put_new(key, file, size, sha256, {"Metadata": {"sha256": sha256}} | lock, _NEW)

    def copy_to(self, target: S3Objects, key: str, file: IO[bytes], *, over: bool = False) -> int:
        """Copy an object into another bucket as it is: bytes, what it is known by, and until when it is locked.

        Args:
            target: may be on another server. It must have been made for locks where the object is locked.
            key: the same in both.
            file: empty; the object passes through it.
            over: become a newer version of what the target has; that stays below it.

        Returns:
            Its size.

        Raises:
            AlreadyExists: the target has such a key.
            CorruptCopy: the bytes are not those that were once stored, or changed under way.
            NotFound: the object is gone.
            PermanentError: something would be lost: `over`, and the target keeps no versions.
        """
        if over and not target.is_versioned():
            hint = "Switch versioning on, or write under new names."
            raise PermanentError("copy over", target.location(key), "the bucket keeps no versions", hint)
        head, sha256 = self._fetch(key, file)
        known = {name: head[name] for name in (*KNOWN_BY, *_LOCKS) if head.get(name)}
        if known.get(_LOCKS[1]) and known[_LOCKS[1]] <= datetime.now(UTC) + _LOCK_ENDS:
            del known[_LOCKS[0]], known[_LOCKS[1]]
        size = file.tell()
        known["Metadata"] = {k: v for k, v in head["Metadata"].items() if k != COPIED_FROM}
        known["Metadata"] |= {"sha256": sha256, _MIRRORED: "yes"}
        target._put_new(key, file, size, sha256, known, {} if over else _NEW)
        return size

    def is_mirrored(self, key: str) -> bool:
        """Tell whether an object is a copy that `copy_to` made; NotFound if there is none."""
        return _MIRRORED in self._head(key)["Metadata"]

    def digest(self, key: str) -> str:
        """Return the SHA-256 of an object's bytes as they are now, by reading them; hexadecimal.

        Raises:
            NotFound: no such object.
        """
        with open(os.devnull, "wb") as nowhere:
            return self._fetch(key, nowhere, must_match=False)[1]

    def _put_new(
        self, key: str, file: IO[bytes], size: int, sha256: str, known: dict[str, Any], condition: dict[str, str]
    ) -> None:
        file.seek(0)
        if size > self.whole_bytes_max:
            self._put_parts(key, file, size, sha256, known, condition)
            return
        self._put(key, file, sha256, **known, **condition)

    @override
    def open(self, key: str) -> BinaryIO:
        reader = _RangedReader(self, key, self.stat(key).size)
        return cast(BinaryIO, io.BufferedReader(reader, _READ_AHEAD_BYTES))

    @override
    def fetch(self, key: str, file: IO[bytes], version_id: str = "") -> None:
        """One GET; continued by range when the server breaks it off."""
        self._fetch(key, file, version_id)

    def _fetch(self, key: str, file: IO[bytes], version_id: str = "", *, must_match: bool = True) -> tuple[Any, str]:
        """Write an object to `file`; return what the server says of it, and the hash of what was read."""
        digest, done = hashlib.sha256(), 0
        for attempt in itertools.count(1):
            try:
                with self._reading("fetch", key):
                    answer = self._get(key, done, version_id=version_id)
                    for chunk in answer["Body"].iter_chunks(_READ_AHEAD_BYTES):
                        file.write(chunk)
                        digest.update(chunk)
                        done += len(chunk)
                    break
            except StoreUnavailable:
                if attempt == _READ_ATTEMPTS:
                    raise
                time.sleep(0.1 * attempt)
        expected = answer["Metadata"].get("sha256", "")
        if must_match and expected and digest.hexdigest() != expected:
            raise CorruptCopy("fetch", self.location(key), f"sha256 is {digest.hexdigest()}, not {expected}")
        return answer, digest.hexdigest()

    @override
    def stat(self, key: str) -> ObjectStat:
        return describe(key, self._head(key))

    @override
    def list(self, prefix: str = "", *, after: str = "") -> Iterator[ObjectStat]:
        for page in self._pages("list", "list_objects_v2", prefix, **({"StartAfter": after} if after else {})):
            if STATS not in page:
                hint = "Is TIERING_S3_URL that of an object store? It is tried again."
                raise StoreUnavailable("list", self.location(prefix), "the answer is no listing", hint)
            yield from page[STATS]

    @override
    def drop_unfinished(self, older_than: datetime, *, prefix: str = "") -> int:
        """Abort the multipart uploads that nobody completed."""
        count = 0
        with mapped("drop unfinished", self.location(prefix)):
            pages = self._client.get_paginator("list_multipart_uploads").paginate(Bucket=self.bucket, Prefix=prefix)
            for page in pages:
                for upload in page.get("Uploads", ()):
                    # Asked again here: to abort an upload of somebody else's cannot be undone.
                    if upload["Initiated"] < older_than and upload["Key"].startswith(prefix):
                        self._abort(upload["Key"], upload["UploadId"])
                        count += 1
        return count

    @contextmanager
    def _reading(self, operation: str, key: str) -> Iterator[None]:
        """Map exceptions; of an archived object, say at once where its restore stands."""
        try:
            with mapped(operation, self.location(key)):
                yield
        except InDeepArchive as exc:
            is_requested = self.restore_status(key).state is RestoreState.REQUESTED
            asked = "a restore is under way" if is_requested else "no restore was asked for"
            raise InDeepArchive(
                operation, exc.subject, f"in deep archive; {asked}", exc.hint, key=key, is_requested=is_requested
            ) from exc

    def _get(self, key: str, begin: int, length: int | None = None, *, version_id: str = "") -> Any:
        """Start a GET of `[begin, begin + length)`; without length to the end. Exceptions are botocore's."""
        end = "" if length is None else str(begin + length - 1)
        ranged = {} if begin == 0 and length is None else {"Range": f"bytes={begin}-{end}"}
        version = {"VersionId": version_id} if version_id else {}
        return self._client.get_object(Bucket=self.bucket, Key=key, **ranged, **version)

    def _put_parts(
        self, key: str, file: IO[bytes], size: int, sha256: str, known: dict[str, Any], condition: dict[str, str]
    ) -> None:
        """Upload in parallel parts; the write-once condition is on the completion, which makes it all visible."""
        where = {"Bucket": self.bucket, "Key": key}
        with mapped("put", self.location(key)):
            upload = self._client.create_multipart_upload(**where, ChecksumAlgorithm="SHA256", **known)["UploadId"]
        try:
            with mapped("put", self.location(key)):
                parts, read_sha256, read_size = self._send_parts(where | {"UploadId": upload}, file, size)
            if (read_sha256, read_size) != (sha256, size):
                raise CorruptCopy("put", self.location(key), "the file has another hash or size than was said")
            with mapped("put", self.location(key)):
                self._client.complete_multipart_upload(
                    **where, UploadId=upload, MultipartUpload={"Parts": parts}, **condition
                )
        except NotFound as exc:
            # The completion was sent again after a lost answer: the upload is gone because it is an object now.
            if not self._is_stored(key, size, sha256):
                raise StoreUnavailable("put", self.location(key), exc.cause, "It is tried again.") from exc
        except BaseException:
            self._abort(key, upload)
            raise

    def _send_parts(self, upload: dict[str, str], file: IO[bytes], size: int) -> tuple[_Parts, str, int]:
        """Send the parts, reading no further ahead than the senders; return them with what was read."""
        part_bytes = max(PART_BYTES, -(-size // _PART_COUNT_MAX))
        digest, done = hashlib.sha256(), 0
        parts: _Parts = []
        pending: set[Future[dict[str, Any]]] = set()
        with ThreadPoolExecutor(_PARTS_AT_ONCE, "s3-part") as senders:
            try:
                for number in itertools.count(1):
                    if not (data := file.read(part_bytes)):
                        break
                    digest.update(data)
                    done += len(data)
                    pending.add(senders.submit(self._send_part, upload, number, data))
                    if len(pending) >= _PARTS_AT_ONCE:
                        sent, pending = wait(pending, return_when=FIRST_COMPLETED)
                        parts += [future.result() for future in sent]
                parts += [future.result() for future in pending]
            finally:
                senders.shutdown(cancel_futures=True)
        return sorted(parts, key=lambda part: int(part["PartNumber"])), digest.hexdigest(), done

    def _send_part(self, upload: dict[str, str], number: int, data: bytes) -> dict[str, Any]:
        checksum = base64.b64encode(hashlib.sha256(data).digest()).decode()
        answer = self._client.upload_part(**upload, PartNumber=number, Body=data, ChecksumSHA256=checksum)
        return {"PartNumber": number, "ETag": answer["ETag"], "ChecksumSHA256": checksum}

    def _is_stored(self, key: str, size: int, sha256: str) -> bool:
        try:
            existing = self.stat(key)
        except NotFound:
            return False
        return (existing.size, existing.sha256) == (size, sha256)

    def _abort(self, key: str, upload: str) -> None:
        """Give an upload's parts back. When that fails too, `drop_unfinished` does it later."""
        try:
            with mapped("abort upload", self.location(key)):
                self._client.abort_multipart_upload(Bucket=self.bucket, Key=key, UploadId=upload)
        except (NotFound, StoreUnavailable):
            return


class _RangedReader(io.RawIOBase):
    """An object as a raw file: each `readinto` is one ranged GET."""

    def __init__(self, objects: S3Objects, key: str, size: int) -> None:
        super().__init__()
        self._objects, self._key, self._size = objects, key, size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        base = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}[whence]
        if base + offset < 0:
            raise ValueError(f"negative position {base + offset}")
        self._position = base + offset
        return self._position

    def readall(self) -> bytes:
        # The parent's would ask for 8 KiB at a time.
        data = bytearray(max(0, self._size - self._position))
        self.readinto(data)
        return bytes(data)

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        length = max(0, min(len(view), self._size - self._position))
        done = 0
        for attempt in itertools.count(1):
            try:
                with self._objects._reading("read", self._key):
                    while done < length:
                        done += self._read_some(view[done:length], self._position + done)
                break
            except StoreUnavailable:
                if attempt == _READ_ATTEMPTS:
                    raise
                time.sleep(0.1 * attempt)
        self._position += length
        return length

    def _read_some(self, view: memoryview, begin: int) -> int:
        """Read until the view is full or the server breaks off; what did arrive counts."""
        body = self._objects._get(self._key, begin, len(view))["Body"]
        count = int(body.readinto(view))
        while 0 < count < len(view) and (more := int(body.readinto(view[count:]))):
            count += more
        body.close()
        return count

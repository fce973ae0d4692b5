"""Store the small write-once records that coordinate a failover, in an S3 bucket that every region can read.

The records are not encrypted, because a region that takes over may not have the backup encryption key yet. They contain
no secrets.
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from tenacity import Retrying, retry_if_exception_type, stop_after_attempt, wait_random

from tiering.errors import AlreadyExists, CommitConflict, NotFound, ObjectLocked, Unsupported
from tiering.stores.limits import fetch_bytes
from tiering.stores.ports import Bucket, ObjectStat, ObjectStore

RECORD_BYTES_MAX = 1 << 20

_RETRY_ON_CONFLICT = Retrying(
    retry=retry_if_exception_type(CommitConflict), wait=wait_random(0.05, 0.3), stop=stop_after_attempt(5), reraise=True
)
"""Retries a write after 409 Conflict, which S3 may return to both of two concurrent writers of a key."""


@dataclass(frozen=True, slots=True)
class PlainRecords:
    """Stores small write-once records as unencrypted objects in any `ObjectStore`. Thread-safe."""

    objects: ObjectStore

    def put(self, name: str, data: bytes) -> None:
        """Store a record atomically under a new name.

        Raises:
            AlreadyExists: a record with this name and different content exists.
            Unsupported: the store cannot decide between two writers.
        """
        if isinstance(self.objects, Bucket) and not self.objects.has_create_only():
            cause = (
                "a failover needs create-only writes (writes that fail if the object exists), which this bucket does "
                "not support"
            )
            raise Unsupported(
                "put",
                self.objects.location(name),
                cause,
                "Use an object store that supports conditional writes (If-None-Match).",
            )
        sha256 = hashlib.sha256(data).hexdigest()
        try:
            _RETRY_ON_CONFLICT(self.objects.put_new, name, io.BytesIO(data), len(data), sha256)
        except AlreadyExists:
            # An earlier attempt of this write may have succeeded, with its response lost.
            with suppress(NotFound):
                if self.objects.stat(name).sha256 == sha256:
                    return
            raise

    def read(self, name: str) -> bytes:
        """Return a record's bytes.

        Raises:
            NotFound: the record does not exist.
            CorruptCopy: it fails its checksum or exceeds the size limit.
        """
        return fetch_bytes(self.objects, name, RECORD_BYTES_MAX)

    def list_objects(self, prefix: str) -> Iterator[ObjectStat]:
        """List the records whose names begin with `prefix`."""
        return self.objects.list(prefix)

    def discard(self, names: Sequence[str]) -> None:
        """Delete records, except those under Object Lock."""
        with suppress(ObjectLocked):
            self.objects.delete(names)

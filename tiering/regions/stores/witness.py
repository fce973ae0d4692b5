"""Small write-once records as plain objects, for a bucket that every region may read: nothing in them is secret.

Does not: encrypt. What the vault keeps is for who has its key; a region that takes over may not have it yet.
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from tenacity import Retrying, retry_if_exception_type, stop_after_attempt, wait_random

from tiering.errors import AlreadyExists, CommitConflict, NotFound, ObjectLocked
from tiering.stores.limits import fetch_bytes
from tiering.stores.ports import ObjectStat, ObjectStore

RECORD_BYTES_MAX = 1 << 20

_AGAIN = Retrying(
    retry=retry_if_exception_type(CommitConflict), wait=wait_random(0.05, 0.3), stop=stop_after_attempt(5), reraise=True
)
"""S3 may ask both of two writers of one name to come again (409)."""


@dataclass(frozen=True, slots=True)
class PlainRecords:
    """Records over any `ObjectStore`. Safe to share between threads."""

    objects: ObjectStore

    def put(self, name: str, data: bytes) -> None:
        """Store a record under a new name, all or nothing.

        Raises:
            AlreadyExists: the name is taken, by other bytes.
        """
        sha256 = hashlib.sha256(data).hexdigest()
        try:
            _AGAIN(self.objects.put_new, name, io.BytesIO(data), len(data), sha256)
        except AlreadyExists:
            with suppress(NotFound):  # the answer to our own first try may have been lost
                if self.objects.stat(name).sha256 == sha256:
                    return
            raise

    def read(self, name: str) -> bytes:
        """Return a record's bytes.

        Raises:
            NotFound: there is none of that name.
            CorruptCopy: it is not what was stored, or larger than a record is.
        """
        return fetch_bytes(self.objects, name, RECORD_BYTES_MAX)

    def names(self, prefix: str) -> Iterator[ObjectStat]:
        """List the records whose names begin with `prefix`."""
        return self.objects.list(prefix)

    def discard(self, names: Sequence[str]) -> None:
        """Destroy records that nobody needs; those under lock stay."""
        with suppress(ObjectLocked):
            self.objects.delete(names)

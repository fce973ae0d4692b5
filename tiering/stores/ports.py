"""The object store interface and its contract.

Every implementation passes the contract suite in `tests/stores/objects/`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import IO, BinaryIO, Protocol

BeforeWrite = Callable[[bool], None]
"""Is called before each change to a store, with whether it deletes. It raises to refuse the change."""


@dataclass(frozen=True, slots=True)
class ObjectStat:
    """The metadata of one object.

    Attributes:
        key: relative name, with `/` as the separator.
        size: in bytes.
        etag: opaque; unchanged until the object is written again.
        modified_at: when the object became visible, in UTC by the store's clock.
        sha256: in hex, as passed to `put_new`; empty if the store does not report it (`list` never does).
        storage_class: the S3 name of the class.
    """

    key: str
    size: int
    etag: str
    modified_at: datetime
    sha256: str = ""
    storage_class: str = "STANDARD"


@dataclass(frozen=True, slots=True)
class ObjectVersion:
    """One version of an object, or a delete marker."""

    key: str
    version_id: str
    size: int
    is_latest: bool
    is_delete_marker: bool
    modified_at: datetime
    etag: str = ""


class RestoreState(StrEnum):
    """The restore state of an archived object, as stored in the ledger."""

    NONE = ""
    REQUESTED = "REQUESTED"
    AVAILABLE = "AVAILABLE"


@dataclass(frozen=True, slots=True)
class RestoreStatus:
    """The status of a restore. `until` is when an AVAILABLE copy expires, or None if the store does not report it."""

    state: RestoreState
    until: datetime | None


class ObjectStore(Protocol):
    """A store of write-once objects.

    Thread-safe. Creating one makes no network call. Every method may raise the transient `StoreUnavailable` and
    `Throttled` and the permanent `AccessDenied`. Unless documented otherwise, the call then had no visible effect.
    Retrying is always safe.
    """

    def put_new(
        self, key: str, file: IO[bytes], size: int, sha256: str, *, locked_until: datetime | None = None
    ) -> None:
        """Store the contents of `file` under a new key.

        Atomic: a partial object is never visible, and an existing object is never replaced. The file is read from
        position 0 and left at an arbitrary position.

        A retry after a lost response may raise AlreadyExists for its own first attempt. Callers whose keys contain a
        content hash may treat that as success once `stat` confirms the size.

        Args:
            key: relative, without `..`, empty parts or a leading `/`.
            file: a seekable binary file.
            size: its length in bytes.
            sha256: its hash in hex, which the store verifies.
            locked_until: until then no user, however privileged, can delete or change this version.

        Raises:
            AlreadyExists: the key exists, whatever its contents.
            CorruptCopy: the bytes received do not match the size and hash. Nothing was stored.
            StoreFull: the store is out of space.
            PermanentError: a lock was requested and the store does not support locks. Nothing was stored.
        """

    def open(self, key: str) -> BinaryIO:
        """Open an object as a seekable file that fetches only the ranges that are read.

        An interrupted read is retried. If that fails too, the read raises and the file stays usable at the same
        position.

        Raises:
            NotFound: no such object.
        """

    def fetch(self, key: str, file: IO[bytes], version_id: str = "") -> None:
        """Download an object (by default its latest version) to `file` in bounded memory, verifying its hash.

        After an error, `file` may hold part of the object and the caller must discard it.

        Raises:
            NotFound: no such object.
            CorruptCopy: the bytes read differ from those passed to `put_new`.
        """

    def stat(self, key: str) -> ObjectStat:
        """Return an object's metadata.

        Raises:
            NotFound: no such object.
        """

    def list(self, prefix: str = "", *, after: str = "") -> Iterator[ObjectStat]:
        """Yield every object whose key starts with `prefix` and sorts after `after`, ordered by key.

        `after` must not be a directory: SeaweedFS would skip its contents. Objects written or deleted during the
        listing may or may not appear. An empty store yields nothing.
        """

    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects with all their versions. Idempotent: missing keys are ignored.

        Not atomic: after an error, some keys may already be deleted. Only `lifecycle/sweep/` calls this.

        Raises:
            ObjectLocked: a version is locked; the error gives the date. Everything that was not locked is deleted.
        """

    def is_versioned(self) -> bool:
        """Return whether objects may have versions other than the current one."""

    def versions(self, prefix: str = "") -> Iterator[ObjectVersion]:
        """Yield every version of every object whose key starts with `prefix`, by key and then newest first.

        An unversioned store yields each object once, with "null" or an empty string as its version id.
        """

    def locked_until(self, key: str, version_id: str = "") -> datetime | None:
        """Return when the lock on a version (by default the latest) expires; None if it is not locked.

        Raises:
            NotFound: no such object.
        """

    def source_version(self, key: str, version_id: str) -> str:
        """Return the source version of a copy made by a change of storage class; empty for any other version.

        Raises:
            NotFound: no such version.
        """

    def drop_unfinished(self, older_than: datetime, *, prefix: str = "") -> int:
        """Remove the unfinished uploads of crashed writers, which `list` does not show, and return their count.

        Idempotent and safe at any time, provided that `older_than` precedes every running upload. Only uploads to keys
        that start with `prefix` are removed, since others may belong to another application. A store that does not know
        the key of an unfinished upload has no other users, and ignores the prefix.
        """

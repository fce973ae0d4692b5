"""The interfaces for object storage: the basic `ObjectStore` for backups, and the fuller `Bucket` for S3 buckets.

`tests/stores/objects/contract_objects.py` has the tests that every `ObjectStore` must pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import IO, TYPE_CHECKING, BinaryIO, Protocol, Self, runtime_checkable

if TYPE_CHECKING:
    from pydantic import SecretStr

    from tiering.model.buckets import S3Endpoint

ARCHIVE_CLASSES = ("GLACIER", "DEEP_ARCHIVE")
"""The S3 storage classes in which an object must be restored before it can be read."""

BeforeWrite = Callable[[bool], None]
"""A write guard: a function that is called before each change to a store, and raises to refuse the change.

Its argument says whether the change is a deletion.
"""


@dataclass(frozen=True, slots=True)
class ObjectStat:
    """The metadata of one object in an S3 bucket or a backup directory.

    Attributes:
        key: The object's relative name, with `/` as the separator.
        size: The size in bytes.
        etag: An opaque value that stays the same until the object is written again.
        modified_at: When the object became visible, in UTC by the server's clock.
        sha256: The hash that was given at upload, in hex. Empty if it is not reported, as in listings.
        storage_class: The S3 storage class.
        is_kms_encrypted: Whether the object is encrypted with SSE-KMS. Listings do not report this.
    """

    key: str
    size: int
    etag: str
    modified_at: datetime
    sha256: str = ""
    storage_class: str = "STANDARD"
    is_kms_encrypted: bool = False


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
    """The progress of restoring an S3 object from archive storage: not requested, requested or available."""

    NONE = ""
    REQUESTED = "REQUESTED"
    AVAILABLE = "AVAILABLE"


@dataclass(frozen=True, slots=True)
class RestoreStatus:
    """The progress of restoring an S3 object from archive storage. `until` is when the restored copy expires, if
    known.
    """

    state: RestoreState
    until: datetime | None


@dataclass(frozen=True, repr=False)
class S3Credentials:
    """The access key, secret key and optional session token with which S3 requests are signed."""

    access_key: str
    secret_key: str
    token: str | None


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

        The write is atomic: a partial object is never visible, and an existing object is never replaced. The file is
        read from position 0, and is left at an arbitrary position.

        If a response is lost, the retry may raise AlreadyExists because the first attempt succeeded. A caller whose
        keys contain a content hash may treat that error as success once `stat` confirms the size.

        Args:
            key: The new object's key. It must not contain `..` or empty parts, or begin with `/`.
            file: A seekable binary file with the object's contents.
            size: The file's length in bytes.
            sha256: The file's SHA-256 hash in hex, which the object store verifies.
            locked_until: The time until which no user, however privileged, can delete or change this version.

        Raises:
            AlreadyExists: The key already exists, whatever its contents.
            CorruptCopy: The bytes received do not match the size and hash. Nothing was stored.
            StoreFull: The object store is out of space.
            PermanentError: A lock was requested, but the object store does not support locks. Nothing was stored.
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
        """Permanently delete objects, including all their versions. Missing keys are ignored.

        This is not atomic, so some keys may already be deleted after an error. It cannot be undone, so moves do not
        call it. They leave their old objects to the cleanup job.

        Raises:
            ObjectLocked: A version is locked, and the error says until when. All unlocked versions have been deleted.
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
        """Return the ID of the version from which a change of storage class copied this version, or "" if it is no such
        copy.

        Raises:
            NotFound: no such version.
        """

    def drop_unfinished(self, older_than: datetime, *, prefix: str = "") -> int:
        """Remove unfinished uploads that crashed writers left behind, and return how many were removed.

        This is safe at any time, provided that every running upload began after `older_than`. Only uploads to keys that
        start with `prefix` are removed, because others may belong to another application. A backup directory has no
        other users, and ignores the prefix.
        """


@runtime_checkable
class Bucket(ObjectStore, Protocol):
    """The full interface of an S3 bucket, as used for the cold tier, for the application's files and for their
    replicas. A lake in a directory implements it too.

    An instance is immutable and hashable. The implementation in `objects/` documents the arguments and errors.
    """

    # Address

    @property
    def bucket(self) -> str:
        """The bucket's name, or `name/prefix`. All keys are relative to that prefix."""

    @property
    def is_shared(self) -> bool:
        """Whether Tiering uses only a prefix of the bucket, and so must not change the bucket's configuration."""

    @property
    def owner(self) -> str:
        """The AWS account that must own the bucket, or an empty string if the owner is not checked."""

    @property
    def guard(self) -> BeforeWrite | None:
        """The check that runs before every request that changes the bucket, and may refuse it. None if there is no
        check.
        """

    def location(self, key: str) -> str:
        """Return an object's URL in the form `scheme://bucket/key`, as stored in Tiering's metadata and in Iceberg."""

    def key(self, location: str) -> str:
        """Return the key in an object's URL; NotFound if the URL is in another bucket."""

    def with_name(self, bucket: str) -> Self:
        """Return a client for another bucket (or `bucket/prefix`) on the same server, with otherwise the same
        settings.
        """

    def with_guard(self, guard: BeforeWrite | None) -> Self:
        """Return a copy of this bucket client that calls `guard` before each write, to check that the write is
        allowed.
        """

    def with_timeout(self, seconds: int) -> Self:
        """Return the same bucket with another read timeout."""

    # Connection settings, in the terms of S3.

    @property
    def endpoint_url(self) -> str:
        """The S3 server's URL, including any options in its query string."""

    @property
    def endpoint(self) -> S3Endpoint:
        """The parsed `endpoint_url`."""

    @property
    def region(self) -> str:
        """The provider's region."""

    @property
    def access_key(self) -> SecretStr:
        """The S3 access key, or an empty value to use the cloud provider's default credentials."""

    @property
    def secret_key(self) -> SecretStr:
        """The S3 secret key that belongs to `access_key`."""

    # Configuration and capabilities

    def require_bucket(self) -> None:
        """Raise NotFound if the bucket does not exist."""

    def ensure_bucket(self, *, versioned: bool = False, lockable: bool = False) -> None:
        """Create the bucket if it does not exist. Versioning and Object Lock are skipped if the server lacks them."""

    def describe_bucket(self) -> tuple[bool, bool, str]:
        """Return whether the bucket exists, whether it is versioned, and its default Object Lock retention."""

    def is_in_account(self) -> bool | None:
        """Return whether the bucket belongs to the credentials' account, or None if they may not list the account's
        buckets.
        """

    def has_create_only(self) -> bool:
        """Return whether the S3 server can atomically refuse a write to a key that already exists."""

    def is_lockable(self) -> bool:
        """Return whether Object Lock is enabled on the bucket."""

    def enable_object_lock(self) -> None:
        """Enable versioning and Object Lock on a bucket that has no Object Lock. Neither can be disabled afterwards."""

    def default_retention(self) -> str:
        """Return how long Object Lock retains every new object; empty if it does not, or if that cannot be read."""

    def expiry_rules(self, prefixes: Sequence[str]) -> list[str]:
        """Return the IDs of the S3 lifecycle rules that would delete current, untagged objects under these prefixes.

        The list is empty if the rules cannot be read.
        """

    # Objects, versions and locks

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
        """Upload a new object, and raise AlreadyExists if the key exists.

        If `has_create_only` is false, two concurrent writers may both succeed.
        """

    def read_range(self, key: str, begin: int, end: int) -> bytes:
        """Read the bytes from offset `begin` up to, but not including, `end`. The range must lie within the object."""

    def digest(self, key: str) -> str:
        """Download an object and return the SHA-256 of its current bytes, in hex."""

    def versions_of(self, key: str) -> Iterator[ObjectVersion]:
        """Yield the versions of one object, newest first."""

    def lock(self, key: str, until: datetime) -> None:
        """Put the latest version of an existing object under a compliance lock."""

    def delete_versions(self, versions: Iterable[tuple[str, str]]) -> None:
        """Delete object versions by key and version id. Missing versions are ignored."""

    def delete_expired(self, key: str, etag: str, before: datetime) -> None:
        """Delete all versions of an expired object. If the key was overwritten since, delete only expired versions."""

    # Storage classes

    def change_class(self, key: str, storage_class: str, if_etag: str, *, keep_source: bool = False) -> ObjectStat:
        """Change an object's storage class, preserving its bytes, metadata, tags and lock."""

    def finish_change(self, key: str, if_etag: str = "") -> ObjectStat:
        """Finish a change of storage class by deleting the object's old version, if it still exists. Repeating this is
        safe.
        """

    def request_restore(self, key: str, days: int, speed: str = "Bulk") -> RestoreStatus:
        """Ask S3 to restore an archived object temporarily. A repeated request can extend the period, but not shorten
        it.
        """

    def restore_status(self, key: str) -> RestoreStatus:
        """Return the restore status of an archived object; NotFound if there is no such object."""

    # Backups and mirrors

    def read_attributes(self, key: str, version_id: str = "") -> dict[str, str]:
        """Return the headers, user metadata, storage class and lock of an object version, so that a backup can save
        them.
        """

    def put_restored(
        self,
        key: str,
        file: IO[bytes],
        size: int,
        sha256: str,
        attributes: Mapping[str, str] | None,
        *,
        may_lock: bool,
        over: bool = False,
    ) -> None:
        """Upload an object like `put_new`, restoring the attributes that `read_attributes` returned.

        The storage class is ignored if the store does not support it.
        """

    def put_intact(
        self, key: str, file: IO[bytes], size: int, sha256: str, attributes: Mapping[str, str] | None
    ) -> None:
        """Write an object's known-good bytes, replacing a damaged object if there is one."""

    def copy_to(self, target: Bucket, key: str, file: IO[bytes], *, over: bool = False) -> int:
        """Copy an object and its metadata to another bucket, using `file` as a buffer. Return the object's size."""

    def copy_from(self, source: ObjectStore, key: str) -> int:
        """Copy an object into this bucket from a source without headers or locks, such as a directory. Return its size.

        The copy is marked as a replica, as with `copy_to`.
        """

    def is_mirrored(self, key: str) -> bool:
        """Return whether an object is a replica that Tiering copied here. Raise NotFound if the object does not
        exist.
        """

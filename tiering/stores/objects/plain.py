"""The part of the `Bucket` interface that is the same for every store without versions, locks and storage classes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import IO, ClassVar, NoReturn

from pydantic import SecretStr

from tiering import errors
from tiering.stores.hints import NEEDS_S3_HINT
from tiering.stores.ports import Bucket, ObjectStat, ObjectStore, ObjectVersion, RestoreState, RestoreStatus


class PlainBucket(ObjectStore):
    """A store of plain objects. A request for one of S3's further features is refused, never ignored.

    Attributes:
        lacks: The beginning of a refusal, which the name of the feature completes.
    """

    lacks: ClassVar[str]

    owner = ""
    region = ""
    access_key = SecretStr("")
    secret_key = SecretStr("")

    def location(self, key: str) -> str:
        """Return an object's URL."""
        raise NotImplementedError

    def digest(self, key: str) -> str:
        """Read an object and return the SHA-256 of its current bytes, in hex."""
        raise NotImplementedError

    # Configuration and capabilities

    def is_in_account(self) -> bool | None:
        """Return True: unlike the name of an S3 bucket, the address cannot lead to a stranger by default."""
        return True

    def has_create_only(self) -> bool:
        """Return True."""
        return True

    def is_lockable(self) -> bool:
        """Return False."""
        return False

    def enable_object_lock(self) -> None:
        """Raise Unsupported."""
        self._refuse("enable Object Lock on", "", "Object Lock", "Keep the lake on S3, or do without the lock.")

    def default_retention(self) -> str:
        """Return an empty string."""
        return ""

    def expiry_rules(self, prefixes: Sequence[str]) -> list[str]:  # noqa: ARG002
        """Return no rules."""
        return []

    # Versions and locks

    def versions_of(self, key: str) -> Iterator[ObjectVersion]:
        """Yield the only version of an object, if it exists."""
        return (version for version in self.versions(key) if version.key == key)

    def delete_versions(self, versions: Iterable[tuple[str, str]]) -> None:
        """Delete objects by key, since each has only one version."""
        self.delete(key for key, _ in versions)

    def lock(self, key: str, until: datetime) -> None:  # noqa: ARG002
        """Raise Unsupported."""
        self._refuse("lock", key, "Object Lock")

    def delete_expired(self, key: str, etag: str, before: datetime) -> None:  # noqa: ARG002
        """Raise Unsupported, because only datasets of files expire by version."""
        self._refuse("expire", key, "versions")

    # Storage classes

    def change_class(self, key: str, storage_class: str, if_etag: str, *, keep_source: bool = False) -> ObjectStat:  # noqa: ARG002
        """Raise Unsupported."""
        self._refuse("change the storage class of", key, "storage classes")

    def finish_change(self, key: str, if_etag: str = "") -> ObjectStat:  # noqa: ARG002
        """Return the object's metadata. There is no old version to delete."""
        return self.stat(key)

    def request_restore(self, key: str, days: int, speed: str = "Bulk") -> RestoreStatus:  # noqa: ARG002
        """Raise Unsupported."""
        self._refuse("restore", key, "storage classes", "The file can be read without a restore.")

    def restore_status(self, key: str) -> RestoreStatus:
        """Return that no restore was requested; NotFound if there is no such object."""
        self.open(key).close()
        return RestoreStatus(RestoreState.NONE, None)

    # Backups and copies

    def read_attributes(self, key: str, version_id: str = "") -> dict[str, str]:  # noqa: ARG002
        """Return no attributes; NotFound if there is no such object."""
        self.open(key).close()
        return {}

    def put_restored(
        self, key: str, file: IO[bytes], size: int, sha256: str, attributes: Mapping[str, str] | None, *,  # noqa: ARG002
        may_lock: bool, over: bool = False,  # noqa: ARG002
    ) -> None:  # fmt: skip
        """Write a new object without its attributes. `over` is refused, because the existing file would be lost."""
        if over:
            self._refuse("put over", key, "versions", "To replace a damaged file, run `tiering scrub`.")
        self.put_new(key, file, size, sha256)

    def copy_to(self, target: Bucket, key: str, file: IO[bytes], *, over: bool = False) -> int:
        """Copy an object to another store, using `file` as a buffer. Return the object's size."""
        self.fetch(key, file)
        size = file.tell()
        target.put_restored(key, file, size, self.digest(key), None, may_lock=False, over=over)
        return size

    def copy_from(self, source: ObjectStore, key: str) -> int:
        """Copy an object into this store, and return its size."""
        stat = source.stat(key)
        with source.open(key) as file:
            self.put_new(key, file, stat.size, stat.sha256)
        return stat.size

    def is_mirrored(self, key: str) -> bool:
        """Return False, because this store is never a mirror; NotFound if there is no such object."""
        self.open(key).close()
        return False

    def _refuse(self, operation: str, key: str, feature: str, hint: str = NEEDS_S3_HINT) -> NoReturn:
        raise errors.Unsupported(operation, self.location(key), f"{self.lacks} {feature}", hint)

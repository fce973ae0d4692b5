"""Work with the versions of S3 objects: list them, handle their Object Locks, and delete them permanently.

An Object Lock cannot be removed or shortened.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, override

from botocore.exceptions import ClientError

from tiering.errors import AccessDenied, NotFound, ObjectLocked, Unsupported
from tiering.model.buckets import IF_NONE_MATCH, REFERENCE
from tiering.model.text import format_time
from tiering.stores.objects.client import S3Bucket, is_listed, stat_from_head
from tiering.stores.objects.errors import is_transient, map_errors
from tiering.stores.ports import ObjectStore, ObjectVersion

_DELETE_BATCH = 1000  # S3's limit
_PAGE = 1000
_SHARED_LISTING_KEYS_MIN = 10
_NO_LOCKS = (
    "ObjectLockConfigurationNotFoundError",
    "NoSuchObjectLockConfiguration",
    "NotImplemented",
    "501",
    "ObjectLockConfigurationNotFound",
)
_EVENT_HOLD_HEADERS = ("ObjectLockEventHold", "ObjectLockEventHoldDurationDays", "ObjectLockEventHoldDurationYears")

_FOREVER = datetime.max.replace(tzinfo=UTC)
_DENIED = ("AccessDenied", "403")

_lock_readers: set[VersionedBucket] = set()
"""The buckets for which the permission to read locks has already been checked."""


class VersionedBucket(S3Bucket, ObjectStore):
    """A bucket that may keep several versions of an object, some of them under Object Lock."""

    @override
    def is_versioned(self) -> bool:
        """Return whether versioning is enabled or suspended. A suspended bucket still holds its earlier versions."""
        return bool(self._versioning_status())

    def has_create_only(self) -> bool:
        """Return whether the S3 server can atomically refuse a write to a key that already exists."""
        # OSS and COS ignore their create-only header in a versioned bucket.
        if self.endpoint.has_own_header:
            return not self.is_versioned()
        return self.endpoint.create_only == IF_NONE_MATCH

    def is_lockable(self) -> bool:
        """Return whether Object Lock is enabled on the bucket."""
        with map_errors("inspect", self.bucket):
            try:
                response = self._client.get_object_lock_configuration(Bucket=self.bucket)
            except ClientError as exc:
                if exc.response["Error"].get("Code") in _NO_LOCKS:
                    return False
                raise
        return bool(response.get("ObjectLockConfiguration", {}).get("ObjectLockEnabled") == "Enabled")

    @override
    def versions(self, prefix: str = "") -> Iterator[ObjectVersion]:
        """Yield the versions of all objects under a prefix.

        If the store does not support versions, each object is yielded as a single version with an empty ID.
        """
        # Google Cloud Storage lists versions in its own format instead of refusing the request. So a store with a
        # dialect gets that request only if its bucket is versioned.
        if self.endpoint.create_only == IF_NONE_MATCH or self.is_versioned():
            try:
                yield from (version for version in self._list_versions(prefix) if is_listed(version.key, prefix))
                return
            except Unsupported:
                if self.is_versioned():  # a plain listing would hide old versions from an erasure
                    raise
        for stat in self.list(prefix):
            yield ObjectVersion(stat.key, "", stat.size, True, False, stat.modified_at, stat.etag)

    def _list_versions(self, prefix: str) -> Iterator[ObjectVersion]:
        for page in self._list_pages("list versions", "list_object_versions", prefix):
            if any("VersionId" not in entry for entry in page.get("Versions", ())):
                hint = f"With this object store, use a bucket without versioning. See {REFERENCE}."
                raise Unsupported(
                    "list versions", self.location(prefix), "the object store lists versions that have no IDs", hint
                )
            versions = [_parse_version(entry, False) for entry in page.get("Versions", ())]
            versions += [_parse_version(entry, True) for entry in page.get("DeleteMarkers", ())]
            # A page lists versions and delete markers separately, each in order. The sort is stable.
            yield from sorted(
                versions, key=lambda version: (version.key, not version.is_latest, -_modified_time(version))
            )

    def versions_of(self, key: str) -> Iterator[ObjectVersion]:
        """Yield the versions of one object, newest first."""
        # The key sorts before all other keys that start with it.
        return itertools.takewhile(lambda version: version.key == key, self.versions(key))

    @override
    def locked_until(self, key: str, version_id: str = "") -> datetime | None:
        return lock_expiry(self._head_with_lock(key, version_id))

    def _head_with_lock(self, key: str, version_id: str = "") -> Any:
        """Send a HEAD request for an object, after checking that the credentials may see Object Lock information.

        Without that permission, S3 silently omits the lock from the response.

        Raises:
            AccessDenied: The credentials may not read locks.
        """
        head = self._head(key, version_id)
        if self not in _lock_readers and self._may_have_locks():
            with map_errors("read the lock of", self.location(key)):
                self._require_lock_permissions(key, version_id)
        _lock_readers.add(self)
        return head

    def _require_lock_permissions(self, key: str, version_id: str) -> None:
        address = {"Bucket": self.bucket, "Key": key} | ({"VersionId": version_id} if version_id else {})
        for request in (self._client.get_object_retention, self._client.get_object_legal_hold):
            try:
                request(**address)
            except ClientError as exc:
                code = exc.response["Error"].get("Code")
                if code in _DENIED:
                    hint = (
                        "Grant s3:GetObjectRetention and s3:GetObjectLegalHold. Without them, Tiering cannot see an "
                        "Object Lock, and a copy could lose that lock."
                    )
                    raise AccessDenied("read the lock of", self.location(key), str(exc), hint) from exc
                if is_transient(exc):
                    raise

    def _may_have_locks(self) -> bool:
        """Return whether the bucket has Object Lock enabled, or False if the credentials may not ask.

        A role that writes locked objects always has the permission to ask.
        """
        try:
            return self.is_lockable()
        except AccessDenied:
            return False

    @override
    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects permanently. In a versioned bucket, all versions of each key are listed and then deleted."""
        pending_keys = iter(keys)
        with_versions: bool | None = None
        refusals: list[tuple[str, str]] = []
        while batch := list(itertools.islice(pending_keys, _DELETE_BATCH)):
            if with_versions is None:
                with_versions = self.is_versioned()
            # In a versioned bucket, deleting by key would only add a delete marker and keep the data.
            versions = self._find_versions(batch) if with_versions else [(key, "") for key in batch]
            refusals += self._try_delete_versions(versions)
        # Refusals are raised last, so that one locked object does not keep the others from being deleted.
        if refusals:
            raise self._refusal_error("delete", *refusals[0])

    def _find_versions(self, keys: list[str]) -> list[tuple[str, str]]:
        """List (key, version ID) for all versions of these keys. Keys in the same folder share one listing where
        possible.
        """
        wanted = set(keys)
        if len(wanted) < _SHARED_LISTING_KEYS_MIN:
            return [(key, version.version_id) for key in keys for version in self.versions_of(key)]
        prefix = os.path.commonprefix(keys)
        folders = {key.rpartition("/")[0] for key in keys}
        if len(folders) == 1 and "" not in folders:
            listed = list(itertools.islice(self.versions(prefix), _PAGE))
            if len(listed) < _PAGE:
                return [(version.key, version.version_id) for version in listed if version.key in wanted]

        # One page may not cover these keys, so they are split by the first character in which they differ.
        versions = []
        for _, neighbors in itertools.groupby(sorted(wanted), key=lambda key: key[: len(prefix) + 1]):
            versions += self._find_versions(list(neighbors))
        return versions

    def delete_versions(self, versions: Iterable[tuple[str, str]]) -> None:
        """Delete object versions by key and version id. Missing versions are ignored.

        Raises:
            ObjectLocked: a version is locked; the others are deleted.
        """
        if refusals := self._try_delete_versions(list(versions)):
            raise self._refusal_error("delete", *refusals[0])

    def delete_expired(self, key: str, etag: str, before: datetime) -> None:
        """Delete all versions of an expired S3 object, but keep any newer object that was written to the same key.

        Versions are deleted by their IDs, so an object that is written during this call is safe too.

        Args:
            key: The object's key. The object may no longer exist.
            etag: The expired object's ETag, as returned by `stat`.
            before: If the key has been overwritten, earlier versions from before this time are deleted too.

        Raises:
            ObjectLocked: A version is locked. The other versions are still deleted.
        """
        versions = list(self.versions_of(key))
        if not versions:
            return
        newest = versions[0]
        # The ETag comes from HEAD, like the caller's: a listing may report another one for the same object.
        is_expired = newest.is_delete_marker or stat_from_head(key, self._head(key, newest.version_id)).etag == etag
        if is_expired:
            obsolete = versions
        else:
            obsolete = [version for version in versions[1:] if version.etag == etag or version.modified_at < before]
        self.delete_versions((key, version.version_id) for version in obsolete)

    def _try_delete_versions(self, versions: list[tuple[str, str]]) -> list[tuple[str, str]]:
        """Delete the versions and return those that the server refused to delete."""
        refusals: list[tuple[str, str]] = []
        for start in range(0, len(versions), _DELETE_BATCH):
            batch = []
            for key, version_id in versions[start : start + _DELETE_BATCH]:
                batch.append({"Key": key, "VersionId": version_id} if version_id else {"Key": key})
            try:
                refusals += self._delete_batch(batch)
            except Unsupported:
                refusals += self._delete_each(batch)
        return refusals

    def _delete_batch(self, batch: list[dict[str, str]]) -> Iterator[tuple[str, str]]:
        with map_errors("delete", self.location(batch[0]["Key"])):
            response = self._client.delete_objects(Bucket=self.bucket, Delete={"Objects": batch, "Quiet": True})
            for failure in response.get("Errors", ()):
                # MinIO reports a lock as "Object is WORM protected and cannot be overwritten".
                if failure.get("Code") == "AccessDenied" or "WORM" in failure.get("Message", ""):
                    yield failure["Key"], failure.get("VersionId", "")
                elif failure.get("Code") not in ("NoSuchKey", "NoSuchVersion"):
                    raise ClientError({"Error": failure}, "DeleteObjects")

    def _delete_each(self, batch: list[dict[str, str]]) -> Iterator[tuple[str, str]]:
        for entry in batch:
            try:
                with suppress(NotFound), map_errors("delete", self.location(entry["Key"])):
                    self._client.delete_object(Bucket=self.bucket, **entry)
            except AccessDenied:
                yield entry["Key"], entry.get("VersionId", "")

    def _refusal_error(self, operation: str, key: str, version_id: str) -> ObjectLocked | AccessDenied:
        """Return the error for a refused deletion: ObjectLocked if the object is locked, and otherwise AccessDenied.

        The object has to be inspected, because S3 answers AccessDenied in both cases.
        """
        head = self._head_with_lock(key, version_id)
        until = lock_expiry(head)
        subject = self.location(key)
        if until is None:
            return AccessDenied(
                operation, subject, "the object store denied access", "Check the permissions of TIERING_S3_ACCESS_KEY."
            )
        if head.get("ObjectLockLegalHoldStatus") == "ON":
            hint = "Lift the hold in the object store first."
            return ObjectLocked(
                operation, subject, "the object is under a legal hold of the object store", hint, until=until
            )
        hint = "A COMPLIANCE lock cannot be shortened; run this again after that date."
        return ObjectLocked(
            operation, subject, f"the object is under object lock until {format_time(until)}", hint, until=until
        )


def event_hold_parameters(head: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parameters that give a copy the event hold in a HEAD response, which lasts until it is released."""
    hold, *durations = _EVENT_HOLD_HEADERS
    if head.get(hold) != "ON":
        return {}
    duration = {name: int(head[name]) for name in durations if head.get(name)}
    return {"ObjectLockMode": head["ObjectLockMode"], hold: "ON", **duration}


def lock_expiry(head: Any) -> datetime | None:
    """Return the end of the lock in a HEAD response; None if it reports no lock."""
    if head.get("ObjectLockLegalHoldStatus") == "ON":
        return _FOREVER
    until: datetime | None = head.get("ObjectLockRetainUntilDate")
    return until


def _parse_version(entry: Any, is_marker: bool) -> ObjectVersion:
    size = 0 if is_marker else entry["Size"]
    is_latest = bool(entry.get("IsLatest"))
    modified_at = entry["LastModified"]
    etag = entry.get("ETag", "").strip('"')
    return ObjectVersion(entry["Key"], entry["VersionId"], size, is_latest, is_marker, modified_at, etag)


def _modified_time(version: ObjectVersion) -> float:
    return version.modified_at.timestamp()

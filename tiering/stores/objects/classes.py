"""Change the storage class of S3 objects, and request that archived objects be made readable again.

Restoring an archived object takes hours, so this module does not wait for it. Callers poll the restore's status.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from functools import lru_cache
from typing import Any, override
from urllib.parse import urlencode

from botocore.exceptions import ClientError, IncompleteReadError

from tiering.errors import AlreadyExists, CommitConflict, ObjectLocked
from tiering.stores.hints import RETRY_HINT
from tiering.stores.objects.client import stat_from_head
from tiering.stores.objects.errors import is_transient, map_errors
from tiering.stores.objects.versions import VersionedBucket, event_hold_parameters, lock_expiry
from tiering.stores.ports import ObjectStat, RestoreState, RestoreStatus

WHOLE_COPY_MAX = 5 << 30  # S3's limit for CopyObject
_COPY_PART_BYTES = 1 << 30
_QUICK_COPY_BYTES_MAX = 64 << 20
_COPY_TIMEOUT_FACTOR = 20
"""Timeout multiplier for larger copies: a server may send nothing until the copy is complete."""
COPIED_FROM = "tiering-from-version"
"""The S3 metadata key in which a copy records its source version, so that an interrupted copy can be finished later."""

# Headers that describe an object. A copy sends them all again, because SeaweedFS 4.48 rejects MetadataDirective COPY on
# an unversioned bucket: it does not count a new storage class as a change.
HEADERS = ("CacheControl", "ContentDisposition", "ContentEncoding", "ContentLanguage", "ContentType")
_PRESERVED_HEADERS = (
    *(*HEADERS, "Expires"),
    *("WebsiteRedirectLocation", "ServerSideEncryption", "SSEKMSKeyId", "BucketKeyEnabled"),
)
_GRANTS = {
    "FULL_CONTROL": "GrantFullControl",
    "READ": "GrantRead",
    "READ_ACP": "GrantReadACP",
    "WRITE_ACP": "GrantWriteACP",
}
_EXPIRY = re.compile(r'expiry-date="([^"]+)"')


@dataclass(frozen=True)
class ClassedBucket(VersionedBucket):
    """A bucket whose objects have a storage class."""

    whole_copy_max: int = WHOLE_COPY_MAX

    def change_class(self, key: str, storage_class: str, if_etag: str, *, keep_source: bool = False) -> ObjectStat:
        """Change an S3 object's storage class by copying it onto itself, preserving its bytes, metadata, tags and lock.

        The call can be repeated after a crash at any point. In a versioned bucket, a concurrent overwrite is never
        lost, and the old version is deleted unless it is locked. In an unversioned bucket, this is as safe as the
        server's conditional copy.

        Args:
            key: The object's key.
            storage_class: The new storage class.
            if_etag: The ETag that the object must have. Take it from `stat`, because `list` may report a different
                ETag.
            keep_source: Whether to leave the deletion of the old version, and the check for concurrent writes, to
                `finish_change`. That later check also detects an overwrite that is still in progress now.

        Returns:
            The object's current state. Its ETag and modification time may have changed.

        Raises:
            CommitConflict: The key now holds a different object, which was left unchanged.
            InDeepArchive: The object must first be restored from archive storage.
            NotFound: The object does not exist.
            AccessDenied: A permission is missing, such as the permission to read the object's lock.
        """
        head = self._head_with_lock(key)
        current_stat = stat_from_head(key, head)
        # A copy can have another ETag than its source, so a repeated call recognizes it by its metadata.
        is_expected_object = COPIED_FROM in head["Metadata"] or current_stat.etag == if_etag
        if current_stat.storage_class == storage_class and is_expected_object:
            if not keep_source:
                self._delete_source_version(key, head.get("VersionId", ""), head["Metadata"].get(COPIED_FROM, ""))
            return current_stat
        if current_stat.etag != if_etag:
            raise self._abandon_copies(key)

        source = head.get("VersionId", "")
        factor = _COPY_TIMEOUT_FACTOR if current_stat.size > _QUICK_COPY_BYTES_MAX else 1
        slow_bucket = replace(self, timeout_seconds=factor * self.timeout_seconds)
        try:
            with map_errors("change class", self.location(key)):
                copy = slow_bucket._copy_parts if current_stat.size > self.whole_copy_max else slow_bucket._copy_whole
                new_version, etag = copy(key, head, storage_class)
        except AlreadyExists as exc:  # the precondition failed
            raise self._abandon_copies(key) from exc
        if keep_source:  # finish_change checks the result; this saves a round trip per object
            return replace(current_stat, etag=etag, storage_class=storage_class, modified_at=datetime.now(UTC))
        self._delete_source_version(key, new_version, source)
        return self._stat_copy(key, storage_class)

    def finish_change(self, key: str, if_etag: str = "") -> ObjectStat:
        """Finish a change of storage class by deleting the object's old version, if it still exists. Repeating this is
        safe.

        Args:
            key: the object's key.
            if_etag: the ETag returned by `change_class`; empty if the caller compares the object itself.

        Returns:
            The object's current state.

        Raises:
            CommitConflict: another writer's newer version was found, and is now the current one.
            NotFound: no such object.
        """
        head = self._head(key)
        current_stat = stat_from_head(key, head)
        if if_etag and current_stat.etag != if_etag:
            raise self._abandon_copies(key)
        self._delete_source_version(key, head.get("VersionId", ""), head["Metadata"].get(COPIED_FROM, ""))
        return current_stat

    def request_restore(self, key: str, days: int, speed: str = "Bulk") -> RestoreStatus:
        """Ask S3 to restore an archived object temporarily. A repeated request can extend the period, but not shorten
        it.

        Args:
            key: the object's key.
            days: how long the object stays readable once it is restored.
            speed: "Bulk" (up to 48 hours from DEEP_ARCHIVE, cheapest) or "Standard" (12 hours).

        Returns:
            The restore status; AVAILABLE immediately on a store that reads archived objects without a restore.
        """
        status = self.restore_status(key)
        if status.until and status.until > datetime.now(UTC) + timedelta(days=days):
            return status  # S3 would restart the period from now, shortening it
        request = {"Days": days, "GlacierJobParameters": {"Tier": speed}}
        with map_errors("request restore", self.location(key)):
            try:
                self._client.restore_object(Bucket=self.bucket, Key=key, RestoreRequest=request)
            except ClientError as exc:
                if exc.response["Error"].get("Code") in ("MethodNotAllowed", "NotImplemented"):
                    return RestoreStatus(RestoreState.AVAILABLE, None)
                if exc.response["Error"].get("Code") != "RestoreAlreadyInProgress":
                    raise
        return self.restore_status(key)

    def restore_status(self, key: str) -> RestoreStatus:
        """Return the restore status of an archived object; NotFound if there is no such object."""
        return parse_restore_status(self._head(key))

    def _copy_whole(self, key: str, head: Any, storage_class: str) -> tuple[str, str]:
        """Copy an object onto itself in one request; return the new version and ETag. Raises botocore's exceptions."""
        response = self._client.copy_object(
            Bucket=self.bucket,
            Key=key,
            CopySource=self._copy_source(key, head),
            CopySourceIfMatch=head["ETag"],
            # Checked on the target when the copy ends; the source's condition is only checked when it starts.
            IfMatch=head["ETag"],
            MetadataDirective="REPLACE",
            **_preserved_attributes(head, storage_class),
            **self._acl_parameters(key),
        )
        return str(response.get("VersionId", "")), _response_etag(response["CopyObjectResult"]).strip('"')

    def _copy_parts(self, key: str, head: Any, storage_class: str) -> tuple[str, str]:
        """Copy an object onto itself in parts; return the new version and ETag. Raises botocore's exceptions."""
        address = {"Bucket": self.bucket, "Key": key}
        tags = self._client.get_object_tagging(**address)["TagSet"]
        tagging = {"Tagging": urlencode([(tag["Key"], tag["Value"]) for tag in tags])} if tags else {}
        upload = self._client.create_multipart_upload(
            **address, **tagging, **self._acl_parameters(key), **_preserved_attributes(head, storage_class)
        )["UploadId"]
        try:
            parts = []
            size = head["ContentLength"]
            for number, begin in enumerate(range(0, size, _COPY_PART_BYTES), start=1):
                end = min(begin + _COPY_PART_BYTES, size) - 1
                response = self._client.upload_part_copy(
                    **address,
                    UploadId=upload,
                    PartNumber=number,
                    CopySource=self._copy_source(key, head),
                    CopySourceRange=f"bytes={begin}-{end}",
                    CopySourceIfMatch=head["ETag"],
                )
                part = response["CopyPartResult"]
                # An upload created with a checksum algorithm, as locked ones are, needs each part's checksum.
                checksum = {name: value for name, value in part.items() if name == "ChecksumSHA256"}
                parts.append({"PartNumber": number, "ETag": _response_etag(part), **checksum})
            response = self._client.complete_multipart_upload(
                **address, UploadId=upload, MultipartUpload={"Parts": parts}, IfMatch=head["ETag"]
            )
            return str(response.get("VersionId", "")), _response_etag(response).strip('"')
        except BaseException:
            with suppress(ClientError):  # the upload may have completed with only the response lost
                self._client.abort_multipart_upload(**address, UploadId=upload)
            raise

    def _acl_parameters(self, key: str) -> dict[str, str]:
        """Return the object's ACL as request parameters, since a copy drops it. Most buckets have no ACLs."""
        if not _has_grants(self):
            return {}
        try:
            response = self._client.get_object_acl(Bucket=self.bucket, Key=key)
        except ClientError as exc:
            if is_transient(exc):
                raise
            return {}  # an ACL that cannot be read cannot be preserved
        if "Owner" not in response or "Grants" not in response:  # truncated response
            raise IncompleteReadError(actual_bytes=0, expected_bytes=1)
        owner = response["Owner"].get("ID")
        foreign_grants = [grant for grant in response["Grants"] if grant["Grantee"].get("ID") != owner]
        if not foreign_grants:
            return {}
        grantees: dict[str, list[str]] = {}
        for grant in response["Grants"]:
            grantee = grant["Grantee"]
            grantee_id = f'id="{grantee["ID"]}"' if "ID" in grantee else f'uri="{grantee.get("URI", "")}"'
            grantees.setdefault(_GRANTS[grant["Permission"]], []).append(grantee_id)
        return {name: ", ".join(ids) for name, ids in grantees.items()}

    def _copy_source(self, key: str, head: Any) -> dict[str, str]:
        version = head.get("VersionId", "")
        return {"Bucket": self.bucket, "Key": key} | ({"VersionId": version} if version else {})

    def _delete_source_version(self, key: str, new_version: str, source: str) -> None:
        """After copying an object onto itself, delete the old version. If another write intervened, delete the copy
        instead.

        The check is needed because SeaweedFS 4.48 tests a copy's conditions without a lock, so a copy can hide a
        concurrent overwrite (60 of 150 in a test). Duplicate copies, which a retried request can leave, are deleted
        too.
        """
        if not new_version or not source:
            return
        names = self._version_ids(key)
        if new_version not in names or source not in names:
            return  # finished by another run, or overwritten and cleaned up by another writer
        # Every version above the source must be a copy of it. Any other is a concurrent write.
        other_versions = [name for name in names[: names.index(source)] if name != new_version]
        if any(self.source_version(key, version) != source for version in other_versions):
            raise self._abandon_copies(key)
        with suppress(ObjectLocked):  # deleted once its lock expires
            self.delete_versions((key, name) for name in (*other_versions, source))

    def _abandon_copies(self, key: str) -> CommitConflict:
        """Undo a storage class change that raced with another write, and return the conflict error to raise.

        The copies whose source version still exists are deleted, so that the other writer's version becomes current.
        """
        names = self._version_ids(key)
        copies = [name for name in names if self.source_version(key, name) in names] if len(names) > 1 else []
        with suppress(ObjectLocked):
            self.delete_versions((key, name) for name in copies)
        return CommitConflict("change class", self.location(key), "another writer replaced the object", RETRY_HINT)

    def _version_ids(self, key: str) -> list[str]:
        """List the version ids, newest first, without delete markers."""
        return [version.version_id for version in self.versions_of(key) if not version.is_delete_marker]

    @override
    def source_version(self, key: str, version_id: str) -> str:
        return str(self._head(key, version_id)["Metadata"].get(COPIED_FROM, ""))

    def _stat_copy(self, key: str, storage_class: str) -> ObjectStat:
        stat = stat_from_head(key, self._head(key))
        if stat.storage_class != storage_class:
            raise self._abandon_copies(key)
        return stat


@lru_cache(maxsize=64)
def _has_grants(bucket: ClassedBucket) -> bool:
    """Return whether objects in the bucket can have ACLs. Since 2023, new buckets disable them."""
    try:
        response = bucket._client.get_bucket_ownership_controls(Bucket=bucket.bucket)
    except ClientError:
        return True
    rules = response.get("OwnershipControls", {}).get("Rules", [{}])
    return any(rule.get("ObjectOwnership") != "BucketOwnerEnforced" for rule in rules)


def _preserved_attributes(head: Any, storage_class: str) -> dict[str, Any]:
    """Return the request parameters that preserve an object's attributes in a copy."""
    attributes: dict[str, Any] = {name: head[name] for name in _PRESERVED_HEADERS if head.get(name)}
    source = {COPIED_FROM: head["VersionId"]} if head.get("VersionId") else {}
    attributes |= {"StorageClass": storage_class, "Metadata": {**head["Metadata"], **source}}
    if lock_expiry(head) and head.get("ObjectLockMode"):
        until = head["ObjectLockRetainUntilDate"]
        # S3 rejects a retention date in the past.
        if until > datetime.now(UTC):
            attributes |= {"ObjectLockMode": head["ObjectLockMode"], "ObjectLockRetainUntilDate": until}
            attributes |= {"ChecksumAlgorithm": "SHA256"}  # S3 requires a checksum with a lock
    if head.get("ObjectLockLegalHoldStatus") == "ON":
        attributes["ObjectLockLegalHoldStatus"] = "ON"
    if event_hold := event_hold_parameters(head):
        attributes |= event_hold | {"ChecksumAlgorithm": "SHA256"}
    return attributes


def parse_restore_status(head: Any) -> RestoreStatus:
    """Parse the restore status from a HEAD response."""
    text = head.get("Restore", "")
    if not text:
        return RestoreStatus(RestoreState.NONE, None)
    if 'ongoing-request="true"' in text:
        return RestoreStatus(RestoreState.REQUESTED, None)
    expiry = _EXPIRY.search(text)
    return RestoreStatus(RestoreState.AVAILABLE, parsedate_to_datetime(expiry[1]) if expiry else None)


def _response_etag(response: Any) -> str:
    """Return the ETag in a response body. botocore parses a truncated body as empty instead of raising."""
    if "ETag" not in response:
        raise IncompleteReadError(actual_bytes=0, expected_bytes=1)
    return str(response["ETag"])

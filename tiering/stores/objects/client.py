"""The client and address of one S3 bucket: the base class for the other modules of this package."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import io
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import IO, Any, Self
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering.errors import (
    AccessDenied,
    AlreadyExists,
    CorruptCopy,
    NotFound,
    PermanentError,
    SettingsError,
    Unsupported,
)
from tiering.model.buckets import S3Endpoint, parse_endpoint, split_location
from tiering.settings import read_ca_bundle
from tiering.stores.objects.errors import map_errors
from tiering.stores.ports import ARCHIVE_CLASSES, BeforeWrite, ObjectStat, S3Credentials

TIMEOUT_SECONDS = 30

TEMPORARY = ".tiering-temporary-"
"""The key prefix of temporary S3 objects. Ordinary listings omit them, so they are never backed up or replicated."""

FILES_BUCKET_HINT = "Set TIERING_FILES_BUCKET, and TIERING_S3_URL unless TIERING_LAKE names a bucket on AWS."

_client_lock = threading.Lock()


def is_aws(endpoint_url: str) -> bool:
    """Return whether an endpoint is Amazon S3, where all accounts share the bucket names and requests are billed."""
    return (urlsplit(endpoint_url).hostname or "").endswith((".amazonaws.com", ".amazonaws.com.cn", ".amazonaws.eu"))


def is_listed(key: str, prefix: str) -> bool:
    """Return whether `key` belongs in a listing of `prefix`. Temporary keys appear only under their own prefix."""
    return not key.startswith(TEMPORARY) or prefix.startswith(TEMPORARY)


@dataclass(frozen=True, slots=True)
class _GuardedClient:
    """Wraps a botocore client, and runs a check (the guard) that may refuse any operation that changes the bucket."""

    client: object
    guard: BeforeWrite

    def __getattr__(self, name: str) -> object:
        if not name.startswith(("get_", "head_", "list_", "restore_object", "meta", "exceptions")):
            self.guard(name.startswith(("delete_", "abort_")))
        return getattr(self.client, name)


@dataclass(frozen=True)
class S3Bucket:
    """The address and credentials of an S3 bucket. Instances are cheap, because the process shares one client.

    Attributes:
        endpoint_url: The S3 server's URL, including any options.
        bucket: The bucket's name, or `bucket/prefix`. All keys are relative to that prefix.
        timeout_seconds: The read timeout. A request is attempted three times, or only once if this is below the
            default.
        owner: An AWS account ID. If set, S3 refuses every request unless that account owns the bucket.
        guard: A check that runs before every request that changes the bucket, and may refuse it.
    """

    endpoint_url: str
    bucket: str
    access_key: SecretStr
    secret_key: SecretStr
    region: str = "us-east-1"
    timeout_seconds: int = TIMEOUT_SECONDS
    owner: str = field(default="", kw_only=True)
    guard: BeforeWrite | None = field(default=None, kw_only=True, compare=False, repr=False)

    @property
    def endpoint(self) -> S3Endpoint:
        """The store's address and options; SettingsError if they are malformed."""
        try:
            return parse_endpoint(self.endpoint_url)
        except ValueError as exc:
            raise SettingsError(
                "read",
                "the object store's URL",
                str(exc),
                "Correct the URL in TIERING_S3_URL or TIERING_BACKUP_S3_URL.",
            ) from None

    @property
    def is_shared(self) -> bool:
        """Whether Tiering owns only a prefix of the bucket, and so must not change the bucket's configuration."""
        return "/" in self.bucket

    @property
    def _name(self) -> str:
        return split_location(self.bucket)[0]

    @property
    def _client(self) -> Any:
        from tiering.stores.objects.connection import make_client

        if not self.bucket:
            raise SettingsError("use", "the files bucket", "no S3 bucket is configured for files", FILES_BUCKET_HINT)
        endpoint = self.endpoint
        # botocore reads the variable only when it creates a client, so its value is part of the cache's key.
        if not endpoint.ca_file and (ca_bundle := read_ca_bundle()):
            endpoint = replace(endpoint, ca_file=ca_bundle)
        login = self.access_key, self.secret_key, self.region
        attempts = 3 if self.timeout_seconds >= TIMEOUT_SECONDS else 1
        # `lru_cache` alone would let concurrent threads each create a client.
        with _client_lock:
            client = make_client(endpoint, *login, self.timeout_seconds, attempts, self.owner)
        return _GuardedClient(client, self.guard) if self.guard else client

    def credentials(self) -> S3Credentials:
        """Return the current S3 credentials, for tools that connect to S3 themselves."""
        if access_key := self.access_key.get_secret_value():
            return S3Credentials(access_key, self.secret_key.get_secret_value(), None)
        from tiering.stores.objects.connection import find_credentials

        with _client_lock, map_errors("find credentials for", "object store"):
            credentials = find_credentials(self.access_key, self.secret_key)
            keys = credentials.get_frozen_credentials()
        return S3Credentials(keys.access_key, keys.secret_key, keys.token)

    def with_timeout(self, seconds: int) -> Self:
        """Return the same bucket with another read timeout."""
        return replace(self, timeout_seconds=seconds)

    def with_guard(self, guard: BeforeWrite | None) -> Self:
        """Return a copy of this bucket client that calls `guard` before each write, to check that the write is
        allowed.
        """
        return replace(self, guard=guard)

    def with_name(self, bucket: str) -> Self:
        """Return a client for another bucket (or `bucket/prefix`) on the same server, with otherwise the same
        settings.
        """
        return replace(self, bucket=bucket)

    def location(self, key: str) -> str:
        """Return an object's URL, `s3://bucket/key`."""
        return f"s3://{self.bucket}/{key}"

    def key(self, location: str) -> str:
        """Return the key in an object's URL; NotFound if the URL is in another bucket."""
        prefix = self.location("")
        if not location.startswith(prefix):
            raise NotFound(
                "locate",
                location,
                f"the object is not in bucket {self.bucket}, which is the configured bucket",
                "Check TIERING_LAKE or TIERING_LAKE_BUCKET.",
            )
        return location.removeprefix(prefix)

    def ensure_bucket(self, *, versioned: bool = False, lockable: bool = False) -> None:
        """Create the bucket if it does not exist, skipping options that the server lacks. Concurrent calls are safe.

        Args:
            versioned: Whether to enable versioning. This also applies to an existing bucket, unless Tiering only uses a
                prefix of it.
            lockable: Whether to enable Object Lock, which implies versioning. This only applies to a new bucket.
        """
        is_new = False
        bucket = self
        try:
            self.require_bucket()
        except NotFound:
            if self.guard:
                with contextlib.suppress(NotFound):  # it reports a missing bucket only after it has checked the owner
                    self.guard(False)
            bucket = self.with_guard(None)
            is_new = bucket._create_bucket(lockable)
        if versioned and (is_new or not self.is_shared):
            with contextlib.suppress(Unsupported), map_errors("enable versioning on", self._name):
                bucket._client.put_bucket_versioning(Bucket=self._name, VersioningConfiguration={"Status": "Enabled"})

    def enable_object_lock(self) -> None:
        """Enable versioning and Object Lock on a bucket that has no Object Lock. Neither can be disabled afterwards."""
        self.require_bucket()
        self.ensure_bucket(versioned=True)
        with map_errors("enable Object Lock on", self.bucket):
            configuration = {"ObjectLockEnabled": "Enabled"}
            self._client.put_object_lock_configuration(Bucket=self.bucket, ObjectLockConfiguration=configuration)

    def is_in_account(self) -> bool | None:
        """Return whether the bucket belongs to the credentials' account, or None if they may not list the account's
        buckets.
        """
        with contextlib.suppress(AccessDenied), map_errors("find the owner of", self.bucket):
            return any(bucket["Name"] == self._name for bucket in self._client.list_buckets()["Buckets"])
        return None

    def require_bucket(self) -> None:
        """Raise NotFound if the bucket does not exist."""
        if not self.is_shared:  # HeadBucket needs the right to list the whole bucket
            with contextlib.suppress(AccessDenied, NotFound), map_errors("inspect bucket", self.bucket):
                self._client.head_bucket(Bucket=self.bucket)
                return
        # Unlike a refused HEAD, a refused listing has a body with the store's reason.
        with map_errors("inspect bucket", self.bucket):
            self._client.list_objects_v2(Bucket=self.bucket, Prefix=TEMPORARY, MaxKeys=1)

    def describe_bucket(self) -> tuple[bool, bool, str]:
        """Return whether the bucket exists, whether it is versioned, and its default Object Lock retention."""
        try:
            self.require_bucket()
        except NotFound:
            return False, False, ""
        return True, self._versioning_status() == "Enabled", self.default_retention()

    def default_retention(self) -> str:
        """Return how long Object Lock retains every new object; empty if it does not, or if that cannot be read."""
        rule: dict[str, Any] = {}
        with contextlib.suppress(PermanentError), map_errors("inspect bucket", self.bucket):
            lock = self._client.get_object_lock_configuration(Bucket=self.bucket)["ObjectLockConfiguration"]
            rule = lock.get("Rule", {}).get("DefaultRetention", {})
        return next((f"{rule[unit]} {unit.lower()}" for unit in ("Days", "Years") if rule.get(unit)), "")

    def expiry_rules(self, prefixes: Sequence[str]) -> list[str]:
        """Return the IDs of the S3 lifecycle rules that would delete current, untagged objects under these prefixes.

        The list is empty if the rules cannot be read.
        """
        names = []
        for rule in self._find_rules(prefixes):
            expiration = rule.get("Expiration", {})
            if expiration.get("Days") or expiration.get("Date"):
                names.append(rule.get("ID") or "without an ID")
        return names

    def archive_rules(self, prefixes: Sequence[str]) -> list[str]:
        """Return the same for the rules that would move objects to a class in which they cannot be read at once."""
        names = []
        for rule in self._find_rules(prefixes):
            if any(transition.get("StorageClass") in ARCHIVE_CLASSES for transition in rule.get("Transitions", ())):
                names.append(rule.get("ID") or "without an ID")
        return names

    def _find_rules(self, prefixes: Sequence[str]) -> list[dict[str, Any]]:
        """Return the enabled lifecycle rules that apply to untagged objects under these prefixes."""
        rules = []
        with contextlib.suppress(PermanentError), map_errors("inspect bucket", self.bucket):
            rules = self._client.get_bucket_lifecycle_configuration(Bucket=self.bucket).get("Rules", [])
        paths = [split_location(self.bucket)[1] + prefix for prefix in prefixes]
        matches = []
        for rule in rules:
            # The prefix is in `Filter.And`, in `Filter`, or, in the legacy format, in the rule itself.
            scope = rule.get("Filter", {}).get("And") or rule.get("Filter") or rule
            rule_path = scope.get("Prefix", "")
            overlaps = any(path.startswith(rule_path) or rule_path.startswith(path) for path in paths)
            if rule.get("Status") == "Enabled" and overlaps and not (scope.get("Tag") or scope.get("Tags")):
                matches.append(rule)
        return matches

    def _versioning_status(self) -> str:
        with contextlib.suppress(Unsupported), map_errors("inspect", self.bucket):
            return str(self._client.get_bucket_versioning(Bucket=self.bucket).get("Status", ""))
        return ""

    def _create_bucket(self, lockable: bool) -> bool:
        """Create the bucket, without Object Lock if the store lacks it. Return False if it already exists."""
        options: dict[str, Any] = {"ObjectLockEnabledForBucket": True} if lockable else {}
        if self.region != "us-east-1":
            options["CreateBucketConfiguration"] = {"LocationConstraint": self.region}
        try:
            with map_errors("create bucket", self._name):
                self._client.create_bucket(Bucket=self._name, **options)
        except AlreadyExists:
            return False
        except Unsupported:
            if not lockable:
                raise
            return self._create_bucket(lockable=False)
        return True

    def _put(self, key: str, body: Any, sha256: str, **options: Any) -> None:
        """Upload an object and its checksum in one request. A bucket with default retention requires a checksum."""
        if self.endpoint.checksum == "md5":
            file = io.BytesIO(body) if isinstance(body, bytes) else body
            options["ContentMD5"] = self._verified_md5(key, file, sha256)
        else:
            options |= {
                "ChecksumAlgorithm": "SHA256",
                "ChecksumSHA256": base64.b64encode(bytes.fromhex(sha256)).decode(),
            }
        with map_errors("put", self.location(key)):
            self._client.put_object(
                Bucket=self.bucket, Key=key, Body=body, **{"Metadata": {"sha256": sha256}} | options
            )

    def _verified_md5(self, key: str, file: IO[bytes], sha256: str) -> str:
        """Return a file's Content-MD5 header value, after verifying its SHA-256 locally because the server cannot."""
        md5 = hashlib.md5(usedforsecurity=False)
        digest = hashlib.sha256()
        while block := file.read(1 << 20):
            md5.update(block)
            digest.update(block)
        if digest.hexdigest() != sha256:
            raise CorruptCopy(
                "put",
                self.location(key),
                "the local file does not have the expected SHA-256 hash",
                "Check that nothing changes the file during the upload, and try again.",
            )
        file.seek(0)
        return base64.b64encode(md5.digest()).decode()

    def _list_pages(self, operation: str, request: str, prefix: str, **options: Any) -> Iterator[Any]:
        """Yield the pages of a listing, requesting each one on demand."""
        pages = iter(self._client.get_paginator(request).paginate(Bucket=self.bucket, Prefix=prefix, **options))
        while True:
            with map_errors(operation, self.location(prefix)):
                page = next(pages, None)
            if page is None:
                return
            yield page

    def _head(self, key: str, version_id: str = "") -> Any:
        """Send a HEAD request for an S3 object, and translate botocore's exceptions into Tiering's errors."""
        version = {"VersionId": version_id} if version_id else {}
        with map_errors("stat", self.location(key)):
            return self._client.head_object(Bucket=self.bucket, Key=key, **version)


def stat_from_head(key: str, head: Any) -> ObjectStat:
    """Convert a HEAD response to an ObjectStat."""
    return ObjectStat(
        key,
        head["ContentLength"],
        head["ETag"].strip('"'),
        head["LastModified"],
        head["Metadata"].get("sha256", ""),
        head.get("StorageClass", "STANDARD"),
        is_kms_encrypted=head.get("ServerSideEncryption", "").startswith("aws:kms"),
    )

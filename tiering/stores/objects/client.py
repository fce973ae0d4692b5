"""The client and address of one S3 bucket: the base class for the other modules of this package."""

from __future__ import annotations

import base64
import contextlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Self
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering.errors import AccessDenied, AlreadyExists, NotFound, TieringError
from tiering.stores.objects.errors import map_errors
from tiering.stores.ports import BeforeWrite, ObjectStat

TIMEOUT_SECONDS = 30

_client_lock = threading.Lock()


def is_aws(endpoint_url: str) -> bool:
    """Return whether an endpoint is Amazon S3, where all accounts share the bucket names and requests are billed."""
    return (urlsplit(endpoint_url).hostname or "").endswith((".amazonaws.com", ".amazonaws.com.cn"))


@dataclass(frozen=True, repr=False)
class S3Credentials:
    """The credentials of a request."""

    access_key: str
    secret_key: str
    token: str | None


@dataclass(frozen=True, slots=True)
class _GuardedClient:
    """A botocore client that runs a guard before every operation that is not known to only read."""

    client: object
    guard: BeforeWrite

    def __getattr__(self, name: str) -> object:
        if not name.startswith(("get_", "head_", "list_", "restore_object", "meta", "exceptions")):
            self.guard(name.startswith(("delete_", "abort_")))
        return getattr(self.client, name)


@dataclass(frozen=True)
class S3Bucket:
    """The address and credentials of a bucket. Cheap to create: the client is shared within the process.

    Attributes:
        timeout_seconds: read timeout. Requests get three attempts, or one if this is below the default.
        owner: an AWS account. S3 then refuses every request unless that account owns the bucket.
        guard: runs before every request that changes the bucket.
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
    def _client(self) -> Any:
        from tiering.stores.objects.connection import make_client

        endpoint = self.endpoint_url, self.access_key, self.secret_key, self.region
        attempts = 3 if self.timeout_seconds >= TIMEOUT_SECONDS else 1
        with _client_lock:
            client = make_client(*endpoint, self.timeout_seconds, attempts, self.owner)
        return _GuardedClient(client, self.guard) if self.guard else client

    def credentials(self) -> S3Credentials:
        """Return the current credentials, for engines that connect to the store themselves."""
        if access_key := self.access_key.get_secret_value():
            return S3Credentials(access_key, self.secret_key.get_secret_value(), None)
        from tiering.stores.objects.connection import find_credentials

        with _client_lock:
            frozen_keys = find_credentials(self.access_key, self.secret_key).get_frozen_credentials()
        return S3Credentials(frozen_keys.access_key, frozen_keys.secret_key, frozen_keys.token)

    def with_timeout(self, seconds: int) -> Self:
        """Return the same bucket with another read timeout."""
        return replace(self, timeout_seconds=seconds)

    def location(self, key: str) -> str:
        """Return an object's URL, `s3://bucket/key`."""
        return f"s3://{self.bucket}/{key}"

    def key(self, location: str) -> str:
        """Return the key in an object's URL; NotFound if the URL is in another bucket."""
        prefix = f"s3://{self.bucket}/"
        if not location.startswith(prefix):
            raise NotFound("locate", location, f"not in bucket {self.bucket}", "Check TIERING_LAKE_BUCKET.")
        return location.removeprefix(prefix)

    def ensure_bucket(self, *, versioned: bool = False, lockable: bool = False) -> None:
        """Create the bucket if it does not exist. Idempotent, and safe to call concurrently.

        Args:
            versioned: enable versioning, also on an existing bucket.
            lockable: enable Object Lock, which implies versioning. Only applied to a new bucket.
        """
        try:
            self.require_bucket()
        except NotFound:
            self._create_bucket(lockable)
        if versioned:
            with map_errors("enable versioning on", self.bucket):
                configuration = {"Status": "Enabled"}
                self._client.put_bucket_versioning(Bucket=self.bucket, VersioningConfiguration=configuration)

    def enable_object_lock(self) -> None:
        """Enable versioning and Object Lock on a bucket that has no Object Lock. Neither can be disabled afterwards."""
        self.require_bucket()
        self.ensure_bucket(versioned=True)
        with map_errors("enable Object Lock on", self.bucket):
            configuration = {"ObjectLockEnabled": "Enabled"}
            self._client.put_object_lock_configuration(Bucket=self.bucket, ObjectLockConfiguration=configuration)

    def is_in_account(self) -> bool | None:
        """Return whether the account of the credentials has this bucket; None if they may not list its buckets."""
        with contextlib.suppress(AccessDenied), map_errors("find the owner of", self.bucket):
            return any(bucket["Name"] == self.bucket for bucket in self._client.list_buckets()["Buckets"])
        return None

    def require_bucket(self) -> None:
        """Raise NotFound if the bucket does not exist."""
        with map_errors("inspect bucket", self.bucket):
            self._client.head_bucket(Bucket=self.bucket)

    def describe_bucket(self) -> tuple[bool, bool, str]:
        """Return whether the bucket exists, whether it is versioned, and its default Object Lock retention."""
        try:
            with map_errors("inspect bucket", self.bucket):
                self._client.head_bucket(Bucket=self.bucket)
                versioning = self._client.get_bucket_versioning(Bucket=self.bucket).get("Status")
        except NotFound:
            return False, False, ""
        rule: dict[str, Any] = {}
        with contextlib.suppress(TieringError), map_errors("inspect bucket", self.bucket):
            lock = self._client.get_object_lock_configuration(Bucket=self.bucket)["ObjectLockConfiguration"]
            rule = lock.get("Rule", {}).get("DefaultRetention", {})
        retention = next((f"{rule[unit]} {unit.lower()}" for unit in ("Days", "Years") if rule.get(unit)), "")
        return True, versioning == "Enabled", retention

    def _create_bucket(self, lockable: bool) -> None:
        options: dict[str, Any] = {"ObjectLockEnabledForBucket": True} if lockable else {}
        if self.region != "us-east-1":
            options["CreateBucketConfiguration"] = {"LocationConstraint": self.region}
        try:
            with map_errors("create bucket", self.bucket):
                self._client.create_bucket(Bucket=self.bucket, **options)
        except AlreadyExists:
            return

    def _put(self, key: str, body: Any, sha256: str, **options: Any) -> None:
        """Upload an object and its checksum in one request."""
        with map_errors("put", self.location(key)):
            self._client.put_object(
                Bucket=self.bucket,
                Key=key,
                Body=body,
                ChecksumAlgorithm="SHA256",  # a bucket with default retention requires this too
                ChecksumSHA256=base64.b64encode(bytes.fromhex(sha256)).decode(),
                **{"Metadata": {"sha256": sha256}} | options,
            )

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
        """Send a HEAD request for an object, with exceptions mapped."""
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
    )

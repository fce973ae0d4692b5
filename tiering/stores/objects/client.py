"""One bucket of an S3 server: how it is reached and named. The other modules of this package build on it.

Does not: read or write an object.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import botocore.session
from botocore.config import Config
from botocore.credentials import Credentials, ReadOnlyCredentials
from botocore.utils import determine_content_length
from pydantic import SecretStr

from tiering.errors import AccessDenied, AlreadyExists, NotFound, TieringError
from tiering.stores.objects.errors import mapped
from tiering.stores.objects.headers import demand_whole_headers
from tiering.stores.objects.listing import parse_time, read_listings
from tiering.stores.ports import ObjectStat

ANSWER_SECONDS = 30
_SMALL_BYTES_MAX = 1 << 20

_client_lock = threading.Lock()


@dataclass(frozen=True)
class S3Bucket:
    """Where a bucket is and who asks. Free to make: the client is shared per process.

    Attributes:
        answer_seconds: how long a silent server is waited for, thrice; who has to decide in time asks it once.
    """

    endpoint_url: str
    bucket: str
    access_key: SecretStr
    secret_key: SecretStr
    region: str = "us-east-1"
    answer_seconds: int = ANSWER_SECONDS

    @property
    def _client(self) -> Any:
        with _client_lock:
            where = self.endpoint_url, self.access_key, self.secret_key, self.region
            return _make_client(*where, self.answer_seconds)

    def credentials(self) -> ReadOnlyCredentials:
        """Return the keys that are valid now, for engines that reach the store by themselves."""
        with _client_lock:
            return _credentials(self.access_key, self.secret_key).get_frozen_credentials()

    def location(self, key: str) -> str:
        """Name an object for other engines: `s3://bucket/key`."""
        return f"s3://{self.bucket}/{key}"

    def key(self, location: str) -> str:
        """Take `location` back apart; NotFound where it is not in this bucket."""
        prefix = f"s3://{self.bucket}/"
        if not location.startswith(prefix):
            raise NotFound("locate", location, f"not in bucket {self.bucket}", "Check TIERING_LAKE_BUCKET.")
        return location.removeprefix(prefix)

    def ensure_bucket(self, *, versioned: bool = False, lockable: bool = False) -> None:
        """Create the bucket unless it is there. May be called twice and by two at once.

        Args:
            versioned: switch versioning on, of a bucket that is there as well.
            lockable: allow objects under lock, which brings versioning with it; only a new bucket surely can.
        """
        with mapped("create bucket", self.bucket):
            names = {bucket["Name"] for bucket in self._client.list_buckets()["Buckets"]}
        if self.bucket not in names:
            self._create(lockable)
        if versioned:
            with mapped("version bucket", self.bucket):
                on = {"Status": "Enabled"}
                self._client.put_bucket_versioning(Bucket=self.bucket, VersioningConfiguration=on)

    def demand_bucket(self) -> None:
        """Ask for the bucket; NotFound where there is none."""
        with mapped("look at bucket", self.bucket):
            self._client.head_bucket(Bucket=self.bucket)

    def describe_bucket(self) -> tuple[bool, bool, str]:
        """Tell whether the bucket is there, whether it keeps versions, and for how long it locks what is written."""
        try:
            with mapped("look at bucket", self.bucket):
                self._client.head_bucket(Bucket=self.bucket)
                versioning = self._client.get_bucket_versioning(Bucket=self.bucket).get("Status")
        except NotFound:
            return False, False, ""
        rule: dict[str, Any] = {}
        with contextlib.suppress(TieringError), mapped("look at bucket", self.bucket):
            lock = self._client.get_object_lock_configuration(Bucket=self.bucket)["ObjectLockConfiguration"]
            rule = lock.get("Rule", {}).get("DefaultRetention", {})
        kept = next((f"{rule[unit]} {unit.lower()}" for unit in ("Days", "Years") if rule.get(unit)), "")
        return True, versioning == "Enabled", kept

    def _create(self, lockable: bool) -> None:
        options: dict[str, Any] = {"ObjectLockEnabledForBucket": True} if lockable else {}
        if self.region != "us-east-1":
            options["CreateBucketConfiguration"] = {"LocationConstraint": self.region}
        try:
            with mapped("create bucket", self.bucket):
                self._client.create_bucket(Bucket=self.bucket, **options)
        except AlreadyExists:
            return

    def _put(self, key: str, body: Any, sha256: str, **more: Any) -> None:
        """Store an object in one request, with its hash."""
        with mapped("put", self.location(key)):
            self._client.put_object(
                Bucket=self.bucket,
                Key=key,
                Body=body,
                ChecksumAlgorithm="SHA256",  # said as well: a bucket that locks what is written asks for it
                ChecksumSHA256=base64.b64encode(bytes.fromhex(sha256)).decode(),
                **{"Metadata": {"sha256": sha256}} | more,
            )

    def _pages(self, operation: str, request: str, prefix: str, **more: Any) -> Iterator[Any]:
        """Yield the pages of a list; each is asked for when it is wanted."""
        pages = iter(self._client.get_paginator(request).paginate(Bucket=self.bucket, Prefix=prefix, **more))
        while True:
            with mapped(operation, self.location(prefix)):
                page = next(pages, None)
            if page is None:
                return
            yield page

    def _head(self, key: str, version_id: str = "") -> Any:
        """Ask for an object's head. Exceptions are ours."""
        version = {"VersionId": version_id} if version_id else {}
        with mapped("stat", self.location(key)):
            return self._client.head_object(Bucket=self.bucket, Key=key, **version)


def describe(key: str, head: Any) -> ObjectStat:
    """Read an object's head."""
    return ObjectStat(
        key,
        head["ContentLength"],
        head["ETag"].strip('"'),
        head["LastModified"],
        head["Metadata"].get("sha256", ""),
        head.get("StorageClass", "STANDARD"),
    )


class _Keys(Credentials):  # type: ignore[misc]
    """The keys as botocore asks for them, for every attempt anew: they may be changed while it tries."""

    def __init__(self, access_key: SecretStr, secret_key: SecretStr) -> None:
        self._keys = access_key, secret_key
        super().__init__("", "")

    def get_frozen_credentials(self) -> ReadOnlyCredentials:
        """Return today's keys."""
        return ReadOnlyCredentials(*(key.get_secret_value() for key in self._keys), None, None)


@functools.lru_cache(maxsize=16)
def _credentials(access_key: SecretStr, secret_key: SecretStr) -> Credentials:
    """Return the keys of the settings; without any, what AWS's own tools would find: variables, a profile, a role.

    Raises:
        AccessDenied: there are none either.
    """
    if access_key.get_secret_value():
        return _Keys(access_key, secret_key)
    with mapped("find keys of", "object store"):
        found = botocore.session.get_session().get_credentials()
    if found is None:
        hint = "Set TIERING_S3_ACCESS_KEY and TIERING_S3_SECRET_KEY, or give this machine an AWS profile or role."
        raise AccessDenied("find keys of", "object store", "there are none", hint)
    return found


@dataclass(frozen=True)
class _Found:
    """What botocore asks for keys."""

    credentials: Credentials

    def load_credentials(self) -> Credentials:
        """Be found by botocore."""
        return self.credentials


@functools.lru_cache(maxsize=16)
def _make_client(
    endpoint_url: str, access_key: SecretStr, secret_key: SecretStr, region: str, answer_seconds: int
) -> Any:
    """Make a thread-safe client; 50–200 ms, which is why it is kept.

    Why three attempts and short timeouts: these retries bridge seconds (a lost packet, a restarting gateway);
    Prefect's bridge minutes, and must see a failure while there is still something to report.
    """
    with mapped("open object store", endpoint_url):
        session = botocore.session.get_session()
        session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=parse_time)
        session.register_component("credential_provider", _Found(_credentials(access_key, secret_key)))
        client = session.create_client(
            "s3",
            endpoint_url=endpoint_url,
            region_name=region,
            config=Config(
                connect_timeout=min(5, answer_seconds),
                read_timeout=answer_seconds,
                retries={"mode": "standard", "total_max_attempts": 3 if answer_seconds >= ANSWER_SECONDS else 1},
                max_pool_connections=32,
                user_agent=f"tiering Botocore/{botocore.__version__}",  # else it is put together for each request
                # We give and check SHA-256 ourselves; botocore's own CRC would be a second pass over every byte.
                request_checksum_calculation="when_required",
                response_checksum_validation="when_required",
                s3={"addressing_style": "path"},
            ),
        )
        client.meta.events.register_last("before-call.s3", _send_small_bodies_at_once)
        demand_whole_headers(client)
        read_listings(client)
        return client


def _send_small_bodies_at_once(params: dict[str, Any], **_: Any) -> None:
    """Do not ask first whether a body may be sent (Expect: 100-continue), unless it is a large one.

    That costs a round trip; after an empty body botocore misreads the next answer (boto/botocore#3755), and it turns
    for ever in a line that was cut within the server's yes.
    """
    if (determine_content_length(params.get("body")) or 0) <= _SMALL_BYTES_MAX:
        params["headers"].pop("Expect", None)

"""Read and write ownership claims in buckets, backup directories and MongoDB.

A claim records which PostgreSQL database owns the store.
"""

from __future__ import annotations

import hashlib
import io
import itertools
import random
import re
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Protocol

from pydantic import SecretStr

from tiering import errors
from tiering.model.buckets import is_azure, location_url
from tiering.settings import Settings
from tiering.stores.limits import fetch_bytes
from tiering.stores.objects.backups import BackupObjects, open_backup_location
from tiering.stores.objects.client import TEMPORARY, TIMEOUT_SECONDS
from tiering.stores.objects.directory import ObjectDirectory
from tiering.stores.objects.opening import open_unguarded_bucket
from tiering.stores.objects.probe import probe_bucket, probe_existing_object
from tiering.stores.owner.plan import FILES, HOT_MONGO, LAKE, PREFIX, VAULT, WARM_MONGO, OwnerClaim, StoreFacts
from tiering.stores.ports import Bucket

if TYPE_CHECKING:
    from tiering.stores.mongo.documents import MongoDatabase

COLLECTION = "tiering_marks"
DOCUMENT_ID = "owner"

WAIT_SECONDS = 5
"""How many seconds to wait for the ownership record of a bucket or MongoDB database that is not strictly needed."""

_KEY = re.compile(re.escape(PREFIX) + r"(\d{10})\.json")
_BYTES_MAX = 1 << 20
_LOCK_PREFIX = f"{TEMPORARY}claim-"
_LOCK_TTL = timedelta(minutes=5)
"""The age at which a lock on a bucket's ownership records expires. It exceeds the longest write, including retries."""
_NESTED_KEYS_MAX = 10_000
_HISTORY = {LAKE: ("_marks/0", "compliance/"), VAULT: ("compliance/",)}
"""The key prefixes whose objects show that a bucket was used by a release that did not yet record its owner.

A new installation would mistake those objects for its own. In `_marks/`, only numbered objects count, because `tiering
recover` also writes a file there for a database that was never installed.
"""


class ClaimHolder(Protocol):
    """The interface for reading and writing the record of which database owns a bucket, directory or MongoDB
    database.
    """

    @property
    def location(self) -> str:
        """The address of the bucket, directory or MongoDB database, without credentials."""

    def read(self, *, is_needed: bool) -> StoreFacts:
        """Read the newest ownership record. Use a short timeout unless `is_needed` is true."""

    def write(self, claim: OwnerClaim, facts: StoreFacts) -> bool:
        """Replace the ownership record in `facts` with `claim`. Return False if another process replaced it first."""


@dataclass(frozen=True, slots=True)
class BucketClaims:
    """Keeps the records of which database owns a bucket or backup directory (claims), as numbered objects inside it."""

    name: str
    objects: BackupObjects
    _parsed: dict[tuple[str, str], OwnerClaim] = field(default_factory=dict)

    @property
    def location(self) -> str:
        """The bucket's address as `endpoint/bucket`, or the path of the directory."""
        if isinstance(self.objects, ObjectDirectory):
            return str(self.objects.root)
        if is_azure(self.objects.bucket):
            return location_url(self.objects.bucket)
        return f"{self.objects.endpoint.url}/{self.objects.bucket}"

    def read(self, *, is_needed: bool) -> StoreFacts:
        """Read the bucket's newest ownership record. Parsed records are cached. A missing bucket has no owner."""
        objects = self.objects
        if isinstance(objects, Bucket) and not is_needed:
            objects = objects.with_timeout(WAIT_SECONDS)
        try:
            entries = [(int(match[1]), stat) for stat in objects.list(PREFIX) if (match := _KEY.fullmatch(stat.key))]
        except errors.NotFound:
            return StoreFacts(self.name, self.location, exists=False)

        number = 0
        claim = None
        if entries:
            # The numbers in the keys are zero-padded, so the listing ends with the newest claim.
            number, stat = entries[-1]
            if (claim := self._parsed.get((stat.key, stat.etag))) is None:
                claim = _read_claim(objects, stat.key)
                self._parsed[stat.key, stat.etag] = claim

        # A store without a claim in force may still have the data of an older or uninstalled installation.
        prefixes = () if claim else _HISTORY.get(self.name, ())
        if self.name == LAKE and (claim is None or claim.is_ended):
            prefixes = (*prefixes, "lake/")
        has_history = any(next(objects.list(prefix), None) for prefix in prefixes)
        return StoreFacts(self.name, self.location, claim, number, has_history)

    def write(self, claim: OwnerClaim, facts: StoreFacts) -> bool:
        """Write an ownership record as the next numbered object. Return False if a concurrent writer got there
        first.
        """
        data = claim.to_json().encode()
        # The number must exceed the store's own newest one, even if this installation's epoch is lower.
        key = f"{PREFIX}{max(claim.epoch, facts.number + 1):010d}.json"
        try:
            with _lock_claims(self.objects):
                self.objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
        except errors.AlreadyExists, errors.CommitConflict:
            return False
        return True

    def probe(self, facts: StoreFacts) -> None:
        """Raise Unsupported if the bucket lacks an S3 feature that Tiering needs.

        Other failures, such as an outage, are left to surface when the bucket is next used.
        """
        if not isinstance(self.objects, Bucket) or not facts.exists:
            return
        bucket = self.objects.with_timeout(WAIT_SECONDS)
        with suppress(errors.TransientError, errors.AccessDenied, errors.StoreFull, errors.ObjectLocked):
            if facts.claim:
                probe_existing_object(bucket, f"{PREFIX}{facts.number:010d}.json")
            elif not bucket.default_retention():  # Object Lock would keep the probe's object
                probe_bucket(bucket)


@contextmanager
def _lock_claims(objects: BackupObjects) -> Iterator[None]:
    """Lock a bucket's ownership records against other writers, if the server has no atomic create-if-absent write.

    A PostgreSQL lock would not work, because the competing writer uses another database. Instead, each writer adds a
    lock object and then lists all lock objects. Of two concurrent writers, at least one sees the other and raises
    CommitConflict.
    """
    if not isinstance(objects, Bucket) or objects.has_create_only():
        yield
        return
    key = _LOCK_PREFIX + secrets.token_hex(8)
    objects.put_new(key, io.BytesIO(), 0, hashlib.sha256().hexdigest())
    expired_keys: list[str] = []
    try:
        # A killed process leaves its lock behind. Its age is measured by the bucket's clock, not this machine's.
        cutoff = objects.stat(key).modified_at - _LOCK_TTL
        rivals = [stat for stat in objects.list(_LOCK_PREFIX) if stat.key != key]
        expired_keys = [stat.key for stat in rivals if stat.modified_at < cutoff]
        if len(rivals) == len(expired_keys):
            yield
            return
    finally:
        with suppress(errors.ObjectLocked):
            objects.delete([key, *expired_keys])
    # Both writers may have seen each other and given up. The random delay separates their retries.
    time.sleep(random.uniform(0, 0.5))
    raise errors.CommitConflict(
        "claim",
        objects.location(""),
        "another process is recording its database as the owner of this location",
        "Run the command again.",
    )


def find_nested_installation(bucket: Bucket, installation_id: str) -> str | None:
    """Return the location of another Tiering installation whose S3 prefix contains, or lies inside, this prefix.

    Return None if there is none, or if this prefix already has an owner. Nothing outside the prefix is listed. The
    ownership records there are requested by name, which the server may deny.
    """
    if isinstance(bucket, ObjectDirectory) or any(bucket.list(PREFIX)):
        return None
    segments = bucket.bucket.split("/")
    outer_locations = ["/".join(segments[:length]) for length in range(1, len(segments))]
    claims = {location: _read_claim_by_name(bucket.with_name(location)) for location in outer_locations}
    for stat in itertools.islice(bucket.list(), _NESTED_KEYS_MAX):
        folder, _, name = stat.key.rpartition(f"/{PREFIX}")
        if folder and _KEY.fullmatch(PREFIX + name):
            claims[f"{bucket.bucket}/{folder}"] = _read_claim(bucket, stat.key)
    for location, claim in claims.items():
        if claim and not claim.is_ended and claim.installation_id != installation_id:
            return location
    return None


def _read_claim_by_name(bucket: Bucket) -> OwnerClaim | None:
    claim = None
    with suppress(errors.NotFound, errors.AccessDenied):
        for number in itertools.count(1):
            claim = _read_claim(bucket, f"{PREFIX}{number:010d}.json")
    return claim


def _read_claim(objects: BackupObjects, key: str) -> OwnerClaim:
    return OwnerClaim.from_json(fetch_bytes(objects, key, _BYTES_MAX), objects.location(key))


@dataclass(frozen=True, slots=True)
class MongoClaims:
    """Keeps the record of which PostgreSQL database owns a MongoDB database, as a document in `tiering_marks`.

    The pymongo driver is imported on first use.
    """

    name: str
    url: SecretStr
    open_documents: Callable[[], MongoDatabase]

    @property
    def location(self) -> str:
        """The MongoDB hosts and database name from the URL, without credentials."""
        return self.url.get_secret_value().partition("://")[2].partition("?")[0].rpartition("@")[2]

    def read(self, *, is_needed: bool) -> StoreFacts:
        """Read the record of which PostgreSQL database owns this MongoDB database. Unless `is_needed`, use a short
        timeout.
        """
        seconds = None if is_needed else WAIT_SECONDS
        with self.open_documents().open_collection(COLLECTION, "read the owner of", seconds) as collection:
            document = collection.find_one({"_id": DOCUMENT_ID})
        if document is None:
            return StoreFacts(self.name, self.location)
        claim = OwnerClaim.from_json(str(document.get("claim")), f"the document {DOCUMENT_ID} of {COLLECTION}")
        return StoreFacts(self.name, self.location, claim)

    def write(self, claim: OwnerClaim, facts: StoreFacts) -> bool:
        """Replace the ownership record in MongoDB if it still equals the one in `facts`, and return whether it was
        replaced.
        """
        from pymongo.errors import DuplicateKeyError

        # If another process has changed the token, the filter matches nothing, and the upsert fails on the `_id`.
        query = {"_id": DOCUMENT_ID, "token": facts.claim.token if facts.claim else ""}
        documents = self.open_documents()
        with (
            documents.open_collection(COLLECTION, "write the owner of", TIMEOUT_SECONDS) as collection,
            suppress(DuplicateKeyError),
        ):
            collection.replace_one(query, {"token": claim.token, "claim": claim.to_json()}, upsert=True)
            return True
        return False


def open_claim_holders(
    settings: Settings, open_documents: Callable[[], tuple[MongoDatabase, MongoDatabase]]
) -> dict[str, ClaimHolder]:
    """Return an accessor for the ownership record of each configured bucket and MongoDB database, by name.

    The cold tier's bucket comes first. No network call is made.
    """
    buckets = {LAKE: settings.lake_bucket, FILES: settings.files_bucket}
    holders: dict[str, ClaimHolder] = {
        name: BucketClaims(name, open_unguarded_bucket(settings, bucket)) for name, bucket in buckets.items() if bucket
    }
    if settings.backup_key:
        # A misconfigured backup location cannot be written, so it needs no claim.
        with suppress(errors.SettingsError):
            holders[VAULT] = BucketClaims(VAULT, open_backup_location(settings))
    if hot_url := settings.hot_mongo_url:
        holders[HOT_MONGO] = MongoClaims(HOT_MONGO, hot_url, lambda: open_documents()[0])
    if warm_url := settings.warm_mongo_url:
        holder = MongoClaims(WARM_MONGO, warm_url, lambda: open_documents()[1])
        if HOT_MONGO not in holders or holder.location != holders[HOT_MONGO].location:
            holders[WARM_MONGO] = holder
    return holders

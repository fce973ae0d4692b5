"""The stores outside the ledger's database, as holders of an owner's claim."""

from __future__ import annotations

import hashlib
import io
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from pydantic import SecretStr

from tiering import errors
from tiering.settings import Settings
from tiering.stores.limits import fetch_bytes
from tiering.stores.objects.backups import BackupObjects, open_backup_location
from tiering.stores.objects.client import TIMEOUT_SECONDS
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.owner.plan import FILES, HOT_MONGO, LAKE, PREFIX, VAULT, WARM_MONGO, OwnerClaim, StoreFacts

if TYPE_CHECKING:
    from tiering.stores.mongo.documents import MongoDatabase

COLLECTION, DOCUMENT_ID = "tiering_marks", "owner"

WAIT_SECONDS = 5
"""How long to wait for a store that the caller can do without."""

_KEY = re.compile(re.escape(PREFIX) + r"(\d{10})\.json")
_BYTES_MAX = 1 << 20
_HISTORY = {LAKE: ("_marks/0", "compliance/"), VAULT: ("compliance/",)}
"""Where an installation from before claims has left records that another one would take for its own.

Only numbered marks count. `recover` also leaves a declaration there for a database that has never been installed.
"""


class ClaimHolder(Protocol):
    """A store that holds a claim."""

    @property
    def location(self) -> str:
        """Its address, without credentials."""

    def read(self, *, is_needed: bool) -> StoreFacts:
        """Read the newest claim. A store that is not needed gets a short timeout."""

    def write(self, claim: OwnerClaim, facts: StoreFacts) -> bool:
        """Store a claim after the one that was seen. Return False if another process was first."""


@dataclass(frozen=True, slots=True)
class BucketClaims:
    """One object per claim, in a bucket or a backup directory."""

    name: str
    objects: BackupObjects
    _parsed: dict[tuple[str, str], OwnerClaim] = field(default_factory=dict)

    @property
    def location(self) -> str:
        """The endpoint and the bucket, or the directory."""
        if isinstance(self.objects, S3Objects):
            return f"{self.objects.endpoint_url.rstrip('/')}/{self.objects.bucket}"
        return str(self.objects.root)

    def read(self, *, is_needed: bool) -> StoreFacts:
        """Send one request, unless the claim is new. A bucket that does not exist has no owner."""
        objects = self.objects
        if isinstance(objects, S3Objects) and not is_needed:
            objects = objects.with_timeout(WAIT_SECONDS)
        try:
            entries = [(int(match[1]), stat) for stat in objects.list(PREFIX) if (match := _KEY.fullmatch(stat.key))]
        except errors.NotFound:
            return StoreFacts(self.name, self.location, exists=False)
        number, claim = 0, None
        if entries:
            number, stat = entries[-1]
            if (claim := self._parsed.get((stat.key, stat.etag))) is None:
                claim = OwnerClaim.from_json(fetch_bytes(objects, stat.key, _BYTES_MAX), objects.location(stat.key))
                self._parsed[stat.key, stat.etag] = claim
        prefixes = () if claim else _HISTORY.get(self.name, ())
        if self.name == LAKE and (claim is None or claim.is_ended):
            prefixes = (*prefixes, "lake/")
        has_history = any(next(objects.list(prefix), None) for prefix in prefixes)
        return StoreFacts(self.name, self.location, claim, number, has_history)

    def write(self, claim: OwnerClaim, facts: StoreFacts) -> bool:
        """Create the next object. Of concurrent writers, one succeeds."""
        data, key = claim.to_json().encode(), f"{PREFIX}{max(claim.epoch, facts.number + 1):010d}.json"
        try:
            self.objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
        except (errors.AlreadyExists, errors.CommitConflict):
            return False
        return True


@dataclass(frozen=True, slots=True)
class MongoClaims:
    """One document beside the high-water marks. The driver is imported on first use."""

    name: str
    url: SecretStr
    open_documents: Callable[[], MongoDatabase]

    @property
    def location(self) -> str:
        """The hosts and the database."""
        return self.url.get_secret_value().partition("://")[2].partition("?")[0].rpartition("@")[2]

    def read(self, *, is_needed: bool) -> StoreFacts:
        """Read the document."""
        seconds = None if is_needed else WAIT_SECONDS
        with self.open_documents().open_collection(COLLECTION, "read the owner of", seconds) as collection:
            document = collection.find_one({"_id": DOCUMENT_ID})
        if document is None:
            return StoreFacts(self.name, self.location)
        claim = OwnerClaim.from_json(str(document.get("claim")), f"the document {DOCUMENT_ID} of {COLLECTION}")
        return StoreFacts(self.name, self.location, claim)

    def write(self, claim: OwnerClaim, facts: StoreFacts) -> bool:
        """Replace the document if it is still the one that was seen."""
        from pymongo.errors import DuplicateKeyError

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
    """Return the configured stores by name, the lake first, without a network call."""
    keys = settings.s3_access_key, settings.s3_secret_key, settings.s3_region
    buckets = {LAKE: settings.lake_bucket, FILES: settings.files_bucket}
    holders: dict[str, ClaimHolder] = {
        name: BucketClaims(name, S3Objects(settings.s3_url, bucket, *keys)) for name, bucket in buckets.items()
    }
    if settings.backup_key:
        with suppress(errors.SettingsError):  # then nothing can write there
            holders[VAULT] = BucketClaims(VAULT, open_backup_location(settings))
    if hot_url := settings.hot_mongo_url:
        holders[HOT_MONGO] = MongoClaims(HOT_MONGO, hot_url, lambda: open_documents()[0])
    if warm_url := settings.warm_mongo_url:
        holder = MongoClaims(WARM_MONGO, warm_url, lambda: open_documents()[1])
        if HOT_MONGO not in holders or holder.location != holders[HOT_MONGO].location:
            holders[WARM_MONGO] = holder
    return holders

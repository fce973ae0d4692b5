"""The lake's and the files' buckets as drills and recoveries see them: an inventory, on an object store of its own."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from urllib.parse import unquote, urlsplit

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.chunks import ChunkReader
from tiering.backup.lake.take import Version, inventory
from tiering.backup.recoverer import Recoverer, Restored
from tiering.backup.vault.encrypted import Vault
from tiering.errors import HeldError, NotFound, PermanentError
from tiering.model.backup import Backup, StoredObject, StoreName
from tiering.model.recovery import Defect
from tiering.stores.objects.s3 import S3Objects

REGION = "us-east-1"
Place = tuple[str, SecretStr, SecretStr]
"""An object store: its URL, access key and secret key."""

ScratchObjects = Callable[[], AbstractContextManager[Place]]
"""Starts an empty object store; see `tiering/embedded/scratch/servers.py`."""


@dataclass(frozen=True)
class LakeRecoverer(Recoverer):
    """See `Recoverer`. Places are URLs of an object store with its keys: `http://access:secret@host:port`.

    A moment between two inventories is brought back from the one before it: what was archived since is not in it, and
    the questions that a drill asks find that out.

    Attributes:
        servers: starts empty object stores.
    """

    catalogue: Catalogue
    source: str
    servers: ScratchObjects
    store: StoreName = StoreName.LAKE

    @contextmanager
    def restore(self, at: datetime) -> Iterator[Restored]:
        """See `Recoverer.restore`."""
        backup = self.catalogue.usable(self.store, self.source, at)[-1].backup
        with self.servers() as place:
            count, size = put_all(self.catalogue.vault, backup, place)
            facts: dict[str, object] = {"objects": count, "bytes": size, "s3_url": place[0]}
            facts |= {"s3_access_key": place[1], "s3_secret_key": place[2]}
            facts["uncopied"] = backup.facts["uncopied_count"]
            yield Restored(self.store, self.source, backup.began_at, SecretStr(""), None, backup.backup_id, facts)

    def check(self, restored: Restored) -> Sequence[Defect]:
        """See `Recoverer.check`: every object that was to be there is; their bytes were compared when written."""
        backup = self.catalogue.entry(restored.backup_id).backup
        _, versions = inventory(self.catalogue.vault, backup)
        lacking = [version for version in versions if version.problem and version.is_latest and not version.is_deletion]
        if not lacking:
            return ()
        text = f"{len(lacking)} objects were never copied, {lacking[0].key} first: {lacking[0].problem}"
        return (Defect("missing_object", self.subject, text),)

    def occupant(self, place: str) -> str:
        """See `Recoverer.occupant`."""
        names = _names(self.newest().backup)
        held = [name for role, name in names.items() if _is_used(_bucket(_place(place), name))]
        return f"buckets with objects: {', '.join(held)}" if held else ""

    def recover(self, at: datetime, place: str, *, is_approved: bool) -> str:
        """See `Recoverer.recover`. Objects that are there stay; `restore.restore` judges them by the catalog."""
        backup = self.catalogue.usable(self.store, self.source, at)[-1].backup
        if (occupant := self.occupant(place)) and not is_approved:
            raise HeldError("recover", self.shown(place), occupant, "Name an empty object store, or approve.")
        count, size = put_all(self.catalogue.vault, backup, _place(place))
        return f"{count:,} objects, {size:,} bytes, as of {backup.began_at:%Y-%m-%d %H:%M:%S} UTC"


def put_all(vault: Vault, backup: Backup, place: Place) -> tuple[int, int]:
    """Write the objects of an inventory's moment into buckets of their names; return how many, and their bytes.

    Objects that are there already are left as they are.

    Raises:
        CorruptCopy: a part is not what was stored.
    """
    table, versions = inventory(vault, backup)
    names = _names(backup)
    buckets = {role: _bucket(place, name) for role, name in names.items()}
    for role, bucket in buckets.items():
        bucket.ensure_bucket(versioned=role != "lake", lockable=role == "lake")
    latest = [version for version in versions if version.is_latest and not version.is_deletion and not version.problem]
    size = 0
    for version in latest:
        size += _put(vault, table, version, buckets[version.bucket])
    return len(latest), size


def _put(vault: Vault, table: Sequence[StoredObject], version: Version, bucket: S3Objects) -> int:
    try:
        bucket.stat(version.key)
        return 0
    except NotFound:
        pass
    with ChunkReader(vault, table) as reader:
        data = b"".join(reader.read(version.pieces))
    bucket.put_new(version.key, io.BytesIO(data), len(data), version.sha256 or hashlib.sha256(data).hexdigest())
    return len(data)


def _names(backup: Backup) -> dict[str, str]:
    names: Any = backup.facts["buckets"]
    if not names:
        raise PermanentError("restore", backup.backup_id, "it does not say how its buckets were called")
    return {str(role): str(name) for role, name in names.items()}


def _bucket(place: Place, name: str) -> S3Objects:
    return S3Objects(place[0], name, place[1], place[2], REGION)


def _is_used(bucket: S3Objects) -> bool:
    try:
        return any(True for _ in bucket.list())
    except NotFound:
        return False


def _place(place: str) -> Place:
    parts = urlsplit(place)
    bare = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
    return bare, SecretStr(unquote(parts.username or "")), SecretStr(unquote(parts.password or ""))

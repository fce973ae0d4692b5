"""Repair the lake bucket in place, so that every object that its catalog references is present and intact.

The catalog pointers and the ledger are restored with PostgreSQL. Each object that they reference is searched for in the
bucket, then among its older versions, then in the vault. Nothing is written until all objects have been found.
Unreferenced objects are left for the sweep to delete.
"""

from __future__ import annotations

import hashlib
import io
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.chunks import ChunkReader
from tiering.backup.lake.take import LAKE, InventoryVersion, read_inventory
from tiering.backup.stores.lake import ObjectReference, ledger_references, read_table_pointers, table_references
from tiering.backup.vault.encrypted import Vault
from tiering.backup.vault.transfer import Transfer
from tiering.errors import (
    AccessDenied,
    AlreadyExists,
    CorruptCopy,
    HeldError,
    InDeepArchive,
    NotFound,
    VerificationError,
)
from tiering.model.backup import Backup, StoredObject, StoreName
from tiering.model.text import plural
from tiering.stores.objects.s3 import S3Objects, has_lock
from tiering.stores.postgres.connection import Postgres

log = logging.getLogger(__name__)

NAMED_MAX = 10


@dataclass(frozen=True, slots=True)
class RestoredLake:
    """The result of a restore in place.

    Attributes:
        tables: the tables in the catalog.
        objects: the objects that they need, all of which are now intact.
        present: objects that were already intact.
        from_versions: objects restored from older versions in the bucket.
        from_vault: objects restored from backups.
        missing: needed objects of which no copy was found; 0 unless `may_lack` was set.
    """

    tables: int
    objects: int
    present: int
    from_versions: int
    from_vault: int
    missing: int = 0


def restore_in_place(
    catalogue: Catalogue,
    database: Postgres,
    target: S3Objects,
    *,
    source: str = "main",
    is_approved: bool = False,
    dry_run: bool = False,
    allow_missing: bool = False,
    progress: Progress = no_progress,
) -> RestoredLake:
    """Restore every missing or damaged object that the catalog and the ledger reference.

    `target` is what remains of the lake bucket, or an empty bucket with the same name. `is_approved` allows overwriting
    damaged objects, which requires a versioned bucket. With `dry_run`, objects are located but not written. With
    `allow_missing`, the objects that can be found are restored even if others cannot; a reconcile must follow.

    Raises:
        NotFound: an object is neither in the bucket nor in the vault; nothing was written.
        HeldError: an object is damaged, and overwriting was not approved; nothing was written.
        KeyMissing: the vault's key is not configured.
    """
    search = _CopySearch(catalogue, target, source, catalogue.vault.transfer.for_other_store())
    table_pointers = read_table_pointers(database)
    references: dict[str, ObjectReference] = {}
    missing: list[str] = []
    for location in table_pointers.values():
        try:
            for reference in table_references(location, search.read):
                _merge_reference(references, reference)
        except (NotFound, CorruptCopy) as exc:
            missing.append(exc.subject)
    for named_by_ledger in ledger_references(database):
        _merge_reference(references, named_by_ledger)
    copies = [search.find(reference) for reference in references.values()]
    missing += [copy.reference.location for copy in copies if copy.where == "" and copy.reference.is_needed]
    if missing and not allow_missing:
        text = ", ".join(sorted(set(missing))[:NAMED_MAX])
        hint = (
            "Run `tiering recover --to latest --into lake=in-place`, which restores the others and reconciles, or "
            f"restore the catalog to {search.newest_inventory_time() or 'the time of an inventory'} or earlier."
        )
        raise NotFound("restore", "lake", f"no copy was found of {plural(len(set(missing)), 'object')}: {text}", hint)
    damaged = [copy for copy in copies if copy.is_over]
    if damaged and not is_approved:
        cause = f"found {plural(len(damaged), 'object')} with wrong contents, including {damaged[0].reference.location}"
        raise HeldError("restore", "lake", cause, "Approve overwriting them with intact versions.")
    if not dry_run:
        for copy in copies:
            if copy.where in ("version", "vault"):
                progress(search.put(copy), copy.reference.location)
    counts = {where: sum(copy.where == where for copy in copies) for where in ("present", "version", "vault", "")}
    # Superseded copies that no longer exist hold no live data, and are not counted.
    objects = len(copies) - counts[""]
    return RestoredLake(
        len(table_pointers), objects, counts["present"], counts["version"], counts["vault"], len(set(missing))
    )


def _merge_reference(references: dict[str, ObjectReference], reference: ObjectReference) -> None:
    """Merge a reference into `references`, combining what the references to one object know."""
    existing = references.get(reference.location, reference)
    size = max(existing.size, reference.size)
    is_needed = existing.is_needed or reference.is_needed
    references[reference.location] = ObjectReference(
        reference.location, size, existing.sha256 or reference.sha256, is_needed
    )


@dataclass(frozen=True, slots=True)
class _CopyLocation:
    """The location of an intact copy of an object: "present", "version", "vault", or "" if there is none."""

    reference: ObjectReference
    where: str
    data: Callable[[], bytes] | None = None
    is_over: bool = False
    attributes: Callable[[], Mapping[str, str] | None] = lambda: None


@dataclass
class _CopySearch:
    """Finds intact copies, nearest first. The source's inventories are read once, on first use."""

    catalogue: Catalogue
    target: S3Objects
    source: str
    transfer: Transfer
    _opened: list[tuple[Backup, list[StoredObject], dict[str, list[InventoryVersion]]]] | None = field(
        default=None, init=False
    )

    def find(self, reference: ObjectReference) -> _CopyLocation:
        key = self.target.key(reference.location)
        sha256 = reference.sha256 or self._known_hash(key, reference.size)
        must_overwrite = False
        try:
            data = self._fetch(key)
            if _data_matches(data, reference.size, sha256):
                return _CopyLocation(reference, "present")
            must_overwrite = True
        except NotFound:
            pass
        except CorruptCopy:
            must_overwrite = True
        except InDeepArchive:
            return _CopyLocation(reference, "present")  # checking it would need a retrieval, which takes days
        for version in self.transfer.run(lambda: list(self.target.versions_of(key))):
            if not version.is_delete_marker and self._is_version_intact(
                key, version.version_id, reference.size, sha256
            ):
                read = partial(self._attributes_of, key, version.version_id)
                return _CopyLocation(
                    reference, "version", partial(self._fetch, key, version.version_id), must_overwrite, read
                )
        for vault_version, table in self._vault_copies(key):
            if _version_matches(vault_version, reference.size, sha256):
                try:
                    read_version(self.catalogue.vault, table, vault_version)
                except (CorruptCopy, NotFound):
                    continue
                read_copy = partial(read_version, self.catalogue.vault, table, vault_version)
                return _CopyLocation(
                    reference,
                    "vault",
                    read_copy,
                    must_overwrite,
                    partial(self._recorded_attributes, key, vault_version.sha256),
                )
        return _CopyLocation(reference, "")

    def read(self, location: str) -> bytes:
        """Return the intact contents of a metadata object."""
        copy = self.find(ObjectReference(location))
        if copy.where == "present":
            return self._fetch(self.target.key(location))
        if copy.data is None:
            raise NotFound("read", location, "it is neither in the bucket nor in the vault")
        return copy.data()

    def put(self, copy: _CopyLocation) -> int:
        assert copy.data is not None
        key, data = self.target.key(copy.reference.location), copy.data()
        attributes = copy.attributes()
        may_lock = has_lock(attributes) and self.transfer.run(self.target.is_lockable)
        if has_lock(attributes) and not may_lock:
            log.warning("%s is restored without its lock: the bucket has no Object Lock", copy.reference.location)
        sha256 = hashlib.sha256(data).hexdigest()
        put_restored = partial(self.target.put_restored, may_lock=may_lock, over=copy.is_over)
        try:
            self.transfer.run(lambda: put_restored(key, io.BytesIO(data), len(data), sha256, attributes))
        except AlreadyExists:
            if self._fetch(key) != data:  # otherwise it is from an attempt whose response was lost
                raise
        return len(data)

    def _attributes_of(self, key: str, version_id: str) -> Mapping[str, str] | None:
        try:
            return self.transfer.run(partial(self.target.read_attributes, key, version_id))
        except AccessDenied as exc:
            log.warning("a lock may not be restored: %s", exc)
            return None

    def _recorded_attributes(self, key: str, sha256: str) -> Mapping[str, str] | None:
        """Return the attributes that the newest inventory has recorded for these contents."""
        copies = (version for version, _ in self._vault_copies(key) if version.sha256 == sha256)
        return next((version.attributes for version in copies if version.attributes is not None), None)

    def newest_inventory_time(self) -> str:
        """Return the time of the newest inventory."""
        return max((str(backup.facts["moment"]) for backup, _, _ in self._inventories()), default="")

    def _known_hash(self, key: str, size: int) -> str:
        """Return the hash of the oldest copy: lake keys are written once, so any later version is wrong."""
        same_size = [version for version, _ in self._vault_copies(key) if size in (-1, version.size)]
        return min(same_size, key=lambda version: version.modified_at).sha256 if same_size else ""

    def _vault_copies(self, key: str) -> list[tuple[InventoryVersion, list[StoredObject]]]:
        return [(version, table) for _, table, by_key in self._inventories() for version in by_key.get(key, ())]

    def _inventories(self) -> list[tuple[Backup, list[StoredObject], dict[str, list[InventoryVersion]]]]:
        if self._opened is None:
            self._opened = []
            for entry in reversed(self.catalogue.entries(StoreName.LAKE, self.source)):
                by_key: dict[str, list[InventoryVersion]] = {}
                try:
                    table, versions = read_inventory(self.catalogue.vault, entry.backup)
                except (CorruptCopy, NotFound, KeyError):
                    continue  # a corrupt inventory must not hide the others
                for version in versions:
                    if version.bucket == LAKE and version.sha256:
                        by_key.setdefault(version.key, []).append(version)
                self._opened.append((entry.backup, table, by_key))
        return self._opened

    def _fetch(self, key: str, version_id: str = "") -> bytes:
        def download() -> bytes:
            body = io.BytesIO()
            self.target.fetch(key, body, version_id)
            return body.getvalue()

        return self.transfer.run(download)

    def _is_version_intact(self, key: str, version_id: str, size: int, sha256: str) -> bool:
        try:
            return _data_matches(self._fetch(key, version_id), size, sha256)
        except (CorruptCopy, NotFound, InDeepArchive):
            return False


def _data_matches(data: bytes, size: int, sha256: str) -> bool:
    return size in (-1, len(data)) and (not sha256 or hashlib.sha256(data).hexdigest() == sha256)


def _version_matches(version: InventoryVersion, size: int, sha256: str) -> bool:
    return size in (-1, version.size) and (not sha256 or version.sha256 == sha256)


def read_version(vault: Vault, table: Sequence[StoredObject], version: InventoryVersion) -> bytes:
    """Read an object version from the vault; raise CorruptCopy if its size or hash is wrong."""
    with ChunkReader(vault, table) as reader:
        data = b"".join(reader.read(version.pieces))
    if len(data) != version.size or hashlib.sha256(data).hexdigest() != version.sha256:
        raise CorruptCopy("read", version.key, "its copy in the vault has the wrong size or hash")
    return data


def check_tables(vault: Vault, backup: Backup) -> int:
    """Read every object of a backup's tables from the vault, and return how many there are.

    Raises:
        NotFound, VerificationError: an object that a table needs is missing or wrong.
    """
    table, versions = read_inventory(vault, backup)
    names = backup.facts["buckets"]
    assert isinstance(names, dict)
    latest = [version for version in versions if version.bucket == LAKE and version.is_current]
    by_location = {f"s3://{names.get(LAKE, LAKE)}/{version.key}": version for version in latest}

    def read(location: str) -> bytes:
        if location not in by_location or by_location[location].problem:
            reason = by_location[location].problem if location in by_location else "it was not in the lake bucket"
            hint = "Run `tiering fsck --deep`, repair the lake as it says, and take another backup."
            raise NotFound("prove", location, f"the inventory has no copy of it: {reason}", hint)
        return read_version(vault, table, by_location[location])

    table_pointers = backup.facts["pointers"]
    assert isinstance(table_pointers, dict)
    references: dict[str, ObjectReference] = {}
    for location in table_pointers.values():
        for reference in table_references(location, read):
            _merge_reference(references, reference)
    for reference in references.values():
        if reference.is_needed and not _data_matches(read(reference.location), reference.size, ""):
            cause = f"its copy does not have the {reference.size} bytes that the table metadata states"
            raise VerificationError("prove", reference.location, cause)
    for version in versions:
        if version.sha256:
            read_version(vault, table, version)
    return len(references)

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
from tiering.backup.lake.take import LAKE, InventoryVersion, inventory
from tiering.backup.stores.lake import ObjectReference, ledger_references, pointers, table_references
from tiering.backup.vault.encrypted import Vault
from tiering.errors import AccessDenied, CorruptCopy, HeldError, InDeepArchive, NotFound, VerificationError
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


def restore(
    catalogue: Catalogue,
    database: Postgres,
    target: S3Objects,
    *,
    source: str = "main",
    is_approved: bool = False,
    dry_run: bool = False,
    may_lack: bool = False,
    progress: Progress = no_progress,
) -> RestoredLake:
    """Restore every missing or damaged object that the catalog and the ledger reference.

    `target` is what remains of the lake bucket, or an empty bucket with the same name. `is_approved` allows overwriting
    damaged objects, which requires a versioned bucket. With `dry_run`, objects are located but not written. With
    `may_lack`, the objects that can be found are restored even if others cannot; a reconcile must follow.

    Raises:
        NotFound: an object is neither in the bucket nor in the vault; nothing was written.
        HeldError: an object is damaged, and overwriting was not approved; nothing was written.
        KeyMissing: the vault's key is not configured.
    """
    search = _CopySearch(catalogue, target, source)
    named = pointers(database)
    wanted: dict[str, ObjectReference] = {}
    missing: list[str] = []
    for location in named.values():
        try:
            for reference in table_references(location, search.read):
                _add(wanted, reference)
        except (NotFound, CorruptCopy) as exc:
            missing.append(exc.subject)
    for named_by_ledger in ledger_references(database):
        _add(wanted, named_by_ledger)
    located = [search.find(reference) for reference in wanted.values()]
    missing += [item.reference.location for item in located if item.where == "" and item.reference.is_needed]
    if missing and not may_lack:
        text = ", ".join(sorted(set(missing))[:NAMED_MAX])
        hint = (
            "Run `tiering recover --to latest --into lake=in-place`, which restores the others and reconciles, or "
            f"restore the catalog to {search.newest_moment() or 'the time of an inventory'} or earlier."
        )
        raise NotFound("restore", "lake", f"no copy was found of {plural(len(set(missing)), 'object')}: {text}", hint)
    wrong = [item for item in located if item.is_over]
    if wrong and not is_approved:
        cause = f"found {plural(len(wrong), 'object')} with wrong contents, including {wrong[0].reference.location}"
        raise HeldError("restore", "lake", cause, "Approve overwriting them with intact versions.")
    if not dry_run:
        for item in located:
            if item.where in ("version", "vault"):
                progress(search.put(item), item.reference.location)
    counts = {where: sum(item.where == where for item in located) for where in ("present", "version", "vault", "")}
    # Superseded copies that no longer exist hold no live data, and are not counted.
    objects = len(located) - counts[""]
    return RestoredLake(len(named), objects, counts["present"], counts["version"], counts["vault"], len(set(missing)))


def _add(wanted: dict[str, ObjectReference], reference: ObjectReference) -> None:
    """Merge a reference into `wanted`, combining what the references to one object know."""
    known = wanted.get(reference.location, reference)
    size = max(known.size, reference.size)
    needed = known.is_needed or reference.is_needed
    wanted[reference.location] = ObjectReference(reference.location, size, known.sha256 or reference.sha256, needed)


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
    _opened: list[tuple[Backup, list[StoredObject], dict[str, list[InventoryVersion]]]] | None = field(
        default=None, init=False
    )

    def find(self, reference: ObjectReference) -> _CopyLocation:
        key = self.target.key(reference.location)
        sha256 = reference.sha256 or self._known_hash(key, reference.size)
        is_over = False
        try:
            data = self._fetch(key)
            if _fits(data, reference.size, sha256):
                return _CopyLocation(reference, "present")
            is_over = True
        except NotFound:
            pass
        except CorruptCopy:
            is_over = True
        except InDeepArchive:
            return _CopyLocation(reference, "present")  # checking it would need a retrieval, which takes days
        for version in self.target.versions_of(key):
            if not version.is_delete_marker and self._is_right(key, version.version_id, reference.size, sha256):
                read = partial(self._attributes_of, key, version.version_id)
                return _CopyLocation(reference, "version", partial(self._fetch, key, version.version_id), is_over, read)
        for vault_version, table in self._copies(key):
            if _matches(vault_version, reference.size, sha256):
                try:
                    bytes_of(self.catalogue.vault, table, vault_version)
                except (CorruptCopy, NotFound):
                    continue
                copied = partial(bytes_of, self.catalogue.vault, table, vault_version)
                return _CopyLocation(
                    reference, "vault", copied, is_over, partial(self._recorded, key, vault_version.sha256)
                )
        return _CopyLocation(reference, "")

    def read(self, location: str) -> bytes:
        """Return the intact contents of a metadata object."""
        located = self.find(ObjectReference(location))
        if located.where == "present":
            return self._fetch(self.target.key(location))
        if located.data is None:
            raise NotFound("read", location, "it is neither in the bucket nor in the vault")
        return located.data()

    def put(self, located: _CopyLocation) -> int:
        assert located.data is not None
        key, data = self.target.key(located.reference.location), located.data()
        attributes = located.attributes()
        may_lock = has_lock(attributes) and self.target.is_lockable()
        if has_lock(attributes) and not may_lock:
            log.warning("%s is restored without its lock: the bucket has no Object Lock", located.reference.location)
        self.target.put_restored(
            key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest(), attributes, may_lock=may_lock,
            over=located.is_over,
        )  # fmt: skip
        return len(data)

    def _attributes_of(self, key: str, version_id: str) -> Mapping[str, str] | None:
        try:
            return self.target.read_attributes(key, version_id)
        except AccessDenied as exc:
            log.warning("a lock may not be restored: %s", exc)
            return None

    def _recorded(self, key: str, sha256: str) -> Mapping[str, str] | None:
        """Return the attributes that the newest inventory has recorded for these contents."""
        copies = (version for version, _ in self._copies(key) if version.sha256 == sha256)
        return next((version.attributes for version in copies if version.attributes is not None), None)

    def newest_moment(self) -> str:
        """Return the time of the newest inventory."""
        return max((str(backup.facts["moment"]) for backup, _, _ in self._inventories()), default="")

    def _known_hash(self, key: str, size: int) -> str:
        """Return the hash of the oldest copy: lake keys are written once, so any later version is wrong."""
        fitting = [version for version, _ in self._copies(key) if size in (-1, version.size)]
        return min(fitting, key=lambda version: version.modified_at).sha256 if fitting else ""

    def _copies(self, key: str) -> list[tuple[InventoryVersion, list[StoredObject]]]:
        return [(version, table) for _, table, by_key in self._inventories() for version in by_key.get(key, ())]

    def _inventories(self) -> list[tuple[Backup, list[StoredObject], dict[str, list[InventoryVersion]]]]:
        if self._opened is None:
            self._opened = []
            for entry in reversed(self.catalogue.entries(StoreName.LAKE, self.source)):
                by_key: dict[str, list[InventoryVersion]] = {}
                try:
                    table, versions = inventory(self.catalogue.vault, entry.backup)
                except (CorruptCopy, NotFound, KeyError):
                    continue  # a corrupt inventory must not hide the others
                for version in versions:
                    if version.bucket == LAKE and version.sha256:
                        by_key.setdefault(version.key, []).append(version)
                self._opened.append((entry.backup, table, by_key))
        return self._opened

    def _fetch(self, key: str, version_id: str = "") -> bytes:
        body = io.BytesIO()
        self.target.fetch(key, body, version_id)
        return body.getvalue()

    def _is_right(self, key: str, version_id: str, size: int, sha256: str) -> bool:
        try:
            return _fits(self._fetch(key, version_id), size, sha256)
        except (CorruptCopy, NotFound, InDeepArchive):
            return False


def _fits(data: bytes, size: int, sha256: str) -> bool:
    return size in (-1, len(data)) and (not sha256 or hashlib.sha256(data).hexdigest() == sha256)


def _matches(version: InventoryVersion, size: int, sha256: str) -> bool:
    return size in (-1, version.size) and (not sha256 or version.sha256 == sha256)


def bytes_of(vault: Vault, table: Sequence[StoredObject], version: InventoryVersion) -> bytes:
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
    table, versions = inventory(vault, backup)
    names = backup.facts["buckets"]
    assert isinstance(names, dict)
    latest = [version for version in versions if version.bucket == LAKE and version.is_current]
    held = {f"s3://{names.get(LAKE, LAKE)}/{version.key}": version for version in latest}

    def read(location: str) -> bytes:
        if location not in held or held[location].problem:
            why = held[location].problem if location in held else "it was not in the lake bucket"
            hint = "Run `tiering fsck --deep`, repair the lake as it says, and take another backup."
            raise NotFound("prove", location, f"the inventory has no copy of it: {why}", hint)
        return bytes_of(vault, table, held[location])

    pointed = backup.facts["pointers"]
    assert isinstance(pointed, dict)
    wanted: dict[str, ObjectReference] = {}
    for location in pointed.values():
        for reference in table_references(location, read):
            _add(wanted, reference)
    for reference in wanted.values():
        if reference.is_needed and not _fits(read(reference.location), reference.size, ""):
            cause = f"its copy does not have the {reference.size} bytes that the table metadata states"
            raise VerificationError("prove", reference.location, cause)
    for version in versions:
        if version.sha256:
            bytes_of(vault, table, version)
    return len(wanted)

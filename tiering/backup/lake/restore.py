"""Bring the lake's bucket to the moment of its restored catalog: every object that it names is there, and right.

The catalog comes back with PostgreSQL: pointers and ledger. Each object that they lead to is looked for in the bucket,
then among the bucket's older versions, then in the inventories of the vault. All are found before anything is written;
if one is nowhere, nothing is restored, and the error names it.
Does not: remove what the catalog does not name; `lifecycle/sweep.py` does, in its time.
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.chunks import ChunkReader
from tiering.backup.lake.take import Version, inventory
from tiering.backup.stores.lake import Reference, ledger_references, pointers, table_references
from tiering.backup.vault.encrypted import Vault
from tiering.errors import CorruptCopy, HeldError, InDeepArchive, NotFound, VerificationError
from tiering.model.backup import Backup, StoredObject, StoreName
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.connection import Postgres

LAKE = "lake"
NAMED_MAX = 10


@dataclass(frozen=True, slots=True)
class RestoredLake:
    """What was done.

    Attributes:
        tables: of the catalog.
        objects: that it needs, all of them right now.
        present: of these were right already.
        from_versions: came back from older versions in the bucket.
        from_vault: came back from the backups.
    """

    tables: int
    objects: int
    present: int
    from_versions: int
    from_vault: int


def restore(
    catalogue: Catalogue,
    database: Postgres,
    target: S3Objects,
    *,
    source: str = "main",
    is_approved: bool = False,
    dry_run: bool = False,
    progress: Progress = no_progress,
) -> RestoredLake:
    """Make every object right that the restored catalog and ledger name.

    `target` is what survived of the lake's bucket, or an empty one of the same name. `is_approved` puts right versions
    over objects whose bytes are wrong; the bucket must keep versions for that. A `dry_run` finds everything and writes
    nothing.

    Raises:
        NotFound: an object is neither in the bucket nor in the vault; nothing was written.
        HeldError: an object is there with wrong bytes, and nobody approved; nothing was written.
        KeyMissing: the vault's key is not here.
    """
    search = _Search(catalogue, target, source)
    named = pointers(database)
    wanted: dict[str, Reference] = {}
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
    if missing:
        text = ", ".join(sorted(set(missing))[:NAMED_MAX])
        hint = f"Restore the catalog to {search.newest_moment() or 'a moment that has an inventory'} or before."
        raise NotFound("restore", "lake", f"{len(set(missing))} objects are in no place: {text}", hint)
    wrong = [item for item in located if item.is_over]
    if wrong and not is_approved:
        cause = f"{len(wrong)} objects have other bytes than they should, {wrong[0].reference.location} first"
        raise HeldError("restore", "lake", cause, "Approve that right versions are put over them.")
    if not dry_run:
        for item in located:
            if item.where in ("version", "vault"):
                progress(search.put(item), item.reference.location)
    counts = {where: sum(item.where == where for item in located) for where in ("present", "version", "vault", "")}
    # Superseded copies that are gone are nobody's data.
    objects = len(located) - counts[""]
    return RestoredLake(len(named), objects, counts["present"], counts["version"], counts["vault"])


def _add(wanted: dict[str, Reference], reference: Reference) -> None:
    """Take in a reference: what any of them says counts."""
    known = wanted.get(reference.location, reference)
    size = max(known.size, reference.size)
    needed = known.is_needed or reference.is_needed
    wanted[reference.location] = Reference(reference.location, size, known.sha256 or reference.sha256, needed)


@dataclass(frozen=True, slots=True)
class _Located:
    """Where an object's right bytes are: "present", "version", "vault", or "" for nowhere."""

    reference: Reference
    where: str
    data: Callable[[], bytes] | None = None
    is_over: bool = False


@dataclass
class _Search:
    """Looks for right bytes, nearest first. Every inventory of the source is opened once, when it is needed."""

    catalogue: Catalogue
    target: S3Objects
    source: str
    _opened: list[tuple[Backup, list[StoredObject], dict[str, list[Version]]]] | None = field(default=None, init=False)

    def find(self, reference: Reference) -> _Located:
        key = self.target.key(reference.location)
        sha256 = reference.sha256 or self._known_hash(key, reference.size)
        is_over = False
        try:
            data = self._fetch(key)
            if _fits(data, reference.size, sha256):
                return _Located(reference, "present")
            is_over = True
        except NotFound:
            pass
        except CorruptCopy:
            is_over = True
        except InDeepArchive:
            return _Located(reference, "present")  # only a restore from deep archive, which takes days, could tell more
        for version in self.target.versions_of(key):
            if not version.is_delete_marker and self._is_right(key, version.version_id, reference.size, sha256):
                return _Located(reference, "version", partial(self._fetch, key, version.version_id), is_over)
        for vault_version, table in self._copies(key):
            if _says(vault_version, reference.size, sha256):
                try:
                    bytes_of(self.catalogue.vault, table, vault_version)
                except (CorruptCopy, NotFound):
                    continue
                copied = partial(bytes_of, self.catalogue.vault, table, vault_version)
                return _Located(reference, "vault", copied, is_over)
        return _Located(reference, "")

    def read(self, location: str) -> bytes:
        """Return the right bytes of an object of the metadata."""
        located = self.find(Reference(location))
        if located.where == "present":
            return self._fetch(self.target.key(location))
        if located.data is None:
            raise NotFound("read", location, "it is neither in the bucket nor in the vault")
        return located.data()

    def put(self, located: _Located) -> int:
        assert located.data is not None
        key, data = self.target.key(located.reference.location), located.data()
        if located.is_over:
            self.target.put_over(key, data)
        else:
            self.target.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
        return len(data)

    def newest_moment(self) -> str:
        """Say of when the newest inventory is."""
        return max((str(backup.facts["moment"]) for backup, _, _ in self._inventories()), default="")

    def _known_hash(self, key: str, size: int) -> str:
        """Take the hash of the oldest copy: keys of the lake are written once, what came later is not right."""
        fitting = [version for version, _ in self._copies(key) if size in (-1, version.size)]
        return min(fitting, key=lambda version: version.modified_at).sha256 if fitting else ""

    def _copies(self, key: str) -> list[tuple[Version, list[StoredObject]]]:
        return [(version, table) for _, table, by_key in self._inventories() for version in by_key.get(key, ())]

    def _inventories(self) -> list[tuple[Backup, list[StoredObject], dict[str, list[Version]]]]:
        if self._opened is None:
            self._opened = []
            for entry in reversed(self.catalogue.entries(StoreName.LAKE, self.source)):
                by_key: dict[str, list[Version]] = {}
                try:
                    table, versions = inventory(self.catalogue.vault, entry.backup)
                except (CorruptCopy, NotFound, KeyError):
                    continue  # a spoiled inventory hides no other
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


def _says(version: Version, size: int, sha256: str) -> bool:
    return size in (-1, version.size) and (not sha256 or version.sha256 == sha256)


def bytes_of(vault: Vault, table: Sequence[StoredObject], version: Version) -> bytes:
    """Read a version's bytes out of the vault.

    Raises:
        CorruptCopy: they are not those that were copied.
    """
    with ChunkReader(vault, table) as reader:
        data = b"".join(reader.read(version.pieces))
    if len(data) != version.size or hashlib.sha256(data).hexdigest() != version.sha256:
        raise CorruptCopy("read", version.key, "its bytes in the vault are not those that were copied")
    return data


def check_tables(vault: Vault, backup: Backup) -> int:
    """Read every object of a backup's tables from the vault, and return how many there are.

    Raises:
        NotFound, VerificationError: an object that a table needs is missing or wrong.
    """
    table, versions = inventory(vault, backup)
    names = backup.facts["buckets"]
    assert isinstance(names, dict)
    latest = [version for version in versions if version.bucket == LAKE and version.is_latest]
    held = {f"s3://{names.get(LAKE, LAKE)}/{version.key}": version for version in latest}

    def read(location: str) -> bytes:
        if location not in held or held[location].problem:
            raise NotFound("prove", location, "the inventory has no copy of it")
        return bytes_of(vault, table, held[location])

    pointed = backup.facts["pointers"]
    assert isinstance(pointed, dict)
    wanted: dict[str, Reference] = {}
    for location in pointed.values():
        for reference in table_references(location, read):
            _add(wanted, reference)
    for reference in wanted.values():
        if reference.is_needed and not _fits(read(reference.location), reference.size, ""):
            cause = f"its copy has not the {reference.size} bytes that the table says"
            raise VerificationError("prove", reference.location, cause)
    for version in versions:
        if version.sha256:
            bytes_of(vault, table, version)
    return len(wanted)

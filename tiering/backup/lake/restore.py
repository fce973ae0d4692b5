"""Repair the S3 bucket with the Parquet files, so that every file that Tiering refers to exists and is intact.

The Iceberg catalog and Tiering's metadata tables, which say which files are needed, are restored with PostgreSQL. Each
needed file is searched for in the bucket, then among its older S3 versions, then in the backups. Nothing is written
until the search has finished. Files that nothing refers to are left for the cleanup job to delete.
"""

from __future__ import annotations

import hashlib
import io
import logging
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import IO, Literal

from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.chunks import ChunkReader
from tiering.backup.lake.inventory import LAKE, InventoryVersion, read_inventory, stream_version
from tiering.backup.stores.lake import ObjectReference, ledger_references, table_references
from tiering.backup.vault.encrypted import Vault
from tiering.backup.vault.transfer import Transfer
from tiering.errors import (
    AccessDenied,
    AlreadyExists,
    CorruptCopy,
    HeldError,
    InDeepArchive,
    NotFound,
)
from tiering.model.backup import StoredObject, StoreName
from tiering.model.buckets import is_directory, location_url
from tiering.model.text import plural
from tiering.stores.ledger.lake_catalog import read_table_pointers
from tiering.stores.ledger.reconciliation import lake_buckets
from tiering.stores.objects.s3 import has_lock
from tiering.stores.ports import Bucket
from tiering.stores.postgres.connection import Postgres

log = logging.getLogger(__name__)

QUOTED_LOCATIONS_MAX = 10

Download = Callable[[IO[bytes]], None]
"""Writes the contents of a copy to an empty file."""


@dataclass(frozen=True, slots=True)
class RestoredLake:
    """Counts of the files that were checked and restored while repairing the S3 bucket with the Parquet files.

    Attributes:
        tables: The number of Iceberg tables in the catalog.
        objects: The number of files that the tables need and that are now intact.
        present: Files that were already intact. Files in deep archive are assumed to be intact.
        from_versions: Files that were restored from older S3 versions in the bucket.
        from_vault: Files that were restored from backups.
        missing: Needed files of which no copy was found. This is 0 unless `allow_missing` was set.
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
    target: Bucket,
    *,
    source: str = "main",
    is_approved: bool = False,
    dry_run: bool = False,
    allow_missing: bool = False,
    progress: Progress = no_progress,
    scratch_dir: Path | None = None,
) -> RestoredLake:
    """Restore every missing or damaged S3 object that the Iceberg catalog or Tiering's metadata tables refer to.

    `target` is what remains of the bucket, an empty bucket with the same name, or an empty directory. `is_approved`
    allows overwriting damaged objects, which requires a versioned bucket. With `dry_run`, copies are located but not
    written. With `allow_missing`, an object without a copy is no error, and `tiering reconcile` must run afterwards.

    Raises:
        NotFound: An object is neither in the bucket nor in the backups. The others were restored.
        HeldError: An object is damaged, and overwriting was not approved. Nothing was written.
        KeyMissing: The backups' encryption key is not configured.
    """
    with database.transaction("locate", "the lake", read_only=True) as connection:
        recorded_urls = [f"{location_url(bucket)}/" for bucket in lake_buckets(connection) if is_directory(bucket)]
    transfer = catalogue.vault.transfer.for_other_store()
    search = _CopySearch(catalogue, target, recorded_urls, source, transfer, scratch_dir)
    table_pointers = read_table_pointers(database)
    references: dict[str, ObjectReference] = {}
    missing: list[str] = []
    for location in table_pointers.values():
        try:
            # Metadata is read through the search, because the metadata files themselves may be lost.
            for reference in table_references(location, search.read):
                _merge_reference(references, reference)
        except (NotFound, CorruptCopy) as exc:
            missing.append(exc.subject)
    for named_by_ledger in ledger_references(database):
        _merge_reference(references, named_by_ledger)

    copies = [search.find(reference) for reference in references.values()]
    missing += [copy.reference.location for copy in copies if copy.where == "nowhere" and copy.reference.is_needed]
    damaged = [copy for copy in copies if copy.must_overwrite]
    if damaged and not is_approved:
        cause = (
            f"the bucket contains {plural(len(damaged), 'object')} with wrong contents, including "
            f"{damaged[0].reference.location}"
        )
        hint = (
            "To overwrite them with intact versions, run `tiering restore --store lake --into in-place --overwrite`. "
            "In a recovery, add --approve NAME instead."
        )
        raise HeldError("restore", "lake", cause, hint)

    if not dry_run:
        for copy in copies:
            if copy.where in ("version", "vault"):
                progress(search.put(copy), copy.reference.location)
    if missing and not allow_missing:
        text = ", ".join(sorted(set(missing))[:QUOTED_LOCATIONS_MAX])
        hint = (
            "The other objects were restored. Run `tiering reconcile`, which recovers the missing rows from older "
            "copies, and lists any that are lost."
        )
        raise NotFound("restore", "lake", f"no copy was found of {plural(len(set(missing)), 'object')}: {text}", hint)
    counts = Counter(copy.where for copy in copies)
    # Superseded copies that no longer exist hold no live data, and are not counted.
    objects = len(copies) - counts["nowhere"]
    return RestoredLake(
        len(table_pointers), objects, counts["present"], counts["version"], counts["vault"], len(set(missing))
    )


def _merge_reference(references: dict[str, ObjectReference], reference: ObjectReference) -> None:
    """Add a reference to `references`, merging its size, hash and `is_needed` with any entry for the same object."""
    existing = references.get(reference.location, reference)
    size = max(existing.size, reference.size)
    is_needed = existing.is_needed or reference.is_needed
    references[reference.location] = ObjectReference(
        reference.location, size, existing.sha256 or reference.sha256, is_needed
    )


@dataclass(frozen=True, slots=True)
class _CopyLocation:
    """Where an intact copy of an object was found. `must_overwrite` is set if the bucket's current one is damaged."""

    reference: ObjectReference
    where: Literal["present", "version", "vault", "nowhere"]
    download: Download | None = None
    must_overwrite: bool = False
    attributes: Callable[[], Mapping[str, str] | None] = lambda: None


@dataclass(frozen=True, slots=True)
class _VaultCopy:
    """A backed-up version of an S3 object, with the data chunks in the backup repository that hold its contents."""

    chunk_table: list[StoredObject]
    version: InventoryVersion

    def download(self, vault: Vault, file: IO[bytes]) -> None:
        with ChunkReader(vault, self.chunk_table) as reader:
            for block in stream_version(reader, self.version):
                file.write(block)


@dataclass
class _CopySearch:
    """Finds an intact copy of a lake object in the bucket, its older versions or the backups, in that order.

    The backups' inventories are read once, on first use. `recorded_urls` are those of the directories in which the
    ledger expects the objects. They differ from the target's if the lake is restored at another path.
    """

    catalogue: Catalogue
    target: Bucket
    recorded_urls: Sequence[str]
    source: str
    transfer: Transfer
    scratch_dir: Path | None

    def find(self, reference: ObjectReference) -> _CopyLocation:
        """Find an intact copy of an S3 object: try the current version, then older versions, then the backups."""
        key = self._key_of(reference.location)
        sha256 = reference.sha256 or self._known_hash(key, reference.size)
        download = partial(self._fetch, key, "")
        must_overwrite = False
        try:
            if self._matches(download, reference.size, sha256):
                return _CopyLocation(reference, "present", download)
            must_overwrite = True
        except NotFound:
            pass
        except CorruptCopy:
            must_overwrite = True
        except InDeepArchive:
            return _CopyLocation(reference, "present", download)  # checking it would need a retrieval, which takes days

        for version in self.transfer.run(lambda: list(self.target.versions_of(key))):
            download = partial(self._fetch, key, version.version_id)
            with suppress(CorruptCopy, NotFound, InDeepArchive):
                if not version.is_delete_marker and self._matches(download, reference.size, sha256):
                    attributes = partial(self._attributes_of, key, version.version_id)
                    return _CopyLocation(reference, "version", download, must_overwrite, attributes)

        for copy in self._vault_copies.get(key, ()):
            download = partial(copy.download, self.catalogue.vault)
            is_candidate = reference.size in (-1, copy.version.size) and sha256 in ("", copy.version.sha256)
            with suppress(CorruptCopy, NotFound):
                if is_candidate and self._matches(download, reference.size, sha256):
                    attributes = partial(self._recorded_attributes, key, copy.version.sha256)
                    return _CopyLocation(reference, "vault", download, must_overwrite, attributes)
        return _CopyLocation(reference, "nowhere")

    def read(self, location: str) -> bytes:
        """Return the contents of an Iceberg metadata file, from the first intact copy in the bucket or the backups."""
        copy = self.find(ObjectReference(location))
        if copy.download is None:
            raise NotFound(
                "read",
                location,
                "this metadata file is neither in the lake bucket nor in the backup repository",
                "To list the missing files, run `tiering fsck`.",
            )
        body = io.BytesIO()
        copy.download(body)
        return body.getvalue()

    def put(self, copy: _CopyLocation) -> int:
        """Upload a copy to the bucket, and return its size in bytes."""
        assert copy.download is not None
        key = self._key_of(copy.reference.location)
        attributes = copy.attributes()
        may_lock = has_lock(attributes) and self.transfer.run(self.target.is_lockable)
        if has_lock(attributes) and not may_lock:
            log.warning("%s is restored without its lock: the bucket has no Object Lock", copy.reference.location)
        put_restored = partial(self.target.put_restored, may_lock=may_lock, over=copy.must_overwrite)
        with self._spool(copy.download) as (file, size, sha256):
            try:
                self.transfer.run(lambda: put_restored(key, file, size, sha256, attributes))
            except AlreadyExists:
                # An object with the same hash is from an earlier attempt whose response was lost.
                if self.transfer.run(partial(self.target.digest, key)) != sha256:
                    raise
        return size

    def _key_of(self, location: str) -> str:
        for url in self.recorded_urls:
            if location.startswith(url):
                return location.removeprefix(url)
        return self.target.key(location)

    def _attributes_of(self, key: str, version_id: str) -> Mapping[str, str] | None:
        try:
            return self.transfer.run(partial(self.target.read_attributes, key, version_id))
        except AccessDenied as exc:
            log.warning("an object may be restored without its Object Lock: %s", exc)
            return None

    def _recorded_attributes(self, key: str, sha256: str) -> Mapping[str, str] | None:
        """Return the headers, storage class and lock that the newest backup has for this S3 key and hash."""
        copies = (copy.version for copy in self._vault_copies[key] if copy.version.sha256 == sha256)
        return next((version.attributes for version in copies if version.attributes is not None), None)

    def _known_hash(self, key: str, size: int) -> str:
        """Return the hash that an S3 object should have, taken from its oldest backed-up version, or "" if none exists.

        Tiering writes each key in this bucket only once, so a later version with other contents is wrong.
        """
        same_size = [copy.version for copy in self._vault_copies.get(key, ()) if size in (-1, copy.version.size)]
        return min(same_size, key=lambda version: version.modified_at).sha256 if same_size else ""

    @cached_property
    def _vault_copies(self) -> dict[str, list[_VaultCopy]]:
        """Maps each S3 key to the distinct copies of the object in all backups, newest first."""
        copies: dict[str, list[_VaultCopy]] = {}
        seen_ids: set[str] = set()
        seen_copies: set[tuple[object, ...]] = set()
        for entry in self.catalogue.entries(StoreName.LAKE, self.source):
            try:
                inventory = read_inventory(self.catalogue.vault, entry.backup, seen_ids)
            except CorruptCopy, NotFound:
                continue  # a corrupt inventory must not hide the others
            seen_ids.add(entry.backup.backup_id)
            for version in inventory.versions:
                copy_key = inventory.copy_key(version)
                if version.bucket == LAKE and version.sha256 and copy_key not in seen_copies:
                    seen_copies.add(copy_key)
                    chunk_table, [selected] = inventory.select([version])
                    copies.setdefault(version.key, []).insert(0, _VaultCopy(chunk_table, selected))
        return copies

    def _fetch(self, key: str, version_id: str, file: IO[bytes]) -> None:
        def attempt() -> None:
            # An attempt that an outage interrupted may have left a partial download.
            file.seek(0)
            file.truncate()
            self.target.fetch(key, file, version_id)

        self.transfer.run(attempt)

    def _matches(self, download: Download, size: int, sha256: str) -> bool:
        """Download a copy of an object, and return whether it has the expected size and hash.

        A size of -1 or an empty hash means that the value is unknown, and is not checked.
        """
        with self._spool(download) as (_, actual_size, actual_sha256):
            return size in (-1, actual_size) and sha256 in ("", actual_sha256)

    @contextmanager
    def _spool(self, download: Download) -> Iterator[tuple[IO[bytes], int, str]]:
        """Download a copy to a temporary file, and yield that with its size and its hash."""
        with tempfile.TemporaryFile(dir=self.scratch_dir) as file:
            download(file)
            size = file.tell()
            file.seek(0)
            yield file, size, hashlib.file_digest(file, "sha256").hexdigest()

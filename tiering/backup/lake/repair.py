"""Repair missing or damaged Parquet and Iceberg files from an older S3 version, another region or a backup.

A copy is used only if it has the hash that Tiering's metadata tables record, so it does not matter who wrote the copy.
"""

from __future__ import annotations

import hashlib
import logging
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import IO

from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.chunks import ChunkReader
from tiering.backup.lake.inventory import LAKE, InventoryVersion, read_inventory
from tiering.backup.vault.encrypted import Vault
from tiering.model.backup import StoreName
from tiering.stores.lake.commit import lock_publisher
from tiering.stores.ledger.object_checks import LiveObject, is_live_object, put_repair
from tiering.stores.ledger.units import append_audit
from tiering.stores.limits import fetch_into
from tiering.stores.objects.client import TIMEOUT_SECONDS
from tiering.stores.objects.s3 import MIRRORED_ATTRIBUTES
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket

log = logging.getLogger(__name__)

VAULT = "the vault"
OLDER_VERSION = "an older version"

_UNUSABLE = (errors.NotFound, errors.CorruptCopy, errors.InDeepArchive, errors.KeyMissing)
_UNREACHABLE = (errors.TransientError, errors.AccessDenied, errors.SettingsError)

Download = Callable[[IO[bytes]], Mapping[str, str] | None]
"""A function that downloads a copy of an S3 object to a file, and returns its headers, storage class and lock."""
Candidates = Iterator[tuple[LiveObject, Download]]


@dataclass
class ObjectRepair:
    """Finds intact copies of damaged Parquet and Iceberg files, and writes them back to the S3 bucket.

    A dry run finds and verifies the copies, but writes nothing.

    Attributes:
        sources: Maps the location of each repaired file to the place where its intact copy was found.
        unreachable: The places that could not be searched, such as another region or the backup repository.
    """

    stores: Stores
    actor: str
    dry_run: bool
    sources: dict[str, str] = field(default_factory=dict)
    unreachable: list[str] = field(default_factory=list)

    def run(self, objects: Sequence[LiveObject]) -> None:
        """Repair as many of these missing or damaged objects as possible."""
        if not objects:
            return
        searches: dict[str, Callable[[Sequence[LiveObject]], Candidates]] = {OLDER_VERSION: self._older_versions}
        for region, mirror in self.stores.open_regions().items():
            searches[region] = partial(self._mirror_copies, mirror)
        searches[VAULT] = self._vault_copies
        for origin, search in searches.items():
            if to_repair := [live for live in objects if live.location not in self.sources]:
                for live, file, attributes in self._intact_copies(origin, search(to_repair)):
                    if self.dry_run or self._put_copy(live, file, attributes, origin):
                        self.sources[live.location] = origin

    def _intact_copies(
        self, origin: str, candidates: Candidates
    ) -> Iterator[tuple[LiveObject, IO[bytes], Mapping[str, str] | None]]:
        try:
            for live, download in candidates:
                if live.location in self.sources:
                    continue
                with tempfile.TemporaryFile(dir=self.stores.scratch_dir) as file, suppress(*_UNUSABLE):
                    attributes = download(file)
                    file.seek(0)
                    if hashlib.file_digest(file, "sha256").hexdigest() == live.sha256:
                        yield live, file, attributes
        except _UNREACHABLE as exc:
            log.warning("cannot search %s for intact lake objects: %s", origin, exc)
            self.unreachable.append(origin)

    def _older_versions(self, to_repair: Sequence[LiveObject]) -> Candidates:
        bucket = self.stores.objects

        def download(key: str, version_id: str, file: IO[bytes]) -> Mapping[str, str]:
            bucket.fetch(key, file, version_id)
            return bucket.read_attributes(key, version_id)

        if not bucket.is_versioned():
            return
        for live in to_repair:
            for version in bucket.versions_of(self.stores.key(live.location)):
                if not version.is_latest and version.size == live.size_bytes:
                    yield live, partial(download, version.key, version.version_id)

    def _mirror_copies(self, mirror: Bucket, to_repair: Sequence[LiveObject]) -> Candidates:
        def download(live: LiveObject, file: IO[bytes]) -> Mapping[str, str]:
            key = self.stores.key(live.location)
            fetch_into(mirror, key, file, live.size_bytes)
            return mirror.read_attributes(key) | MIRRORED_ATTRIBUTES

        return ((live, partial(download, live)) for live in to_repair)

    def _vault_copies(self, to_repair: Sequence[LiveObject]) -> Candidates:
        """Yield the backed-up copies that could replace these damaged S3 objects, newest backup first.

        The search for an object ends at a backup that predates the object and does not list it.
        """
        vault_parts = self.stores.open_backups(TIMEOUT_SECONDS)
        if vault_parts is None:
            return
        catalogue = Catalogue(Vault(*vault_parts))
        entries = catalogue.newest_first(StoreName.LAKE)
        by_key = {self.stores.key(live.location): live for live in to_repair}
        while by_key:
            try:
                backup = next(entries).backup
            except StopIteration, errors.NotFound:  # no more backups, or no backup bucket
                return
            try:
                chunks, versions = read_inventory(catalogue.vault, backup)
            except (*_UNUSABLE, KeyError):
                continue  # a corrupt inventory must not hide the others
            with ChunkReader(catalogue.vault, chunks) as reader:
                for version in versions:
                    live = by_key.get(version.key)
                    if live and version.bucket == LAKE and version.sha256 == live.sha256:
                        yield live, partial(_download_from_vault, reader, version)
            listed_keys = {version.key for version in versions}
            for key, live in list(by_key.items()):
                is_older = live.recorded_at is not None and backup.ended_at < live.recorded_at
                if live.location in self.sources or (is_older and key not in listed_keys):
                    del by_key[key]

    def _put_copy(self, live: LiveObject, file: IO[bytes], attributes: Mapping[str, str] | None, origin: str) -> bool:
        """Upload an intact copy over a damaged S3 object, and return whether it was uploaded.

        Nothing is uploaded if the object is no longer in use, because an erasure may just have deleted it on purpose.
        """
        stores = self.stores
        with stores.warm.transaction("repair", live.location) as connection:
            # Erasures and lake commits take this lock too, so neither can supersede the object after the check.
            lock_publisher(connection, live.dataset)
            if not is_live_object(connection, live.location):
                return False
            stores.objects.put_intact(stores.key(live.location), file, live.size_bytes, live.sha256, attributes)
            put_repair(connection, live.location)
            details = {"location": live.location, "from": origin}
            append_audit(
                connection, self.actor, "repair-object", live.dataset, live.unit.begin if live.unit else None, details
            )
        log.info("repaired location=%s from=%s", live.location, origin)
        return True


def _download_from_vault(reader: ChunkReader, version: InventoryVersion, file: IO[bytes]) -> Mapping[str, str] | None:
    file.writelines(reader.read(version.pieces))
    return version.attributes

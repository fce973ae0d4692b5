"""Back up the S3 buckets that hold the Parquet files and the application's files.

A backup lists every object version, and records the current metadata file of each Iceberg table. The metadata locations
are read before the buckets are listed, so the backup includes everything that they refer to.

Backups are incremental. A version whose key, ETag and size appear in the newest usable backup is not read again. The
other versions are stored in deduplicated chunks.

An object in deep archive that was never copied is listed but not copied, so restoring it needs the original bucket. As
in every backup, an erased person's rows remain in older backups until those expire.
"""

from __future__ import annotations

import hashlib
import logging
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import IO, cast

from tiering.backup.catalogue import Catalogue, Progress, new_backup_id, no_progress
from tiering.backup.chunk_checks import SUSPECT_CHUNKS
from tiering.backup.chunks import ChunkWriter, chunk_prefix, corrupt_chunks
from tiering.backup.lake.inventory import LAKE, Inventory, InventoryVersion, put_inventory, read_inventory
from tiering.backup.lake.repack import repack_chunks
from tiering.backup.lake.source_reading import measure_objects, read_buckets
from tiering.backup.listing import CHANGES, LIST
from tiering.backup.plan.source_inventory import describe_names, lacks_any
from tiering.backup.source_inventory import save_source_inventory
from tiering.backup.vault.transfer import Transfer
from tiering.errors import AccessDenied, CorruptCopy, InDeepArchive, NotFound
from tiering.model.backup import OMITTED, Backup, BackupKind, BackupState, ChunkTotals, StoredObject, StoreName
from tiering.model.text import plural
from tiering.stores.ports import Bucket, ObjectStore
from tiering.stores.postgres.connection import Postgres

log = logging.getLogger(__name__)

BLOCK_BYTES = 1 << 20
PARALLEL_REQUESTS = 4
SPOOL_BYTES = 16 << 20
_CHUNKS_LOST = (
    "the backup repository has lost %s of lake backup %s, whose objects are copied again. "
    "Run `tiering backups verify` on "
    "that backup."
)


def take_inventory(
    catalogue: Catalogue,
    buckets: Mapping[str, ObjectStore],
    pointers: Callable[[], Mapping[str, str]],
    now: datetime,
    *,
    source: str = "main",
    names: Mapping[str, str] | None = None,
    ledger: Postgres | None = None,
    progress: Progress = no_progress,
) -> Backup:
    """Back up the buckets: list every object version, and copy the versions that are not yet backed up.

    `buckets` has the keys "lake" and "files". The bucket `names` are recorded so that a restore can create the buckets.
    The backup includes every object that the catalog references at `now`. Its test restore also expects the objects
    that `ledger` references.

    Raises:
        LeaseHeld: another backup of this source is running.
        StoreUnavailable: a bucket or the catalog is unreachable.
    """
    backup_id = new_backup_id(BackupKind.FULL, now)
    prefix = f"backups/{StoreName.LAKE}/{source}/{backup_id}/"
    vault = catalogue.vault
    with catalogue.lease(StoreName.LAKE, source, backup_id, now):
        base_id, key_ids, earlier = _read_base(catalogue, source)
        corrupt_names = corrupt_chunks(catalogue, StoreName.LAKE, source)
        writer = ChunkWriter(vault, chunk_prefix(StoreName.LAKE, source), corrupt_names)
        if lost_names := writer.find_lost(earlier.table):
            log.warning(_CHUNKS_LOST, plural(len(lost_names), "chunk"), base_id)
            writer.corrupt_names |= lost_names
        copies = _intact_copies(earlier.table, earlier.versions, writer.corrupt_names)

        transfer = vault.transfer.for_other_store()
        read_source = partial(transfer.run, partial(read_buckets, buckets, ledger, (names or {}).get(LAKE, LAKE)))
        before = read_source()
        table_pointers = dict(pointers())
        listing = [version for role in sorted(buckets) for version in _list_versions(role, buckets[role], transfer)]
        new_versions = [version for version in listing if not version.is_deletion and version.identity not in copies]
        stream = _VersionStream(buckets, new_versions, progress, transfer)
        writer.put(stream.blocks())
        listing = [version for version in listing if version.identity not in stream.gone]
        new_versions = [version for version in new_versions if version.identity not in stream.gone]
        copies |= transfer.run(partial(_match_archived_versions, buckets, new_versions, stream.done, copies))
        listing = _with_attributes(buckets, listing, earlier.versions, transfer)

        inventory = _assemble_inventory(listing, copies, stream.done, writer)
        inventory, unreadable_names = repack_chunks(vault, writer, inventory, progress)
        versions = inventory.versions
        after = read_source() if lacks_any(before, measure_objects(versions)) else before
        parts = put_inventory(vault, prefix + LIST, inventory)
        change_parts: tuple[StoredObject, ...] = ()
        if base_id and (changes := inventory.changes_since(earlier)).versions:
            change_parts = put_inventory(vault, prefix + CHANGES, changes)

        problems = [version for version in versions if version.problem]
        facts: dict[str, object] = {
            "moment": now.isoformat(),
            "pointers": table_pointers,
            "buckets": dict(names or {}),
            "versions": len(versions),
            "bytes": sum(version.size for version in versions),
            "copied": len(stream.done),
            "new_bytes": writer.new_bytes,
            "uncopied": [f"{version.bucket}/{version.key}: {version.problem}" for version in problems[:20]],
            "uncopied_count": len(problems),
            "list_objects": len(parts),
            "base_id": base_id,
            "key_ids": sorted({vault.key_ids[0], *key_ids}),
        }
        if unreadable_names:
            facts[SUSPECT_CHUNKS] = unreadable_names
        if uncopied_names := [f"{version.bucket}/{version.key}" for version in problems if version.is_current]:
            objects = plural(len(uncopied_names), "archived or unreadable object")
            facts["left_out"] = describe_names(objects, uncopied_names)
            facts[OMITTED] = uncopied_names
        new_backup = Backup(
            backup_id=backup_id,
            store=StoreName.LAKE,
            source=source,
            kind=BackupKind.FULL,
            parent_id=None,
            incarnation="lake",
            began_at=now,
            ended_at=max(now, datetime.now(UTC)),
            begins="",
            ends="",
            objects=parts + change_parts,
            facts=facts,
            chunks=ChunkTotals.of(inventory.table),
        )
        new_backup = save_source_inventory(vault, new_backup, before, after)
        catalogue.publish(new_backup)
    return new_backup


def _read_base(catalogue: Catalogue, source: str) -> tuple[str | None, set[str], Inventory]:
    """Return the ID, encryption key IDs and inventory of the earlier backup that the next backup builds on."""
    vault = catalogue.vault
    for entry in catalogue.newest_first(StoreName.LAKE, source):
        if entry.state is BackupState.FAILED:
            continue
        # Chunks outlive the rotation of their key. If that key is lost, the objects are copied again.
        key_ids = set(cast(list[str], entry.backup.facts.get("key_ids", vault.key_ids)))
        if not key_ids <= set(vault.key_ids):
            break
        try:
            return entry.backup.backup_id, key_ids, read_inventory(vault, entry.backup)
        except (CorruptCopy, NotFound) as exc:
            log.warning("skipping lake backup %s: %s", entry.backup.backup_id, exc)
    return None, set(), Inventory([], [])


@dataclass(frozen=True, slots=True)
class _CopiedVersion:
    """An S3 object version that an earlier backup has already copied, with the chunks that store its contents."""

    version: InventoryVersion
    chunks: tuple[StoredObject, ...]


def _intact_copies(
    table: list[StoredObject], versions: list[InventoryVersion], corrupt_names: set[str]
) -> dict[tuple[object, ...], _CopiedVersion]:
    """Return the S3 object versions that an earlier backup holds intact, so that they need not be copied again."""
    copies = {}
    for version in versions:
        chunks = tuple(table[piece.chunk] for piece in version.pieces)
        if version.sha256 and not any(chunk.name in corrupt_names for chunk in chunks):
            copies[version.identity] = _CopiedVersion(version, chunks)
    return copies


def _with_attributes(
    buckets: Mapping[str, ObjectStore],
    listing: list[InventoryVersion],
    earlier: list[InventoryVersion],
    transfer: Transfer,
) -> list[InventoryVersion]:
    """Return the listing with the headers, storage class and lock of each current version filled in.

    Reading these attributes costs a request per version, so values from the previous inventory are reused.
    """
    recorded = {(version.identity, version.version_id, version.modified_at): version.attributes for version in earlier}
    versions = [
        replace(version, attributes=recorded.get((version.identity, version.version_id, version.modified_at)))
        for version in listing
    ]
    denials: list[AccessDenied] = []

    def add_attributes(version: InventoryVersion) -> InventoryVersion:
        bucket = buckets[version.bucket]
        try:
            if isinstance(bucket, Bucket) and not denials:
                attributes = transfer.run(partial(bucket.read_attributes, version.key, version.version_id))
                return replace(version, attributes=attributes)
        except AccessDenied as exc:
            denials.append(exc)
        except NotFound:  # deleted since it was copied
            pass
        return version

    unknown = [index for index, version in enumerate(versions) if version.is_current and version.attributes is None]
    with ThreadPoolExecutor(PARALLEL_REQUESTS, "lake") as pool:
        completed_versions = pool.map(add_attributes, [versions[index] for index in unknown])
        for index, version in zip(unknown, completed_versions, strict=True):
            versions[index] = version
    if denials:
        log.warning("the backup does not record object locks: %s", denials[0])
    return versions


def _match_archived_versions(
    buckets: Mapping[str, ObjectStore],
    new_versions: list[InventoryVersion],
    outcomes: Mapping[tuple[object, ...], tuple[int, str, str]],
    copies: Mapping[tuple[object, ...], _CopiedVersion],
) -> dict[tuple[object, ...], _CopiedVersion]:
    """Find the earlier backup copies of S3 objects that are unreadable because they moved to an archive storage class.

    The move changes an object's ETag if the bucket uses KMS encryption or the object was a multipart upload.
    """
    by_version = {(copy.version.bucket, copy.version.key, copy.version.version_id): copy for copy in copies.values()}
    matches = {}
    for version in new_versions:
        _, _, problem = outcomes[version.identity]
        if problem:
            with suppress(NotFound):
                source_version = buckets[version.bucket].source_version(version.key, version.version_id)
                copy = by_version.get((version.bucket, version.key, source_version))
                if copy and source_version and copy.version.size == version.size:
                    matches[version.identity] = copy
    return matches


def _list_versions(role: str, bucket: ObjectStore, transfer: Transfer) -> Iterator[InventoryVersion]:
    for version in transfer.run(lambda: list(bucket.versions())):
        at = version.modified_at.isoformat()
        yield InventoryVersion(
            role, version.key, version.version_id, version.etag, version.size, at, version.is_latest,
            version.is_delete_marker,
        )  # fmt: skip


class _VersionStream:
    """Downloads S3 object versions in parallel, and concatenates them into one byte stream for a backup.

    Attributes:
        done: For each object version, its offset in the stream, its hash, and the reason if it could not be read.
        gone: The versions that were permanently deleted after they were listed, and are left out of the backup.
    """

    def __init__(
        self,
        buckets: Mapping[str, ObjectStore],
        new_versions: list[InventoryVersion],
        progress: Progress,
        transfer: Transfer,
    ) -> None:
        self._transfer = transfer
        self._buckets = buckets
        self._progress = progress
        self._alike: dict[tuple[object, ...], list[InventoryVersion]] = {}
        for version in new_versions:
            self._alike.setdefault(version.identity, []).append(version)
        self.done: dict[tuple[object, ...], tuple[int, str, str]] = {}
        self.gone: set[tuple[object, ...]] = set()
        self._at = 0

    def blocks(self) -> Iterator[bytes]:
        """Download the versions, and yield their concatenated contents in blocks."""
        with ThreadPoolExecutor(PARALLEL_REQUESTS, "lake") as pool:
            # Versions with one identity have the same contents, so one is read, and the others are fallbacks.
            queue = deque(duplicates.pop() for duplicates in self._alike.values())
            downloads = deque[tuple[InventoryVersion, Future[IO[bytes]]]]()
            while queue or downloads:
                while queue and len(downloads) < PARALLEL_REQUESTS:
                    upcoming = queue.popleft()
                    downloads.append((upcoming, pool.submit(self._transfer.run, partial(self._fetch, upcoming))))
                version, future = downloads.popleft()
                try:
                    file = future.result()
                except NotFound as exc:
                    # The sweep or an erasure may have deleted the version since the listing, which is no defect. A
                    # version that is still listed but cannot be read is recorded as a problem.
                    if duplicates := self._alike[version.identity]:
                        queue.append(duplicates.pop())
                    elif self._transfer.run(partial(self._is_listed, version)):
                        self.done[version.identity] = (self._at, "", exc.cause)
                    else:
                        self.gone.add(version.identity)
                    continue
                except (InDeepArchive, CorruptCopy) as exc:
                    self.done[version.identity] = (self._at, "", exc.cause)
                    continue
                yield from self._stream(version, file)

    def _is_listed(self, version: InventoryVersion) -> bool:
        versions = self._buckets[version.bucket].versions(version.key)
        return any((other.key, other.version_id) == (version.key, version.version_id) for other in versions)

    def _stream(self, version: InventoryVersion, file: IO[bytes]) -> Iterator[bytes]:
        offset = self._at
        digest = hashlib.sha256()
        with file:
            while block := file.read(BLOCK_BYTES):
                digest.update(block)
                self._at += len(block)
                self._progress(len(block), version.key)
                yield block
        self.done[version.identity] = (offset, digest.hexdigest(), "")

    def _fetch(self, version: InventoryVersion) -> IO[bytes]:
        file = cast(IO[bytes], tempfile.SpooledTemporaryFile(max_size=SPOOL_BYTES))  # noqa: SIM115 (closed when streamed)
        with ExitStack() as cleanup:
            cleanup.push(file)
            self._buckets[version.bucket].fetch(version.key, file, version.version_id)
            if file.tell() != version.size:
                raise CorruptCopy(
                    "copy",
                    version.key,
                    f"the downloaded object has {file.tell()} bytes, but is listed with {version.size} bytes in the "
                    "bucket",
                    "Repeat the backup.",
                )
            cleanup.pop_all()
        file.seek(0)
        return file


def _assemble_inventory(
    listing: list[InventoryVersion],
    copies: Mapping[tuple[object, ...], _CopiedVersion],
    outcomes: Mapping[tuple[object, ...], tuple[int, str, str]],
    writer: ChunkWriter,
) -> Inventory:
    """Build an inventory that maps every listed version to its byte ranges in new or reused chunks."""
    table = list(writer.table)
    numbers = {stored.name: at for at, stored in enumerate(writer.table)}
    copied = [(identity, offset) for identity, (offset, sha256, _) in outcomes.items() if sha256]
    copied.sort(key=lambda pair: pair[1])
    sizes = {version.identity: version.size for version in listing}
    locations = writer.locate([(offset, sizes[identity]) for identity, offset in copied])
    pieces = {identity: located for (identity, _), located in zip(copied, locations, strict=True)}

    versions = []
    for version in listing:
        if version.is_deletion:
            versions.append(version)
        elif copy := copies.get(version.identity):
            for chunk in copy.chunks:
                if chunk.name not in numbers:
                    numbers[chunk.name] = len(table)
                    table.append(chunk)
            pairs = zip(copy.version.pieces, copy.chunks, strict=True)
            new_pieces = tuple(replace(piece, chunk=numbers[chunk.name]) for piece, chunk in pairs)
            versions.append(replace(version, sha256=copy.version.sha256, pieces=new_pieces))
        else:
            _, sha256, problem = outcomes[version.identity]
            versions.append(replace(version, sha256=sha256, problem=problem, pieces=pieces.get(version.identity, ())))
    return Inventory(table, versions)

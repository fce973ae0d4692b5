"""Back up the lake and files buckets: an inventory of every object version, with the catalog's pointers.

Backups are incremental. A version whose key, ETag and size are in the newest usable inventory is not read again, and
the others are stored in shared chunks. The pointers are read before the buckets are listed, so the inventory includes
everything that they reference.

An object in deep archive that was never copied is listed but not copied, so restoring it needs the original bucket. As
in every backup, an erased person's rows remain in older inventories until those expire.
"""

from __future__ import annotations

import hashlib
import logging
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import astuple, dataclass, replace
from datetime import UTC, datetime
from typing import IO, Any, cast

from tiering.backup.catalogue import Catalogue, Progress, new_backup_id, no_progress
from tiering.backup.chunks import ChunkRange, ChunkWriter, corrupt_chunks, place_of, put_list, read_list, unique
from tiering.backup.vault.encrypted import Vault
from tiering.errors import AccessDenied, CorruptCopy, InDeepArchive, NotFound
from tiering.model.backup import Backup, BackupKind, BackupState, StoredObject, StoreName
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import ObjectStore

log = logging.getLogger(__name__)

LAKE = "lake"
LIST = "list."
BLOCK = 1 << 20
AT_ONCE = 4
IN_MEMORY = 16 << 20


@dataclass(frozen=True, slots=True)
class InventoryVersion:
    """One object version in an inventory.

    Attributes:
        bucket: the bucket's role, "lake" or "files", rather than its name.
        version_id, etag, size: as reported by the object store.
        modified_at: when the version became visible, by the store's clock, in ISO format.
        is_deletion: the version is a delete marker.
        problem: why the version could not be copied; empty if it was.
        attributes: its headers, storage class and object lock (`S3Objects.read_attributes`); None if not recorded.
    """

    bucket: str
    key: str
    version_id: str
    etag: str
    size: int
    modified_at: str
    is_latest: bool
    is_deletion: bool
    sha256: str = ""
    problem: str = ""
    attributes: Mapping[str, str] | None = None
    pieces: tuple[ChunkRange, ...] = ()

    @property
    def is_current(self) -> bool:
        """Whether a read of the key returned this version when the inventory was taken."""
        return self.is_latest and not self.is_deletion

    @property
    def identity(self) -> tuple[object, ...]:
        """The key by which a later inventory recognises this version."""
        return self.bucket, self.key, self.etag or self.modified_at, self.size


def backup(
    catalogue: Catalogue,
    buckets: Mapping[str, ObjectStore],
    pointers: Callable[[], Mapping[str, str]],
    now: datetime,
    *,
    source: str = "main",
    names: Mapping[str, str] | None = None,
    progress: Progress = no_progress,
) -> Backup:
    """Take an inventory, and copy the object versions that the vault does not have.

    `buckets` has the keys "lake" and "files". Their `names` are recorded so that a restore can create them. The backup
    includes every object that the catalog references at `now`.

    Raises:
        LeaseHeld: another backup of this source is running.
        StoreUnavailable: a bucket or the catalog is unreachable.
    """
    backup_id = new_backup_id(BackupKind.FULL, now)
    prefix = f"backups/{StoreName.LAKE}/{source}/{backup_id}/"
    with catalogue.lease(StoreName.LAKE, source, backup_id, now):
        entries = catalogue.readable(StoreName.LAKE, source)
        avoid = corrupt_chunks(catalogue, entries)
        usable = [entry.backup for entry in entries if entry.state is not BackupState.FAILED]
        # Chunks outlive the rotation of their key. If that key is lost, the objects are copied again.
        key_ids = set(cast(list[str], usable[-1].facts.get("key_ids", catalogue.vault.key_ids)) if usable else ())
        if not key_ids <= set(catalogue.vault.key_ids):
            usable, key_ids = [], set()
        earlier_table, earlier = inventory(catalogue.vault, usable[-1]) if usable else ([], [])
        known = _known(earlier_table, earlier, avoid)
        pointed = dict(pointers())
        listed = [version for role in sorted(buckets) for version in _list(role, buckets[role])]
        fresh = [version for version in listed if not version.is_deletion and version.identity not in known]
        writer = ChunkWriter(catalogue.vault, place_of(StoreName.LAKE, source), avoid)
        reading = _VersionStream(buckets, fresh, progress)
        writer.put(reading.blocks())
        listed = [version for version in listed if version.identity not in reading.gone]
        fresh = [version for version in fresh if version.identity not in reading.gone]
        known |= _renamed(buckets, fresh, reading.done, known)
        table, versions = _assemble(_with_attributes(buckets, listed, earlier), known, reading.done, writer)
        parts = put_list(catalogue.vault, f"{prefix}{LIST}", table, (astuple(version) for version in versions))
        problems = [version for version in versions if version.problem]
        facts: dict[str, object] = {
            "moment": now.isoformat(),
            "pointers": pointed,
            "buckets": dict(names or {}),
            "versions": len(versions),
            "bytes": sum(version.size for version in versions),
            "copied": len(reading.done),
            "new_bytes": writer.new_bytes,
            "uncopied": [f"{version.bucket}/{version.key}: {version.problem}" for version in problems[:20]],
            "uncopied_count": len(problems),
            "list_objects": len(parts),
            "key_ids": sorted({catalogue.vault.key_ids[0], *key_ids}),
        }
        taken = Backup(
            backup_id, StoreName.LAKE, source, BackupKind.FULL, None, "lake", now, max(now, datetime.now(UTC)), "", "",
            parts + unique(table), facts,
        )  # fmt: skip
        catalogue.publish(taken)
    return taken


def inventory(vault: Vault, backup: Backup) -> tuple[list[StoredObject], list[InventoryVersion]]:
    """Read an inventory's chunk table and object versions; raise CorruptCopy if they are damaged."""
    table, lines = read_list(vault, backup)
    try:
        return table, [_version(*line) for line in lines]
    except (TypeError, IndexError) as exc:
        raise CorruptCopy("read", backup.backup_id, f"its list cannot be parsed: {exc}") from exc


def _version(*line: Any) -> InventoryVersion:
    *fields, pieces = line
    return replace(InventoryVersion(*fields), pieces=tuple(ChunkRange(*piece) for piece in pieces))


@dataclass(frozen=True, slots=True)
class _CopiedVersion:
    """A version that an earlier inventory has copied, with its chunks."""

    version: InventoryVersion
    chunks: tuple[StoredObject, ...]


def _known(
    table: list[StoredObject], versions: list[InventoryVersion], avoid: set[str]
) -> dict[tuple[object, ...], _CopiedVersion]:
    """Return the versions of which an earlier inventory has an intact copy."""
    kept = {}
    for version in versions:
        chunks = tuple(table[piece.chunk] for piece in version.pieces)
        if version.sha256 and not any(chunk.name in avoid for chunk in chunks):
            kept[version.identity] = _CopiedVersion(version, chunks)
    return kept


def _with_attributes(
    buckets: Mapping[str, ObjectStore], listed: list[InventoryVersion], earlier: list[InventoryVersion]
) -> list[InventoryVersion]:
    """Add the attributes of the current versions. Each takes a request, so those of the last inventory are reused."""
    known = {(one.identity, one.version_id, one.modified_at): one.attributes for one in earlier}
    versions = [replace(one, attributes=known.get((one.identity, one.version_id, one.modified_at))) for one in listed]
    denied: list[AccessDenied] = []

    def read(version: InventoryVersion) -> InventoryVersion:
        bucket = buckets[version.bucket]
        try:
            if isinstance(bucket, S3Objects) and not denied:
                return replace(version, attributes=bucket.read_attributes(version.key, version.version_id))
        except AccessDenied as exc:
            denied.append(exc)
        except NotFound:  # deleted since it was copied
            pass
        return version

    unknown = [at for at, one in enumerate(versions) if one.is_current and one.attributes is None]
    with ThreadPoolExecutor(AT_ONCE, "lake") as pool:
        for at, version in zip(unknown, pool.map(read, [versions[at] for at in unknown]), strict=True):
            versions[at] = version
    if denied:
        log.warning("the backup does not record object locks: %s", denied[0])
    return versions


def _renamed(
    buckets: Mapping[str, ObjectStore],
    fresh: list[InventoryVersion],
    done: Mapping[tuple[object, ...], tuple[int, str, str]],
    known: Mapping[tuple[object, ...], _CopiedVersion],
) -> dict[tuple[object, ...], _CopiedVersion]:
    """Match unreadable objects that were moved to an archive class with their earlier copies in the vault.

    The move changes an object's ETag if the bucket uses KMS encryption or the object was a multipart upload.
    """
    by_version = {(kept.version.bucket, kept.version.key, kept.version.version_id): kept for kept in known.values()}
    found = {}
    for version in fresh:
        if done[version.identity][2]:
            with suppress(NotFound):
                source_version = buckets[version.bucket].source_version(version.key, version.version_id)
                kept = by_version.get((version.bucket, version.key, source_version))
                if kept and source_version and kept.version.size == version.size:
                    found[version.identity] = kept
    return found


def _list(role: str, bucket: ObjectStore) -> Iterator[InventoryVersion]:
    for version in bucket.versions():
        at = version.modified_at.isoformat()
        yield InventoryVersion(
            role, version.key, version.version_id, version.etag, version.size, at, version.is_latest,
            version.is_delete_marker,
        )  # fmt: skip


class _VersionStream:
    """Reads object versions as one stream, with read-ahead.

    Attributes:
        done: for each identity, its offset in the stream, its hash, and the reason if it could not be read.
        gone: versions that were permanently deleted after the listing, and are excluded from the backup.
    """

    def __init__(self, buckets: Mapping[str, ObjectStore], fresh: list[InventoryVersion], progress: Progress) -> None:
        self._buckets, self._progress = buckets, progress
        self._alike: dict[tuple[object, ...], list[InventoryVersion]] = {}
        for version in fresh:
            self._alike.setdefault(version.identity, []).append(version)
        self.done: dict[tuple[object, ...], tuple[int, str, str]] = {}
        self.gone: set[tuple[object, ...]] = set()
        self._at = 0

    def blocks(self) -> Iterator[bytes]:
        """Yield the stream."""
        with ThreadPoolExecutor(AT_ONCE, "lake") as pool:
            left = deque(alike.pop() for alike in self._alike.values())
            waiting = deque[tuple[InventoryVersion, Future[IO[bytes]]]]()
            while left or waiting:
                while left and len(waiting) < AT_ONCE:
                    upcoming = left.popleft()
                    waiting.append((upcoming, pool.submit(self._fetch, upcoming)))
                version, future = waiting.popleft()
                try:
                    file = future.result()
                except NotFound as exc:
                    if alike := self._alike[version.identity]:
                        left.append(alike.pop())
                    elif self._is_listed(version):
                        self.done[version.identity] = (self._at, "", exc.cause)
                    else:
                        self.gone.add(version.identity)
                    continue
                except (InDeepArchive, CorruptCopy) as exc:
                    self.done[version.identity] = (self._at, "", exc.cause)
                    continue
                yield from self._stream(version, file)

    def _is_listed(self, version: InventoryVersion) -> bool:
        found = self._buckets[version.bucket].versions(version.key)
        return any((one.key, one.version_id) == (version.key, version.version_id) for one in found)

    def _stream(self, version: InventoryVersion, file: IO[bytes]) -> Iterator[bytes]:
        began, digest = self._at, hashlib.sha256()
        with file:
            while block := file.read(BLOCK):
                digest.update(block)
                self._at += len(block)
                self._progress(len(block), version.key)
                yield block
        self.done[version.identity] = (began, digest.hexdigest(), "")

    def _fetch(self, version: InventoryVersion) -> IO[bytes]:
        file = cast(IO[bytes], tempfile.SpooledTemporaryFile(max_size=IN_MEMORY))  # noqa: SIM115 (closed when streamed)
        with ExitStack() as unless_whole:
            unless_whole.push(file)
            self._buckets[version.bucket].fetch(version.key, file, version.version_id)
            if file.tell() != version.size:
                raise CorruptCopy("copy", version.key, f"it has {file.tell()} bytes, but is listed with {version.size}")
            unless_whole.pop_all()
        file.seek(0)
        return file


def _assemble(
    listed: list[InventoryVersion],
    known: Mapping[tuple[object, ...], _CopiedVersion],
    done: Mapping[tuple[object, ...], tuple[int, str, str]],
    writer: ChunkWriter,
) -> tuple[list[StoredObject], list[InventoryVersion]]:
    """Build one table from the new and the reused chunks, and locate every version in it."""
    table, numbers = list(writer.table), {stored.name: at for at, stored in enumerate(writer.table)}
    copied = [(identity, outcome) for identity, outcome in done.items() if outcome[1]]
    copied.sort(key=lambda pair: pair[1][0])
    sizes = {version.identity: version.size for version in listed}
    where = writer.locate([(outcome[0], sizes[identity]) for identity, outcome in copied])
    pieces = {identity: located for (identity, _), located in zip(copied, where, strict=True)}
    versions = []
    for version in listed:
        if version.is_deletion:
            versions.append(version)
        elif kept := known.get(version.identity):
            for chunk in kept.chunks:
                if chunk.name not in numbers:
                    numbers[chunk.name] = len(table)
                    table.append(chunk)
            pairs = zip(kept.version.pieces, kept.chunks, strict=True)
            moved = tuple(replace(piece, chunk=numbers[chunk.name]) for piece, chunk in pairs)
            versions.append(replace(version, sha256=kept.version.sha256, pieces=moved))
        else:
            _, sha256, problem = done[version.identity]
            versions.append(replace(version, sha256=sha256, problem=problem, pieces=pieces.get(version.identity, ())))
    return table, versions

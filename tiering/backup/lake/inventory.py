"""The inventory of an S3 bucket backup: a list of every object version, and of the chunks that store its data."""

from __future__ import annotations

import hashlib
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import astuple, dataclass, replace
from typing import Any, NamedTuple

from tiering.backup.chunks import ChunkRange, ChunkReader
from tiering.backup.hints import DAMAGED_BACKUP_HINT
from tiering.backup.listing import put_listing, read_listing
from tiering.backup.vault.encrypted import Vault
from tiering.errors import CorruptCopy
from tiering.model.backup import Backup, StoredObject

LAKE = "lake"


@dataclass(frozen=True, slots=True)
class InventoryVersion:
    """One version of an S3 object, as listed in a backup of the buckets.

    Attributes:
        bucket: Which bucket holds the object, "lake" or "files". This is not the bucket's real name.
        version_id, etag, size: The values that the object store reported.
        modified_at: When the version became visible, by the object store's clock, in ISO format.
        is_deletion: Whether the version is a delete marker.
        problem: Why the version could not be backed up, or "" if it was backed up.
        attributes: The version's headers, storage class and object lock, or None if they were not recorded.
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
        """Whether this was the S3 object's latest version, and not a delete marker, at the time of the backup."""
        return self.is_latest and not self.is_deletion

    @property
    def identity(self) -> tuple[object, ...]:
        """The bucket, key, ETag and size, by which a later backup recognises an object that is already backed up."""
        return self.bucket, self.key, self.etag or self.modified_at, self.size


class Inventory(NamedTuple):
    """The S3 object versions in one backup (`versions`), and the data chunks that store their contents (`table`)."""

    table: list[StoredObject]
    versions: list[InventoryVersion]

    def copy_key(self, version: InventoryVersion) -> tuple[object, ...]:
        """Return a value that is equal in two backups only if they store this object version in the same chunks."""
        pieces = tuple((self.table[piece.chunk].name, piece.begin, piece.length) for piece in version.pieces)
        has_attributes = version.attributes is not None
        return version.identity, version.version_id, version.modified_at, version.sha256, has_attributes, pieces

    def select(self, versions: Iterable[InventoryVersion]) -> Inventory:
        """Return an inventory of only the given versions and their chunks, ordered to avoid rereading chunks."""
        numbers: dict[int, int] = {}
        selected = []
        for version in sorted(versions, key=lambda version: version.pieces[:1]):
            pieces = []
            for piece in version.pieces:
                number = numbers.setdefault(piece.chunk, len(numbers))
                pieces.append(ChunkRange(number, piece.begin, piece.length))
            selected.append(replace(version, pieces=tuple(pieces)))
        return Inventory([self.table[number] for number in numbers], selected)

    def changes_since(self, earlier: Inventory) -> Inventory:
        """Return an inventory of the backed-up versions that are new or stored differently since `earlier`."""
        known_keys = {earlier.copy_key(version) for version in earlier.versions}
        return self.select(
            version for version in self.versions if version.sha256 and self.copy_key(version) not in known_keys
        )


def put_inventory(vault: Vault, prefix: str, inventory: Inventory) -> tuple[StoredObject, ...]:
    """Upload the list of S3 objects that a backup contains, and return the objects in which that list is stored."""
    return put_listing(vault, prefix, inventory.table, map(astuple, inventory.versions))


def read_inventory(vault: Vault, backup: Backup, seen_ids: Container[object] = ()) -> Inventory:
    """Download the list of S3 objects that a backup contains; raise CorruptCopy if the list is damaged.

    If the backup builds on a backup in `seen_ids`, only the changes since that backup are read.
    """
    table, lines = read_listing(vault, backup, seen_ids)
    try:
        return Inventory(table, [_parse_version(line, len(table)) for line in lines])
    except (TypeError, ValueError) as exc:
        raise CorruptCopy(
            "read", backup.backup_id, f"the backup's object list cannot be parsed: {exc}", DAMAGED_BACKUP_HINT
        ) from exc


def _parse_version(line: Any, chunk_count: int) -> InventoryVersion:
    *fields, ranges = line
    pieces = tuple(ChunkRange(*piece) for piece in ranges)
    if not all(0 <= piece.chunk < chunk_count for piece in pieces):
        raise ValueError("an entry refers to a data chunk that the backup does not have")
    return replace(InventoryVersion(*fields), pieces=pieces)


def stream_version(reader: ChunkReader, version: InventoryVersion) -> Iterator[bytes]:
    """Yield the backed-up contents of an S3 object, and then raise CorruptCopy if their size or hash is wrong."""
    digest = hashlib.sha256()
    size = 0
    for block in reader.read(version.pieces):
        digest.update(block)
        size += len(block)
        yield block
    if size != version.size or digest.hexdigest() != version.sha256:
        raise CorruptCopy(
            "read",
            version.key,
            "the object's copy in the backup repository has the wrong size or hash",
            DAMAGED_BACKUP_HINT,
        )

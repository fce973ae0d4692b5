"""List the S3 objects that the Iceberg tables and Tiering's metadata tables refer to.

The caller supplies the function that reads metadata, so lost objects can be read from a backup instead.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pyiceberg.io import FileIO, InputFile, OutputFile
from pyiceberg.manifest import ManifestFile
from pyiceberg.serializers import FromInputFile

from tiering.errors import CorruptCopy, TieringError
from tiering.model.buckets import is_object_url
from tiering.stores.ledger.lake_catalog import list_referenced_files
from tiering.stores.postgres.connection import Postgres

Read = Callable[[str], bytes]
"""Returns the contents of the object at a location, or raises NotFound or CorruptCopy."""


@dataclass(frozen=True, slots=True)
class ObjectReference:
    """An S3 object that an Iceberg table or Tiering's metadata refers to.

    Attributes:
        location: The object's URL, `s3://bucket/key`.
        size: The size in bytes, or -1 if unknown.
        sha256: The hash of the contents, or "" if unknown.
        is_needed: Whether the object holds current data, rather than an old copy that is only kept for undo.
    """

    location: str
    size: int = -1
    sha256: str = ""
    is_needed: bool = True


def ledger_references(database: Postgres) -> list[ObjectReference]:
    """List the S3 objects that Tiering's metadata tables refer to."""
    with database.transaction("read", "ledger", read_only=True) as connection:
        rows = list_referenced_files(connection)
    lake = [row for row in rows if is_object_url(str(row[0]))]
    return [ObjectReference(str(name), int(size), sha256 or "", needed) for name, size, sha256, needed in lake]


def table_references(metadata_location: str, read: Read) -> list[ObjectReference]:
    """List every object that a reader of a table may open, its metadata first.

    Raises:
        NotFound, CorruptCopy: a metadata file is missing or damaged.
    """
    files: Any = _ReadOnlyFileIO(read)
    references = {metadata_location: ObjectReference(metadata_location)}
    try:
        metadata = FromInputFile.table_metadata(files.new_input(metadata_location))
        for entry in metadata.metadata_log:
            references[entry.metadata_file] = ObjectReference(entry.metadata_file, is_needed=False)
        manifests: dict[str, ManifestFile] = {}  # snapshots share most of them: each is read once
        current: set[str] = set()
        for snapshot in metadata.snapshots:
            references[snapshot.manifest_list] = ObjectReference(snapshot.manifest_list)
            by_path = {manifest.manifest_path: manifest for manifest in snapshot.manifests(files)}
            manifests |= by_path
            if snapshot.snapshot_id == metadata.current_snapshot_id:
                current = set(by_path)
        for path, manifest in manifests.items():
            references[path] = ObjectReference(path, manifest.manifest_length)
            for manifest_entry in manifest.fetch_manifest_entry(files, discard_deleted=True):
                file = manifest_entry.data_file
                existing = references.get(file.file_path)
                # Several manifests can list one file, which is needed if any of them is in the current snapshot.
                needed = path in current or (existing is not None and existing.is_needed)
                references[file.file_path] = ObjectReference(file.file_path, file.file_size_in_bytes, is_needed=needed)
    except TieringError:
        raise
    except (ValueError, KeyError, TypeError, EOFError, AssertionError) as exc:
        raise CorruptCopy(
            "read",
            metadata_location,
            f"the table's metadata cannot be parsed: {exc}",
            "This Iceberg metadata file is probably damaged. To check the files on S3, run `tiering fsck --deep`.",
        ) from exc
    return list(references.values())


class _ReadOnlyFileIO(FileIO):
    def __init__(self, read: Read) -> None:
        super().__init__({})
        self._read = read

    def new_input(self, location: str) -> InputFile:
        return _BytesInput(location, self._read(location))

    def new_output(self, location: str) -> OutputFile:
        raise NotImplementedError(f"this FileIO is read-only: {location}")

    def delete(self, location: str | InputFile | OutputFile) -> None:
        raise NotImplementedError(f"this FileIO is read-only: {location}")


class _BytesInput(InputFile):
    def __init__(self, location: str, data: bytes) -> None:
        super().__init__(location)
        self._data = data

    def __len__(self) -> int:
        return len(self._data)

    def exists(self) -> bool:
        return True

    def open(self, seekable: bool = True) -> Any:
        return io.BytesIO(self._data)

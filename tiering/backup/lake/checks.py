"""Test-restore a backup of the S3 buckets, reading mainly what has changed since the last successful test."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import cast

from tiering.backup.catalogue import Catalogue
from tiering.backup.chunk_checks import UNREADABLE, find_last_passed, verify_changes
from tiering.backup.chunks import ChunkReader, corrupt_chunks
from tiering.backup.interface import verify_objects
from tiering.backup.lake.inventory import LAKE, Inventory, InventoryVersion, read_inventory, stream_version
from tiering.backup.lake.source_reading import measure_objects
from tiering.backup.source_inventory import compare_with_source
from tiering.backup.stores.lake import table_references
from tiering.backup.vault.encrypted import Vault
from tiering.errors import CorruptCopy, NotFound, VerificationError
from tiering.model.backup import Backup, BackupState
from tiering.model.buckets import strip_scheme

_TABLE_PREFIXES = ("lake/", "iceberg/")


def prove_inventory(
    catalogue: Catalogue, backup: Backup, details: dict[str, object], *, reads_all: bool, reread_percent: float
) -> None:
    """Test a backup of the S3 buckets: read back its objects, and check that no Iceberg table lacks a file.

    Unless `reads_all` is set, objects and tables that are unchanged since the last test restore are skipped.

    Raises:
        NotFound, VerificationError: A backed-up object is damaged, or a file that a table needs is missing or wrong.
    """
    catalogue = catalogue.for_one_check()
    vault = catalogue.vault
    inventory = read_inventory(vault, backup)
    proven = Inventory([], [])
    pointers = _pointers_of(backup)
    if not reads_all and not _has_known_damage(catalogue, backup, inventory):
        with suppress(*UNREADABLE):
            earlier = find_last_passed(catalogue, backup, [BackupState.PROVEN])
            proven = read_inventory(vault, earlier)
            # A table can lose a file without a commit. An unchanged pointer is therefore skipped only if no table file
            # has disappeared or changed.
            if _table_files(proven) <= _table_files(inventory):
                pointers -= _pointers_of(earlier)
    # The tables come first, so that the chunks with their metadata are still cached when all objects are assembled.
    reference_count = _check_tables(vault, backup, inventory, pointers, details)
    changes = inventory.changes_since(proven)
    with ChunkReader(vault, changes.table) as reader:
        size_bytes = sum(sum(map(len, _read_copy(reader, backup, copy, details))) for copy in changes.versions)

    if reads_all:
        verify_objects(vault, backup, details)
    else:
        verify_changes(catalogue, backup, details, reread_percent)
    details.update(bytes=size_bytes, objects=reference_count)
    details.update(compare_with_source(vault, backup, measure_objects(inventory.versions), "byte"))


def _has_known_damage(catalogue: Catalogue, backup: Backup, inventory: Inventory) -> bool:
    """Return whether a backup of the S3 buckets uses a data chunk that an earlier verification found corrupt.

    A test restore that skipped that chunk would pass, and wrongly clear the failure.
    """
    corrupt_names = corrupt_chunks(catalogue, backup.store, backup.source)
    return any(chunk.name in corrupt_names for chunk in inventory.table)


def _pointers_of(backup: Backup) -> set[str]:
    return set(cast(Mapping[str, str], backup.facts["pointers"]).values())


def _current_lake_versions(inventory: Inventory) -> list[InventoryVersion]:
    return [version for version in inventory.versions if version.bucket == LAKE and version.is_current]


def _table_files(inventory: Inventory) -> set[tuple[str, str]]:
    versions = _current_lake_versions(inventory)
    return {(version.key, version.sha256) for version in versions if version.key.startswith(_TABLE_PREFIXES)}


def _read_copy(
    reader: ChunkReader, backup: Backup, version: InventoryVersion, details: dict[str, object]
) -> Iterator[bytes]:
    try:
        yield from stream_version(reader, version)
    except CorruptCopy, NotFound:
        verify_objects(reader.vault, backup, details)  # records the chunks that the next backup must not reuse
        raise


def _check_tables(
    vault: Vault, backup: Backup, inventory: Inventory, pointers: set[str], details: dict[str, object]
) -> int:
    """Check that the backup contains every file that its Iceberg tables need; return the number of references."""
    bucket = cast(Mapping[str, str], backup.facts["buckets"]).get(LAKE, LAKE)
    by_path = {f"{bucket}/{version.key}": version for version in _current_lake_versions(inventory)}

    def find(location: str) -> InventoryVersion:
        version = by_path.get(strip_scheme(location))
        if version is None or version.problem:
            reason = version.problem if version else "the object was not in the lake bucket"
            hint = "Run `tiering fsck --deep`, repair the files that it reports, and take another backup."
            raise NotFound("prove", location, f"the lake backup contains no copy of this object: {reason}", hint)
        return version

    def read_metadata(location: str) -> bytes:
        return b"".join(_read_copy(reader, backup, find(location), details))

    references = []
    with ChunkReader(vault, inventory.table, reads_ahead=False) as reader:
        for pointer in sorted(pointers):
            references += table_references(pointer, read_metadata)
    for reference in references:
        if reference.is_needed and reference.size not in (-1, find(reference.location).size):
            cause = (
                f"the backup's copy of this file does not have the {reference.size} bytes that the table metadata "
                "states"
            )
            raise VerificationError(
                "prove",
                reference.location,
                cause,
                "To check the original files on S3, run `tiering fsck --deep`. Then take another backup.",
            )
    return len(references)

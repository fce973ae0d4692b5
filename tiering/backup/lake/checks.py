"""Verify and test-restore a lake backup, at a cost that is proportional to its changes.

Chunks are immutable, so what has passed a check as part of an earlier backup is not read again. To find decay, each
verification also reads the next hundredth of the old chunks, in the order of their names. The comparison is with the
last backup that passed the check, not the last that was taken, so a check that was skipped is made up for.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import cast

from tiering.backup.catalogue import Catalogue, CheckRecord, parse_start_time
from tiering.backup.chunks import ChunkReader, corrupt_chunks
from tiering.backup.interface import verify_objects
from tiering.backup.lake.inventory import LAKE, Inventory, InventoryVersion, read_inventory, stream_version
from tiering.backup.lake.source_reading import measure_objects
from tiering.backup.listing import read_chunks
from tiering.backup.source_inventory import compare_with_source
from tiering.backup.stores.lake import table_references
from tiering.backup.vault.encrypted import Vault
from tiering.errors import CorruptCopy, KeyMissing, NotFound, VerificationError
from tiering.model.backup import Backup, BackupState, StoredObject
from tiering.model.buckets import strip_scheme

OLD_SHARE = 0.01
_TABLE_PREFIXES = ("lake/", "iceberg/")
_UNREADABLE = (CorruptCopy, NotFound, KeyMissing)


def verify_changes(catalogue: Catalogue, backup: Backup, details: dict[str, object]) -> None:
    """Like `verify_objects`, for the chunks that the last verified backup lacks, and a share of the others."""
    vault = catalogue.vault
    verified_names: set[str] = set()
    resume_after = ""
    # Without a readable earlier check, every chunk counts as new.
    with suppress(*_UNREADABLE):
        earlier, record = _find_last_passed(catalogue, backup, BackupState.VERIFIED)
        resume_after = catalogue.read_check(record)["details"].get("resume_after", "")
        verified_names = {chunk.name for chunk in read_chunks(vault, earlier)}
    # A chunk that was found corrupt since is read again, so that this backup cannot pass with it.
    verified_names -= corrupt_chunks(catalogue, backup.store, backup.source)
    chunks = read_chunks(vault, backup)
    new_chunks = [chunk for chunk in chunks if chunk.name not in verified_names]
    share = _next_share([chunk for chunk in chunks if chunk.name in verified_names], resume_after)
    details["resume_after"] = share[-1].name if share else ""
    try:
        verify_objects(vault, backup, details, new_chunks + share)
    except CorruptCopy:
        # There may be more damage, and the next backup replaces only the chunks that are recorded as corrupt.
        if share:
            verify_objects(vault, backup, details, chunks)
        raise


def _next_share(chunks: Sequence[StoredObject], resume_after: str) -> list[StoredObject]:
    """Choose `OLD_SHARE` of the bytes, rounded up to whole chunks. The choice wraps around at the last name."""
    bytes_left = OLD_SHARE * sum(chunk.stored_bytes for chunk in chunks)
    share = []
    for chunk in sorted(chunks, key=lambda chunk: (chunk.name <= resume_after, chunk.name)):
        if bytes_left <= 0:
            break
        share.append(chunk)
        bytes_left -= chunk.stored_bytes
    return share


def prove_inventory(catalogue: Catalogue, backup: Backup, details: dict[str, object], *, reads_all: bool) -> None:
    """Assemble the objects from the vault, and check that the tables have all their files.

    Without `reads_all`, the objects and tables that are unchanged since the last test restore are skipped.

    Raises:
        NotFound, VerificationError: a copy is damaged, or an object that a table needs is missing or wrong.
    """
    vault = catalogue.vault
    inventory = read_inventory(vault, backup)
    proven = Inventory([], [])
    pointers = _pointers_of(backup)
    if not reads_all and not _has_known_damage(catalogue, backup, inventory):
        with suppress(*_UNREADABLE):
            earlier, _ = _find_last_passed(catalogue, backup, BackupState.PROVEN)
            proven = read_inventory(vault, earlier)
            # A table can lose a file without a commit. An unchanged pointer is therefore skipped only if no table file
            # has disappeared or changed.
            if _table_files(proven) <= _table_files(inventory):
                pointers -= _pointers_of(earlier)
    changes = inventory.changes_since(proven)
    with ChunkReader(vault, changes.table) as reader:
        details["bytes"] = sum(sum(map(len, _read_copy(reader, backup, copy, details))) for copy in changes.versions)
    details["objects"] = _check_tables(vault, backup, inventory, pointers, details)
    details.update(compare_with_source(vault, backup, measure_objects(inventory.versions), "byte"))


def _has_known_damage(catalogue: Catalogue, backup: Backup, inventory: Inventory) -> bool:
    """Return whether a check has found a chunk corrupt. Passing without reading it would clear that failure."""
    corrupt_names = corrupt_chunks(catalogue, backup.store, backup.source)
    return any(chunk.name in corrupt_names for chunk in inventory.table)


def _find_last_passed(catalogue: Catalogue, backup: Backup, state: BackupState) -> tuple[Backup, CheckRecord]:
    """Return the newest earlier backup that has passed a check, and that check's record; otherwise raise NotFound."""
    for listed in reversed(catalogue.list_backups(backup.store, backup.source)):
        is_earlier = listed.backup_id != backup.backup_id and parse_start_time(listed.backup_id) <= backup.began_at
        records = [record for record in listed.records if record.state is state]
        if listed.exists and is_earlier and records:
            return catalogue.read_entry(listed).backup, records[-1]
    raise NotFound("find", f"{backup.store}/{backup.source}", f"no earlier backup is {state}")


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
    except (CorruptCopy, NotFound):
        verify_objects(reader.vault, backup, details)  # records the chunks that the next backup must not reuse
        raise


def _check_tables(
    vault: Vault, backup: Backup, inventory: Inventory, pointers: set[str], details: dict[str, object]
) -> int:
    """Read the tables' metadata from the vault, look up each file that it names, and return how many there are."""
    bucket = cast(Mapping[str, str], backup.facts["buckets"]).get(LAKE, LAKE)
    by_path = {f"{bucket}/{version.key}": version for version in _current_lake_versions(inventory)}

    def find(location: str) -> InventoryVersion:
        version = by_path.get(strip_scheme(location))
        if version is None or version.problem:
            reason = version.problem if version else "it was not in the lake bucket"
            hint = "Run `tiering fsck --deep`, repair the lake as it says, and take another backup."
            raise NotFound("prove", location, f"the inventory has no copy of it: {reason}", hint)
        return version

    def read_metadata(location: str) -> bytes:
        return b"".join(_read_copy(reader, backup, find(location), details))

    references = []
    with ChunkReader(vault, inventory.table, reads_ahead=False) as reader:
        for pointer in sorted(pointers):
            references += table_references(pointer, read_metadata)
    for reference in references:
        if reference.is_needed and reference.size not in (-1, find(reference.location).size):
            cause = f"its copy does not have the {reference.size} bytes that the table metadata states"
            raise VerificationError("prove", reference.location, cause)
    return len(references)

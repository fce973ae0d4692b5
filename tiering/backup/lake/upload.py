"""Restore backed-up S3 objects to an object store, with their headers, storage classes and object locks."""

from __future__ import annotations

import hashlib
import tempfile
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import IO

from tiering.backup.catalogue import Progress, no_progress
from tiering.backup.chunks import ChunkReader
from tiering.backup.lake.inventory import LAKE, InventoryVersion, read_inventory
from tiering.backup.lake.take import PARALLEL_REQUESTS, SPOOL_BYTES
from tiering.backup.vault.encrypted import Vault
from tiering.backup.vault.transfer import Transfer
from tiering.errors import AlreadyExists
from tiering.model.backup import Backup
from tiering.model.text import plural
from tiering.stores.objects.s3 import has_lock
from tiering.stores.owner.plan import PREFIX as OWNER_PREFIX
from tiering.stores.ports import Bucket


@dataclass(frozen=True, slots=True)
class UploadResult:
    """Counts from restoring backed-up S3 objects to an object store.

    Attributes:
        objects: The number of objects that were selected for the restore, including those that already existed.
        size_bytes: The number of bytes written.
        unlocked: The number of objects that lost their lock, because the destination bucket has no Object Lock.
        uncopied: The number of objects that the backup lists but contains no copy of.
    """

    objects: int
    size_bytes: int
    unlocked: int
    uncopied: int

    def __str__(self) -> str:
        text = f"{plural(self.objects, 'object')}, {plural(self.size_bytes, 'byte')}"
        if self.unlocked:
            text += f" ({self.unlocked:,} without their lock, because the bucket has no Object Lock)"
        return text + (f" ({self.uncopied:,} more are missing from the backup)" if self.uncopied else "")


def upload_inventory(
    vault: Vault,
    backup: Backup,
    buckets: Mapping[str, Bucket],
    is_wanted: Callable[[InventoryVersion], bool] = lambda _: True,
    progress: Progress = no_progress,
    *,
    with_attributes: bool = True,
) -> UploadResult:
    """Restore the current version of each backed-up S3 object. Objects that already exist are left unchanged.

    `buckets` maps "lake" and "files" to the destination buckets, which are created if they are missing. After an
    interruption, another call uploads the rest.

    Raises:
        CorruptCopy: An object in the backup repository is damaged.
    """
    table, versions = read_inventory(vault, backup)
    current = [
        version for version in versions if version.is_current and version.bucket in buckets and is_wanted(version)
    ]
    copied = [version for version in current if not version.problem]
    if not with_attributes:
        copied = [replace(version, attributes=None) for version in copied]

    existing_keys = set[tuple[str, str]]()
    lockable_roles = set[str]()
    for role, bucket in buckets.items():
        needs_locks = any(has_lock(version.attributes) for version in copied if version.bucket == role)
        bucket.ensure_bucket(versioned=role != LAKE, lockable=role == LAKE or needs_locks)
        existing_keys.update((role, stat.key) for stat in bucket.list())
        if needs_locks and bucket.is_lockable():
            lockable_roles.add(role)

    missing = [version for version in copied if (version.bucket, version.key) not in existing_keys]
    # In this order, each chunk is read once.
    missing.sort(key=lambda version: [(piece.chunk, piece.begin) for piece in version.pieces[:1]])
    transfer = vault.transfer.for_other_store()
    transfer.record_answer()
    with ChunkReader(vault, table) as reader, ThreadPoolExecutor(PARALLEL_REQUESTS, "lake") as pool:
        uploads = deque[Future[None]]()
        for version in missing:
            file = _spool_version(reader, version)
            may_lock = version.bucket in lockable_roles
            uploads.append(pool.submit(_put_version, buckets[version.bucket], version, file, may_lock, transfer))
            progress(version.size, version.key)
            if len(uploads) > PARALLEL_REQUESTS:
                uploads.popleft().result()
        for future in uploads:
            future.result()
    unlocked = sum(has_lock(version.attributes) for version in missing if version.bucket not in lockable_roles)
    return UploadResult(len(copied), sum(version.size for version in missing), unlocked, len(current) - len(copied))


def find_lost_buckets(versions: Sequence[InventoryVersion], buckets: Mapping[str, Bucket]) -> list[str]:
    """Return which of the buckets "lake" and "files" have lost all their backed-up data, rather than some of it.

    In the lake bucket, only the tables' data files count, because a running installation writes its own records there
    again.
    """
    lost_roles = []
    for role, bucket in buckets.items():
        keys = {version.key for version in versions if version.is_current and version.bucket == role}
        if role != LAKE and not keys:  # only some installations have a files bucket
            continue
        # Ownership records are not data, so they do not show that a bucket has survived.
        keys = {key for key in keys if not key.startswith(OWNER_PREFIX)}
        keys = {key for key in keys if role == LAKE and key.startswith(f"{LAKE}/")} or keys
        if not bucket.describe_bucket()[0] or not any(stat.key in keys for stat in bucket.list()):
            lost_roles.append(role)
    return lost_roles


def _spool_version(reader: ChunkReader, version: InventoryVersion) -> IO[bytes]:
    file = tempfile.SpooledTemporaryFile(max_size=SPOOL_BYTES)  # noqa: SIM115 (closed by _put_version)
    for data in reader.read(version.pieces):
        file.write(data)
    return file


def _put_version(
    bucket: Bucket, version: InventoryVersion, file: IO[bytes], may_lock: bool, transfer: Transfer
) -> None:
    with file, suppress(AlreadyExists):  # written since the listing, or by an attempt whose response was lost
        file.seek(0)
        sha256 = version.sha256 or hashlib.file_digest(file, "sha256").hexdigest()  # type: ignore[call-overload]
        transfer.run(
            lambda: bucket.put_restored(version.key, file, version.size, sha256, version.attributes, may_lock=may_lock)
        )

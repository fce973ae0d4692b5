"""Check a Parquet file on S3 against its recorded size and hash, and record the result.

The whole file is read, because the hash in its S3 metadata proves nothing about its content.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import IO, cast

from tiering import errors
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding
from tiering.stores.ledger.object_checks import LiveObject, is_live_object, put_block_checksums, put_check
from tiering.stores.objects.blocks import BLOCK_BYTES_MIN, FileSummary
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket, ObjectStat
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

log = logging.getLogger(__name__)


def compare_listing(lake_object: LiveObject, stat: ObjectStat | None) -> FsckFinding | None:
    """Return a finding if an S3 object is missing or does not have its recorded size, and otherwise None."""
    if stat is None:
        return FsckFinding(
            FindingCode.MISSING_OBJECT, lake_object.subject, f"{lake_object.location} is not in the bucket"
        )
    if stat.size != lake_object.size_bytes:
        return FsckFinding(
            FindingCode.WRONG_SIZE,
            lake_object.subject,
            f"{lake_object.location} has {stat.size} bytes, not {lake_object.size_bytes}",
        )
    return None


def check_object(
    stores: Stores, lake_object: LiveObject, *, is_recorded: bool, saves_checksums: bool = False
) -> FsckFinding | None:
    """Read a Parquet file from S3 completely, and report any mismatch with its recorded size and hash.

    For a file in deep archive, only the size is compared. With `is_recorded`, the result is saved in the metadata
    database, where queries and alerts use it. With `saves_checksums`, so are the block checksums of an intact file.
    """
    finding = _read_and_compare(stores, lake_object, saves_checksums)
    if is_recorded:
        record_check(stores, lake_object, finding)
    return finding


def record_check(stores: Stores, lake_object: LiveObject, finding: FsckFinding | None) -> None:
    """Save in the metadata database whether a Parquet file was found to be intact or damaged."""
    with stores.warm.transaction("record the check of", lake_object.location) as connection:
        put_check(connection, lake_object.location, finding.code if finding else "")


def report_damage(stores: Stores, location: str, code: FindingCode) -> None:
    """Record damage that a read has come across, if the file is in use. A reader that may not write only logs it."""
    try:
        with stores.warm.transaction("record the damage of", location, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            if is_live_object(connection, location):
                put_check(connection, location, code)
    except errors.TieringError as exc:
        log.warning("The damage of %s was not recorded: %s", location, exc.cause)


def describe_damage(file: LiveObject) -> errors.CorruptCopy:
    """Build the error that names a damaged Parquet file and says how to repair it."""
    cause = (
        f"{file.location} is damaged: its sha256 differs from the checksum that was recorded when the file was written"
    )
    hint = f"To repair the file, run `tiering scrub --object {file.location}`."
    return errors.CorruptCopy("read", file.subject, cause, hint)


def summarize_object(objects: Bucket, file: LiveObject) -> FileSummary:
    """Read a whole file, and return its size, hash and block checksums as they are now."""
    summary = FileSummary(file.size_bytes)
    with suppress(errors.CorruptCopy):  # the store's own comparison, after the last byte; the ledger's hash decides
        objects.fetch(objects.key(file.location), cast(IO[bytes], summary))
    return summary


def save_checksums(stores: Stores, file: LiveObject, summary: FileSummary) -> None:
    """Record the block checksums of an intact file. If that fails, the next read checks the whole file again."""
    if summary.size_bytes <= BLOCK_BYTES_MIN or not file.known_hash or not file.has_hash(summary.sha256):
        return
    location = file.location
    try:
        with stores.warm.transaction("record checksums of", location, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            put_block_checksums(connection, location, summary.checksums)
    except errors.TieringError as exc:
        log.info("block checksums not recorded location=%s cause=%s", location, exc.cause)


def _read_and_compare(stores: Stores, lake_object: LiveObject, saves_checksums: bool) -> FsckFinding | None:
    key = stores.key(lake_object.location)
    wrong_hash = FsckFinding(
        FindingCode.WRONG_HASH, lake_object.subject, f"{lake_object.location} differs from what was written"
    )
    try:
        if finding := compare_listing(lake_object, stores.objects.stat(key)):
            return finding
        summary = summarize_object(stores.objects, lake_object)
        if not lake_object.has_hash(summary.sha256):
            return wrong_hash
        if saves_checksums:
            save_checksums(stores, lake_object, summary)
    except errors.NotFound:
        return compare_listing(lake_object, None)
    except errors.InDeepArchive:
        # The bytes cannot be read now, so an earlier finding of a wrong hash must not be cleared.
        return wrong_hash if lake_object.problem == FindingCode.WRONG_HASH else None
    return None

"""Check a Parquet file on S3 against its recorded size and hash, for `fsck`, `sweep`, `scrub` and `reconcile`.

The whole file is read, because the hash in its S3 metadata proves nothing about its content.
"""

from __future__ import annotations

from tiering import errors
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding
from tiering.stores.ledger.object_checks import LiveObject, put_check
from tiering.stores.opening import Stores
from tiering.stores.ports import ObjectStat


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


def check_object(stores: Stores, lake_object: LiveObject, *, is_recorded: bool) -> FsckFinding | None:
    """Read a Parquet file from S3 completely, and report any mismatch with its recorded size and hash.

    For a file in deep archive, only the size is compared. With `is_recorded`, the result is saved in the metadata
    database, where queries and alerts use it.
    """
    finding = _read_and_compare(stores, lake_object)
    if is_recorded:
        record_check(stores, lake_object, finding)
    return finding


def record_check(stores: Stores, lake_object: LiveObject, finding: FsckFinding | None) -> None:
    """Save in the metadata database whether a Parquet file was found to be intact or damaged."""
    with stores.warm.transaction("record the check of", lake_object.location) as connection:
        put_check(connection, lake_object.location, finding.code if finding else "")


def _read_and_compare(stores: Stores, lake_object: LiveObject) -> FsckFinding | None:
    key = stores.key(lake_object.location)
    wrong_hash = FsckFinding(
        FindingCode.WRONG_HASH, lake_object.subject, f"{lake_object.location} differs from what was written"
    )
    try:
        if finding := compare_listing(lake_object, stores.objects.stat(key)):
            return finding
        if lake_object.sha256 and stores.objects.digest(key) != lake_object.sha256:
            return wrong_hash
    except errors.NotFound:
        return compare_listing(lake_object, None)
    except errors.InDeepArchive:
        # The bytes cannot be read now, so an earlier finding of a wrong hash must not be cleared.
        return wrong_hash if lake_object.problem == FindingCode.WRONG_HASH else None
    return None

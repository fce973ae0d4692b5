"""Detect damaged Parquet files on S3, so that a query does not return wrong values.

DuckDB does not verify Parquet's page checksums, so a flipped bit can give a wrong value instead of an error. If a query
reads only a few small files, this module first verifies the hash of each file. For larger queries, it verifies only the
files that have already been reported as damaged.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from tiering import errors
from tiering.lifecycle.integrity import check_object
from tiering.lifecycle.plan import FindingCode
from tiering.query.engine import DatasetScan
from tiering.query.stores import duck
from tiering.stores.ledger.object_checks import LiveObject, list_live_objects
from tiering.stores.opening import Stores

HASHED_OBJECTS_MAX = 32
HASHED_BYTES_MAX = 4 << 20


def find_damaged_object(
    engine: duck.Connection, stores: Stores, objects: Sequence[LiveObject], suspects: Collection[str]
) -> LiveObject | None:
    """Return the first S3 object whose SHA-256 differs from its recorded hash, or None.

    If the objects are many or large, only those whose location is in `suspects` are checked. A missing object is
    ignored here, because reading it fails later.
    """
    if len(objects) <= HASHED_OBJECTS_MAX and sum(file.size_bytes for file in objects) <= HASHED_BYTES_MAX:
        hashes = duck.hash_files(engine, [file.location for file in objects]) if objects else {}
        return next(
            (file for file in objects if file.sha256 and hashes.get(file.location, file.sha256) != file.sha256), None
        )
    return next((file for file in objects if file.location in suspects and _is_damaged(stores, file)), None)


def explain_failure(stores: Stores, scans: Sequence[DatasetScan], error: errors.TieringError) -> None:
    """Raise CorruptCopy if `error` is a DuckDB decoding error and one of the query's Parquet files is damaged."""
    for scan in scans if duck.is_decoding_error(error) else ():
        with stores.warm.transaction("query", scan.dataset.name, read_only=True) as connection:
            objects = list_live_objects(connection, scan.dataset.name)
        in_range = [file for file in objects if file.unit is None or scan.overlaps(file.unit.begin, file.unit.end)]
        for file in [file for file in in_range if duck.reported_name(file.location) in error.cause] or in_range:
            if _is_damaged(stores, file):
                raise describe_damage("read", file) from error


def describe_damage(operation: str, lake_object: LiveObject) -> errors.CorruptCopy:
    """Build a CorruptCopy error that names a damaged Parquet file and says how to repair it."""
    cause = (
        f"{lake_object.location} is damaged: its sha256 differs from the checksum that was recorded when the file was "
        "written"
    )
    return errors.CorruptCopy(
        operation,
        lake_object.subject,
        cause,
        f"To repair the file, run `tiering scrub --object {lake_object.location}`.",
    )


def _is_damaged(stores: Stores, file: LiveObject) -> bool:
    finding = check_object(stores, file, is_recorded=False)
    return finding is not None and finding.code is not FindingCode.MISSING_OBJECT

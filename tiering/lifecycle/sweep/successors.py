"""Check that a time range's current copy (the "successor") is intact before the cleanup job deletes an older copy.

After a restore or failover, Tiering's metadata may refer to a current copy that does not exist. The current copy may
also be damaged. In both cases the older copy is the only good copy, and must be kept. To rule out damage, the current
Parquet file in the local region is read in full.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import cache, partial

from tiering.errors import NotFound, TransientError
from tiering.lifecycle.integrity.damage import check_object, report_damage
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.lake.readable import is_deep_archived
from tiering.lifecycle.plan.fsck import FindingCode
from tiering.lifecycle.sweep.run import SweepRun
from tiering.model import Dataset, Tier
from tiering.stores.ledger.compacted import list_compacted
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.objects.inventory import LANES, object_exists
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket


def check_successors(run: SweepRun, dataset: Dataset, records: Sequence[UnitRecord]) -> dict[datetime, str]:
    """Check the current copies of these time ranges, and return a description of each missing or damaged copy by start
    time.

    Expired time ranges are skipped.
    """
    kind = kind_of(dataset)
    if not dataset.has_rows:  # only expired files are trashed
        return {}
    warm = [record for record in records if record.tier is Tier.WARM]
    reasons = kind.find_missing_warm_copies(run.stores, dataset, warm) if warm else {}
    return reasons | _check_cold(run, dataset, records)


def _check_cold(run: SweepRun, dataset: Dataset, records: Sequence[UnitRecord]) -> dict[datetime, str]:
    cold = [record for record in records if record.tier is Tier.COLD]
    reasons = _find_missing_cold(run, dataset, cold) if cold else {}
    for record in cold:
        if record.unit.begin in reasons:
            continue
        if finding := check_object(run.stores, LiveObject.of_unit(record), is_recorded=not run.dry_run):
            reasons[record.unit.begin] = f"{finding.text}. {finding.remedy}"
    return reasons


def _find_missing_cold(run: SweepRun, dataset: Dataset, records: Sequence[UnitRecord]) -> dict[datetime, str]:
    """Check that the Parquet files of these time ranges and the Iceberg metadata exist in every region. Return the
    problems.

    The Iceberg catalog replicates faster than S3 objects, so after a failover it can point to files that never arrived.
    """
    stores = run.stores
    buckets: Mapping[str, Bucket] = {"": stores.objects, **stores.open_mirrors()}

    def object_problem(location: str, size_bytes: int | None = None, sha256: str = "") -> str | None:
        for region, bucket in buckets.items():
            if problem := _object_problem(run, region, bucket, location, size_bytes, sha256):
                return problem
        return None

    with ThreadPoolExecutor(LANES, "sweep") as pool:
        table_problem = _build_table_check(stores, dataset, object_problem, pool)

        def find_problem(record: UnitRecord) -> str | None:
            problem = object_problem(record.location, record.size_bytes, record.sha256)
            # An object in deep archive is not part of the Iceberg table.
            if problem or is_deep_archived(record):
                return problem
            return table_problem(record.location)

        problems = pool.map(find_problem, records)
        return {record.unit.begin: problem for record, problem in zip(records, problems, strict=True) if problem}


def _build_table_check(
    stores: Stores, dataset: Dataset, object_problem: Callable[..., str | None], pool: ThreadPoolExecutor
) -> Callable[[str], str | None]:
    """Read the Iceberg table's file list, and return a function that says why a Parquet file is unreadable through the
    table.

    The function returns None for a readable file.
    """
    try:
        problem = next(filter(None, pool.map(object_problem, stores.lake.current_metadata(dataset.name))), None)
        published = {file.location for file in stores.lake.files(dataset.name)}
    except NotFound as exc:
        problem = f"the Iceberg table cannot be read ({exc.subject}: {exc.cause})"
        published = set()
    with stores.warm.transaction("list compacted files of", dataset.name, read_only=True) as connection:
        compacted = [file for file in list_compacted(connection, dataset.name) if file.location in published]
    # After a compaction, the table lists one file in place of several units' objects. That file is checked once.
    checks = {file: cache(partial(object_problem, file.location, file.size_bytes, file.sha256)) for file in compacted}
    check_by_part = {part: check for file, check in checks.items() for part in file.parts}

    def find_problem(location: str) -> str | None:
        if problem or location in published:
            return problem
        return check_by_part[location]() if location in check_by_part else f"{location} is not in the Iceberg table"

    return find_problem


def _object_problem(
    run: SweepRun, region: str, bucket: Bucket, location: str, size_bytes: int | None, sha256: str
) -> str | None:
    """Return what is wrong with an object in a bucket; None if it exists with this size and hash.

    `region` is empty for the local region, whose damage is recorded.
    """
    key = run.stores.key(location)
    missing_text = f"{location} is not in {region} yet" if region else f"{location} is missing"
    try:
        if size_bytes is None:
            return None if object_exists(bucket, key) else missing_text
        stat = bucket.stat(key)
        # An object that another tool has copied lacks the checksum. It is read instead, unless it is archived.
        is_read = bool(sha256) and not stat.sha256 and stat.storage_class != "DEEP_ARCHIVE"
        actual_hash = bucket.digest(key) if is_read else stat.sha256
    except NotFound:
        return missing_text
    except TransientError as exc:
        # An outage of this region fails the sweep. An outage of a mirror only keeps the superseded copy.
        if not region:
            raise
        return f"cannot check whether {region} has {location} ({exc.cause})"
    is_equal = stat.size == size_bytes and (actual_hash == sha256 or not (actual_hash and sha256))
    if is_equal:
        return None
    if not region and not run.dry_run:
        report_damage(
            run.stores, location, FindingCode.WRONG_HASH if stat.size == size_bytes else FindingCode.WRONG_SIZE
        )
    in_region = f" in {region}" if region else ""
    return f"{location} has another size or hash{in_region} than Tiering recorded"

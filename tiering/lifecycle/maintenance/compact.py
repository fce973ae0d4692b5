"""Compaction: combine small Parquet files, so that Iceberg readers have fewer files to open.

The combined file replaces the small files in the Iceberg table. The small files stay on S3, and remain Tiering's
primary copy (see docs/decisions/0013-compaction.md). The combined file is read back and verified by checksum before one
transaction publishes it. If a crash comes first, the cleanup job deletes the unused file.

A single file is rewritten too if it lacks a newer column that has a default. The same applies to a file with
statistics for a UUID column or with an oversized row group, because query engines have trouble with both.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

import pyarrow as pa

from tiering import errors
from tiering.lifecycle.documents.collections import sum_fingerprints
from tiering.lifecycle.integrity.checked_file import open_checked
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.lake.contents import as_raw_batch, fingerprint_file
from tiering.lifecycle.lake.key_ranges import record_missing_ranges
from tiering.lifecycle.lake.lake_file import ensure_table, open_lake_file, write_lake_file
from tiering.lifecycle.move_context import compared_columns, require_equal_fingerprints
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.plan.compact import (
    SMALL_BYTES,
    TARGET_BYTES,
    CompactionGroup,
    CompactionPart,
    compacted_key,
    plan_groups,
)
from tiering.lifecycle.schema.columns import read_layout
from tiering.lifecycle.schema.default_rows import default_row, with_defaults
from tiering.model import Column, Dataset, Fingerprint, Form, Tier, Unit
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.policy.traits import dataset_traits
from tiering.stores.arrow.pages import open_parquet
from tiering.stores.arrow.types import columns_in_file
from tiering.stores.bson.columns import ARRAYS_FOOTER, RAW_COLUMN
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.lake.commit import change_files, lock_publisher
from tiering.stores.lake.file import LakeFile
from tiering.stores.ledger.compacted import CompactedFile, list_compacted, put_compacted
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.survey import list_unit_records
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.parquet import file as parquet
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.upgrade.readers.oversized_groups import has_oversized_groups

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CompactionResult:
    """A Parquet file that compaction has written from smaller files, or would write in a dry run.

    Attributes:
        files: The number of files that were combined.
        bytes_before, bytes_after: The size of those files, and of the result. `bytes_after` is 0 in a dry run.
    """

    dataset: str
    begin: datetime
    end: datetime
    files: int
    row_count: int
    bytes_before: int
    bytes_after: int = 0
    location: str = ""


def compact_dataset(
    stores: Stores,
    dataset: Dataset,
    actor: str,
    *,
    dry_run: bool = False,
    target_bytes: int = TARGET_BYTES,
    small_bytes: int = SMALL_BYTES,
    is_time_up: Callable[[], bool] = lambda: False,
) -> list[CompactionResult]:
    """Combine a dataset's small Parquet files into larger ones, and record missing min/max key values. Safe to repeat.

    No further group of files is started once `is_time_up`.

    Raises:
        FingerprintMismatch, CorruptCopy: A file differs from what was recorded. Its group of files was left unchanged.
        CommitConflict: A file changed during the compaction. Earlier groups of files have been compacted.
        NotReconciled: A database was restored or failed over, and `tiering reconcile` has not run yet.
    """
    with begin_operation(stores, Operation.COMPACT, actor, [dataset], dry_run=dry_run):
        if not dataset.has_rows or not stores.lake.exists(dataset.name):
            return []
        if not dry_run:
            record_missing_ranges(stores, dataset)

        groups = find_groups(stores, dataset, target_bytes, small_bytes)
        if dry_run or not groups:
            return [_describe_group(dataset, group) for group in groups]
        columns = kind_of(dataset).record_stored_columns(stores, dataset, actor)
        by_location = {record.location: record for record in stores.ledger.units(dataset.name, fingerprints=False)}
        return [
            _compact_group(stores, dataset, group, by_location, columns, actor) for group in groups if not is_time_up()
        ]


def find_groups(stores: Stores, dataset: Dataset, target_bytes: int, small_bytes: int) -> tuple[CompactionGroup, ...]:
    """Choose the groups of files to compact. Read-only."""
    with stores.warm.transaction("list compacted files of", dataset.name, read_only=True) as connection:
        compacted_files = list_compacted(connection, dataset.name)
    published = stores.lake.files(dataset.name)
    in_lake = {file.location for file in published} | {part for file in compacted_files for part in file.parts}
    records = stores.ledger.units(dataset.name, fingerprints=False)
    cold_records = [record for record in records if record.tier is Tier.COLD and record.location in in_lake]
    parts = [
        CompactionPart(record.unit, record.location, record.size_bytes, record.row_count) for record in cold_records
    ]
    partition = stores.lake.partition_transform(dataset.name)

    outdated_files = files_without_defaults(stores, dataset) | stores.lake.files_with_uuid_bounds(dataset.name)
    outdated_files |= {file.location for file in published if _is_oversized(stores, file)}
    stale_locations = set(outdated_files)
    for compacted_file in compacted_files:
        if compacted_file.location in outdated_files:
            stale_locations.update(compacted_file.parts)

    compacted_parts = [file.parts for file in compacted_files]
    if not dataset_traits(dataset.name, dataset.key).compacts_small_files:
        small_bytes = 0
    return plan_groups(
        parts, partition, compacted_parts, stale_locations, target_bytes=target_bytes, small_bytes=small_bytes
    )


def _is_oversized(stores: Stores, file: LakeFile) -> bool:
    """Return whether a file has an oversized row group. An unreadable file is left to `fsck`."""
    if file.row_group_count < 3:  # groups have at most 16 MiB on average
        return False
    lake_object = LiveObject("", None, file.location, file.size_bytes, "")
    try:
        with open_checked(stores, lake_object) as content, open_parquet(content) as footer:
            return has_oversized_groups(footer.metadata)
    except (errors.NotFound, errors.InDeepArchive, errors.CorruptCopy, pa.ArrowException, OSError) as exc:
        log.warning("The Parquet footer of %s was not read: %s", file.location, exc)
        return False


def files_without_defaults(stores: Stores, dataset: Dataset) -> set[str]:
    """List the Iceberg table's files that lack a column with an initial default, which external readers see as NULL."""
    if dataset.form is not Form.TABLE:
        return set()
    live_columns = read_layout(stores, dataset).live
    field_ids = {column.field_id for column in live_columns if column.initial_default is not None}
    if not field_ids or not stores.lake.exists(dataset.name):
        return set()
    return stores.lake.files_without_columns(dataset.name, field_ids)


def _describe_group(dataset: Dataset, group: CompactionGroup) -> CompactionResult:
    rows = sum(part.row_count for part in group.parts)
    return CompactionResult(dataset.name, group.begin, group.end, len(group.parts), rows, group.size_bytes)


def _compact_group(
    stores: Stores,
    dataset: Dataset,
    group: CompactionGroup,
    by_location: Mapping[str, UnitRecord],
    columns: tuple[Column, ...],
    actor: str,
) -> CompactionResult:
    ensure_table(stores, dataset, columns)
    # A part may have been replaced since the group was planned. `_publish_compacted` then refuses the file.
    records = [by_location[part.location] for part in group.parts if part.location in by_location]
    fingerprints: list[Fingerprint] = []
    part_batches = _read_parts(stores, dataset, records, columns, fingerprints)
    footer = None
    if dataset.has_nested_fields:  # a part may lack that footer, so its columns are made again
        part_batches = (to_lake_batch(as_raw_batch(batch[RAW_COLUMN]), dataset)[0] for batch in part_batches)
        footer = ARRAYS_FOOTER
    with write_lake_file(stores, dataset, part_batches, columns, footer) as file:
        receipt = file.upload(Unit(dataset.name, group.begin, group.end), compacted_key(group, file.receipt.sha256))

    new_file = CompactedFile(
        dataset.name,
        receipt.location,
        group.begin,
        group.end,
        receipt.row_count,
        receipt.size_bytes,
        receipt.sha256,
        tuple(part.location for part in group.parts),
    )

    with open_lake_file(stores, receipt) as uploaded:
        batches = parquet.read_parquet_batches(uploaded, columns)
        hashed_columns = compared_columns(dataset, columns)
        require_equal_fingerprints(
            str(group), sum_fingerprints(fingerprints), fingerprint_file(dataset, batches, hashed_columns)
        )

    _publish_compacted(stores, dataset, group, new_file, actor)
    log.info(
        "compacted files=%d rows=%d bytes=%d to=%s",
        len(records),
        new_file.row_count,
        new_file.size_bytes,
        new_file.location,
    )
    return replace(_describe_group(dataset, group), bytes_after=new_file.size_bytes, location=new_file.location)


def _read_parts(
    stores: Stores,
    dataset: Dataset,
    records: Sequence[UnitRecord],
    columns: tuple[Column, ...],
    fingerprints: list[Fingerprint],
) -> Iterator[pa.RecordBatch]:
    """Read the Parquet files to be combined one by one, verify their hashes, and append their checksums to
    `fingerprints`.
    """
    hashed_columns = compared_columns(dataset, columns)
    defaults = default_row(stores, columns)
    for record in records:
        with open_lake_file(stores, record) as file:
            file_columns = columns_in_file(file, columns)
            # The ledger's fingerprint cannot be used: it lacks the columns and defaults that were added since.
            filled_batches = with_defaults(parquet.read_parquet_batches(file, file_columns), defaults)
            fingerprints.append(fingerprint_file(dataset, filled_batches, hashed_columns))
            if fingerprints[-1].row_count != record.row_count:
                text = (
                    f"the row count of the Parquet file on S3 is {fingerprints[-1].row_count}, but Tiering recorded "
                    f"{record.row_count}"
                )
                raise errors.CorruptCopy(
                    "compact", str(record.unit), text, "To check all stored copies, run `tiering fsck --deep`."
                )
            file.seek(0)
            batches = parquet.read_parquet_batches(file, file_columns)
            if dataset.form is Form.DOCUMENTS and len(file_columns) < len(columns):  # a field was declared later
                yield from (to_lake_batch(as_raw_batch(batch.column(RAW_COLUMN)), dataset)[0] for batch in batches)
            else:
                yield from with_defaults(batches, defaults)


def _publish_compacted(
    stores: Stores, dataset: Dataset, group: CompactionGroup, new_file: CompactedFile, actor: str
) -> None:
    """Replace the small Parquet files, and earlier combinations of them, with the new combined file in the Iceberg
    table.
    """
    with stores.warm.transaction("compact", str(group), lock_timeout_ms=10 * LOCK_TIMEOUT_MS) as connection:
        # Compaction holds no lease, so a part may have been merged, expired or erased since it was read. Those commits
        # take this lock too, so the check below stays true until the end of the transaction.
        lock_publisher(connection, dataset.name)
        records = list_unit_records(connection, dataset.name, (group.begin, group.end))
        cold_records = {record.location: record for record in records if record.tier is Tier.COLD}
        for part in group.parts:
            if part.location not in cold_records or cold_records[part.location].unit != part.unit:
                raise errors.CommitConflict(
                    "compact",
                    str(group),
                    "another command changed one of these Parquet files during the compaction",
                    RUN_AGAIN_HINT,
                )
        file = LakeFile(new_file.location, new_file.size_bytes, new_file.row_count)
        change_files(connection, stores.lake, dataset.name, add=[file], remove=new_file.parts)
        put_compacted(connection, new_file)
        details = {
            "files": len(new_file.parts),
            "rows": new_file.row_count,
            "into": new_file.location,
            "sha256": new_file.sha256,
        }
        append_audit(connection, actor, "join-files", dataset.name, None, details)

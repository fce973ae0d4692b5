"""Compaction: combine small lake files, so that Iceberg readers open fewer files for the same rows.

A compacted file replaces its parts in the Iceberg table. The parts stay in the bucket as their units' authoritative
copies (docs/decisions/0013-compaction.md). The file is read back and its fingerprint compared with the sum of the
parts' before one transaction publishes it. A crash before that leaves an orphan object for the sweep.

A file that is older than a column with a default is compacted even alone, which writes the default into it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

import pyarrow as pa

from tiering import errors
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.documents.collections import fingerprint_file, raw_of, sum_of
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake.lake_file import ensure_table, fetched, write_lake_file
from tiering.lifecycle.move_context import compared_columns, require_equal
from tiering.lifecycle.plan.compact import (
    SMALL_BYTES,
    TARGET_BYTES,
    CompactionGroup,
    CompactionPart,
    compacted_key,
    plan_groups,
)
from tiering.lifecycle.schema.columns import read_layout, record_layout
from tiering.lifecycle.schema.defaults import default_row, with_defaults
from tiering.model import Column, Dataset, Fingerprint, Form, Tier, Unit
from tiering.stores.arrow.types import columns_in
from tiering.stores.bson.columns import RAW_COLUMN, document_columns
from tiering.stores.bson.typed import typed
from tiering.stores.lake.commit import change_files, lock_publisher
from tiering.stores.lake.compact import CompactedFile, list_compacted, put_compacted
from tiering.stores.lake.file import LakeFile
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.survey import homes
from tiering.stores.ledger.units import audit
from tiering.stores.opening import Stores
from tiering.stores.parquet import file as parquet
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CompactionResult:
    """One compacted file, or one that a dry run would write.

    Attributes:
        files: the number of parts.
        bytes_before, bytes_after: the size of the parts and of the result. The latter is 0 in a dry run.
    """

    dataset: str
    begin: datetime
    end: datetime
    files: int
    row_count: int
    bytes_before: int
    bytes_after: int = 0
    location: str = ""


def compact(
    stores: Stores,
    dataset: Dataset,
    actor: str,
    *,
    dry_run: bool = False,
    target_bytes: int = TARGET_BYTES,
    small_bytes: int = SMALL_BYTES,
) -> list[CompactionResult]:
    """Compact a dataset's small lake files. Idempotent.

    Raises:
        FingerprintMismatch, CorruptCopy: a file does not match the ledger; its group was left unchanged.
        CommitConflict: a unit of a group changed meanwhile; the earlier groups have been compacted.
        NotReconciled: the stores diverge after a restore or failover.
    """
    if not dry_run:
        marks.require_reconciled(stores, f"compaction of {dataset.name}")
    if dataset.form is Form.FILES or not stores.lake.exists(dataset.name):
        return []
    require_definition(stores, dataset)
    groups = find_groups(stores, dataset, target_bytes, small_bytes)
    if dry_run or not groups:
        return [_describe(dataset, group) for group in groups]
    is_table = dataset.form is Form.TABLE
    columns = record_layout(stores, dataset, actor).stored if is_table else document_columns(dataset)
    known = {record.location: record for record in stores.ledger.units(dataset.name, fingerprints=False)}
    try:
        return [_compact_group(stores, dataset, group, known, columns, actor) for group in groups]
    finally:
        marks.advance(stores)


def find_groups(stores: Stores, dataset: Dataset, target_bytes: int, small_bytes: int) -> tuple[CompactionGroup, ...]:
    """Choose the groups of files to compact. Read-only."""
    with stores.warm.transaction("list compacted files of", dataset.name, read_only=True) as connection:
        joined = list_compacted(connection, dataset.name)
    in_lake = {file.location for file in stores.lake.files(dataset.name)} | {p for file in joined for p in file.parts}
    records = stores.ledger.units(dataset.name, fingerprints=False)
    cold = [r for r in records if r.tier is Tier.COLD and r.location in in_lake]
    parts = [CompactionPart(r.unit, r.location, r.size_bytes, r.row_count) for r in cold]
    partition = stores.lake.partition(dataset.name)
    lacking = files_without_defaults(stores, dataset)
    stale = {part for file in joined if file.location in lacking for part in file.parts} | lacking
    done = [file.parts for file in joined]
    return plan_groups(parts, partition, done, stale, target_bytes=target_bytes, small_bytes=small_bytes)


def files_without_defaults(stores: Stores, dataset: Dataset) -> set[str]:
    """List the Iceberg table's files that lack a column with an initial default, which external readers see as NULL."""
    if dataset.form is not Form.TABLE:
        return set()
    ids = {c.field_id for c in read_layout(stores, dataset).live if c.initial_default is not None}
    return stores.lake.files_without(dataset.name, ids) if ids and stores.lake.exists(dataset.name) else set()


def _describe(dataset: Dataset, group: CompactionGroup) -> CompactionResult:
    rows = sum(part.row_count for part in group.parts)
    return CompactionResult(dataset.name, group.begin, group.end, len(group.parts), rows, group.size_bytes)


def _compact_group(
    stores: Stores,
    dataset: Dataset,
    group: CompactionGroup,
    known: Mapping[str, UnitRecord],
    columns: tuple[Column, ...],
    actor: str,
) -> CompactionResult:
    ensure_table(stores, dataset, columns)
    records = [known[part.location] for part in group.parts if part.location in known]
    prints: list[Fingerprint] = []
    with write_lake_file(stores, dataset, _rows(stores, dataset, records, columns, prints), columns) as file:
        written = file.upload(Unit(dataset.name, group.begin, group.end), compacted_key(group, file.receipt.sha256))
    made = CompactedFile(
        dataset.name,
        written.location,
        group.begin,
        group.end,
        written.row_count,
        written.size_bytes,
        written.sha256,
        tuple(part.location for part in group.parts),
    )
    with fetched(stores, written) as uploaded:
        batches, compared = parquet.read_parquet_batches(uploaded, columns), compared_columns(dataset, columns)
        require_equal(str(group), sum_of(prints), fingerprint_file(dataset, batches, compared))
    _publish(stores, dataset, group, made, actor)
    log.info("compacted files=%d rows=%d bytes=%d to=%s", len(records), made.row_count, made.size_bytes, made.location)
    return replace(_describe(dataset, group), bytes_after=made.size_bytes, location=made.location)


def _rows(
    stores: Stores,
    dataset: Dataset,
    records: Sequence[UnitRecord],
    columns: tuple[Column, ...],
    prints: list[Fingerprint],
) -> Iterator[pa.RecordBatch]:
    """Read the parts in turn, verifying each one's hash and appending its fingerprint to `prints`."""
    compared, defaults = compared_columns(dataset, columns), default_row(stores, columns)
    for record in records:
        with fetched(stores, record) as file:
            known = columns_in(file, columns)
            prints.append(
                fingerprint_file(dataset, with_defaults(parquet.read_parquet_batches(file, known), defaults), compared)
            )
            if prints[-1].row_count != record.row_count:
                text = f"the row count is {prints[-1].row_count}, but the ledger has {record.row_count}"
                raise errors.CorruptCopy("compact", str(record.unit), text, "Run `tiering fsck --deep`.")
            file.seek(0)
            batches = parquet.read_parquet_batches(file, known)
            if dataset.form is Form.DOCUMENTS and len(known) < len(columns):  # a field was declared later
                yield from (typed(raw_of(batch.column(RAW_COLUMN)), dataset)[0] for batch in batches)
            else:
                yield from with_defaults(batches, defaults)


def _publish(stores: Stores, dataset: Dataset, group: CompactionGroup, made: CompactedFile, actor: str) -> None:
    """Replace the parts, and earlier compacted files of them, with the new file in one transaction."""
    with stores.warm.transaction("compact", str(group), lock_timeout_ms=10 * LOCK_TIMEOUT_MS) as connection:
        lock_publisher(connection, dataset.name)
        current = homes(connection, dataset.name, (group.begin, group.end))
        now = {home.location: home for home in current if home.tier is Tier.COLD}
        if any(part.location not in now or now[part.location].unit != part.unit for part in group.parts):
            raise errors.CommitConflict("compact", str(group), "a unit changed meanwhile", "Run it again.")
        file = LakeFile(made.location, made.size_bytes, made.row_count)
        change_files(connection, stores.lake, dataset.name, add=[file], remove=made.parts)
        put_compacted(connection, made)
        details = {"files": len(made.parts), "rows": made.row_count, "into": made.location, "sha256": made.sha256}
        audit(connection, actor, "join-files", dataset.name, None, details)

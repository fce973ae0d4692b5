"""Write the Parquet file of one time range to S3, verify it, add it to the Iceberg table, and download it.

Each file is written once, under a key that contains its hash. The key is recorded before the upload, so the cleanup job
never mistakes the file for an orphan. One PostgreSQL transaction then updates the Iceberg table, Tiering's metadata and
the warm table together.
"""

from __future__ import annotations

import hashlib
import shutil
import tempfile
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import IO, Any

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.context.suite_files import load_suite
from tiering.lifecycle.checkpoints.plan import unsigned_columns
from tiering.lifecycle.integrity.damage import report_damage, save_checksums
from tiering.lifecycle.lake.key_ranges import measure_key_ranges
from tiering.lifecycle.move_context import (
    MoveContext,
    compared_columns,
    copy_step_details,
    fingerprint_relation,
    run_concurrently,
    sum_piece_fingerprints,
    verify_copy,
)
from tiering.lifecycle.plan.fsck import FindingCode
from tiering.lifecycle.plan.storage_class import first_class, nearest_class
from tiering.model import Column, Dataset, Fingerprint, Form, Span, State, StorageClass, Tier, Unit
from tiering.model.table_time import time_axis
from tiering.model.versions import Change
from tiering.policy.spans import due_time, unit_bounds
from tiering.policy.traits import dataset_traits
from tiering.stores.bson.columns import ARRAYS_FOOTER
from tiering.stores.lake.commit import change_files
from tiering.stores.lake.file import LakeFile
from tiering.stores.ledger.key_ranges import put_key_ranges
from tiering.stores.ledger.move_details import DetailsRecord, LakeFileDetails, MoveDetails
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.ledger.records import MoveRecord, TrashStore, UnitRecord, fingerprint_from_json
from tiering.stores.limits import STORED_BYTES_MAX, fetch_into
from tiering.stores.objects.blocks import FileSummary
from tiering.stores.opening import Stores
from tiering.stores.parquet import file as parquet
from tiering.stores.parquet.description import LakeFileDescription
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import fingerprint as pghash
from tiering.stores.postgres.pieces import split_relation
from tiering.stores.progress import Progress
from tiering.stores.scratch_space import require_scratch_space
from tiering.stores.warm.segments import Segments, array_columns


def lake_key(unit: Unit, length: Span, sha256: str) -> str:
    """Return the S3 key of a time range's Parquet file:
    `lake/market_bars/year=2024/month=01/20240105-g1-<hash>.parquet`.

    Every query engine understands this Hive-style path. Because of the hash, the same key always has the same content.
    A repeated upload is therefore harmless, and an upload with an unknown outcome can be checked by reading.
    """
    path = f"year={unit.begin:%Y}"
    if length.months < 12:
        path += f"/month={unit.begin:%m}"
    return f"lake/{unit.dataset}/{path}/{unit.slug}-g{unit.generation}-{sha256[:16]}.parquet"


@dataclass(frozen=True, slots=True)
class LocalLakeFile:
    """A Parquet file that has been written to local disk, but not yet uploaded to S3."""

    stores: Stores
    content: IO[bytes]
    receipt: parquet.ParquetReceipt

    def upload(
        self, unit: Unit, key: str, locked_until: datetime | None = None, storage_class: str | None = None
    ) -> UnitRecord:
        """Upload the Parquet file to S3 under `key`, which must contain its hash, and return a record of where the rows
        now are.
        """
        size = self.receipt.size_bytes
        sha256 = self.receipt.sha256
        self.content.seek(0)
        with suppress(errors.AlreadyExists):  # an earlier attempt uploaded the same content
            self.stores.objects.put_new(
                key, self.content, size, sha256, locked_until=locked_until, storage_class=storage_class
            )
        location = self.stores.location(key)
        summary = FileSummary(size)
        self.content.seek(0)
        shutil.copyfileobj(self.content, summary)
        save_checksums(self.stores, LiveObject(unit.dataset, unit, location, size, sha256), summary)
        return UnitRecord(
            unit,
            Tier.COLD,
            location,
            is_compressed=False,
            row_count=self.receipt.row_count,
            size_bytes=size,
            sha256=sha256,
        )


@contextmanager
def write_lake_file(
    stores: Stores,
    dataset: Dataset,
    batches: Iterable[pa.RecordBatch],
    columns: Sequence[Column],
    footer: Mapping[str, str] | None = None,
    expected_rows: int = 0,
) -> Iterator[LocalLakeFile]:
    """Write Arrow batches to a temporary Parquet file, in the dataset's sort order. The file vanishes even after a
    kill.

    If `expected_rows` is given, a lack of disk space is noticed early and raises StoreFull.
    """
    with tempfile.TemporaryFile(dir=stores.scratch_dir) as file:
        order = dataset.sort or dataset.key
        traits = dataset_traits(dataset.name, dataset.key)
        receipt = parquet.write_parquet(
            batches,
            columns,
            order,
            file,
            scratch=stores.scratch_dir,
            footer=footer,
            subject=dataset.name,
            expected_rows=expected_rows,
            unique_texts=traits.unique_texts,
            blob_column=traits.blob_column,
        )
        yield LocalLakeFile(stores, file, receipt)


def warm_relation(context: MoveContext, columns: tuple[Column, ...]) -> sql.Composable:
    """Return a SQL table expression for the warm rows of the time range being moved, whether or not they are
    compressed.
    """
    unit = context.unit_record(Tier.WARM)
    with context.stores.warm.transaction("find", str(context.unit)) as connection:
        return context.stores.warm_tables.relation(connection, context.dataset, unit, columns)


BatchFilter = Callable[[Iterable[pa.RecordBatch]], Iterator[pa.RecordBatch]]


def write_object(
    context: MoveContext,
    relation: sql.Composable,
    columns: tuple[Column, ...],
    batch_filter: BatchFilter = iter,
    state: State = State.COPIED,
) -> MoveRecord:
    """Export the rows of a SQL table expression to a Parquet file on S3. If `batch_filter` raises, nothing is
    uploaded.
    """
    with closing(read_rows(context, relation, columns)) as batches:
        return write_batches(context, batch_filter(batches), columns, lambda: copy_step_details(state), state)


def write_batches(
    context: MoveContext,
    batches: Iterable[pa.RecordBatch],
    columns: tuple[Column, ...],
    details: Callable[[], DetailsRecord] = MoveDetails,
    state: State = State.COPIED,
    expected_rows: int = 0,
) -> MoveRecord:
    """Write batches of rows as a Parquet file, upload it to S3, and advance the move to `state`.

    The file's S3 key contains a hash of its content. If the file is written during the data quality check, before the
    copy step, `state` is SEALED. `details` is called after the last batch and returns more details to record.
    `expected_rows` defaults to the number of rows in the move's source.
    """
    stores = context.stores
    dataset = context.dataset
    unit = context.unit
    column_types = tuple((column.field_id, column.name, column.pg_type) for column in columns)
    description = LakeFileDescription(
        unit, context.record.move_id, column_types, context.stores.ownership.installation_id()
    )
    expected_rows = expected_rows or context.record.row_count
    with ThreadPoolExecutor(1) as pool:
        table = pool.submit(ensure_table, stores, dataset, columns, [unit])
        footer = {**description.footer, **(ARRAYS_FOOTER if dataset.has_nested_fields else {})}
        with write_lake_file(stores, dataset, batches, columns, footer, expected_rows) as file:
            table.result()
            key = lake_key(unit, dataset.unit, file.receipt.sha256)
            # The key is recorded before the upload, so that the sweep finds an open move that refers to the object.
            context = context.with_record(context.advance_and_commit(State.SEALED, target=stores.location(key)))
            receipt = file.upload(unit, key, _object_lock_end(context), first_class(dataset, unit.end, context.now))
    object_details = LakeFileDetails(
        object_key=key,
        sha256=receipt.sha256,
        row_bytes_max=file.receipt.row_bytes_max,
        field_id_max=max(c.field_id for c in columns),
    )
    return context.advance_and_commit(
        state, row_count=receipt.row_count, bytes_after=receipt.size_bytes, details=object_details | details()
    )


def ensure_table(stores: Stores, dataset: Dataset, columns: tuple[Column, ...], units: Iterable[Unit] = ()) -> None:
    """Create a dataset's Iceberg table, or update its columns.

    The table is not partitioned if a file could span two months, as with the application's own partitions, or if the
    time column is a number. Readers then skip files by their statistics.
    """
    is_aligned = all(unit.end <= unit_bounds(unit.begin, dataset.unit)[1] for unit in units)
    length = dataset.unit if is_aligned and not dataset.table and time_axis(dataset).is_native else Span()
    stores.lake.ensure_table(dataset.name, columns, length, dataset.time_column)


def _object_lock_end(context: MoveContext) -> datetime | None:
    """Return until when S3 Object Lock should protect the new Parquet file: the end of retention if `lock` is set, else
    None.
    """
    objects = context.stores.objects
    retention = context.dataset.policy.retention
    until = due_time(context.unit.end, retention) if context.dataset.lock and retention else None
    if until is None or until <= context.now:
        return None
    if not objects.is_lockable():
        bucket = context.stores.lake_bucket
        raise errors.PermanentError(
            "copy",
            str(context.unit),
            f"dataset {context.dataset.name} requires object lock, but S3 Object Lock is not enabled on "
            f"bucket {bucket}",
            "To enable Object Lock, run `tiering install --enable-object-lock`, which cannot be undone. "
            "Otherwise remove `lock` from the policy file.",
        )
    return until


def read_rows(context: MoveContext, relation: sql.Composable, columns: tuple[Column, ...]) -> Generator[pa.RecordBatch]:
    """Read the rows of a PostgreSQL table or of compressed warm data as Arrow batches, in parallel where possible."""
    stores = context.stores
    read = partial(pgcopy.read_parallel, stores.warm, relation, columns, str(context.unit), scratch=stores.scratch_dir)
    if not isinstance(relation, Segments):
        return read()
    arrays = array_columns(context.dataset, columns)
    # Segments that cannot be read as arrays may have long values, so a single reader bounds the memory.
    if arrays is None:
        return read(readers=1)
    return read(through=relation.stored_relation(columns), arrays=arrays, readers=2)


def verify_object(context: MoveContext, relation: sql.Composable, columns: tuple[Column, ...]) -> Fingerprint:
    """Verify an uploaded Parquet file: check its hash, and compare the checksum of its rows with that of the source
    rows.
    """
    subject = str(context.unit)
    field_id_max = context.record.lake_file.field_id_max
    # A column that was added after the export has its initial default in all of these rows.
    columns = tuple(column for column in columns if field_id_max is None or column.field_id <= field_id_max)
    hashed_columns = compared_columns(context.dataset, columns)

    def hash_source() -> Fingerprint:
        if isinstance(relation, Segments):
            with context.stores.warm.transaction("fingerprint", subject, read_only=True) as connection:
                stamp = relation.change_stamp(connection)
            if fingerprint := _known_fingerprint(context, stamp):
                return pghash.without_counts(fingerprint)
        unsigned = _find_unsigned_columns(context, hashed_columns)
        hash_piece = partial(pghash.hash_sums, columns=hashed_columns, key=context.dataset.key, unsigned=unsigned)
        return sum_piece_fingerprints(split_relation(context.stores.warm, relation, subject), hash_piece)

    source, full_fingerprint = run_concurrently(hash_source, partial(fingerprint_object, context, hashed_columns))
    copy = pghash.without_counts(full_fingerprint)
    # The cheaper hash also differs after a change of columns, or with negative values. Only the full fingerprint can
    # fail the verification.
    if source != copy:
        source = fingerprint_relation(context.stores.warm, relation, context.dataset, columns, subject)
        copy = full_fingerprint
    verify_copy(subject, source, copy, context.record.bytes_after)
    return full_fingerprint


def fingerprint_object(context: MoveContext, columns: tuple[Column, ...]) -> Fingerprint:
    """Download the Parquet file that a move wrote, verify its hash, and compute the checksum of the given columns."""
    with open_lake_file(context.stores, written_record(context)) as file:
        batches = parquet.read_parquet_batches(file, columns, keeps_plain_text=True)
        progress = Progress("read back", str(context.unit), context.record.row_count)
        return pghash.fingerprint_batches(progress.track(batches), columns, context.dataset.key)


def _known_fingerprint(context: MoveContext, stamp: str) -> Fingerprint | None:
    """Return the checksum that PostgreSQL computed when these rows were compressed, if the data has not changed
    since.
    """
    moves = context.stores.ledger.moves(context.dataset.name, [State.COMMITTED, State.RECLAIMED], context.unit.begin)
    fingerprints = (
        move.compression.compressed_fingerprint for move in moves if stamp and move.compression.segments_stamp == stamp
    )
    return fingerprint_from_json(next(fingerprints, None))


def _find_unsigned_columns(context: MoveContext, columns: Iterable[Column]) -> frozenset[str]:
    """Return the columns in which the data quality checks have ruled out negative values, which makes them cheaper to
    hash.
    """
    with suppress(errors.PolicyError):  # the suite was broken after the check; this only costs time
        if not context.record.forced_because:
            return unsigned_columns(load_suite(context.dataset), columns)
    return frozenset()


def written_record(context: MoveContext) -> UnitRecord:
    """Build the metadata record (location, size, row count and hash) of the Parquet file that a move has written."""
    move = context.record
    sha256 = move.lake_file.sha256
    return UnitRecord(
        context.unit,
        Tier.COLD,
        move.target,
        is_compressed=False,
        row_count=move.row_count,
        size_bytes=move.bytes_after,
        sha256=sha256,
    )


def publish_object(context: MoveContext, connection: Connection, replaces: UnitRecord | None) -> MoveRecord:
    """Add a move's new Parquet file to the Iceberg table and to Tiering's metadata, in the transaction that commits the
    move.

    Raises:
        CommitConflict: Another commit changed the Iceberg table first. The caller retries the transaction.
    """
    receipt = replace(written_record(context), fingerprint=fingerprint_from_json(context.record.lake_file.fingerprint))
    # A locked object may have been uploaded directly to a colder class (see `first_class`).
    if context.dataset.lock and context.dataset.storage:
        stat = context.stores.objects.stat(context.stores.key(receipt.location))
        receipt = replace(receipt, storage_class=nearest_class(stat.storage_class))
    swap_cold(
        context.stores, connection, context.dataset, [replaces] if replaces else [], [receipt], context.record.change
    )
    if replaces is not None:
        context.record_trash(connection, TrashStore.LAKE, replaces.location, replaces.size_bytes)
    return context.advance(connection, State.COMMITTED)


def swap_cold(
    stores: Stores,
    connection: Connection,
    dataset: Dataset,
    old_copy: Sequence[UnitRecord],
    new: Sequence[UnitRecord],
    change: Change,
) -> None:
    """Replace the Parquet files `old_copy` with `new` in the Iceberg table, and record the new files in Tiering's
    metadata.

    Old files in deep archive are skipped, because the Iceberg table does not list them.
    """
    added = [LakeFile(record.location, record.size_bytes, record.row_count) for record in new]
    removed = [record.location for record in old_copy if record.storage_class is not StorageClass.DEEP_ARCHIVE]
    change_files(connection, stores.lake, dataset.name, add=added, remove=removed)
    for record in new:
        stores.ledger.put_unit(connection, record, change)
        if dataset.form is Form.TABLE:
            put_key_ranges(connection, record, measure_key_ranges(stores, dataset, record))


def withdraw_object(context: MoveContext, connection: Connection, old_copy: UnitRecord) -> None:
    """Remove a Parquet file from the Iceberg table and mark it for later deletion, in the transaction that commits the
    move.
    """
    if old_copy.storage_class is not StorageClass.DEEP_ARCHIVE:
        change_files(connection, context.stores.lake, context.dataset.name, remove=[old_copy.location])
    context.record_trash(connection, TrashStore.LAKE, old_copy.location, old_copy.size_bytes)


@contextmanager
def open_lake_file(stores: Stores, record: UnitRecord) -> Iterator[IO[bytes]]:
    """Download a Parquet file from S3 into a temporary file, and verify its hash.

    Raises:
        CorruptCopy: The size or hash differs from the recorded value. The damage has been recorded.
        StoreFull: The scratch directory has no space for the file.
    """
    require_scratch_space(stores.scratch_dir, record.size_bytes, "download", str(record.unit))
    hint = (
        "All other copies are kept. If this time range has already been moved to S3, repair the file with `tiering "
        f"scrub --object {record.location}`."
    )
    with tempfile.TemporaryFile(dir=stores.scratch_dir) as file:
        try:
            fetch_into(stores.objects, stores.key(record.location), file, record.size_bytes or STORED_BYTES_MAX)
        except errors.CorruptCopy as exc:
            report_damage(stores, record.location, FindingCode.WRONG_HASH)
            raise errors.CorruptCopy(exc.operation, record.location, exc.cause, hint) from exc
        file.seek(0)
        digest: Any = hashlib.file_digest(file, "sha256")
        if record.sha256 and digest.hexdigest() != record.sha256:
            report_damage(stores, record.location, FindingCode.WRONG_HASH)
            cause = (
                f"the sha256 of {record.location} differs from the checksum that was recorded when the file was written"
            )
            raise errors.CorruptCopy("read back", str(record.unit), cause, hint)
        file.seek(0)
        yield file

"""Read and verify Parquet files that Tiering's metadata has no record of: their footers, hashes and columns."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import IO

import pyarrow as pa
import pyarrow.compute as pc

from tiering import errors
from tiering.lifecycle import compared_columns
from tiering.lifecycle.definitions import count_dependent_units, drop_companions
from tiering.lifecycle.lake import fingerprint_file, lake_key, open_lake_file, write_lake_file
from tiering.model import Column, StorageClass, Tier, Unit
from tiering.model.table_time import time_axis
from tiering.recovery.plan.columns import columns_from_footers
from tiering.recovery.plan.reconcile import LakeObject, key_matches_hash
from tiering.recovery.reconcile.run import ReconcileRun
from tiering.stores.arrow.types import columns_in_file
from tiering.stores.ledger.columns import replace_columns, table_identity
from tiering.stores.ledger.compacted import CompactedFile
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.units import append_audit
from tiering.stores.parquet.description import read_footer
from tiering.stores.parquet.file import read_parquet_batches
from tiering.stores.postgres.partitions import column_defaults
from tiering.stores.postgres.rows.children import hot_columns

log = logging.getLogger(__name__)


def as_record(lake_object: LakeObject) -> UnitRecord:
    """Build the metadata record that says that a time range is stored in this Parquet file, without any checksums."""
    storage_class = lake_object.storage_class
    return UnitRecord(
        lake_object.unit,
        Tier.COLD,
        lake_object.location,
        is_compressed=False,
        row_count=lake_object.row_count,
        size_bytes=lake_object.size_bytes,
        storage_class=storage_class,
    )


def describe_object(run: ReconcileRun, lake_object: LakeObject) -> LakeObject | None:
    """Return `lake_object` with the details from its Parquet footer, or None if the file is unreadable.

    A file in deep archive is returned unchanged. A footer has no checksum, so the whole file is checked.
    """
    objects = run.stores.objects
    key = run.stores.key(lake_object.location)
    try:
        with objects.open(key) as file:
            footer, row_count = read_footer(file)
        _require_named_hash(key, lake_object.location, objects.digest(key))
    except errors.InDeepArchive:
        return lake_object
    except (errors.CorruptCopy, errors.NotFound) as exc:
        log.warning("unreadable location=%s cause=%s", lake_object.location, exc.cause)
        return None
    if footer and footer.installation_id not in ("", run.stores.ownership.installation_id()):
        cause = (
            f"the object was written by installation {footer.installation_id}, which is another installation of Tiering"
        )
        raise errors.NotOwner(
            "take back",
            lake_object.location,
            cause,
            "Check TIERING_LAKE or TIERING_LAKE_BUCKET, or move that object out of this bucket.",
        )
    # Without a description of this unit, the move id stays 0, which ranks the object below those that have one.
    if footer is None or (footer.unit.dataset, footer.unit.begin) != (lake_object.unit.dataset, lake_object.unit.begin):
        return replace(lake_object, row_count=row_count)
    return replace(lake_object, unit=footer.unit, move_id=footer.move_id, row_count=row_count, columns=footer.columns)


def _require_named_hash(key: str, location: str, sha256: str) -> None:
    # The ledger has no hash for an unknown object, so the part of the hash in its key is the only reference.
    if not key_matches_hash(key, sha256):
        cause = "the object's contents do not match the hash in its name, so the object is damaged"
        raise errors.CorruptCopy("take back", location, cause)


def verify_object(run: ReconcileRun, lake_object: LakeObject) -> UnitRecord | None:
    """Read a whole Parquet file, and return a metadata record for it with its checksums, or None if it is damaged.

    Raises:
        SchemaMismatch: The table's columns do not fit the file, which may be the only copy of its rows.
    """
    try:
        with open_lake_file(run.stores, as_record(lake_object)) as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()  # type: ignore[call-overload]
            _require_named_hash(run.stores.key(lake_object.location), lake_object.location, sha256)
            file.seek(0)
            run.reserve_columns(lake_object, file)
            columns = compared_columns(run.dataset, columns_in_file(file, run.stored_columns()))
            fingerprint = fingerprint_file(run.dataset, read_parquet_batches(file, columns), columns)
    except errors.CorruptCopy as exc:
        log.warning("not taken back location=%s cause=%s", lake_object.location, exc.cause)
        return None
    except errors.SchemaMismatch as exc:
        hint = (
            "Give the hot table the columns that it had when this file was written, in the same order. Include "
            "columns that were dropped since."
        )
        raise errors.SchemaMismatch("take back", lake_object.location, exc.cause, hint) from exc
    return replace(as_record(lake_object), row_count=fingerprint.row_count, fingerprint=fingerprint, sha256=sha256)


def extract_unit(run: ReconcileRun, compacted: CompactedFile, unit: Unit) -> LakeObject | None:
    """Write a time range's rows from a compacted Parquet file to a file of their own; return None if that fails."""
    stores = run.stores
    dataset = run.dataset
    record = UnitRecord(
        unit,
        Tier.COLD,
        compacted.location,
        is_compressed=False,
        row_count=0,
        size_bytes=compacted.size_bytes,
        sha256=compacted.sha256,
    )

    def rows(file: IO[bytes], columns: tuple[Column, ...]) -> Iterator[pa.RecordBatch]:
        for batch in read_parquet_batches(file, columns):
            times = time_axis(dataset).arrow_times(batch.column(dataset.time_column))
            begin, end = (pa.scalar(bound).cast(times.type) for bound in (unit.begin, unit.end))
            yield batch.filter(pc.and_(pc.greater_equal(times, begin), pc.less(times, end)))

    with suppress(errors.CorruptCopy, errors.NotFound), open_lake_file(stores, record) as file:
        columns = columns_in_file(file, run.stored_columns())
        with write_lake_file(stores, dataset, rows(file, columns), columns) as part:
            written = part.upload(unit, lake_key(unit, dataset.unit, part.receipt.sha256))
        return LakeObject(unit, written.location, written.size_bytes, StorageClass.STANDARD, True)
    return None


def seed_columns(run: ReconcileRun, objects: Sequence[LakeObject]) -> None:
    """After Tiering's metadata was created anew, give a table's columns the field IDs that its Parquet files use.

    Raises:
        SchemaMismatch: The table's columns cannot be matched with the files' columns. Nothing was changed.
    """
    stores = run.stores
    dataset = run.dataset
    objects = [lake_object for lake_object in objects if lake_object.columns]
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        described = hot_columns(connection, dataset)
        defaults = column_defaults(connection, dataset.hot_table)
        source = table_identity(connection, dataset.hot_table)
    # The ids cannot change once a unit or trash uses them, as after an interrupted reconciliation.
    if not objects or not described or count_dependent_units(stores, dataset.name, all_trash=True):
        return
    defaulted = {name for _, name, _, is_not_null in described if is_not_null or name in defaults}
    columns = columns_from_footers(dataset.name, objects, [column[:3] for column in described], defaulted)
    with run.transaction() as connection:
        # The companion tables have the old field ids in their column comments.
        drop_companions(stores, connection, dataset, is_child=bool(dataset.parent))
        replace_columns(connection, dataset.name, source, columns)
        # Readers find a column's earlier names in the audit trail.
        for footer in sorted({lake_object.columns for lake_object in objects}):
            field_ids = {str(field_id): f"{name} {pg_type}" for field_id, name, pg_type in footer}
            append_audit(connection, run.actor, "columns", dataset.name, None, {"field_ids": field_ids, "problems": []})

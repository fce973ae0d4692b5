"""Merge newly written rows into a cold time range, by writing a new Parquet file with both the old and the new rows.

A new row replaces the old row with the same key.
"""

from __future__ import annotations

from contextlib import closing
from itertools import chain

from tiering import errors
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.lake.rewrite import add_partial_fingerprint, open_rewrite, verify_new_file, with_all_columns
from tiering.lifecycle.move_context import MoveContext, compared_columns, fingerprint_relation
from tiering.lifecycle.tables.cold_matches import count_conflicts, find_positions, select_positions
from tiering.lifecycle.tables.unique_values import require_unique_values
from tiering.model import Column
from tiering.stores.ledger.move_details import LakeFileDetails, MergeDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_from_json, fingerprint_to_json
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import identifier, map_errors
from tiering.stores.postgres.copy import read_parallel
from tiering.stores.postgres.unique_indexes import has_repeated_key


def write_merged_file(context: MoveContext, old_copy: UnitRecord) -> MoveRecord:
    """Write and upload the merged Parquet file, and record the checksum that the old rows in it should have."""
    stores = context.stores
    subject = str(context.unit)
    late_table = context.record.source
    columns = context.stored_columns()
    _require_unique_key(context)
    with open_rewrite(context, old_copy, columns) as rewrite:
        with closing(stores.hot.connect(f"merge {subject}")) as connection, map_errors("merge", subject):
            require_unique_values(context, lambda index: count_conflicts(connection, rewrite, late_table, index))
            replaced_positions = find_positions(connection, rewrite, late_table)

        # `rewrite.expected` is final only after the last batch, which is when `write_batches` calls this function.
        def build_details() -> MergeDetails:
            kept_fingerprint = fingerprint_to_json(rewrite.expected)
            return MergeDetails(kept_fingerprint=kept_fingerprint, written_columns=_describe_columns(context, columns))

        kept_rows = rewrite.without_rows(select_positions(replaced_positions))
        late_rows = read_parallel(
            stores.hot, identifier(late_table), context.columns(), subject, readers=1, scratch=stores.scratch_dir
        )
        with closing(late_rows):
            rows = chain(kept_rows, with_all_columns(stores, late_rows, context.columns(), columns))
            return lake_file.write_batches(context, rows, columns, build_details, expected_rows=rewrite.row_count)


def verify_merged_file(context: MoveContext, old_copy: UnitRecord) -> MoveRecord:
    """Read the merged Parquet file back, and verify that it contains exactly the new rows and the old rows not
    replaced.

    The checksum of the new rows is computed in the hot database.
    """
    # A column that was added after the copy has its initial default in all of these rows.
    field_id_max = context.record.lake_file.field_id_max or 0
    columns = tuple(column for column in context.stored_columns() if column.field_id <= field_id_max)
    if not columns or context.record.merge.written_columns != _describe_columns(context, columns):
        # Another migration has come between the two steps.
        context = context.with_record(write_merged_file(context, old_copy))
        columns = context.stored_columns()

    written_ids = {column.field_id for column in columns}
    live_columns = tuple(column for column in context.columns() if column.field_id in written_ids)
    kept_rows = fingerprint_from_json(context.record.merge.kept_fingerprint)
    assert kept_rows is not None, "recorded with the written columns"
    late_rows = fingerprint_relation(
        context.stores.hot, identifier(context.record.source), context.dataset, live_columns, str(context.unit)
    )
    expected = add_partial_fingerprint(kept_rows, late_rows)
    new_copy = lake_file.written_record(context)
    fingerprint = verify_new_file(context.stores, context.dataset, new_copy, columns, expected)
    details = LakeFileDetails(fingerprint=fingerprint_to_json(fingerprint)) | MergeDetails(
        kept_fingerprint=None, written_columns=()
    )
    return context.mark_verified(details=details)


def _describe_columns(context: MoveContext, columns: tuple[Column, ...]) -> tuple[str, ...]:
    """Return a string per column with the properties that affect a file's checksum, so that a schema change can be
    detected.
    """
    live_ids = {column.field_id for column in context.columns()}
    hashed_ids = {column.field_id for column in compared_columns(context.dataset, columns)}
    return tuple(
        f"{c.field_id} {c.name} {c.pg_type} live={c.field_id in live_ids} hashed={c.field_id in hashed_ids}"
        for c in columns
    )


def _require_unique_key(context: MoveContext) -> None:
    """Raise PermanentError if a forced merge, which ignores failed data quality checks, has two new rows with the same
    key.

    The warm table's primary key would reject them too. steps.py adds the hint to the error.
    """
    # Unless the move is forced, its checkpoint has already rejected duplicate keys.
    if not context.record.forced_because:
        return
    dataset = context.dataset
    with context.stores.warm.transaction("check", str(context.unit), read_only=True) as connection:
        if not partitions.unique_key_covers(connection, partitions.warm_parent(dataset.name), dataset.key):
            return  # a key that allows NULL is no primary key
    with context.stores.hot.transaction("check", str(context.unit), read_only=True) as connection:
        if has_repeated_key(connection, dataset, context.record.source):
            raise errors.PermanentError(
                "merge",
                str(context.unit),
                "several late rows (rows written after their time range was moved) have the same key, so Tiering "
                "cannot tell which row to keep",
            )

"""Apply the expressions of `tiering convert` to the rows of one warm or cold time range.

convert.py calls this module for each time range. The steps are those of a delete or an update (../correction.py). The
new copy's checksum must equal the old copy's checksum plus the difference that the changed values make.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import islice

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.correction import CorrectionRequest, RewriteEffects, UnitSelection, correct_stored_copy
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.lake.rewrite import FileRewrite, add_partial_fingerprint, open_rewrite, write_verified_file
from tiering.lifecycle.move_context import (
    MoveContext,
    fingerprint_relation,
    require_equal_fingerprints,
)
from tiering.lifecycle.tables import hot_to_warm, merge
from tiering.model import Column, Dataset, State, Tier, Unit
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.ledger.records import MoveKind, MoveRecord, UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.batch_conversion import BatchConversion
from tiering.stores.postgres.connection import identifier, map_errors
from tiering.stores.postgres.conversion import LOADED_TABLE, ConvertedValue, RowConverter
from tiering.stores.postgres.copy import write_rows
from tiering.stores.postgres.pieces import split_relation

_PREVIEW_BATCHES = 8
"""How many batches of a Parquet file a conversion preview reads, which is at most 32 MB."""


def convert_unit(request: CorrectionRequest, unit: Unit, converter: RowConverter) -> None:
    """Replace the copy of a time range with a converted copy, or with none if its rows are discarded.

    Raises:
        CommitConflict: another command changed the time range meanwhile. Call this function again.
    """
    old_copy = request.stores.ledger.unit(unit.dataset, unit.begin)
    if old_copy and old_copy.tier is not Tier.EXPIRED:
        target = UnitSelection(unit, set(), old_copy, set(), is_whole_unit=True)
        if not correct_stored_copy(request, target, _TableConversion(converter)):
            cause = "another command changed this time range during the conversion"
            raise errors.CommitConflict("convert", unit.name, cause, RUN_AGAIN_HINT)


@dataclass
class _TableConversion(RewriteEffects):
    converter: RowConverter

    kind = MoveKind.CONVERT
    operation = action = "convert"
    noun = "a conversion"

    def rewrite_unit(self, context: MoveContext, target: UnitSelection, old_copy: UnitRecord) -> tuple[MoveRecord, int]:
        context = context.with_record(context.advance_and_commit(State.SEALED, bytes_before=old_copy.size_bytes))
        if self.converter.conversion.discards_rows:
            context = context.with_record(context.advance_and_commit(State.COPIED, row_count=0))
            return context.mark_verified(), old_copy.row_count
        convert = _convert_file if old_copy.tier is Tier.COLD else _convert_table
        record = convert(context, old_copy, self.converter)
        if record.row_count != old_copy.row_count:
            cause = f"the stored copy has {record.row_count} rows, but Tiering recorded {old_copy.row_count}"
            hint = "To check all stored copies, run `tiering fsck --deep`."
            raise errors.FingerprintMismatch("convert", str(old_copy.unit), cause, hint)
        return record, record.row_count

    def commit(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
        return merge.replace_unit_copy(context, connection, old_copy)


def _convert_file(context: MoveContext, old_copy: UnitRecord, converter: RowConverter) -> MoveRecord:
    by_id = {column.field_id: column for column in converter.with_text(converter.text_changes)}
    columns = tuple(by_id[column.field_id] for column in context.stored_columns())
    with (
        open_rewrite(context, old_copy, columns) as rewrite,
        closing(context.stores.warm.connect(f"convert {old_copy.unit}")) as connection,
        map_errors("convert", str(old_copy.unit)),
    ):
        conversion = BatchConversion(connection, context.dataset, old_copy.unit, converter)
        return write_verified_file(context, rewrite, rewrite.with_values(conversion.convert))


def _convert_table(context: MoveContext, old_copy: UnitRecord, converter: RowConverter) -> MoveRecord:
    dataset = context.dataset
    relation, text_ids = _find_warm_rows(context.stores, dataset, old_copy, converter)
    hash_rows = partial(fingerprint_relation, context.stores.warm, dataset=dataset, subject=str(old_copy.unit))
    expected = hash_rows(relation, columns=converter.with_text(text_ids))
    stage = hot_to_warm.create_stage(context, partitions.stage_table(context.unit, "rows"))

    def insert_piece(connection: Connection, piece: sql.Composable) -> int:
        nonlocal expected
        count, difference = converter.insert(connection, stage.table, piece, text_ids, dataset.key)
        expected = add_partial_fingerprint(expected, difference)
        return count

    count = stage.fill(relation, converter.columns, insert_piece)
    merge.analyze_stage(stage)
    context = context.with_record(context.advance_and_commit(State.COPIED, target=stage.table, row_count=count))
    actual = hash_rows(identifier(stage.table), columns=tuple(converter.columns))
    require_equal_fingerprints(str(old_copy.unit), expected, actual)
    return context.mark_verified()


def _find_warm_rows(
    stores: Stores, dataset: Dataset, record: UnitRecord, converter: RowConverter
) -> tuple[sql.Composable, set[int]]:
    """Return a SQL table expression for a time range's warm rows, and the field IDs of the columns that it returns as
    text.
    """
    has_segments = record.is_compressed and stores.warm_tables.compressed_types(dataset, converter.columns)
    text_ids = converter.segment_text_ids if has_segments else set()
    with stores.warm.transaction("find", str(record.unit)) as connection:
        return stores.warm_tables.relation(connection, dataset, record, converter.with_text(text_ids)), text_ids


def preview_unit(
    stores: Stores, dataset: Dataset, record: UnitRecord, converter: RowConverter, live: Sequence[Column]
) -> list[ConvertedValue]:
    """Convert the first rows of a time range as a preview, and return a few values, starting with those that change."""
    subject = record.unit.name
    if record.tier is Tier.WARM:
        relation, text_ids = _find_warm_rows(stores, dataset, record, converter)
        first_piece = split_relation(stores.warm, relation, subject).pieces[0]
        with stores.warm.transaction("convert", subject) as connection:
            return converter.preview(connection, dataset, first_piece.relation, text_ids, live)
    converter = converter.with_needed_columns(dataset.key)
    columns = converter.with_text(converter.text_changes)
    with lake_file.open_lake_file(stores, record) as file:
        rows = FileRewrite(stores, dataset, record, file, columns).read(columns, "preview")
        batches = [batch for batch, _ in islice(rows, _PREVIEW_BATCHES)]
    with stores.warm.transaction("convert", subject) as connection:
        converter.create_loaded_table(connection)
        write_rows(connection, identifier(LOADED_TABLE), columns, batches)
        return converter.preview(connection, dataset, identifier(LOADED_TABLE), converter.text_changes, live)

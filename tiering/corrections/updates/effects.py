"""Update the selected rows of one time range: first in its warm or cold copy, and then in the hot tier.

The selected rows are taken out of the old copy, get their new values in the hot database, and are written to a new copy
together with the other rows. The new copy's checksum must equal the old copy's checksum plus the difference that the
hot database has computed independently.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import reduce

import pyarrow as pa
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.corrections.effects import RowEffects
from tiering.corrections.stores.update_checks import RowChange
from tiering.corrections.stores.update_rows import UpdateTrash
from tiering.corrections.tables import commit_table_rewrite, divide_cold_rows, divide_warm_rows, fingerprint_stored_rows
from tiering.corrections.unit import change_unit
from tiering.lifecycle import (
    CorrectionRequest,
    MoveContext,
    UnitSelection,
    compared_columns,
    require_equal_fingerprints,
)
from tiering.lifecycle.lake import (
    add_partial_fingerprint,
    open_rewrite,
    warm_relation,
    with_all_columns,
    write_verified_file,
)
from tiering.lifecycle.tables import Stage, analyze_stage, create_stage
from tiering.model import Column, Dataset, Fingerprint, State, Tier, Unit
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.ledger import trash
from tiering.stores.ledger.records import MoveKind, MoveRecord, TrashStore, UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import identifier
from tiering.stores.postgres.copy import read_parallel
from tiering.stores.postgres.hypertables.compressed_writes import skip_invalidation
from tiering.stores.postgres.pieces import split_relation

ROUNDS = 8
"""The maximum number of attempts to update a time range that keeps being moved or written to."""


class _RowsHidden(errors.TransientError):
    """Raised if the application wrote a newer version of a row during its update. The update must be repeated for that
    row.
    """


def update_unit(
    request: CorrectionRequest, unit: Unit, keys: set[bytes], change: RowChange, *, reaches_hot: bool = True
) -> int:
    """Update the rows of one time range that have one of `keys` and satisfy the condition, and return their number.

    Rows that the same request has already changed are skipped.

    Raises:
        CommitConflict: The rows kept changing or moving.
    """
    total_count = 0
    # No version of a hot row is noted beforehand, because the condition is evaluated again under the row's lock.
    versions = {b""} if reaches_hot else set()
    for _ in range(ROUNDS):
        record = request.stores.ledger.unit(request.dataset.name, unit.begin)
        try:
            count, is_complete = change_unit(request, UnitSelection(unit, keys, record, versions), TableUpdate(change))
        except _RowsHidden:
            continue
        total_count += count
        if is_complete:
            return total_count
    hint = "Stop the program that writes to these rows, and run the same command again."
    raise errors.CommitConflict(
        "update", unit.name, "this time range is changing faster than its rows can be updated", hint
    )


def open_update_trash(
    stores: Stores, hot: Connection, dataset: Dataset, unit: Unit, number: int, columns: Sequence[Column]
) -> UpdateTrash:
    """Create the object that runs update `number` on one time range and saves the old values for an undo.

    `columns` are the columns of the hot table.
    """
    committed_ids = [0]
    for move in stores.ledger.moves(dataset.name, [State.COMMITTED, State.RECLAIMED], unit.begin):
        if move.correction.number == number and move.details.superseded:
            committed_ids.append(move.move_id)
    table = partitions.trash_table(unit, number, "updated")
    return UpdateTrash(hot, dataset, unit, [column.name for column in columns], dataset.key, table, committed_ids)


def _open_trash(context: MoveContext, hot: Connection) -> UpdateTrash:
    number = context.record.correction.number
    return open_update_trash(context.stores, hot, context.dataset, context.unit, number, context.columns())


@dataclass
class TableUpdate(RowEffects):
    """The steps that update the selected rows of a table in one time range.

    `stored_count` is the number of rows that the last rewrite changed.
    """

    change: RowChange
    stored_count: int = 0

    kind = MoveKind.UPDATE
    operation = "update"
    action = "update"
    noun = "an update"

    def locate_trash(self, context: MoveContext) -> tuple[TrashStore, str]:
        """Return the database and the table in which the time range's old and new values are saved for an undo."""
        return TrashStore.HOT, partitions.trash_table(context.unit, context.record.correction.number, "updated")

    def rewrite_unit(
        self, context: MoveContext, target: UnitSelection, old_copy: UnitRecord
    ) -> tuple[MoveRecord, int] | None:
        """Write a new copy of the time range with the updated rows, and verify its checksum.

        Return the move and the number of changed rows, or None if the old copy contains no row to update.
        """
        with context.stores.hot.transaction("update", context.unit.name) as hot:
            rows = _open_trash(context, hot)
            rows.load_keys(rows.hot_table, target.keys)
            rows.drop_done_keys()
            if not rows.has_stored_keys():
                return None
        context = context.with_record(context.advance_and_commit(State.SEALED, bytes_before=old_copy.size_bytes))
        selected_rows = create_stage(context, partitions.stage_table(context.unit, "late"))
        rewrite = self._rewrite_cold_unit if old_copy.tier is Tier.COLD else self._rewrite_warm_unit
        record = rewrite(context, target, old_copy, selected_rows)
        selected_rows.discard()
        return (record, self.stored_count) if record else None

    def _rewrite_cold_unit(
        self, context: MoveContext, target: UnitSelection, old_copy: UnitRecord, selected_rows: Stage
    ) -> MoveRecord | None:
        stores = context.stores
        columns = context.stored_columns()
        with open_rewrite(context, old_copy, columns) as rewrite:
            old_fingerprint = rewrite.expected
            other_rows = divide_cold_rows(context, target, rewrite, selected_rows)
            if other_rows is None:
                return None
            stage = create_stage(context, partitions.stage_table(context.unit, "rows"))

            def read_new_rows() -> Iterator[pa.RecordBatch]:
                yield from other_rows
                _, rewrite.expected = self._copy_updated_rows(context, selected_rows, stage, old_fingerprint)
                batches = read_parallel(
                    stores.warm,
                    identifier(stage.table),
                    columns,
                    str(context.unit),
                    readers=1,
                    scratch=stores.scratch_dir,
                )
                with closing(batches):
                    yield from with_all_columns(stores, batches, columns, columns)

            record = write_verified_file(context, rewrite, read_new_rows())
        stage.discard()
        return record

    def _rewrite_warm_unit(
        self, context: MoveContext, target: UnitSelection, old_copy: UnitRecord, selected_rows: Stage
    ) -> MoveRecord | None:
        parts = divide_warm_rows(context, target, old_copy, selected_rows)
        if parts is None:
            return None
        stage, other_count, _ = parts
        old_fingerprint = fingerprint_stored_rows(context, warm_relation(context, context.stored_columns()))
        copied_count, expected = self._copy_updated_rows(context, selected_rows, stage, old_fingerprint)
        analyze_stage(stage)
        # Rows that the old copy has lost stay in the count, so that `fsck` still finds the loss.
        row_count = max(other_count + copied_count, old_copy.row_count)
        context = context.with_record(context.advance_and_commit(State.COPIED, target=stage.table, row_count=row_count))
        require_equal_fingerprints(
            str(context.unit), expected, fingerprint_stored_rows(context, identifier(stage.table))
        )
        return context.mark_verified()

    def _copy_updated_rows(
        self, context: MoveContext, selected_rows: Stage, stage: Stage, old_fingerprint: Fingerprint
    ) -> tuple[int, Fingerprint]:
        """Add the selected rows to a staging table, with their new values.

        Return the number of rows added, and the checksum that the whole new copy must have.
        """
        change = self.change
        key = [column for column in context.columns() if column.name in context.dataset.key]
        compared = compared_columns(context.dataset, (*key, *change.columns))
        split = split_relation(context.stores.warm, identifier(selected_rows.table), str(context.unit))
        copied_count = 0
        differences = []
        for piece in split.pieces:
            # A few rows are no bulk write, so a stale replication slot does not hold them up.
            with (
                stage.transaction(is_paced=len(split.pieces) > 1) as warm,
                split.reading(warm),
                context.stores.hot.transaction("update", context.unit.name) as hot,
            ):
                rows = _open_trash(context, hot)
                move_id = context.record.move_id
                self.stored_count += rows.update_stored_rows(change, warm, piece.relation, context.columns(), move_id)
                differences.append(rows.fingerprint_difference(change, compared))
                copied_count += rows.copy_with_new_values(
                    warm, piece.relation, stage.table, context.stored_columns(), change.columns
                )
        return copied_count, reduce(add_partial_fingerprint, differences, old_fingerprint)

    def commit(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
        """Replace the old copy with the updated copy. Fail if the application has written an updated row meanwhile."""
        record = commit_table_rewrite(context, connection, old_copy, self.locate_trash(context)[1])
        # This comes after the swap, whose lock has waited for the writers who were completing a row from the old copy.
        with context.hot_transaction(connection) as hot:
            if _open_trash(context, hot).has_hidden_rows(context.record.move_id):
                raise _RowsHidden(
                    "update",
                    context.unit.name,
                    "another session wrote one of the selected rows during the update",
                    RUN_AGAIN_HINT,
                )
        return record

    def change_hot_rows(self, context: MoveContext, connection: Connection, target: UnitSelection) -> int:
        """Update the selected rows in the hot database, and return their number. The old values are saved in the same
        transaction.
        """
        with context.hot_transaction(connection) as hot:
            rows = _open_trash(context, hot)
            rows.load_keys(rows.hot_table, target.keys)
            rows.drop_done_keys()
            if target.record:  # a refresh would compute this range without the rows that have moved
                skip_invalidation(hot)
            count = rows.update_hot_rows(self.change)
            trash.set_size(connection, TrashStore.HOT, rows.trash, partitions.size_bytes(hot, rows.trash))
            return count

    def retire_if_empty(self, context: MoveContext, connection: Connection) -> bool:
        """Return False, because an update never removes rows, and so cannot leave a move with nothing to do."""
        return False

"""Move one time range of a PostgreSQL table from the warm tier to the cold tier, as one Parquet file on S3.

`TableWarmToCold` has one method per step, and steps.py calls them in order. The rows are checked while they are
exported, and the uploaded file is read back and compared with them. One transaction then adds the file to the Iceberg
table and detaches the warm partition, which is kept for undo.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

import pyarrow as pa
from psycopg2 import sql

from tiering.context.suite_files import load_suite
from tiering.lifecycle.checkpoints import CheckpointFailed, CheckpointReport, run_checkpoint
from tiering.lifecycle.checkpoints.in_arrow import ArrowValidator, can_evaluate
from tiering.lifecycle.checkpoints.plan import plan_checks
from tiering.lifecycle.effects import SinglePassTransitionEffects
from tiering.lifecycle.lake.lake_file import publish_object, verify_object, warm_relation, write_object
from tiering.lifecycle.move_context import MoveContext, require_no_lost_rows
from tiering.lifecycle.schema.value_changes import require_converted
from tiering.model import EXACT_COLUMN, Column, Dataset, State, Tier, Unit
from tiering.model.migration import ChangeKind
from tiering.stores.ledger.move_details import LakeFileDetails
from tiering.stores.ledger.records import MoveRecord, fingerprint_to_json
from tiering.stores.postgres import partitions
from tiering.stores.postgres.pieces import split_relation


class ExportValidator:
    """Runs the data quality checks on Arrow batches while they are exported, which saves a separate scan in PostgreSQL.

    It does not check that the key is unique, so the caller must already know that.
    """

    def __init__(
        self, dataset: Dataset, unit: Unit, columns: Sequence[Column], previous_count: int | None = None
    ) -> None:
        checks = plan_checks(dataset, load_suite(dataset), unit, columns, previous_count)
        can_use_arrow = not checks.in_gx and all(can_evaluate(check, dataset.key) for check in checks.compiled)
        self._validator = ArrowValidator(checks) if can_use_arrow else None

    def validate_batches(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield the batches unchanged, running the data quality checks on each batch as it passes."""
        for rows in batches:
            # Values that only `_exact` can hold, such as a decimal NaN, are null in their own columns.
            if rows.column(EXACT_COLUMN).null_count < rows.num_rows:
                self._validator = None
            if self._validator:
                self._validator.add(rows)
            yield rows

    def report(self) -> CheckpointReport | None:
        """Return the data quality report if all checks passed.

        Return None if a check failed or could not be run on Arrow data. The caller must then run the checks in
        PostgreSQL.
        """
        report = self._validator.report("sealed") if self._validator else None
        return report if report and report.passed else None


def validate_and_export(context: MoveContext, relation: sql.Composable, keyed_table: str) -> CheckpointReport:
    """Export rows to Parquet, and upload the file if they pass the data quality check.

    If the move is forced, or `keyed_table` has no unique index on the key, only run the check and export nothing.
    """
    require_converted(context.stores, context.dataset, [ChangeKind.TEXT])  # all lake files have the same labels
    warm = context.stores.warm
    dataset = context.dataset
    unit = context.unit
    columns = context.stored_columns()
    previous_count = context.row_count_before()
    with warm.transaction("find key of", str(unit), read_only=True) as connection:
        is_unique = partitions.unique_key_covers(connection, keyed_table, dataset.key)

    def check_in_sql() -> CheckpointReport:
        split = split_relation(warm, relation, str(unit))
        return run_checkpoint(split, dataset, unit, columns, previous_count, is_unique, "sealed")

    if context.record.forced_because or not is_unique:
        return check_in_sql()
    validator = ExportValidator(dataset, unit, columns, previous_count)
    reports: list[CheckpointReport] = []

    def validate_batches(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        yield from validator.validate_batches(batches)
        # This runs after the last batch and before the upload, so an invalid unit never reaches the bucket.
        reports.append(validator.report() or check_in_sql())
        if not reports[0].passed:
            raise CheckpointFailed

    with suppress(CheckpointFailed):
        write_object(context, relation, columns, validate_batches, State.SEALED)
    return reports[0]


class TableWarmToCold(SinglePassTransitionEffects):
    """The steps of a move that exports one time range from the warm PostgreSQL table to a Parquet file on S3."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the warm partition as the source of the move. The partition is already read-only."""
        return context.seal_unit(context.unit_record(Tier.WARM))

    def check_and_copy(self, context: MoveContext) -> CheckpointReport:
        """Export the rows to Parquet, and upload the file if they pass the data quality check."""
        # A compressed copy was verified against a partition of the warm table, whose key the server enforced.
        if context.unit_record(Tier.WARM).is_compressed:
            keyed_table = partitions.warm_parent(context.dataset.name)
        else:
            keyed_table = context.record.source
        return validate_and_export(context, warm_relation(context, context.stored_columns()), keyed_table)

    def copy(self, context: MoveContext) -> MoveRecord:
        """Export the rows to a Parquet file on S3, without running the data quality checks."""
        columns = context.stored_columns()
        return write_object(context, warm_relation(context, columns), columns)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Read the uploaded Parquet file back, and compare its checksum and row count with those of the warm rows."""
        columns = context.stored_columns()
        fingerprint = verify_object(context, warm_relation(context, columns), columns)
        require_no_lost_rows(context, context.unit_record(Tier.WARM), fingerprint.row_count)
        return context.mark_verified(details=LakeFileDetails(fingerprint=fingerprint_to_json(fingerprint)))

    def commit(self, context: MoveContext) -> MoveRecord:
        """In one transaction, add the Parquet file to the Iceberg table and detach the warm partition, which is kept
        for undo.
        """
        unit = context.unit_record(Tier.WARM)
        with context.commit() as connection:
            record = publish_object(context, connection, replaces=None)
            context.trash_partition(connection, unit, "warm")
            context.audit(connection, "warm-to-cold", rows=record.row_count, object=record.target)
        return record

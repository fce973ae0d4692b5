"""WARM_TO_COLD for tables: export a warm unit to the lake as one Parquet file."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

import pyarrow as pa

from tiering.lifecycle.checkpoints import CheckpointFailed, CheckpointReport, run_checkpoint
from tiering.lifecycle.checkpoints.in_arrow import ArrowValidator, can_evaluate
from tiering.lifecycle.checkpoints.plan import plan_checks
from tiering.lifecycle.effects import SinglePassTransitionEffects
from tiering.lifecycle.lake.lake_file import publish, verify_object, warm_relation, write_object
from tiering.lifecycle.move_context import MoveContext
from tiering.model import EXACT_COLUMN, Column, Dataset, State, Tier, Unit
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, fingerprint_to_json
from tiering.stores.postgres import partitions
from tiering.suite_files import load_suite


class ExportValidator:
    """Validates rows in Arrow as they are exported. Their key must be known to be unique."""

    def __init__(self, dataset: Dataset, unit: Unit, columns: Sequence[Column]) -> None:
        checks = plan_checks(dataset, load_suite(dataset), unit, columns, None)
        is_possible = not checks.in_gx and all(can_evaluate(check, dataset.key) for check in checks.compiled)
        self._validator = ArrowValidator(checks) if is_possible else None

    def passing(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield the batches unchanged, and validate them."""
        for rows in batches:
            # Values that only `_exact` can hold, such as a decimal NaN, are null in their own columns.
            if rows.column(EXACT_COLUMN).null_count < rows.num_rows:
                self._validator = None
            if self._validator:
                self._validator.add(rows)
            yield rows

    def report(self) -> CheckpointReport | None:
        """Return the report of a unit that has passed. None means that PostgreSQL must validate the unit."""
        report = self._validator.report("sealed") if self._validator else None
        return report if report and report.passed else None


class TableWarmToCold(SinglePassTransitionEffects):
    """Exports a warm unit to the lake."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Record the source. A warm partition has rejected writes since it was created."""
        return work.seal_unit(work.home(Tier.WARM))

    def check_and_copy(self, work: MoveContext) -> CheckpointReport:
        """Export the rows, and upload them if they pass. A forced move, or one without a unique key, only validates."""
        warm, dataset, unit, columns = work.stores.warm, work.dataset, work.unit, work.stored_columns()
        relation = warm_relation(work, columns)
        # A compressed copy was verified against a partition of the warm table, whose key the server enforced.
        keyed = partitions.warm_parent(dataset.name) if work.home(Tier.WARM).is_compressed else work.record.source
        with warm.transaction("find key of", str(unit), read_only=True) as connection:
            is_unique = partitions.unique_key_covers(connection, keyed, dataset.key)

        def scan() -> CheckpointReport:
            with warm.transaction("check", str(unit), read_only=True) as connection:
                return run_checkpoint(connection, relation, dataset, unit, columns, None, is_unique, "sealed")

        if work.record.forced_because or not is_unique:
            return scan()
        precheck = ExportValidator(dataset, unit, columns)
        reports: list[CheckpointReport] = []

        def validated(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
            yield from precheck.passing(batches)
            reports.append(precheck.report() or scan())
            if not reports[0].passed:
                raise CheckpointFailed

        with suppress(CheckpointFailed):
            write_object(work, relation, columns, validated, State.SEALED)
        return reports[0]

    def copy(self, work: MoveContext) -> MoveRecord:
        """Stream the unit into a Parquet object without validation."""
        columns = work.stored_columns()
        return write_object(work, warm_relation(work, columns), columns)

    def verify(self, work: MoveContext) -> MoveRecord:
        """Read the whole object back and compare it with the source."""
        columns = work.stored_columns()
        fingerprint = verify_object(work, warm_relation(work, columns), columns)
        return work.verified(details=MoveDetails(fingerprint=fingerprint_to_json(fingerprint)))

    def commit(self, work: MoveContext) -> MoveRecord:
        """Publish the object and retire the warm partition in one transaction."""
        unit = work.home(Tier.WARM)
        with work.commit() as connection:
            record = publish(work, connection, replaces=None)
            work.trash_partition(connection, unit, "warm")
            work.audit(connection, "warm-to-cold", rows=record.row_count, object=record.target)
        return record

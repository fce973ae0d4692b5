"""Run the data quality checks on MongoDB documents while a move copies them.

Documents cannot be made read-only, so they could change between a separate check and the copy. Each batch is therefore
checked and copied in the same pass, and a copy that fails the checks never becomes visible. When a PostgreSQL table is
exported, its rows are checked in the same way to save a read, provided that Arrow can evaluate the checks exactly as
PostgreSQL would.

A value that does not have its field's declared type counts as missing, and causes a warning. If a field has only such
values, the checks on that field fail.

A merge of new documents into an already moved time range is checked before it writes, because it overwrites live data.
A copy that is repeated after passing the checks is not checked again.

Rejected alternatives:

- Checking after verification would upload invalid data to S3, possibly under Object Lock, before rejecting it.
- Storing the copied `_id`s in the metadata tables would take megabytes per move.
- The `_id`s cannot be kept in memory or in a file, because steps can run on different hosts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property

import pyarrow as pa

from tiering.context.suite_files import load_suite
from tiering.lifecycle.checkpoints import CheckpointFailed, CheckpointReport
from tiering.lifecycle.checkpoints.in_arrow import ArrowValidator, can_evaluate
from tiering.lifecycle.checkpoints.plan import plan_checks
from tiering.lifecycle.checkpoints.trial import field_columns
from tiering.lifecycle.move_context import MoveContext
from tiering.model import Transition
from tiering.policy.suites import INSIDE_UNIT
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.typed import to_lake_batch


class DocumentValidator:
    """Runs the data quality checks on the MongoDB documents that a move copies, one batch at a time."""

    def __init__(self, context: MoveContext) -> None:
        dataset = context.dataset
        self._work = context
        self._is_late = context.record.transition is Transition.MERGE
        checks = plan_checks(
            dataset,
            load_suite(dataset),
            context.unit,
            field_columns(dataset),
            context.row_count_before(),
            is_late=self._is_late,
            accepts=lambda check: can_evaluate(check, ("_id",)),
        )
        self._rows = ArrowValidator(checks, guaranteed=[INSIDE_UNIT])  # only the unit's time range was queried
        self._untyped = Counter[str]()
        self._typed_names = set[str]()

    def validate_batches(self, batches: Iterable[RawBatch]) -> Iterator[RawBatch]:
        """Yield the batches of documents unchanged, while running the data quality checks on them."""
        for batch in batches:
            self.add(*to_lake_batch(batch, self._work.dataset))
            yield batch

    def add(self, rows: pa.RecordBatch, untyped_counts: Mapping[str, int]) -> None:
        """Run the data quality checks on a batch of documents that has already been converted to typed columns."""
        self._rows.add(rows)
        self._untyped.update(untyped_counts)
        self._typed_names.update(name for name in rows.schema.names if rows.column(name).null_count < rows.num_rows)

    @cached_property
    def report(self) -> CheckpointReport:
        """The result of the data quality checks. Read it only after the last batch has been added."""
        context = self._work
        is_emptied = context.record.transition is Transition.WARM_TO_COLD and not context.record.row_count
        if (self._is_late or is_emptied) and not self._rows.row_count:
            # Having no documents is valid for a merge that only drops superseded ones, and for a unit whose copies
            # have all been withdrawn.
            return CheckpointReport(str(context.unit), "sealed", 0, (), (("row_count", 0),), 0.0)
        unreadable = {name: count for name, count in self._untyped.items() if name not in self._typed_names}
        report = self._rows.report("sealed", unreadable)
        drift = (f"{n:,} values of {name} are not of its declared type" for name, n in self._untyped.items() if n)
        return replace(report, warnings=(*report.warnings, *drift))

    def require_passed(self) -> None:
        """Raise CheckpointFailed if the documents failed the data quality checks and no operator has forced the
        move.
        """
        if not self.report.passed and not self._work.record.forced_because:
            raise CheckpointFailed

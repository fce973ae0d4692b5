"""The checkpoint of a documents move: count rule violations in the typed columns while the documents stream past.

A unit is validated in the pass that copies it, so the validated documents are exactly the copied ones
(docs/decisions/0014). A value that does not have its field's declared type is null in its column and violates no rule.
Such type drift is reported as a warning and never stops a move.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property

import pyarrow as pa

from tiering.lifecycle.checkpoints import CheckpointFailed, CheckpointReport, Metric, check_counts, check_metrics
from tiering.lifecycle.validate import count_violations
from tiering.lifecycle.work import Work
from tiering.model import Transition
from tiering.policy.suites import Must, rules_of
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.typed import typed


class Validator:
    """Accumulates the violations of a move's documents and evaluates them after the last batch."""

    def __init__(self, work: Work) -> None:
        dataset = work.dataset
        declared = {"_id", dataset.time_column, *(field.name for field in dataset.fields)}
        self._work, self._row_count_before = work, work.row_count_before()
        # A rule on an undeclared field gets no count, and so fails.
        self._rules = [rule for rule in rules_of(dataset) if declared >= set(rule.columns)]
        self._counts = {rule.name: 0 for rule in self._rules}
        self._untyped = Counter[str]()

    def passing(self, batches: Iterable[RawBatch]) -> Iterator[RawBatch]:
        """Yield the batches unchanged and count their violations."""
        for batch in batches:
            self.add(*typed(batch, self._work.dataset))
            yield batch

    def add(self, rows: pa.RecordBatch, untyped: Mapping[str, int]) -> None:
        """Count the violations of documents that are already typed."""
        self._counts["row_count"] += rows.num_rows
        self._untyped.update(untyped)
        for rule in self._rules:
            if rule.must is not Must.INSIDE_UNIT:  # only the unit's time range was queried
                self._counts[rule.name] += count_violations(rule, rows, self._work.unit)

    @cached_property
    def report(self) -> CheckpointReport:
        """The checkpoint's report. Read it only after the last batch."""
        work = self._work
        if work.record.transition is Transition.MERGE and not self._counts["row_count"]:
            # This merge only removes documents that have moved to another unit from the unit's file.
            return check_metrics(str(work.unit), "sealed", (Metric("row_count", 0, 0, 0, "no late documents"),))
        report = check_counts(work.unit, work.dataset, self._counts, self._row_count_before, "sealed")
        drift = (f"{n:,} values of {name} are not of its declared type" for name, n in self._untyped.items() if n)
        return replace(report, warnings=(*report.warnings, *drift))

    def require_passed(self) -> None:
        """Raise CheckpointFailed if the checkpoint fails and no operator has forced the move."""
        if not self.report.passed and not self._work.record.forced_because:
            raise CheckpointFailed

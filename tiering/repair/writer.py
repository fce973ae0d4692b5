"""Write a repair's rows to production in short transactions, parents first.

Rows that form a foreign key cycle are written together. The restored backup is never read during a transaction, because
the transaction holds locks on the application's rows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, product

from tiering import errors
from tiering.lifecycle import WritePacer, pacer_of, retry_while_moving
from tiering.model.repair import RowState
from tiering.repair.comparison import NOT_HOT, NOT_TRIED, REFUSALS_MAX
from tiering.repair.graph import TableGraph
from tiering.repair.plan import TriggerChoice, describe_triggers
from tiering.repair.stores.references import CYCLE_BATCH_ROWS, Reference, find_group
from tiering.repair.stores.rows import SelectedRow, find_orphans, find_rows
from tiering.repair.stores.selection import BATCH_ROWS, RowSelection, fits_one_transaction
from tiering.repair.stores.writes import KeysTaken, RowBatch, WritePlan, WrongOutcome, write_rows_back
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, identifier
from tiering.stores.progress import Progress

REPLICA_LAG_SECONDS = 10.0
"""The replica lag at which a repair pauses its writes to a table that is not a dataset in the policy file."""


def create_pacer(stores: Stores, selection: RowSelection) -> WritePacer:
    """Return a pacer that pauses the writes to a table while replicas lag."""
    if selection.dataset:
        return pacer_of(stores, stores.hot, selection.dataset)
    return WritePacer(stores.hot, selection.shape.name, REPLICA_LAG_SECONDS, stores.policies.budget.wal_bytes)


@dataclass
class TableWriter:
    """Writes a repair's rows to production's tables, and records which rows were rejected.

    The private write methods return the number of rows that no longer need to be written.

    Attributes:
        require_own_keys: A function that raises an error if keys seem to have been reused. It is called when another
            session has inserted a missing row's key, before that row's children are written.
        needs_untier: A function that returns whether a write error may be caused by a parent row that has moved out of
            the hot tier.
    """

    stores: Stores
    graph: TableGraph
    triggers: TriggerChoice
    require_own_keys: Callable[[], None]
    needs_untier: Callable[[str], bool]
    _recent_causes: list[str] = field(default_factory=list)
    """The error causes of the rows that were rejected since the last successful write."""

    def write(self) -> None:
        """Write every chosen row that production accepts. Raises WrongOutcome if the result would be wrong."""
        components = self.graph.list_components()
        has_begun = any(selection.has_rows(RowState.WRITTEN) for selection in self.graph.selections.values())
        if self.triggers.fired and not has_begun and fits_one_transaction(self.graph.selections.values()):
            self._write_at_once(components)
        # A refused row may wait for a later one, which gives up a unique value.
        while sum(map(self._write_component, components)):
            pass

    @cached_property
    def _watched_tables(self) -> list[str]:
        """The tables that the repair writes, and that fired triggers must not write. Empty if no trigger fires."""
        if not self.triggers.fired:
            return []
        summaries = [selection.summarize() for selection in self.graph.selections.values()]
        tables = [summary.table for summary in summaries if summary.pending_count or summary.counts[RowState.WRITTEN]]
        return tables + self._narrowed_tables

    @cached_property
    def _narrowed_tables(self) -> list[str]:
        """The tables into which the repair inserts whole rows, but in which it then verifies only some columns.

        If a trigger changes one of the other columns, such as a running total, the verification does not notice.
        """
        return [
            table
            for table, selection in self.graph.selections.items()
            if selection.shape.is_narrowed and RowState.MISSING in selection.chosen_states
        ]

    def _write_at_once(self, components: Sequence[Sequence[RowSelection]]) -> None:
        """Write all rows in one transaction, so that nothing is written if the triggers produce a wrong result."""
        create_pacer(self.stores, next(iter(self.graph.selections.values()))).wait()
        is_whole = not self._narrowed_tables
        try:
            self._commit(_read_steps(components, (RowState.MISSING, RowState.CHANGED)), is_whole=is_whole)
        except errors.RowsRefused as exc:
            if any(map(_has_inserts_and_updates, components)):
                with suppress(errors.RowsRefused):  # a changed row may have taken a missing row's unique value
                    self._commit(_read_steps(components, (RowState.CHANGED, RowState.MISSING)), is_whole=is_whole)
                    return
            if self.needs_untier(exc.cause):
                return  # the batches find out for which rows
            cause = (
                f"A row is refused: {exc.cause}. To fire {describe_triggers(self.triggers.fired)}, all rows have to "
                "return together. Remove the cause, or leave that row out with `--where`."
            )
            raise WrongOutcome("repair", exc.subject, cause) from None

    def _write_component(self, component: Sequence[RowSelection]) -> int:
        cycle = self.graph.list_cycle(component)
        count = 0
        for state, references in ((RowState.MISSING, cycle), (RowState.CHANGED, [])):
            for selection in component:
                if state in selection.chosen_states and selection.has_rows(state):
                    count += self._write_table(selection, state, references)
        return count

    def _write_table(self, selection: RowSelection, state: RowState, cycle: Sequence[Reference]) -> int:
        """Try once to write each of a table's rows that is in `state`."""
        pacer = create_pacer(self.stores, selection)
        progress = Progress("repair", selection.shape.name)
        selection.clear_refusals(state)
        self._recent_causes.clear()
        count = 0
        rows_max = CYCLE_BATCH_ROWS if cycle else BATCH_ROWS
        for rows in selection.read_batches([state], rows_max=rows_max):
            pacer.wait()
            count += self._write_batch(selection, rows, cycle)
            progress.advance(len(rows))
            if cause := self._find_lasting_cause():
                selection.refuse_remaining(state, f"{NOT_TRIED} ({cause})")
                break
        return count

    def _find_lasting_cause(self) -> str | None:
        causes = self._recent_causes
        return causes[-1] if causes and causes.count(causes[-1]) >= REFUSALS_MAX else None

    def _write_batch(self, selection: RowSelection, rows: Sequence[SelectedRow], cycle: Sequence[Reference]) -> int:
        if self._find_lasting_cause():
            return 0
        try:
            batches = self._read_group(selection, rows, cycle) if cycle else [RowBatch(selection.shape, rows)]
            return self._commit([batches])
        except errors.RowsRefused as exc:
            cause = exc.cause
        if len(rows) == 1:
            selection.record_refusal([rows[0].number], cause)
            self._recent_causes.append(cause)
            return 0
        # All children of a moved unit are refused, and halving would take two transactions for each.
        with self.stores.hot.transaction("repair", selection.shape.name, read_only=True) as connection:
            orphan_numbers = find_orphans(connection, selection.shape, rows, cause)
        if orphan_numbers:
            selection.record_refusal(list(orphan_numbers), cause)
        others = [row for row in rows if row.number not in orphan_numbers]
        half = len(others) // 2
        return sum(self._write_batch(selection, part, cycle) for part in (others[:half], others[half:]) if part)

    def _read_group(
        self, selection: RowSelection, rows: Sequence[SelectedRow], cycle: Sequence[Reference]
    ) -> list[RowBatch]:
        group = find_group(selection, [row.number for row in rows], cycle)
        if group is None:
            cause = (
                "a cycle of foreign keys connects too many rows to restore in one transaction. Copy the rows to a "
                "new table with `--into` instead"
            )
            raise errors.RowsRefused("repair", selection.shape.name, cause)
        members = [self.graph.selections[table] for table in group]
        return [RowBatch(member.shape, member.read_rows(group[member.shape.name])) for member in members]

    def _read_parents(self, steps: Sequence[Sequence[RowBatch]]) -> list[RowBatch]:
        """Read the parent rows whose totals a fired trigger could corrupt.

        An example is a parent that an interrupted repair has already restored.
        """
        tables = {trigger.table for trigger in self.triggers.fired}
        parents = []
        for batch, reference in product(chain(*steps), self.graph.references):
            if batch.shape.name in tables and reference.key.table == batch.shape.name:
                parents.append(reference.read_parents([row.number for row in batch.rows]))
        return [batch for batch in parents if batch.rows]

    def _commit(self, steps: Sequence[Sequence[RowBatch]], *, is_whole: bool = False) -> int:
        """Write rows in one transaction, and record their new states. Raises RowsRefused."""
        write_plan = WritePlan(steps, self.triggers, self._watched_tables, is_whole, self._read_parents(steps))
        if not write_plan.batches:
            return 0

        def write() -> list[dict[int, RowState]]:
            with self.stores.hot.transaction("repair", write_plan.subject, lock_timeout_ms=LOCK_TIMEOUT_MS) as hot:
                return write_rows_back(hot, write_plan)

        try:
            results = retry_while_moving(write)
        except KeysTaken:
            remaining_steps = [self._leave_out_taken_keys(step) for step in steps]
            self.require_own_keys()
            return self._commit(remaining_steps, is_whole=is_whole)
        for batch, states in zip(write_plan.batches, results, strict=True):
            selection = self.graph.selections[batch.shape.name]
            selection.set_states(states)
            if absent_numbers := [row.number for row in batch.rows if row.number not in states]:
                selection.record_refusal(absent_numbers, NOT_HOT)
        self._recent_causes.clear()
        return sum(map(len, results))

    def _leave_out_taken_keys(self, batches: Sequence[RowBatch]) -> list[RowBatch]:
        """Record which missing rows another session has inserted, and return the batches without those rows."""
        remaining_batches = []
        for batch in batches:
            shape = batch.shape
            found_rows = []
            if not batch.is_update:
                with self.stores.hot.transaction("compare", shape.name, read_only=True) as connection:
                    found_rows = find_rows(connection, shape, identifier(shape.name), batch.rows)
                self.graph.selections[shape.name].record_found(found_rows, RowState.OVERTAKEN)
            taken_numbers = {number for number, _, _ in found_rows}
            if rows := [row for row in batch.rows if row.number not in taken_numbers]:
                remaining_batches.append(RowBatch(shape, rows))
        return remaining_batches


def _has_inserts_and_updates(component: Sequence[RowSelection]) -> bool:
    states = {state for selection in component for state in selection.chosen_states if selection.has_rows(state)}
    return states >= {RowState.MISSING, RowState.CHANGED}


def _read_steps(components: Sequence[Sequence[RowSelection]], states: Sequence[RowState]) -> list[list[RowBatch]]:
    """Read all rows to write, with one list of batches for each group of tables and each of `states`."""
    steps = []
    for component, state in product(components, states):
        batches = []
        for selection in component:
            if state in selection.chosen_states:
                batches += [RowBatch(selection.shape, rows) for rows in selection.read_batches([state])]
        if batches:
            steps.append(batches)
    return steps

"""Find the problems that would make `tiering repair` write wrong data to a table, before anything is written.

An example is a key that now belongs to a different row. These checks only read from production.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from tiering.model.repair import DIFFERING, RowState
from tiering.model.text import plural
from tiering.repair import plan
from tiering.repair.comparison import Comparison
from tiering.repair.graph import TableGraph
from tiering.repair.stores import catalog
from tiering.repair.stores.references import Reference, can_divide_cycle
from tiering.repair.stores.rows import find_rows
from tiering.repair.stores.selection import (
    GROUP_BYTES_MAX,
    GROUP_ROWS_MAX,
    PRESENT,
    REUSED,
    RowSelection,
    fits_one_transaction,
)
from tiering.repair.stores.triggers import read_triggers
from tiering.stores.postgres.connection import identifier

_REUSED_HINT = (
    "Leave those keys out with `--where`, and copy their rows to a new table with `--into`. If today's rows are "
    "only updated versions of the earlier rows, add `--same-rows`."
)


@dataclass(frozen=True, slots=True)
class TableInspection:
    """Checks production's tables for reasons not to apply a repair. Each reason is a message with a remedy."""

    comparison: Comparison
    graph: TableGraph
    dropped_tables: Collection[str]
    unchecked_parents: Mapping[str, str]
    """The referenced tables that cannot be compared with the backup, each with the reason."""

    def _read_triggers(self, selection: RowSelection) -> list[plan.Trigger]:
        with self.comparison.stores.hot.transaction("describe", selection.shape.name, read_only=True) as connection:
            return read_triggers(connection, selection.shape.name)

    def choose_triggers(self) -> plan.TriggerChoice:
        """Classify the triggers that the repair's writes would fire as fired, suppressed or undecided."""
        triggers = []
        for selection in self.graph.selections.values():
            if states := list(filter(selection.has_rows, selection.chosen_states)):
                for trigger in self._read_triggers(selection):
                    if any(trigger.reacts_to(state, selection.shape) for state in states):
                        triggers.append(trigger)
        return plan.choose_triggers(self.comparison.request, triggers, self.dropped_tables)

    def list_delete_triggers(self) -> list[plan.Trigger]:
        """List the triggers that fired when the missing rows were deleted, but do not fire when they are inserted."""
        triggers = []
        for selection in self.graph.selections.values():
            if RowState.MISSING in selection.chosen_states and selection.has_rows(RowState.MISSING):
                triggers += self._read_triggers(selection)
        return [trigger for trigger in triggers if trigger.on_delete and not trigger.on_insert]

    def find_obstacles(self, choice: plan.TriggerChoice) -> Iterator[str]:
        """Yield a message for each problem that prevents the repair from writing any row."""
        if choice.undecided:
            yield f"The rows would fire {plan.describe_triggers(choice.undecided)}. {plan.TRIGGER_HINT}"
        if forbidden := [trigger for trigger in choice.disabled if not trigger.may_disable]:
            yield (
                f"Tiering's role cannot disable {plan.describe_triggers(forbidden)}. Only the table's owner "
                "can disable a trigger, and nobody can on a hypertable. Add the `tiering.moving` clause to "
                "the trigger, or use `--into`."
            )
        for reference in self.graph.references:
            yield from self._find_doubled_totals(reference, choice)
            if not self.comparison.request.inserts and reference.has_missing_parent():
                yield (
                    f"Earlier values refer to rows that are missing from {reference.parent.shape.name}. "
                    "Repair that table first, leave them out with `--where`, or add `--insert-missing`."
                )
        yield from self._find_stale_totals(choice)
        yield from self._find_oversized_transactions(choice)
        yield from self.find_reused_keys()

    def _find_doubled_totals(self, reference: Reference, choice: plan.TriggerChoice) -> Iterator[str]:
        """Yield a message for each trigger that, with `--fire all`, could count rows twice in a parent's total.

        The write itself checks every choice, including triggers chosen by name.
        """
        parent = reference.parent.shape
        for trigger in choice.fired:
            if trigger.table != reference.key.table or trigger.name in self.comparison.request.fire:
                continue
            names = trigger.find_assigned_columns(parent)
            if names and reference.has_parent_with_earlier_values(names):
                yield (
                    f"The {trigger} sets {', '.join(names)} of {parent.name}, which may count the rows twice. "
                    f"If that value already includes the restored rows, add `--suppress {trigger.name}`. "
                    f"Otherwise try `--fire {trigger.name}`."
                )

    def _find_stale_totals(self, choice: plan.TriggerChoice) -> Iterator[str]:
        """Yield a message for each trigger that, with `--suppress all`, could leave a stored total out of date.

        This concerns triggers that update rows which the repair does not restore. It proves nothing that a total has
        the same value as in the backup: a count also has that value after one delete and one insert.
        """
        for trigger in choice.suppressed:
            if trigger.name in self.comparison.request.suppress:
                continue
            if tables := sorted(name for name in trigger.updated_tables if not self._restores_totals(trigger, name)):
                yield (
                    f"The {trigger} updates rows of {', '.join(tables)} that this repair does not restore. If "
                    f"the mistake changed those rows too, add `--fire {trigger.name}`. If it did not (as "
                    "after a truncate), or if an earlier repair has restored them, add `--suppress "
                    f"{trigger.name}`."
                )
            elif trigger.runs_other_code:
                yield (
                    f"The {trigger} runs other code, which may keep a total. If it has to see these rows, add "
                    f"`--fire {trigger.name}`. If not, add `--suppress {trigger.name}`."
                )

    def _restores_totals(self, trigger: plan.Trigger, table_name: str) -> bool:
        """Return whether every row that would fire `trigger` is restored along with its parent in `table_name`."""
        child = self.graph.selections[trigger.table]
        is_replaced = RowState.CHANGED in child.chosen_states and child.has_rows(RowState.CHANGED)
        if is_replaced and trigger.reacts_to(RowState.CHANGED, child.shape):
            return False
        is_parent = False
        for reference in self.graph.references:
            parent = reference.parent
            if reference.child is child and parent.shape.name.partition(".")[2] == table_name:
                is_parent = True
                states = parent.chosen_states if trigger.find_assigned_columns(parent.shape) else [RowState.MISSING]
                if reference.has_parent_outside(states):
                    return False
        return is_parent

    def _find_oversized_transactions(self, choice: plan.TriggerChoice) -> Iterator[str]:
        selections = self.graph.selections.values()
        if fits_one_transaction(selections):
            return
        limit = f"{GROUP_ROWS_MAX:,} rows or {GROUP_BYTES_MAX >> 20} MB"
        pending = [selection for selection in selections if any(map(selection.has_rows, selection.chosen_states))]
        if choice.fired and len(pending) > 1:
            yield (
                f"To fire {plan.describe_triggers(choice.fired)}, the tables are written in one transaction, of at "
                f"most {limit}. Repair them in parts, with `--where` and `--keep-hours`, or use `--suppress`."
            )
        for component in self.graph.list_components() if self.comparison.request.inserts else ():
            cycle = self.graph.list_cycle(component)
            if cycle and not fits_one_transaction(component) and not can_divide_cycle(component, cycle):
                yield f"Foreign keys tie together over {limit} in {cycle[0].key.table}. {plan.COPY_HINT}"

    def find_reused_keys(self) -> Iterator[str]:
        """Flag the rows whose key now seems to belong to another row, and yield a message for each such table."""
        if self.comparison.request.trusts_keys:
            return
        for table, key in self.graph.keys:
            child = self.graph.selections.get(key.table)
            if table in self.unchecked_parents and child and child.attaches_rows(key):
                yield (
                    f"Rows refer to {table}, whose keys may have been used again: {self.unchecked_parents[table]}, so "
                    "that cannot be checked. If they were not, add `--same-rows`."
                )
        references = self.graph.references
        for table, selection in self.graph.selections.items():
            if table in self.dropped_tables and not selection.has_rows(RowState.OVERTAKEN):
                continue
            incoming = [reference for reference in references if reference.parent is selection]
            if evidence := self._flag_reused_keys(selection, incoming):
                keys = plural(selection.count_flagged(REUSED), "key")
                yield f"{keys} of {table} may have been used again: {evidence}. {_REUSED_HINT}"

    def _flag_reused_keys(self, selection: RowSelection, references: Sequence[Reference]) -> str | None:
        """Flag the rows from the backup whose key now seems to belong to a different row in production.

        Return the reason for that suspicion, or None if no row was flagged.
        """
        shape = selection.shape
        side = self.comparison.side.hot
        for reference in references:
            if set(reference.key.referenced) != set(shape.key) and self._flag_taken_values(reference):
                return f"another row has the value that {reference.key.table} refers to"
        if not selection.has_other_versions():
            return None
        earlier_positions = catalog.read_sequence_positions(side, shape.name)
        for column, position in catalog.read_sequence_positions(self.comparison.stores.hot, shape.name).items():
            if column in shape.key and selection.flag_reissued(column, position, earlier_positions.get(column)):
                return f"the sequence of {column} was restarted"
        if all(column.pg_type == "uuid" for column in shape.columns if column.name in shape.key):
            return None
        derived = {trigger.stamped_column for trigger in self._read_triggers(selection)}
        for reference in references:
            for trigger in self._read_triggers(reference.child):
                derived.update(trigger.find_assigned_columns(shape))
        unique_keys = catalog.read_unique_keys(side, shape.name)
        children = [link.key.table for link in references if link.flag_doubtful_parents(unique_keys, derived)]
        return (
            f"today's row has other values, and none of them ties it to the rows of {children[0]}" if children else None
        )

    def _flag_taken_values(self, reference: Reference) -> int:
        """Flag parent rows whose referenced unique value now belongs to a row with another key. Return their number."""
        parent = reference.parent
        shape = replace(parent.shape, key=reference.key.referenced, compared=parent.shape.key)
        if not {column.name for column in shape.columns}.issuperset(shape.key):
            return 0
        count = 0
        for rows in replace(parent, shape=shape).read_batches([*DIFFERING, PRESENT]):
            with self.comparison.stores.hot.transaction("compare", shape.name, read_only=True) as connection:
                found_rows = find_rows(connection, shape, identifier(shape.name), rows)
            keys = {row.number: row.digests for row in rows}
            if numbers := [number for number, key, _ in found_rows if key != keys[number]]:
                count += reference.flag_parents(numbers)
        return count

"""Restore a table's selected rows from a backup, together with their child rows and any missing parent rows.

Child rows are selected whenever their parent row is selected, even if the parent row still exists in production. This
lets a second run restore the child rows if the first run was killed after inserting only the parent rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from itertools import product
from typing import override

from psycopg2 import sql

from tiering import errors
from tiering.lifecycle import list_tiered_units, retry_while_moving
from tiering.model import Dataset, Unit
from tiering.model.repair import DIFFERING, TRIGGER_EFFECTS, ExampleRow, RowState, TableDifference
from tiering.model.text import TimeStyle, format_time
from tiering.query import retry_after_moves
from tiering.repair import plan
from tiering.repair.comparison import NOT_HOT, UNFINISHED_PREFIX, Comparison
from tiering.repair.graph import TableGraph, find_dataset, is_own_table, read_owner_keys
from tiering.repair.moved_rows import find_moved_rows, load_earlier_rows
from tiering.repair.obstacles import TableInspection
from tiering.repair.stores import catalog
from tiering.repair.stores.references import Reference
from tiering.repair.stores.rows import (
    FoundRow,
    SelectedRow,
    create_copy,
    fill_copy,
    find_rows,
)
from tiering.repair.stores.selection import RowSelection, reset_selections
from tiering.repair.stores.writes import WrongOutcome
from tiering.repair.units import list_expired_units
from tiering.repair.writer import TableWriter, create_pacer
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres.connection import execute_format, identifier
from tiering.stores.postgres.rows.catalog import referencing_keys
from tiering.stores.postgres.rows.children import foreign_key
from tiering.stores.postgres.time_settings import fetch_database_times
from tiering.stores.progress import Progress


@dataclass
class TableComparison(Comparison):
    """Compares a table and its related tables with a restored backup, and writes back the selected rows."""

    _graph: TableGraph = field(default_factory=TableGraph)
    _ancestors: set[str] = field(default_factory=set)
    """The tables that are part of the repair only because selected rows refer to them."""
    _unchecked_parents: dict[str, str] = field(default_factory=dict)
    _last_compared: dict[str, int] = field(default_factory=dict)
    """For each table, the number of the last selected row that was looked up in production."""
    _earlier_units: dict[str, list[UnitRecord]] = field(default_factory=dict)
    _known_units: dict[str, list[UnitRecord]] = field(default_factory=dict)
    _dropped_tables: list[str] = field(default_factory=list)
    _create_script: str = ""

    @property
    @override
    def datasets(self) -> list[Dataset]:
        return [selection.dataset for selection in self._selections.values() if selection.dataset]

    @property
    @override
    def personal_datasets(self) -> list[Dataset]:
        datasets: dict[str, Dataset] = {}
        for selection in self._selections.values():
            datasets |= {dataset.name: dataset for dataset, _ in self._find_subjects(selection)}
        return list(datasets.values())

    @property
    def _selections(self) -> dict[str, RowSelection]:
        return self._graph.selections

    @property
    def _inspection(self) -> TableInspection:
        return TableInspection(self, self._graph, self._dropped_tables, self._unchecked_parents)

    @property
    def _named(self) -> RowSelection:
        return next(iter(self._selections.values()))

    @override
    def compare(self) -> None:
        reset_selections(self.side.hot)
        self._graph.keys = read_owner_keys(self.side)
        self._add_with_descendants(self._find_named_table())
        if self.request.where:
            times = fetch_database_times(self.stores.hot)
            self._named.select_where(self.request.where, times)
            if self._follows_children:
                self._graph.spread(Reference.select_children)
        else:  # a DROP or a TRUNCATE CASCADE also takes the child rows whose reference is NULL
            for selection in self._selections.values():
                selection.select_where("")
        for selection in self._selections.values():
            self._look_up(selection)
        if not self.request.into:
            self._select_parents()
        if self._dropped_tables and self._follows_children:
            self._create_script = catalog.script_dropped_tables(self.side.hot, self.stores.hot, self._dropped_tables)
            tables = ", ".join(self._dropped_tables)
            self.warnings.append(
                f"Dropped tables are created again: {tables}. See docs/reference/backups.md#after-a-drop."
            )

    def _find_named_table(self) -> str:
        name = self.request.name
        table = catalog.find_table(self.side.hot, name)
        if table is None:
            cause = f"there was no such table at {format_time(self.restored_at, TimeStyle.SECOND)}"
            hint = "Write schema.table, choose another time, or add `--collection` for a collection."
            raise errors.BadArgument("repair", name, cause, hint)
        if is_own_table(self.stores, table):
            raise errors.BadArgument(
                "repair", name, "this is one of Tiering's own tables", "Specify the name of the dataset instead."
            )
        if name not in (table, table.partition(".")[2]):
            raise errors.BadArgument(
                "repair",
                name,
                "this table is a partition, and cannot be repaired on its own",
                f"Repair {table} instead, and select the partition's rows with --where.",
            )
        return table

    @property
    def _follows_children(self) -> bool:
        return self.request.inserts and not self.request.into

    def _add_table(self, table: str) -> None:
        """Add a table to the repair, and create its work tables on the restored server.

        Raises SchemaMismatch if the backup's rows cannot be restored into the table in production.
        """
        dataset = find_dataset(self.stores, table)
        shape = self._plan_shape(table, dataset)
        chosen_states = self.request.chosen_states
        if self._selections:
            chosen_states = (RowState.MISSING,) if self.request.inserts else ()
        selection = RowSelection(self.side.hot, len(self._selections), shape, dataset, chosen_states)
        selection.create()
        self._selections[table] = selection
        if selection.tiered_dataset:
            self._earlier_units[table] = load_earlier_rows(self, selection, selection.tiered_dataset)

    def _add_with_descendants(self, table: str) -> None:
        self._add_table(table)
        for parent, key in self._graph.keys if self._follows_children else ():
            if parent == table and not key.outlives and key.table not in self._selections:
                try:
                    self._add_with_descendants(key.table)
                except errors.SchemaMismatch as exc:
                    if key.table in self._selections:
                        raise
                    self.warnings.append(f"{key.table} refers to {table}, and is left out: {exc.cause}. {exc.hint}")
                    self.unchecked.append(key.table)

    def _select_parents(self) -> None:
        """Select the parents of the rows to write and look them up in production, repeating for missing parents."""
        children = list(self._selections.values())
        while children:
            child = children.pop(0)
            for table, key in self._graph.keys:
                if key.table != child.shape.name or not child.writes_reference(key):
                    continue
                if table not in self._selections and table not in self._ancestors:
                    self._add_ancestor(table)
                parent = self._selections.get(table)
                if parent and Reference(child, parent, key).select_parents():
                    self._look_up(parent)
                    children.append(parent)

    def _add_ancestor(self, table: str) -> None:
        """Add a referenced table to the repair, if it can be compared with the backup.

        Otherwise, only the foreign key itself keeps child rows from being restored without their parents.
        """
        self._ancestors.add(table)
        if not (catalog.is_readable(self.stores.hot, table) and catalog.is_readable(self.side.hot, table)):
            self._leave_out_ancestor(table, "it cannot be read")
            return
        try:
            self._add_table(table)
        except errors.SchemaMismatch as exc:
            if table in self._selections:
                raise
            self._leave_out_ancestor(table, exc.cause)

    def _leave_out_ancestor(self, table: str, cause: str) -> None:
        self._unchecked_parents[table] = cause
        self.unchecked.append(table)
        self.warnings.append(f"Rows refer to {table}, which is not checked for missing rows or reused keys: {cause}.")

    def _plan_shape(self, table: str, dataset: Dataset | None) -> plan.TableShape:
        """Match a table's columns in the backup with its columns in production.

        Raises SchemaMismatch if the rows cannot be restored into today's table.
        """
        is_named = not self._selections
        earlier = catalog.read_columns(self.side.hot, table)
        today = catalog.read_columns(self.stores.hot, table)
        key = next(iter(catalog.read_unique_keys(self.side.hot, table)), [])
        if dataset and not (key or dataset.append_only):
            key = [name for name in dataset.key if name not in dataset.inherited]
        shape = plan.plan_shape(table, earlier, today or earlier, key, self.request.columns if is_named else ())
        if self.request.into:
            if not shape.key:
                self.warnings.append(f"{table} has no key to compare by, so every selected row counts as missing.")
        elif not key:
            raise errors.SchemaMismatch(
                "repair",
                table,
                "no key identifies the table's rows, so they cannot be matched with the rows in the backup",
                plan.COPY_HINT,
            )
        elif today:
            self.warnings += plan.check_columns(table, earlier, today)
        elif dataset and not dataset.table:
            raise errors.SchemaMismatch(
                "repair", table, "the table was dropped", "Create the table first, with `tiering install`."
            )
        elif not (is_named or self._dropped_tables):
            raise errors.SchemaMismatch(
                "repair",
                table,
                "the table was dropped",
                "To get the table back, run a separate repair with the name of this table.",
            )
        if not today:
            self._dropped_tables.append(table)
        return shape

    def _look_up(self, selection: RowSelection) -> None:
        """Search all tiers for the rows that were selected since the last call."""
        shape = selection.shape
        table = shape.name
        if shape.key and table not in self._dropped_tables:
            progress = Progress("compare", table)
            for rows in selection.read_batches([RowState.MISSING], after=self._last_compared.get(table, 0)):
                selection.record_found(self._find_hot_rows(shape, rows), RowState.CHANGED)
                self._last_compared[table] = rows[-1].number
                progress.advance(len(rows))
        self._known_units.pop(table, None)  # no unit was searched for the new rows
        self._find_moved_rows(selection, RowState.CHANGED)

    def _find_hot_rows(self, shape: plan.TableShape, rows: Sequence[SelectedRow]) -> list[FoundRow]:
        with self.stores.hot.transaction("compare", shape.name, read_only=True) as connection:
            return find_rows(connection, shape, identifier(shape.name), rows)

    def _find_moved_rows(self, selection: RowSelection, state: RowState) -> None:
        table = selection.shape.name
        if (dataset := selection.tiered_dataset) and selection.shape.key:
            known = self._known_units.get(table, self._earlier_units[table])
            search = partial(find_moved_rows, self, selection, dataset, known, state)
            self._known_units[table] = retry_after_moves(dataset.name, search)

    @override
    def recheck_moved(self) -> None:
        for selection in self._selections.values():
            self._find_moved_rows(selection, RowState.OVERTAKEN)

    @override
    def exclude(self, is_erased: Callable[[str], object]) -> None:
        for selection in self._selections.values():
            for column in {column for _, column in self._find_subjects(selection)}:
                selection.exclude_erased(column, is_erased)
            if dataset := selection.tiered_dataset:
                selection.exclude_expired(list_expired_units(self.stores, dataset))
        self._graph.spread(Reference.exclude_children)

    def _find_subjects(self, selection: RowSelection) -> Iterator[tuple[Dataset, str]]:
        """Yield (dataset, column) for each column of a table that identifies a person.

        These are its own `subject`, and any column that a dataset's subject refers to, such as a user table's key.
        """
        if selection.dataset and selection.dataset.subject:
            yield selection.dataset, selection.dataset.subject
        for parent, key in self._graph.keys:
            dataset = find_dataset(self.stores, key.table) if parent == selection.shape.name else None
            if dataset and dataset.subject in key.columns:
                yield dataset, key.referenced[key.columns.index(dataset.subject)]

    @override
    def exclude_due_tenants(self, dataset: Dataset, column: str, is_due: Callable[[str, datetime], bool]) -> None:
        selection = self._selections[dataset.hot_table]
        if any(shared.name == column for shared in selection.shape.columns):
            selection.exclude_due_tenants(column, is_due)
            self._graph.spread(Reference.exclude_children)

    @override
    def inspect(self) -> None:
        if self.request.into:
            return
        # What only an erased or expired row refers to, such as a person's address, must not return either.
        if sum(selection.release_referenced() for selection in self._selections.values()):
            self._graph.spread(Reference.claim_parents, is_upward=True)
        choice = self._inspection.choose_triggers()
        self.obstacles = list(dict.fromkeys(self._inspection.find_obstacles(choice)))
        for text, triggers in (
            ("These triggers are fired, and their effect on other rows is not checked", choice.fired),
            ("These triggers are suppressed, so what they did during the mistake is not undone", choice.suppressed),
            ("What these triggers did during a delete is not undone", self._inspection.list_delete_triggers()),
        ):
            if triggers:
                self.warnings.append(f"{text}: {plan.describe_triggers(triggers)}.")
                self.unchecked.append(TRIGGER_EFFECTS)
        if self.request.inserts:
            self.warnings += self._describe_relatives()

    def _describe_relatives(self) -> Iterator[str]:
        incomplete_tables = set()
        for component in self._graph.list_components():
            tables = [selection.shape.name for selection in component if selection.has_rows(RowState.MISSING)]
            incomplete_tables.update(tables)
            if len(tables) > 1:
                yield f"These tables form a cycle of foreign keys, and return together: {', '.join(tables)}."
        for table, selection in self._selections.items():
            if selection.has_missing_referenced():
                yield (
                    f"Missing rows of {table} are restored because selected rows refer to them. Their other child "
                    "rows are not restored."
                )
        for parent, key in self._graph.keys:
            if key.outlives and parent in incomplete_tables:
                options = " ".join(f"--column {name}" for name in key.columns)
                remedy = (
                    f"To set them again, repair that table afterwards with `--replace {options} --where CONDITION`. "
                    "Select only the rows that referred to the deleted rows, or later changes to others are undone too."
                )
                self.unchecked.append(f"the references in {key.table}")
                yield f"A delete from {parent} clears the references in {key.table}. {remedy}"

    @override
    def summarize(self) -> list[TableDifference]:
        tables = [selection.summarize() for component in self._graph.list_components() for selection in component]
        return [table for table in tables if table.table not in self._ancestors or any(table.counts.values())]

    @override
    def read_flagged_keys(self) -> dict[str, list[str]]:
        return {table: keys for table, selection in self._selections.items() if (keys := selection.read_flagged_keys())}

    @override
    def read_examples(self) -> list[ExampleRow]:
        return list(self._named.read_examples())

    @override
    def write_back(self) -> None:
        if self._create_script:
            retry_while_moving(catalog.create_tables, self.stores.hot, self._named.shape.name, self._create_script)
            self._create_script = ""
        triggers = self._inspection.choose_triggers()
        writer = TableWriter(self.stores, self._graph, triggers, self._require_own_keys, self._needs_untier)
        try:
            writer.write()
        except WrongOutcome as exc:
            self.obstacles.append(exc.cause)
        for table in self._selections:
            self.warnings += catalog.validate_foreign_keys(self.stores.hot, table)

    def _require_own_keys(self) -> None:
        if obstacles := list(self._inspection.find_reused_keys()):
            raise WrongOutcome("repair", self.request.name, " ".join(obstacles))

    @override
    def verify(self) -> None:
        for table, selection in self._selections.items():
            progress = Progress("verify", table)
            has_doubts = False
            for rows in selection.read_batches([RowState.WRITTEN]):
                found_rows = self._find_hot_rows(selection.shape, rows)
                stored = {number: digests for number, digests, _ in found_rows}
                if numbers := [row.number for row in rows if stored.get(row.number) != row.digests]:
                    has_doubts = True
                    selection.doubt_written(numbers)
                    selection.record_found(found_rows, RowState.OVERTAKEN)
                progress.advance(len(rows))
            if has_doubts:  # a scheduled run may have moved them already
                self._find_moved_rows(selection, RowState.OVERTAKEN)
                selection.settle_written()

    @override
    def find_blocking_units(self, dataset: Dataset, units: Sequence[Unit]) -> list[Unit]:
        selection = self._selections.get(dataset.hot_table)
        if selection is None:
            return []
        blocking_units = selection.find_units(units, RowState.CHANGED, NOT_HOT)
        for key, state in product(self._list_keys_to_moved_rows(dataset), DIFFERING):
            blocking_units += selection.find_units(units, state, key)
        return blocking_units

    def _needs_untier(self, cause: str) -> bool:
        for dataset in self.datasets:
            if dataset.is_tiered and any(key in cause for key in self._list_keys_to_moved_rows(dataset)):
                return bool(list_tiered_units(self.stores, dataset.root))
        return False

    def _list_keys_to_moved_rows(self, dataset: Dataset) -> list[str]:
        """List the names of a dataset's foreign keys whose referenced rows may have left the hot tier.

        PostgreSQL's error contains the violated constraint's name, whatever the server's language.
        """
        with self.stores.hot.transaction("describe", dataset.name) as connection:
            keys = [key for key in referencing_keys(connection, dataset.hot_table) if key.table == dataset.hot_table]
            if dataset.parent:
                keys.append(foreign_key(connection, dataset))
        return [key.name for key in keys]

    @override
    def write_copy(self) -> None:
        selection = self._named
        hot = self.stores.hot
        schema, dot, name = self.request.into.rpartition(".")
        unfinished = f"{schema}{dot}{UNFINISHED_PREFIX}{name}"
        columns = catalog.read_columns(self.side.hot, selection.shape.name)
        pacer = create_pacer(self.stores, selection)
        with hot.transaction("create", unfinished) as connection:
            create_copy(connection, unfinished, columns)
        for rows in selection.read_batches(DIFFERING, [column.name for column in columns]):
            pacer.wait()
            with hot.transaction("fill", unfinished) as connection:
                fill_copy(connection, unfinished, columns, rows)
            selection.set_states({row.number: RowState.WRITTEN for row in rows})
        with hot.transaction("create", self.request.into) as connection:
            execute_format(connection, "ALTER TABLE {} RENAME TO {}", unfinished, sql.Identifier(name))

"""Repair a table, and the tables whose rows refer to its selected rows.

Children are selected by their parent's selection, not by its absence. Otherwise a repair that was killed after it had
inserted the parents would never bring their children back.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from itertools import product

from psycopg2 import sql
from typing_extensions import override

from tiering import errors
from tiering.lifecycle import WritePacer, pacer_of, retry_while_moving
from tiering.model import Dataset, Form, Unit
from tiering.model.repair import DIFFERING, ExampleRow, RepairRequest, RowState, TableDifference
from tiering.model.text import TimeStyle, format_time
from tiering.query import retry_after_moves
from tiering.repair import plan
from tiering.repair.comparison import NOT_HOT, UNFINISHED_PREFIX, UNKNOWN_NAME, Comparison
from tiering.repair.moved_rows import find_moved_rows, load_earlier_rows
from tiering.repair.stores import catalog
from tiering.repair.stores.rows import SelectedRow, create_copy, fill_copy, find_orphans, find_rows, write_rows_back
from tiering.repair.stores.selection import RowSelection
from tiering.repair.units import list_expired_units
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute_format, identifier
from tiering.stores.postgres.rows.catalog import ForeignKey, referencing_keys
from tiering.stores.postgres.rows.children import foreign_key
from tiering.stores.progress import Progress

log = logging.getLogger(__name__)

OWN_SCHEMAS = ("warm", "tiering", "tiering_stage", "tier_trash")
REPLICA_LAG_SECONDS = 10.0
"""For a table that is not a dataset."""


def check_table_request(stores: Stores, request: RepairRequest) -> None:
    """Raise BadArgument for what is known to be wrong before the restore, and warn of what probably is."""
    if request.into and catalog.find_table(stores.hot, request.into):
        raise errors.BadArgument("repair into", request.into, "that table exists", "Name a new one.")
    schema, dot, _ = request.into.partition(".")
    if dot and not catalog.has_schema(stores.hot, schema):
        raise errors.BadArgument("repair into", request.into, "that schema does not exist", "Name an existing one.")
    table = catalog.find_table(stores.hot, request.name)
    if table is None:
        log.warning(UNKNOWN_NAME, "table", request.name)
    else:  # a column that cannot be compared with itself cannot be with its earlier version either
        columns = catalog.read_columns(stores.hot, table)
        plan.plan_shape(table, columns, columns, catalog.read_unique_key(stores.hot, table), request.columns)


@dataclass
class TableComparison(Comparison):
    """The selected rows of a table and of its descendants."""

    _selections: dict[str, RowSelection] = field(default_factory=dict)
    """By table, beginning with the named one."""
    _references: list[tuple[str, ForeignKey]] = field(default_factory=list)
    """The foreign keys to these tables, each with the referenced table."""
    _known_units: dict[str, list[UnitRecord]] = field(default_factory=dict)
    _dropped_tables: list[str] = field(default_factory=list)
    _create_script: str = ""

    @property
    @override
    def datasets(self) -> list[Dataset]:
        return [selection.dataset for selection in self._selections.values() if selection.dataset]

    @property
    def _named(self) -> RowSelection:
        return next(iter(self._selections.values()))

    @override
    def compare(self) -> None:
        self._add_table(self._find_named_table())
        if self.request.where:
            self._named.select_where(self.request.where)
            self._follow_references(RowSelection.select_children)
        else:  # a DROP or a TRUNCATE CASCADE also takes the child rows whose reference is NULL
            for selection in self._selections.values():
                selection.select_where("")
        for table, selection in self._selections.items():
            if selection.shape.key and table not in self._dropped_tables:
                self._find_hot_rows(selection)
        self._find_moved_rows(RowState.CHANGED)
        for parent, key in self._references:
            if key.outlives and self._selections[parent].has_rows(RowState.MISSING):
                options = " ".join(f"--column {name}" for name in key.columns)
                remedy = f"To set them again, repair that table afterwards with `--replace {options}`."
                self.warnings.append(f"A delete from {parent} clears the references in {key.table}. {remedy}")
        if self._dropped_tables and not self.request.into:
            self._create_script = catalog.script_dropped_tables(self.side.hot, self.stores.hot, self._dropped_tables)
            tables = ", ".join(self._dropped_tables)
            self.warnings.append(f"Dropped tables are created again: {tables}. See docs/guides/repair.md#after-a-drop.")

    def _find_named_table(self) -> str:
        name = self.request.name
        table = catalog.find_table(self.side.hot, name)
        if table is None:
            cause = f"there was no such table at {format_time(self.restored_at, TimeStyle.SECOND)}"
            hint = "Write schema.table, choose another time, or add `--collection` for a collection."
            raise errors.BadArgument("repair", name, cause, hint)
        if self._is_own_table(table):
            raise errors.BadArgument("repair", name, "it is one of Tiering's own tables", "Name the dataset.")
        if name not in (table, table.partition(".")[2]):
            raise errors.BadArgument("repair", name, "it is a partition", f"Name {table}, with a condition.")
        return table

    def _is_own_table(self, table: str) -> bool:
        schema = table.partition(".")[0]
        is_companion = schema == "hot" and table.endswith(("_late", "_sealed")) and not self._find_dataset(table)
        return is_companion or schema in OWN_SCHEMAS

    def _find_dataset(self, table: str) -> Dataset | None:
        tables = (dataset for dataset in self.stores.policies.datasets if dataset.form is Form.TABLE)
        return next((dataset for dataset in tables if dataset.hot_table == table), None)

    def _add_table(self, table: str) -> None:
        """Prepare the selection of a table, and those of its descendants."""
        dataset = self._find_dataset(table)
        shape = self._plan_shape(table, dataset)
        chosen_states = (RowState.MISSING,) if self._selections else self.request.chosen_states
        selection = RowSelection(self.side.hot, len(self._selections), shape, dataset, chosen_states)
        selection.create()
        self._selections[table] = selection
        if selection.tiered_dataset:
            self._known_units[table] = load_earlier_rows(self, selection, selection.tiered_dataset)
        if self.request.into:
            return
        with self.side.hot.transaction("describe", table) as connection:
            keys = referencing_keys(connection, table)
        # A partition that has left keeps its foreign keys, but its rows belong to its dataset.
        for key in keys:
            root = catalog.find_table(self.side.hot, key.table) or key.table
            if self._is_own_table(root):
                continue
            self._references.append((table, replace(key, table=root)))
            if not key.outlives and root not in self._selections:
                try:
                    self._add_table(root)
                except errors.SchemaMismatch as exc:
                    if root in self._selections:
                        raise
                    self.warnings.append(f"{root} refers to {table}, and is left out: {exc.cause}. {exc.hint}")

    def _plan_shape(self, table: str, dataset: Dataset | None) -> plan.TableShape:
        """Match a table with today's. Raises SchemaMismatch if its rows cannot return to it."""
        is_named = not self._selections
        earlier = catalog.read_columns(self.side.hot, table)
        today = catalog.read_columns(self.stores.hot, table)
        key = catalog.read_unique_key(self.side.hot, table)
        if dataset and not (key or dataset.append_only):
            key = [name for name in dataset.key if name not in dataset.inherited]
        shape = plan.plan_shape(table, earlier, today or earlier, key, self.request.columns if is_named else ())
        if self.request.into:
            if not shape.key:
                self.warnings.append(f"{table} has no key to compare by, so every selected row counts as missing.")
        elif not key:
            raise errors.SchemaMismatch("repair", table, "no key identifies its rows", plan.COPY_HINT)
        elif today:
            self.warnings += plan.check_columns(table, earlier, today)
        elif dataset and not dataset.table:
            raise errors.SchemaMismatch("repair", table, "it was dropped", "Create it first, with `tiering install`.")
        elif not (is_named or self._dropped_tables):
            raise errors.SchemaMismatch("repair", table, "it was dropped", "To get it back, repair it by its name.")
        if not today:
            self._dropped_tables.append(table)
        return shape

    def _follow_references(self, spread: Callable[[RowSelection, RowSelection, ForeignKey], int]) -> None:
        """Call `spread` with the child and the parent of each foreign key, and again whenever the parent changes."""
        parents = list(self._selections)
        while parents:
            parent = parents.pop(0)
            for referenced, key in self._references:
                if referenced != parent or key.outlives or key.table not in self._selections:
                    continue
                if spread(self._selections[key.table], self._selections[parent], key) and key.table not in parents:
                    parents.append(key.table)

    def _find_hot_rows(self, selection: RowSelection) -> None:
        shape = selection.shape
        progress = Progress("compare", shape.name)
        for rows in selection.read_batches([RowState.MISSING]):
            with self.stores.hot.transaction("compare", shape.name, read_only=True) as connection:
                found_rows = find_rows(connection, shape, identifier(shape.name), rows)
            selection.record_found(found_rows, RowState.CHANGED)
            progress.advance(len(rows))

    def _find_moved_rows(self, state: RowState) -> None:
        for table, selection in self._selections.items():
            if (dataset := selection.tiered_dataset) and selection.shape.key:
                search = partial(find_moved_rows, self, selection, dataset, self._known_units[table], state)
                self._known_units[table] = retry_after_moves(dataset.name, search)

    @override
    def recheck_moved(self) -> None:
        self._find_moved_rows(RowState.OVERTAKEN)

    @override
    def exclude(self, is_erased: Callable[[str], object]) -> None:
        for selection in self._selections.values():
            for column in self._find_subject_columns(selection):
                selection.exclude_erased(column, is_erased)
            if dataset := selection.tiered_dataset:
                selection.exclude_expired(list_expired_units(self.stores, dataset))
        self._follow_references(RowSelection.exclude_children)

    def _find_subject_columns(self, selection: RowSelection) -> set[str]:
        """Name a table's `subject`, and its columns that a subject refers to, such as the key of a table of users."""
        columns = set()
        if selection.dataset and selection.dataset.subject:
            columns.add(selection.dataset.subject)
        with self.side.hot.transaction("describe", selection.shape.name) as connection:
            keys = referencing_keys(connection, selection.shape.name)
        for key in keys:
            dataset = self._find_dataset(key.table)
            if dataset and dataset.subject in key.columns:
                columns.add(key.referenced[key.columns.index(dataset.subject)])
        return columns

    @override
    def exclude_due_tenants(self, dataset: Dataset, column: str, is_due: Callable[[str, datetime], bool]) -> None:
        selection = self._selections[dataset.hot_table]
        if any(shared.name == column for shared in selection.shape.columns):
            selection.exclude_due_tenants(column, is_due)
            self._follow_references(RowSelection.exclude_children)

    def _list_parents_first(self) -> list[RowSelection]:
        parents: dict[str, list[str]] = {table: [] for table in self._selections}
        for parent, key in self._references:
            if key.table in parents:
                parents[key.table].append(parent)
        return [self._selections[table] for table in plan.order_parents_first(parents)]

    @override
    def summarize(self) -> list[TableDifference]:
        return [selection.summarize() for selection in self._list_parents_first()]

    @override
    def read_examples(self) -> list[ExampleRow]:
        return list(self._named.read_examples())

    @override
    def write_back(self) -> None:
        if self._create_script:
            retry_while_moving(catalog.create_tables, self.stores.hot, self._named.shape.name, self._create_script)
            self._create_script = ""
        # A refused row may wait for a later one, which it refers to or which gives up a unique value.
        has_progress = True
        while has_progress:
            counts = [self._write_table(selection) for selection in self._list_parents_first()]
            has_progress = any(counts)
        for table in self._selections:
            self.warnings += catalog.validate_foreign_keys(self.stores.hot, table)

    def _write_table(self, selection: RowSelection) -> int:
        """Try each pending row once, and count those that are no longer pending."""
        pacer = self._create_pacer(selection)
        progress = Progress("repair", selection.shape.name)
        count = 0
        for state in selection.chosen_states:
            for rows in selection.read_batches([state]):
                pacer.wait()
                count += self._write_batch(selection, rows)
                progress.advance(len(rows))
        return count

    def _write_batch(self, selection: RowSelection, rows: Sequence[SelectedRow]) -> int:
        """Write rows in one transaction. Count those that are no longer pending."""

        def write() -> dict[int, RowState]:
            with self.stores.hot.transaction("repair", selection.shape.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as hot:
                return write_rows_back(hot, selection.shape, rows)

        try:
            states = retry_while_moving(write)
        except errors.RowsRefused as exc:
            if len(rows) > 1:
                return self._split_batch(selection, rows, exc.cause)
            selection.record_refusal([rows[0].number], exc.cause)
            return 0
        selection.set_states(states)
        if absent_numbers := [row.number for row in rows if row.number not in states]:
            selection.record_refusal(absent_numbers, NOT_HOT)
        return len(states)

    def _split_batch(self, selection: RowSelection, rows: Sequence[SelectedRow], cause: str) -> int:
        """Write a refused batch in halves, until the refused rows are alone."""
        # All children of a moved unit are refused, and halving would take two transactions for each.
        with self.stores.hot.transaction("repair", selection.shape.name, read_only=True) as connection:
            orphan_numbers = find_orphans(connection, selection.shape, rows, cause)
        if orphan_numbers:
            selection.record_refusal(list(orphan_numbers), cause)
        others = [row for row in rows if row.number not in orphan_numbers]
        half = len(others) // 2
        return sum(self._write_batch(selection, part) for part in (others[:half], others[half:]) if part)

    def _create_pacer(self, selection: RowSelection) -> WritePacer:
        stores = self.stores
        if selection.dataset:
            return pacer_of(stores, stores.hot, selection.dataset)
        return WritePacer(stores.hot, selection.shape.name, REPLICA_LAG_SECONDS, stores.policies.budget.wal_bytes)

    @override
    def find_blocking_units(self, dataset: Dataset, units: Sequence[Unit]) -> list[Unit]:
        selection = self._selections.get(dataset.hot_table)
        if selection is None:
            return []
        blocking_units = selection.find_units(units, RowState.CHANGED, NOT_HOT)
        with self.stores.hot.transaction("describe", dataset.name) as connection:
            keys = [key for key in referencing_keys(connection, dataset.hot_table) if key.table == dataset.hot_table]
            if dataset.parent:
                keys.append(foreign_key(connection, dataset))
        for key, state in product(keys, DIFFERING):  # the server names a violated constraint in every language
            blocking_units += selection.find_units(units, state, key.name)
        return blocking_units

    @override
    def write_copy(self) -> None:
        selection = self._named
        hot = self.stores.hot
        schema, dot, name = self.request.into.rpartition(".")
        unfinished = f"{schema}{dot}{UNFINISHED_PREFIX}{name}"
        columns = catalog.read_columns(self.side.hot, selection.shape.name)
        pacer = self._create_pacer(selection)
        with hot.transaction("create", unfinished) as connection:
            create_copy(connection, unfinished, columns)
        for rows in selection.read_batches(DIFFERING, [column.name for column in columns]):
            pacer.wait()
            with hot.transaction("fill", unfinished) as connection:
                fill_copy(connection, unfinished, columns, rows)
            selection.set_states({row.number: RowState.WRITTEN for row in rows})
        with hot.transaction("create", self.request.into) as connection:
            execute_format(connection, "ALTER TABLE {} RENAME TO {}", unfinished, sql.Identifier(name))

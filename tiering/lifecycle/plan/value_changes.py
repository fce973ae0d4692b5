"""Detect migrations that changed a hot table's values, by comparing its recorded and current state.

The comparison uses the catalog and a sample of rows, and tries to ignore ordinary updates.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import mode

from tiering.model import Column, Dataset
from tiering.model.migration import (
    REKEYED,
    REPLACED,
    TRUNCATED,
    ChangeKind,
    MigrationState,
    SampledRow,
    TableFacts,
    TypeFacts,
    ValueChange,
)
from tiering.model.table_time import time_axis

GROUP_ROWS_MIN = 3
BULK_ROWS_MIN = 8
"""How many sampled rows must have changed to suggest a migration, if the table's definition is unchanged."""


@dataclass(frozen=True, slots=True)
class ColumnComparison:
    """Compares the old and new values of one column in a sample of rows, to detect a migration.

    `cells` has one tuple per sampled row, oldest row first: the hash of the old value, the hash of the new value, and
    the transaction that last wrote the row.
    """

    cells: Sequence[tuple[int | None, int | None, str]]

    @property
    def changed(self) -> list[int]:
        """The positions of the rows whose value has changed."""
        return [position for position, (old, new, _) in enumerate(self.cells) if old != new]

    @property
    def value_count(self) -> int:
        """The number of sampled rows in which the column was not NULL before."""
        return sum(old is not None for old, _, _ in self.cells)

    @property
    def keeps_distinctions(self) -> bool:
        """Whether there are as many different values as before, allowing for collisions of their hashes."""
        return len({new for _, new, _ in self.cells}) > 0.9 * len({old for old, _, _ in self.cells})

    def is_systematic(self, share: float) -> bool:
        """Return whether the column's changes follow a pattern, as they would after a migration.

        There are two such patterns. Either more than the fraction `share` of the non-NULL values changed. Or all rows
        that shared one value changed, and at least one of those rows is in the older half of the sample.
        """
        changed = set(self.changed)
        groups = defaultdict(list)
        for position, (old, _, _) in enumerate(self.cells):
            groups[old].append(position)
        if len(changed.difference(groups[None])) > share * self.value_count:
            return True
        return any(
            len(group) >= GROUP_ROWS_MIN and changed.issuperset(group) and group[0] < len(self.cells) / 2
            for group in groups.values()
        )

    def find_cleared(self, *, has_default: bool) -> list[int]:
        """Return the positions of the sampled rows whose value became NULL or the column's default.

        If the whole column was cleared, return an empty list.
        """
        replaced = [position for position in self.changed if self.cells[position][0] is not None]
        empty_hashes: set[int | None] = {None}
        # The default's hash is not known here, so the most common new value stands for it.
        if has_default and replaced:
            empty_hashes.add(mode(self.cells[position][1] for position in replaced))
        cleared = [position for position in replaced if self.cells[position][1] in empty_hashes]
        lost_hashes = {self.cells[position][0] for position in cleared}
        if len(cleared) == self.value_count and len(lost_hashes) > 1:
            return []
        return cleared

    @property
    def is_bulk_update(self) -> bool:
        """Whether a few transactions changed rows systematically, and regardless of their age."""
        changed = self.changed
        count = len(self.cells)
        # Applications mostly update recent rows. A migration reaches both the oldest and the newest quarter.
        if len(changed) < BULK_ROWS_MIN or changed[0] > count / 4 or changed[-1] < count * 3 / 4:
            return False
        transactions = {self.cells[position][2] for position in changed}
        return len(transactions) <= len(changed) / 4 and self.is_systematic(0.9)


@dataclass(frozen=True, slots=True)
class Successors:
    """A new sample of a table in which nearly all rows of the old sample can no longer be found by key and time.

    Either an UPDATE has changed their keys or times, or the application has deleted them and inserted others.
    """

    dataset: Dataset
    old_sample: Sequence[SampledRow]
    new_sample: Sequence[SampledRow]

    def are_updated_rows(self) -> bool:
        """Return whether a few new transactions wrote about as many rows, which are not simply the next ones in time.

        Rows that are deleted and inserted again in bulk look the same, and leave the moved rows behind just as well.
        """
        row_counts = Counter(row.xmin for row in self.new_sample if self._is_newer(row))
        rows = [row for row in self.new_sample if row_counts[row.xmin] > GROUP_ROWS_MIN]
        half = len(self.old_sample) / 2
        if len(rows) < max(half, BULK_ROWS_MIN):
            return False
        axis = time_axis(self.dataset)
        last_day = max(axis.day_of(row.time) for row in self.old_sample)
        earlier_count = sum(axis.day_of(row.time) < last_day for row in rows)
        return earlier_count > len(rows) / 2 or self._keep_values(rows)

    def _is_newer(self, row: SampledRow) -> bool:
        """Return whether a row was written after those of the old sample. Transaction IDs wrap around."""
        return all(0 < (int(row.xmin) - int(old.xmin)) % 2**32 < 2**31 for old in self.old_sample)

    def _keep_values(self, rows: Sequence[SampledRow]) -> bool:
        """Return whether the rows still have the old sample's IDs, or other values that tell rows apart."""
        for field_id in self.old_sample[0].hashes:
            old_hashes = {row.hashes.get(field_id) for row in self.old_sample}
            kept_hashes = old_hashes.intersection(row.hashes.get(field_id) for row in rows)
            if len(kept_hashes) > 0.9 * len(self.old_sample):
                return True
        return False


@dataclass(frozen=True, slots=True)
class TableComparison:
    """Detects migrations by comparing a table's current definition and sample rows with those that were recorded
    earlier.

    Attributes:
        stored: The columns of the moved rows, including dropped ones.
        retyped: The field IDs of the columns whose type in the moved rows differs from that in the hot table.
        pairs: The sampled rows that still exist, each with its current version.
        default_hashes: The hash of each new column's initial default.
        watches_updates: Whether a bulk UPDATE counts as a sign of a migration, rather than of a corrected data load.
        referring_columns: The foreign key columns by name, each with whether it is `ON DELETE SET DEFAULT`.
        is_blind: Whether there is a sample that the reader may not see.
        successors: What the table has instead, if nearly all sampled rows are gone.
    """

    state: MigrationState
    facts: TableFacts
    stored: Sequence[Column]
    retyped: Collection[int]
    key: Collection[str]
    sample_size: int
    pairs: Sequence[tuple[SampledRow, SampledRow]]
    default_hashes: Mapping[int, int | None]
    watches_updates: bool
    referring_columns: Mapping[str, bool]
    is_blind: bool = False
    successors: Successors | None = None

    def find_changes(self) -> Iterator[ValueChange]:
        """Yield the table's changes that have not been applied to the moved rows: new values, new types, or a
        truncation.
        """
        before = self.state.facts
        known = {(change.kind, change.field_id): change for change in self.state.changes}
        if self.state.is_replaced or self._is_replaced():
            yield ValueChange(ChangeKind.ROWS, 0, REPLACED)
        elif self._is_truncated():
            yield ValueChange(ChangeKind.ROWS, 0, TRUNCATED)
        elif change := known.get((ChangeKind.ROWS, 0)):
            yield change
        elif self.successors and self.successors.are_updated_rows():
            yield ValueChange(ChangeKind.ROWS, 0, REKEYED)
        for column in self.stored:
            field_id = column.field_id
            if field_id in self.facts.columns and before.columns:
                if change := known.get((ChangeKind.VALUES, field_id)):
                    yield change
                elif cause := self._explain_values(column):
                    yield ValueChange(ChangeKind.VALUES, field_id, cause)
            if field_id in self.retyped:
                is_unconfirmed = self._has_new_type(field_id) and not self._compare(field_id).value_count
                cause = f"is no longer {column.pg_type}"
                is_certain = bool(before.columns) and not is_unconfirmed
                yield known.get((ChangeKind.TYPE, field_id), ValueChange(ChangeKind.TYPE, field_id, cause, is_certain))

    def list_newly_required(self) -> Iterator[Column]:
        """Yield the columns that have become NOT NULL, except new columns with a default, which moved rows can take on
        return.
        """
        if not self.state.facts.columns:
            return
        for column in self.stored:
            old = self.state.facts.columns.get(column.field_id)
            new = self.facts.columns.get(column.field_id)
            if new and new.is_not_null and not (old.is_not_null if old else new.has_default):
                yield column

    def _is_replaced(self) -> bool:
        """Return whether the hot table has been replaced by a different table of the same name.

        A table that still has the sampled rows is a copy, and does not count. pg_repack does not change a table's
        identity. A restore from a dump and pg_upgrade do, but they are recognized because they change the identity of
        Tiering's own tables too.
        """
        before = self.state.facts
        if before.identity in ("", self.facts.identity) or self._has_sampled_rows():
            return False
        if not before.sealed_identity:  # without it, only the sample tells a replacement from a restore
            return self.sample_size > 0
        return before.sealed_identity == self.facts.sealed_identity

    def _has_sampled_rows(self) -> bool:
        """Return whether most sampled rows still exist with their values.

        Comparing only the keys would not identify the table. For example, two tenants' daily totals have the same keys.
        """
        if len(self.pairs) <= self.sample_size / 2:
            return False
        field_ids = self.state.facts.columns.keys() & self.facts.columns.keys()
        return all(len(self._compare(field_id).changed) <= len(self.pairs) / 2 for field_id in field_ids)

    def _is_truncated(self) -> bool:
        """Return whether the table appears to have been truncated: its file is new, and the sampled rows are gone.

        A few of the sampled rows may have been inserted again. Other operations that create a new file are not mistaken
        for a truncation. VACUUM FULL and CLUSTER keep each row's xmin. ALTER TABLE and pg_repack change the xmin, but
        keep the rows.
        """
        before = self.state.facts
        if not self.sample_size or before.identity != self.facts.identity:
            return False
        if before.file_number == self.facts.file_number:
            return False
        if not self.pairs:
            # A rewrite of the key also makes every sampled row impossible to find.
            return not any(self._is_rewritten(column.field_id) for column in self.stored if column.name in self.key)
        are_all_new = all(old.xmin != new.xmin for old, new in self.pairs)
        return are_all_new and len(self.pairs) <= self.sample_size / 2 and before.columns == self.facts.columns

    def _compare(self, field_id: int) -> ColumnComparison:
        default = self.default_hashes.get(field_id)
        return ColumnComparison(
            [(old.hashes.get(field_id, default), new.hashes[field_id], new.xmin) for old, new in self.pairs]
        )

    def _is_copy(self, field_id: int, source_id: int) -> bool:
        """Return whether the sampled rows have the former values of column `source_id` in column `field_id`."""
        pairs = [(old, new) for old, new in self.pairs if source_id in old.hashes]
        values = ColumnComparison([(old.hashes[source_id], new.hashes[field_id], new.xmin) for old, new in pairs])
        return values.value_count > 0 and not values.is_systematic(0.5)

    def _has_new_type(self, field_id: int) -> bool:
        old = self.state.facts.columns.get(field_id)
        new = self.facts.columns.get(field_id)
        return bool(old and new and old.pg_type != new.pg_type)

    def _is_rewritten(self, field_id: int) -> bool:
        """Return whether a column's definition has changed in a way that may have rewritten its values.

        That is the case if the table's file was also rewritten, or if the column now has a different `attnum`.
        """
        old = self.state.facts.columns.get(field_id)
        new = self.facts.columns.get(field_id)
        if not old or not new or old.version == new.version:
            return False
        has_other_attnum = old.version.partition("/")[0] != new.version.partition("/")[0]
        return has_other_attnum or self.state.facts.file_number != self.facts.file_number

    def _is_relabelled(self, field_id: int) -> bool:
        old = self.state.facts.types.get(field_id)
        new = self.facts.types.get(field_id)
        change = find_text_change(field_id, old, new) if old and new else None
        return change is not None and change.is_relabelling

    def _explain_values(self, column: Column) -> str | None:
        """Return the evidence that a migration changed a column's values, as a phrase; None if there is none."""
        field_id = column.field_id
        before = self.state.facts
        old = before.columns.get(field_id)
        values = self._compare(field_id)

        predecessor = find_predecessor(column, self.stored)
        has_taken_name = old.name != column.name if old else bool(values.changed or not self.pairs)
        settled_ids = {*self.state.discarded, self.state.copied_from.get(field_id)}
        if predecessor and predecessor.field_id not in settled_ids and has_taken_name:
            cause = f"has replaced the column that is now {predecessor.name}"
            return cause if self._is_copy(field_id, predecessor.field_id) else f"{cause}, possibly with other values"

        if old is None:
            is_filled = len(values.changed) >= max(GROUP_ROWS_MIN, len(self.pairs) / 2) or values.is_bulk_update
            is_known = column.unknown_until and self.facts.columns[field_id].has_default
            return "was added and filled" if is_filled and not is_known else None

        if self._is_relabelled(field_id) and values.keeps_distinctions:
            return None
        if self._is_rewritten(field_id):
            if self.is_blind:
                return "was rewritten, possibly with other values"
            has_lost_keys = column.name in self.key and self.sample_size and before.identity == self.facts.identity
            if not self.pairs and (has_lost_keys or (self._has_new_type(field_id) and field_id not in self.retyped)):
                return "was rewritten, and no sampled row shows how"
            return "was rewritten with other values" if values.is_systematic(0.5) else None

        # `tiering update` changes the moved rows too, and renews the sample before it ends.
        updated_ids = self.state.open_update.field_ids if self.state.open_update else frozenset()
        is_watched = self.watches_updates and field_id not in self.state.ignored | updated_ids
        # A value whose text changed although its row was not written has only been relabelled.
        is_written = all(self.pairs[position][0].xmin != self.pairs[position][1].xmin for position in values.changed)
        if not (is_watched and is_written and values.is_bulk_update):
            return None
        # Whole rows are left out, because triggers and generated columns follow the reference.
        detached_rows = self._find_detached_rows()
        other_cells = [cell for position, cell in enumerate(values.cells) if position not in detached_rows]
        return "was updated throughout the table" if ColumnComparison(other_cells).is_bulk_update else None

    def _find_detached_rows(self) -> set[int]:
        """Return the positions of sampled rows whose foreign key was cleared, as when the referenced row is deleted.

        This is not a migration: `untier` applies the foreign key to the moved rows. Every foreign key is considered,
        because frameworks such as Django set the NULLs themselves.
        """
        positions: set[int] = set()
        for column in self.stored:
            if column.name in self.referring_columns and column.field_id in self.facts.columns:
                references = self._compare(column.field_id)
                positions.update(references.find_cleared(has_default=self.referring_columns[column.name]))
        return positions


def spans_days(dataset: Dataset, sample: Sequence[SampledRow]) -> bool:
    """Return whether the sampled rows cover several days.

    A change to rows of a single day is no evidence that rows of other days were changed too.
    """
    axis = time_axis(dataset)
    return len({axis.day_of(row.time) for row in sample}) > 1


def find_repeated_expressions(state: MigrationState, expressions: Mapping[int, str]) -> set[int]:
    """Return the columns (by field ID) for which the user repeats the last conversion's expression without a new
    migration.
    """
    last = state.conversion.expressions
    field_ids = (expressions.keys() & last.keys()) - {change.field_id for change in state.changes}
    digest = state.conversion.digest
    return {field_id for field_id in field_ids if digest(expressions[field_id]) == digest(last[field_id])}


def find_predecessor(column: Column, stored: Sequence[Column]) -> Column | None:
    """Return the most recent dropped column whose name this column has taken over, if any."""
    return next((c for c in reversed(stored) if c.name == f"{column.name[:50]}_f{c.field_id}"), None)


def find_text_change(field_id: int, old: TypeFacts, new: TypeFacts) -> ValueChange | None:
    """Return the change to an enum or composite type that invalidates the text stored in Parquet files, if any."""
    lost = [label for oid, label in old.labels.items() if oid not in new.labels and label not in new.labels.values()]
    if lost:
        return ValueChange(ChangeKind.TEXT, field_id, f"has lost enum labels ({', '.join(lost)})", is_certain=True)
    if renamed := {label: new.labels[oid] for oid, label in old.labels.items() if new.labels.get(oid, label) != label}:
        cause = f"has renamed enum labels ({', '.join(renamed)})"
        return ValueChange(ChangeKind.TEXT, field_id, cause, is_certain=True, renamed_labels=renamed)
    if old.attributes in ([], new.attributes) or new.attributes == list(range(1, len(old.attributes) + 1)):
        # A restore from a dump renumbers the attributes without changing the type's text.
        return None
    is_extended = new.attributes[: len(old.attributes)] == old.attributes and not new.is_array
    added = len(new.attributes) - len(old.attributes)
    return ValueChange(ChangeKind.TEXT, field_id, "has other attributes", is_extended, added_attributes=added)

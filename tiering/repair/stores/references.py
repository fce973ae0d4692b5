"""Follow foreign keys between the rows selected for a repair, in the restored backup.

In the SQL, `s` is the child row and `p` its parent. A "pending" row is still to be written to production.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from psycopg2 import sql

from tiering.model.repair import RowState
from tiering.repair.stores.selection import BATCH_ROWS, GROUP_BYTES_MAX, GROUP_ROWS_MAX, RowSelection
from tiering.repair.stores.writes import RowBatch
from tiering.stores.postgres.connection import identifier
from tiering.stores.postgres.rows.catalog import ForeignKey
from tiering.stores.postgres.rows.children import columns_equal
from tiering.stores.progress import Progress

CYCLE_BATCH_ROWS = BATCH_ROWS // 2
"""The batch size for tables in a foreign key cycle. Half of a batch is reserved for the referenced rows."""


@dataclass(frozen=True, slots=True)
class Reference:
    """A foreign key between the rows that a repair has selected in a child table and in its parent table.

    Methods that select, exclude or flag rows return the number of those rows.
    """

    child: RowSelection
    parent: RowSelection
    key: ForeignKey

    @property
    def parts(self) -> dict[str, object]:
        """The values of the SQL template placeholders that describe the parent table and the foreign key."""
        return {
            "parent": identifier(self.parent.work_table("selected")),
            "earlier_parent": identifier(self.parent.work_table("earlier")),
            "refers": columns_equal("s", self.key.columns, "p", self.key.referenced),
            "is_pending": self.child.writes_condition(self.key.columns),
        }

    def select_children(self) -> int:
        """Select the backup's child rows that would be deleted together with the selected parent rows."""
        if self.key.outlives:
            return 0
        template = """INSERT INTO {selected} SELECT *, octet_length(ROW(s.*)::text) FROM {earlier} s
                      WHERE EXISTS (SELECT FROM {parent} p WHERE {refers}) ON CONFLICT DO NOTHING"""
        if count := self.child.execute(template, **self.parts):
            self.child.execute("ANALYZE {selected}")
        return count

    def select_parents(self) -> int:
        """Select the backup's parent rows that are referenced by rows still to be written."""
        template = """INSERT INTO {parent} SELECT *, octet_length(ROW(p.*)::text), true FROM {earlier_parent} p
                      WHERE EXISTS (SELECT FROM {selected} s WHERE {refers} AND {is_pending}) ON CONFLICT DO NOTHING"""
        if count := self.child.execute(template, **self.parts):
            self.parent.execute("ANALYZE {selected}")
        return count

    def exclude_children(self) -> int:
        """Exclude missing child rows from the repair if their parent was erased or has expired."""
        if self.key.outlives:
            return 0
        template = """UPDATE {selected} s SET tiering_state = p.tiering_state FROM {parent} p
                      WHERE {refers} AND s.tiering_state = 'missing' AND p.tiering_state IN ('erased', 'expired')"""
        return self.child.execute(template, **self.parts)

    def claim_parents(self) -> int:
        """Include the missing parent rows in the repair again if a row that will be written refers to them.

        This reverses `RowSelection.release_referenced` for the parents that are still needed.
        """
        template = """UPDATE {parent} p SET tiering_state = 'missing' WHERE tiering_state = 'unneeded'
                      AND EXISTS (SELECT FROM {selected} s WHERE {refers} AND {is_pending})"""
        return self.child.execute(template, **self.parts)

    def has_missing_parent(self) -> bool:
        """Return whether a row that is to be written refers to a parent that is missing from production."""
        return self._has_parent(sql.SQL("p.tiering_state = 'missing'"))

    def has_parent_with_earlier_values(self, names: Collection[str]) -> bool:
        """Return whether a row to be written has a parent that will have the backup's values in `names`."""
        states = sql.Literal(list(self.parent.chosen_states))
        return self._has_parent(sql.SQL("(p.tiering_state = ANY({}) OR {})").format(states, self._are_unchanged(names)))

    def has_parent_outside(self, states: Sequence[RowState]) -> bool:
        """Return whether a row that is to be written has a parent that is in none of these states."""
        return self._has_parent(sql.SQL("p.tiering_state <> ALL({})").format(sql.Literal(list(states))))

    def read_parents(self, numbers: Sequence[int]) -> RowBatch:
        """Return the keys and digests of the parents of the numbered child rows, except for missing parents."""
        template = """SELECT DISTINCT p.tiering_number FROM {selected} s JOIN {parent} p ON {refers}
                      WHERE s.tiering_number = ANY({numbers}) AND p.tiering_state <> 'missing'"""
        parent_numbers = [number for (number,) in self.child.fetch(template, numbers=list(numbers), **self.parts)]
        shape = self.parent.shape
        shape = replace(shape, columns=[column for column in shape.columns if column.name in shape.key])
        return RowBatch(shape, replace(self.parent, shape=shape).read_rows(parent_numbers))

    def _has_parent(self, condition: sql.Composable) -> bool:
        template = "SELECT FROM {selected} s JOIN {parent} p ON {refers} WHERE {is_pending} AND {condition} LIMIT 1"
        return bool(self.child.fetch(template, condition=condition, **self.parts))

    def _are_unchanged(self, names: Collection[str]) -> sql.Composed:
        return self.parent.unchanged_condition("p", names)

    def flag_doubtful_parents(self, unique_keys: Sequence[Sequence[str]], derived: Collection[str]) -> int:
        """Flag parent rows whose key may have been reused, before restored child rows are attached to them.

        A parent row is suspect if its values in production differ from the backup. The columns in `derived` are
        ignored, because triggers compute them. A suspect row is still accepted as the same row if it has kept a
        timestamp that no other row had, such as its creation time.

        An unchanged unique value or an unchanged child row is weaker evidence, and counts only if no timestamp has
        changed. A new row could have received the same invoice number, for example, or the same default child row.
        """
        shape = self.parent.shape
        other_times: list[sql.Composable] = [sql.SQL("false")]
        same_rows = []
        for column in shape.columns:
            if column.pg_type.startswith("timestamp") and column.name in shape.compared:
                name = sql.Identifier(column.name)
                # A fraction of nines is the end of a day or of all time, and comes from no clock.
                is_reading = sql.SQL("p.{}::text ~ '[.]9*[0-8]'").format(name)
                parts = {"name": name, "is_reading": is_reading, "is_kept": self._are_unchanged([column.name])}
                other_times.append(self.parent.compose("({is_reading} AND NOT {is_kept}) IS TRUE", **parts))
                template = """EXCEPT SELECT tiering_number FROM doubtful p WHERE {is_reading} AND {is_kept}
                              AND {name} IN (SELECT {name} FROM {earlier} WHERE {name} IN (SELECT {name} FROM doubtful)
                                             GROUP BY 1 HAVING count(*) = 1)"""
                same_rows.append(self.parent.compose(template, **parts))
        same_keys: list[sql.Composable] = [sql.SQL("false")]
        same_keys += [self._are_unchanged(key) for key in unique_keys if set(key) <= set(shape.compared)]
        return self.child.execute(
            """WITH doubtful AS (
                   SELECT * FROM {parent} p
                   WHERE tiering_state IN ('changed', 'overtaken', 'present') AND NOT {is_equal}
                     AND EXISTS (SELECT FROM {selected} s WHERE {refers} AND {attaches})
                     AND ({other_times} OR NOT ({same_keys}))
                     AND NOT EXISTS (SELECT FROM {selected} s WHERE {refers} AND s.tiering_state = 'equal'
                                        AND {has_own_key} AND NOT ({other_times})))
               UPDATE {parent} SET tiering_finding = 'reused'
               WHERE tiering_number IN (SELECT tiering_number FROM doubtful {same_rows})""",
            is_equal=self._are_unchanged([name for name in shape.compared if name not in derived]),
            attaches=self.child.attaches_condition(self.key),
            has_own_key=not set(self.key.columns) <= set(self.child.shape.key),
            other_times=sql.SQL(" OR ").join(other_times),
            same_keys=sql.SQL(" OR ").join(same_keys),
            same_rows=sql.SQL(" ").join(same_rows),
            **self.parts,
        )

    def flag_parents(self, numbers: Sequence[int]) -> int:
        """Flag the keys of the numbered parent rows as reused, if a row that is to be written refers to them."""
        template = """UPDATE {parent} p SET tiering_finding = 'reused' WHERE tiering_number = ANY({numbers})
                      AND EXISTS (SELECT FROM {selected} s WHERE {refers} AND {is_pending})"""
        return self.child.execute(template, numbers=list(numbers), **self.parts)


def find_group(
    selection: RowSelection, numbers: Sequence[int], cycle: Sequence[Reference]
) -> Mapping[str, Sequence[int]] | None:
    """Return the given missing rows plus all missing rows that they refer to, directly or indirectly.

    The result maps each table to its row numbers. It is None if the group is too large for one transaction.
    """
    step = """SELECT {parent_name}::text, p.tiering_number, p.tiering_bytes
              FROM {selected} s JOIN {parent} p ON {refers}
              WHERE g.name = {name} AND s.tiering_number = g.number AND p.tiering_state = 'missing'"""
    steps = [
        link.child.compose(step, name=link.child.shape.name, parent_name=link.parent.shape.name, **link.parts)
        for link in cycle
    ]
    rows = selection.fetch(
        """WITH RECURSIVE g (name, number, size) AS (
               SELECT {name}::text, tiering_number, tiering_bytes FROM {selected}
               WHERE tiering_number = ANY({numbers}) AND tiering_state = {state}
               UNION SELECT parents.* FROM g, LATERAL ({steps} OFFSET 0) parents)
           TABLE g LIMIT {limit}""",
        name=selection.shape.name,
        numbers=list(numbers),
        state=RowState.MISSING,
        steps=sql.SQL(" UNION ALL ").join(steps),
        limit=GROUP_ROWS_MAX + 1,
    )
    if len(rows) > GROUP_ROWS_MAX or (len(rows) > 1 and sum(size for _, _, size in rows) > GROUP_BYTES_MAX):
        return None
    group: dict[str, list[int]] = {}
    for table, number, _ in rows:
        group.setdefault(table, []).append(number)
    return group


def can_divide_cycle(component: Sequence[RowSelection], cycle: Sequence[Reference]) -> bool:
    """Return whether the missing rows of a foreign key cycle can be split into transaction-sized groups.

    The groups are formed in the same way as for the actual writes.
    """
    selections = {selection.shape.name: selection for selection in component}

    def divide(selection: RowSelection, numbers: Sequence[int]) -> bool:
        group = find_group(selection, numbers, cycle)
        if group is None:
            half = len(numbers) // 2
            return half > 0 and divide(selection, numbers[:half]) and divide(selection, numbers[half:])
        for table, members in group.items():
            template = "UPDATE {selected} SET tiering_state = 'grouped' WHERE tiering_number = ANY({numbers})"
            selections[table].execute(template, numbers=members)
        return True

    try:
        for selection in component:
            progress = Progress("order", selection.shape.name)
            for rows in selection.read_batches([RowState.MISSING], selection.shape.key, rows_max=CYCLE_BATCH_ROWS):
                if not divide(selection, [row.number for row in rows]):
                    return False
                progress.advance(len(rows))
        return True
    finally:
        for selection in component:
            selection.execute("UPDATE {selected} SET tiering_state = 'missing' WHERE tiering_state = 'grouped'")

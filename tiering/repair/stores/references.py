"""Follow the foreign keys between selected rows, in the side copy. A child row is `s`, and its parent `p`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from psycopg2 import sql

from tiering.model.repair import RowState
from tiering.repair.stores.rows import digest_array
from tiering.repair.stores.selection import RowSelection
from tiering.stores.postgres.connection import identifier
from tiering.stores.postgres.rows.catalog import ForeignKey
from tiering.stores.postgres.rows.children import columns_equal


@dataclass(frozen=True, slots=True)
class Reference:
    """A foreign key between two selections. Methods that change rows return how many."""

    child: RowSelection
    parent: RowSelection
    key: ForeignKey

    @property
    def parts(self) -> dict[str, object]:
        """What the child's templates can use in addition."""
        return {
            "parent": identifier(self.parent.work_table("selected")),
            "earlier_parent": identifier(self.parent.work_table("earlier")),
            "refers": columns_equal("s", self.key.columns, "p", self.key.referenced),
            "is_pending": self.child.writes_condition(self.key.columns),
        }

    def select_children(self) -> int:
        """Select the earlier rows that a delete of the selected ones would take."""
        if self.key.outlives:
            return 0
        template = """INSERT INTO {selected} SELECT *, octet_length(ROW(s.*)::text) FROM {earlier} s
                      WHERE EXISTS (SELECT FROM {parent} p WHERE {refers}) ON CONFLICT DO NOTHING"""
        if count := self.child.execute(template, **self.parts):
            self.child.execute("ANALYZE {selected}")
        return count

    def select_parents(self) -> int:
        """Select the earlier rows that pending ones refer to."""
        template = """INSERT INTO {parent} SELECT *, octet_length(ROW(p.*)::text), true FROM {earlier_parent} p
                      WHERE EXISTS (SELECT FROM {selected} s WHERE {refers} AND {is_pending}) ON CONFLICT DO NOTHING"""
        if count := self.child.execute(template, **self.parts):
            self.parent.execute("ANALYZE {selected}")
        return count

    def exclude_children(self) -> int:
        """Give up the missing rows that refer to an erased or expired row."""
        if self.key.outlives:
            return 0
        template = """UPDATE {selected} s SET tiering_state = p.tiering_state FROM {parent} p
                      WHERE {refers} AND s.tiering_state = 'missing' AND p.tiering_state IN ('erased', 'expired')"""
        return self.child.execute(template, **self.parts)

    def claim_parents(self) -> int:
        """Undo `release_referenced` for the rows that pending ones refer to."""
        template = """UPDATE {parent} p SET tiering_state = 'missing' WHERE tiering_state = 'unneeded'
                      AND EXISTS (SELECT FROM {selected} s WHERE {refers} AND {is_pending})"""
        return self.child.execute(template, **self.parts)

    def has_missing_parent(self) -> bool:
        """Return whether a pending row refers to a missing one."""
        return self._has_parent(sql.SQL("p.tiering_state = 'missing'"))

    def has_parent_with_values(self, names: Collection[str], *, are_earlier: bool) -> bool:
        """Return whether the parent of a pending row will have its earlier values in some columns, or other values."""
        condition = sql.SQL("(p.tiering_state = ANY({}) OR {}) = {}").format(
            sql.Literal(list(self.parent.chosen_states)), self._are_unchanged(names), sql.Literal(are_earlier)
        )
        return self._has_parent(condition)

    def _has_parent(self, condition: sql.Composable) -> bool:
        template = "SELECT FROM {selected} s JOIN {parent} p ON {refers} WHERE {is_pending} AND {condition} LIMIT 1"
        return bool(self.child.fetch(template, condition=condition, **self.parts))

    def _are_unchanged(self, names: Collection[str]) -> sql.Composed:
        """Return the condition that `p` was found with its earlier values in some compared columns."""
        shape = self.parent.shape
        tests: list[sql.Composable] = [sql.SQL("p.tiering_today IS NOT NULL")]
        for name in names:
            place = sql.Literal(shape.compared.index(name) + 1)
            tests.append(sql.SQL("ARRAY[p.tiering_today[{}]] = {}").format(place, digest_array(shape, "p", [name])))
        return sql.SQL("({})").format(sql.SQL(" AND ").join(tests))

    def flag_doubtful_parents(self, unique_keys: Sequence[Sequence[str]], derived: Collection[str]) -> int:
        """Flag the parents of missing rows whose key may belong to another row today.

        Such a row has other values, apart from those `derived` by triggers, and none of its selected children.
        It is the same row all the same if it has kept a time with a fraction of a second, such as its creation. Only
        without such times does another unique value count, which may be made from the key, like an invoice number.
        """
        shape = self.parent.shape
        same_times: list[sql.Composable] = [sql.NULL]
        for column in shape.columns:
            if column.pg_type.startswith("timestamp") and column.name in shape.compared:
                test = sql.SQL("CASE WHEN strpos({}::text, '.') > 0 THEN {} END")
                same_times.append(test.format(sql.Identifier("p", column.name), self._are_unchanged([column.name])))
        same_keys: list[sql.Composable] = [sql.SQL("false")]
        same_keys += [self._are_unchanged(key) for key in unique_keys if set(key) <= set(shape.compared)]
        return self.child.execute(
            """UPDATE {parent} p SET tiering_finding = 'reused'
               WHERE tiering_state IN ('changed', 'overtaken', 'present') AND NOT {is_equal}
                 AND NOT coalesce(greatest({same_times})::boolean, {same_keys})
                 AND EXISTS (SELECT FROM {selected} s WHERE {refers} AND s.tiering_state = 'missing')
                 AND NOT EXISTS (SELECT FROM {selected} s WHERE {refers} AND s.tiering_state = 'equal')""",
            is_equal=self._are_unchanged([name for name in shape.compared if name not in derived]),
            same_times=sql.SQL(", ").join(same_times),
            same_keys=sql.SQL(" OR ").join(same_keys),
            **self.parts,
        )

    def flag_parents(self, numbers: Sequence[int]) -> int:
        """Flag the keys of these parents as used again, if a pending row refers to them."""
        template = """UPDATE {parent} p SET tiering_finding = 'reused' WHERE tiering_number = ANY({numbers})
                      AND EXISTS (SELECT FROM {selected} s WHERE {refers} AND {is_pending})"""
        return self.child.execute(template, numbers=list(numbers), **self.parts)


def find_group(
    selection: RowSelection, numbers: Sequence[int], cycle: Sequence[Reference], rows_max: int, bytes_max: int
) -> Mapping[str, Sequence[int]] | None:
    """Add to some missing rows those that they refer to, also indirectly. Return their numbers by table.

    The result is None if it exceeds a limit.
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
        limit=rows_max + 1,
    )
    if len(rows) > rows_max or (len(rows) > 1 and sum(size for _, _, size in rows) > bytes_max):
        return None
    group: dict[str, list[int]] = {}
    for table, number, _ in rows:
        group.setdefault(table, []).append(number)
    return group

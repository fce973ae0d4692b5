"""Build the SQL with which the views leave out moved rows that refer to a deleted row (`cascade` in the policy).

The records of the deleted rows are read in the reader's snapshot. A child row is left out with its parent row, so a
child's view also reads the parent's moved rows, but only once it meets a row of an affected time range.
query/cascades.py does the same for `tiering query` and the client.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace

from psycopg2 import sql

from tiering.lifecycle.schema import late_keys, live_columns
from tiering.lifecycle.schema.columns import read_layout
from tiering.lifecycle.schema.live_policies import ViewFunctions, column_definitions
from tiering.model import ColdRows, Column, Dataset
from tiering.model.unfinished import UnfinishedWork, WorkKind
from tiering.stores.opening import Stores
from tiering.stores.postgres import slices
from tiering.stores.postgres.connection import column_list, identifier
from tiering.stores.postgres.moved_keys.constraints import list_constraints
from tiering.stores.postgres.rows.children import columns_equal, foreign_key
from tiering.stores.warm.native import select_all

_FUNCTION = """() RETURNS TABLE ({}) LANGUAGE sql STABLE PARALLEL RESTRICTED COST 1 ROWS 1 SECURITY DEFINER
               SET search_path = pg_catalog, pg_temp SET row_security = off SET timezone = 'UTC' SET jit = off AS {}"""
_BEGIN = "tiering begins"
_END = "tiering ends"


@dataclass(frozen=True, slots=True)
class CascadeFilter:
    """The conditions of one view. `keys` has the columns of each foreign key that cascades in the view's family."""

    stores: Stores
    helpers: ViewFunctions
    keys: Sequence[Sequence[str]]

    def view_condition(self) -> sql.Composable:
        """Return a condition that fails every query while rows wait that the view does not leave out."""
        if not self.stores.is_one_database:
            return sql.SQL("true")
        root = self.helpers.dataset.root
        work = UnfinishedWork(WorkKind.CASCADE, root.name)
        field_ids = [[column.field_id for column in self._find_columns(root, names)] for names in self.keys]
        arguments = root.name, json.dumps(field_ids), work.cause, work.remedy
        return sql.SQL("live.check_cascades({}, {}, {}, {})").format(*map(sql.Literal, arguments))

    def row_condition(self) -> sql.Composable | None:
        """Return a condition that a moved row `w` meets unless it is deleted, or None if nothing cascades."""
        if not self.keys:
            return None
        # The planner expects nearly all rows to pass an IS NOT NULL.
        return sql.SQL("CASE WHEN {} THEN NULL ELSE 1 END IS NOT NULL").format(self._is_deleted(self.helpers.dataset))

    def _is_deleted(self, dataset: Dataset) -> sql.Composable:
        if dataset.parent is None:
            return sql.SQL(" OR ").join(self._refers_to_deleted(names) for names in self.keys)
        link = foreign_key(self.helpers.connection, dataset)
        is_affected = self._is_in_spans(dataset, self._list_spans())
        if dataset.cold_rows is not ColdRows.READ:
            work = UnfinishedWork(WorkKind.CASCADE, dataset.root.name)
            is_affected += sql.SQL(" AND (NOT {} OR (SELECT live.refuse_stale({}, {})))").format(
                self._is_in_spans(dataset, self._list_spans(dataset.parent)),
                *map(sql.Literal, (work.cause, work.remedy)),
            )
        parents = self._list_deleted_rows(dataset.parent, link.referenced)
        test = sql.SQL("CASE WHEN {} THEN ({}) IN (SELECT * FROM {}) END")
        return test.format(is_affected, column_list(link.columns, "w"), parents)

    def _refers_to_deleted(self, names: Sequence[str]) -> sql.Composable:
        root = self.helpers.dataset.root
        columns = self._find_columns(root, names)
        values = [sql.SQL(f"value[{place}]::{column.pg_type}") for place, column in enumerate(columns, 1)]
        rows = sql.SQL("SELECT {}, {} FROM tiering.key_cascade WHERE dataset = {} AND fields = {}").format(
            sql.SQL(", ").join(values),
            self._as_times("begin_at", "end_at"),
            sql.Literal(root.name),
            sql.Literal([column.field_id for column in columns]),
        )
        deleted = self._add_function([*columns, *self._span_columns()], rows)
        return sql.SQL("(EXISTS (SELECT FROM {0}) AND ({1}) IN (SELECT {2} FROM {0}) AND {3})").format(
            deleted,
            column_list(names, "w"),
            column_list(names),
            self._is_in_spans(root, deleted, columns_equal("d", names, "w")),
        )

    def _list_spans(self, cold_dataset: Dataset | None = None) -> sql.Composable:
        """Return a function with the affected time ranges, or with those of their parts where a dataset is cold."""
        name = sql.Literal(self.helpers.dataset.root.name)
        if cold_dataset is None:
            select = sql.SQL("SELECT DISTINCT {} FROM tiering.key_cascade WHERE dataset = {}")
            return self._add_function(self._span_columns(), select.format(self._as_times("begin_at", "end_at"), name))
        select = sql.SQL(
            """SELECT DISTINCT {} FROM tiering.key_cascade, tiering.cold_ranges({})
               WHERE dataset = {} AND begins < end_at AND ends > begin_at"""
        )
        times = self._as_times("greatest(begin_at, begins)", "least(end_at, ends)")
        return self._add_function(self._span_columns(), select.format(times, sql.Literal(cold_dataset.name), name))

    def _is_in_spans(self, dataset: Dataset, spans: sql.Composable, *tests: sql.Composable) -> sql.Composed:
        time = sql.Identifier("w", dataset.time_column)
        in_span = sql.SQL("{0} >= {1} AND {0} < {2}").format(time, sql.Identifier(_BEGIN), sql.Identifier(_END))
        test = sql.SQL("(EXISTS (SELECT FROM {0}) AND EXISTS (SELECT FROM {0} d WHERE {1}))")
        return test.format(spans, sql.SQL(" AND ").join([in_span, *tests]))

    def _list_deleted_rows(self, dataset: Dataset, names: Sequence[str]) -> sql.Composable:
        """Return a function with some columns of the deleted rows of an ancestor."""
        connection = self.helpers.connection
        tested_names = foreign_key(connection, dataset).columns if dataset.parent else sum(map(tuple, self.keys), ())
        columns = self._find_columns(dataset, list(dict.fromkeys([*names, *tested_names, dataset.time_column])))
        is_deleted = self._is_deleted(dataset)
        waiting_tables = late_keys.waiting_tables(ViewFunctions(connection, dataset))
        parts: list[sql.Composable] = [select_all(table, columns) for table in waiting_tables]
        parts += self.stores.warm_tables.all_rows_selects(dataset, columns)
        if dataset.cold_rows is ColdRows.READ:
            casts = {column.name: sql.SQL(f"::{column.pg_type}") for column in columns}
            parts = [live_columns.apply_clauses(part, columns, casts) for part in parts]
            moved_rows = slices.add_cold_rows(connection, dataset, columns, parts, sql.SQL("true"))
        else:
            moved_rows = sql.SQL(" UNION ALL ").join(parts)

        # A newer version of the row may refer to another row, or to a new one with the deleted key.
        newer_rows = [sql.SQL("SELECT {} FROM {}").format(column_list(names), identifier(dataset.hot_table))]
        for table in waiting_tables:
            select = sql.SQL("SELECT {} FROM {} w WHERE ({}) IS NOT TRUE")
            newer_rows.append(select.format(column_list(names), identifier(table), is_deleted))
        rows = sql.SQL(
            """SELECT {names} FROM ({moved_rows}) w
               WHERE {time} >= (SELECT {begin} FROM {spans} ORDER BY 1 LIMIT 1)
                 AND {time} < (SELECT {end} FROM {spans} ORDER BY 1 DESC LIMIT 1) AND ({is_deleted})
                 AND NOT EXISTS (SELECT FROM ({newer_rows}) o WHERE {same_key})"""
        ).format(
            names=column_list(names),
            moved_rows=moved_rows,
            time=sql.Identifier(dataset.time_column),
            begin=sql.Identifier(_BEGIN),
            end=sql.Identifier(_END),
            spans=self._list_spans(),
            is_deleted=is_deleted,
            newer_rows=sql.SQL(" UNION ALL ").join(newer_rows),
            same_key=columns_equal("o", names, "w"),
        )
        return self._add_function(columns[: len(names)], rows)

    def _find_columns(self, dataset: Dataset, names: Sequence[str]) -> list[Column]:
        columns = {column.name: column for column in read_layout(self.stores, dataset).live}
        return live_columns.without_domains(self.helpers.connection, dataset, [columns[name] for name in names])

    def _span_columns(self) -> list[Column]:
        root = self.helpers.dataset.root
        [time] = self._find_columns(root, [root.time_column])
        return [replace(time, name=_BEGIN), replace(time, name=_END)]

    def _as_times(self, *bounds: str) -> sql.Composable:
        root = self.helpers.dataset.root
        columns = self._find_columns(root, [root.time_column])
        return sql.SQL(", ").join(late_keys.as_time(root, columns, bound) for bound in bounds)

    def _add_function(self, columns: Sequence[Column], rows: sql.Composable) -> sql.Composable:
        body = sql.Literal(rows.as_string(self.helpers.connection))
        # Callers of `live.<dataset>_within` have USAGE on this schema, and the views' other readers do not need it.
        name = self.helpers.add(sql.SQL(_FUNCTION).format(column_definitions(columns), body), "warm")
        return sql.SQL("{}()").format(name)


def read_filter(stores: Stores, helpers: ViewFunctions) -> CascadeFilter:
    """Find the foreign keys that cascade in a view's family."""
    root = helpers.dataset.root
    keys = []
    if root.cascade and stores.is_one_database:
        constraints = list_constraints(helpers.connection, root)
        keys = [key.columns for key in constraints if key.can_guard and key.cascades_in(root)]
    return CascadeFilter(stores, helpers, keys)

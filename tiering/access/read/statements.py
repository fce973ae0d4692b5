"""Build the SQL statements with which the access client reads a time range of a table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Any

from tiering.access.column_types import ColumnType
from tiering.access.directory import SIGNATURE, TableShape, hot_table
from tiering.access.read.ranges import RangeQuery
from tiering.access.stores.postgres import quote_name
from tiering.model import Dataset
from tiering.model.table_time import time_axis
from tiering.stores.ledger.reader_sql import GIVEN_BACK, HAS_NEW_MIGRATION, HAS_UNIT, TABLE_STATE


def bindable_values(column: ColumnType, accepted: Sequence[Any]) -> list[Any]:
    """Return a filter's values as query parameters, omitting None.

    Floats for a `numeric` column become Decimals, so that 10.1 means exactly 10.1.
    """
    is_numeric = column.base == "numeric"
    return [
        Decimal(str(item)) if is_numeric and isinstance(item, float) else item for item in accepted if item is not None
    ]


@dataclass
class StatementParameters:
    """Collects a SQL statement's parameter values and generates their placeholders."""

    values: list[Any] = field(default_factory=list)

    def add(self, value: Any, kind: str) -> str:
        """Add a value and return its placeholder."""
        self.values.append(value)
        return f"${len(self.values)}::{kind}"

    def array(self, column: ColumnType, values: Sequence[Any]) -> str:
        """Bind several values for a non-array column, and return a SQL array expression that contains them."""
        if any(isinstance(value, list | tuple) for value in values):  # asyncpg would take them for a dimension
            return f"ARRAY[{', '.join(self.add(value, column.base) for value in values)}]"
        return self.add(list(values), f"{column.base}[]")

    def match_condition(self, column: ColumnType, accepted: Sequence[Any], expression: str = "") -> str:
        """Return a SQL condition that `column`, or `expression` if given, equals any accepted value.

        An accepted value of None matches NULL. `expression` must have the column's type.
        """
        subject = expression or quote_name(column.name)
        values = bindable_values(column, accepted)
        if column.collation:  # a separate warm database does not declare it on the column
            subject = f"({subject} COLLATE {column.collation})"
        conditions = [f"{subject} IS NOT DISTINCT FROM NULL"] if len(values) < len(accepted) else []
        if len(values) == 1 or column.is_array:
            conditions += [f"{subject} = {self.add(value, column.base)}" for value in values]
        elif values:
            conditions.append(f"{subject} = ANY({self.array(column, values)})")
        return f"({' OR '.join(conditions) or 'false'})"


class SelectBuilder(StatementParameters):
    """Builds a SELECT statement for a time range of a table. Parameters $1 and $2 are its start and end.

    With `rows_max`, the server gives up once it has found more rows than that, before it sorts or sends any.
    """

    def __init__(self, dataset: Dataset, shape: TableShape, request: RangeQuery, rows_max: int = 0) -> None:
        super().__init__([request.begin, request.end])
        self._dataset = dataset
        self._shape = shape
        self._request = request
        self._rows_max = rows_max
        self._found_rows = ""
        (time,) = shape.column_types([dataset.time_column])
        self._time = time.collate(quote_name(time.name))  # a separate warm database does not declare it
        self._within = time_axis(dataset).between_parameters_sql(self._time, time.base, request.end)

    def condition(self, where: Sequence[tuple[str, tuple[Any, ...]]]) -> str:
        """Return a SQL condition that combines the filters in `where` with AND."""
        return (
            " AND ".join(self.match_condition(self._shape.by_name[name], accepted) for name, accepted in where)
            or "true"
        )

    def live_relation(self, since: datetime | None) -> str:
        """Return the view or function call that reads a dataset's hot and warm rows in one database.

        Pass `since` only if no moved time range that overlaps the query starts before it. Earlier compressed data is
        then skipped.
        """
        if since is None:
            return quote_name("live", self._dataset.name)
        return f"{quote_name('live', f'{self._dataset.name}_within')}({self.add(since, 'timestamptz')}, $2)"

    def rows_query(self, relation: str, select_list: Sequence[str], condition: str, limit: int) -> str:
        """Return the query for the matching rows of a relation, in order."""
        # The names are qualified, because ORDER BY would otherwise take a column of the result, which may be cast.
        keys = [key.sort_expression(f"t.{quote_name(key.name)}") for key in self._shape.tie_breakers(self._dataset)]
        direction = " DESC" if self._request.newest_first else ""
        order = ", ".join(key + direction for key in (f"t.{self._time}", *keys))
        source = f"{relation} t WHERE {self._within} AND {condition}"
        if self._rows_max:
            self._found_rows = f"SELECT {self._used_columns()} FROM {source} LIMIT {self._rows_max + 1}"
            source = "found_rows t"
        select = f"SELECT {', '.join(select_list)} FROM {source} ORDER BY {order}"
        return select + (f" LIMIT {int(limit)}" if limit else "")

    def _used_columns(self) -> str:
        columns = (*self._shape.column_types(self._request.columns), *self._shape.tie_breakers(self._dataset))
        names = [self._dataset.time_column, *(column.name for column in columns), *dict(self._request.where)]
        return ", ".join(map(quote_name, dict.fromkeys(names)))

    def is_altered(self) -> str:
        """Return a SQL condition that is true if the hot table's columns differ from the cached TableShape."""
        current = SIGNATURE.format(self.add(hot_table(self._dataset), "text"))
        return f"{current} IS DISTINCT FROM {self.add(self._shape.signature, 'text')}"

    def is_rewritten(self) -> str:
        """Return a SQL condition that is true if the hot table's state differs from the cached TableShape."""
        current = TABLE_STATE.format(self.add(hot_table(self._dataset), "text"))
        return f"{current} IS DISTINCT FROM {self.add(self._shape.table_state, 'text')}"

    def refuse_new_migration(self) -> str:
        """Return a SQL condition for a separate warm database. It fails as an outdated view does if the range has moved
        rows that may have missed a migration, and is false otherwise.
        """
        has_migration = HAS_NEW_MIGRATION.format(
            dataset=self.add(self._dataset.name, "text"), table_state=self.add(self._shape.table_state, "text")
        )
        # A constant argument would let the planner call the function even if the condition is false.
        return f"""EXISTS (SELECT FROM (SELECT 'the table was migrated' AS cause WHERE {self.has_unit("true")}
                                        AND {has_migration} OFFSET 0) m WHERE live.refuse_outdated(cause, ''))"""

    def has_rows(self, table: str, condition: str) -> str:
        """Return a SQL test for a row in the time range that meets `condition`. `table` must be quoted."""
        return f"EXISTS (SELECT FROM {table} WHERE {self._within} AND {condition})"

    def has_unit(self, condition: str) -> str:
        """Return a SQL test for a moved time range that overlaps the query's range and meets `condition`."""
        return HAS_UNIT.format(dataset=self.add(self._dataset.name, "text"), condition=condition)

    def has_unexpected_unit(self, since: datetime | None) -> str:
        """Return a SQL test for a moved time range in the query's range that is cold or starts before `since`."""
        return self.has_unit("tier = 'cold'" + (f" OR begin_at < {self.add(since, 'timestamptz')}" if since else ""))

    def has_returned_rows(self, position: int) -> str:
        """Return a SQL condition that is true if an undo brought rows back after the audit record `position`."""
        return GIVEN_BACK.format(self.add(position, "bigint"), self.add(self._dataset.name, "text"))

    def guarded_query(self, checks: Sequence[str], rows: str) -> tuple[Any, ...]:
        """Wrap the query `rows` so that it runs only if all `checks` are false in the same snapshot.

        Return the statement followed by its parameters. The statement always returns at least one row, with two extra
        leading columns. The first says whether any check was true, or is NULL if there are more than `rows_max` rows.
        The second is true for real result rows.
        """
        is_stale = " OR ".join(checks)
        found_rows = ""
        if self._found_rows:
            found_rows = f"found_rows AS MATERIALIZED ({self._found_rows}), "
            is_small = f"(SELECT count(*) FROM found_rows) <= {self._rows_max}"
            is_stale = f"CASE WHEN {is_stale} THEN true WHEN {is_small} THEN false END"
        # OFFSET 0 keeps the planner from turning the condition into a join filter, which would read the rows first.
        statement = f"""WITH {found_rows}stale AS MATERIALIZED (SELECT {is_stale} AS is_stale)
                        SELECT s.is_stale, r.* FROM stale s LEFT JOIN
                        (SELECT true, q.* FROM ({rows}) q WHERE NOT (SELECT is_stale FROM stale) OFFSET 0) r ON true"""
        return statement, *self.values

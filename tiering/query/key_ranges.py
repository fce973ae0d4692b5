"""Let a query skip Parquet files whose recorded minimum and maximum key values rule out a match.

Text is compared byte by byte, as DuckDB compares it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Any
from uuid import UUID

from psycopg2.extensions import connection as Connection

from tiering.model import Column, Kind
from tiering.query.engine import BoundFilter, DatasetScan
from tiering.stores.ledger.key_ranges import read_key_ranges
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres.slices import has_plain_equality


def skip_by_key(connection: Connection, scan: DatasetScan, cold: list[UnitRecord]) -> list[UnitRecord]:
    """Return the time ranges in `cold` whose Parquet files may contain keys that match the query's filters.

    The minimum and maximum keys of each file are read from Tiering's metadata tables through `connection`.
    """
    columns = {column.name: column for column in scan.columns if column.name != scan.dataset.time_column}
    for bound in scan.bounds:
        column = columns.get(bound.column)
        if cold and column and (values := _comparable_values(column, bound)):
            ranges = read_key_ranges(connection, cold, column.field_id)
            cold = [record for record in cold if may_match(bound.operator, values, ranges.get(record.location))]
    return cold


def may_match(operator: str, values: Sequence[Any], extremes: Sequence[Any] | None) -> bool:
    """Return whether a Parquet file could contain a value that matches a filter, given its minimum and maximum.

    The filter compares with `values`, which must be sorted, using `operator`. `extremes` is the file's (minimum,
    maximum), or None if unknown.
    """
    if extremes is None or type(extremes[0]) is not type(values[0]):
        return True
    lowest, highest = extremes
    if operator == "=":
        position = bisect_left(values, lowest)
        return position < len(values) and values[position] <= highest
    if operator in ("<", "<="):
        return bool(lowest <= values[-1])
    return operator not in (">", ">=") or highest >= values[0]


def _comparable_values(column: Column, bound: BoundFilter) -> list[Any]:
    """Return a filter's values, sorted and converted for comparison with a Parquet file's minimum and maximum.

    Return an empty list if the column or the values cannot be compared that way.
    """
    if not has_plain_equality(column):
        return []
    if column.kind is Kind.UUID:
        try:
            return sorted(str(UUID(str(value))) for value in bound.values)
        except ValueError:
            return []
    return sorted(bound.values)

"""Let a query skip Parquet files whose minimum and maximum keys, or the index of moved keys, rule out a match.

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
from tiering.stores.ledger.units import read_units
from tiering.stores.ledger.versions import read_key_versions
from tiering.stores.postgres.moved_keys.index import has_guards, list_sets_without
from tiering.stores.postgres.slices import has_plain_equality

_LOOKUP_TYPES: dict[Kind, tuple[str, type | None]] = {
    **dict.fromkeys((Kind.INT2, Kind.INT4, Kind.INT8), ("bigint", int)),
    Kind.TEXT: ("text", str),
    Kind.UUID: ("uuid", str),
}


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


def skip_by_index(connection: Connection, scan: DatasetScan, records: list[UnitRecord]) -> list[UnitRecord]:
    """Leave out the warm and cold time ranges that lack the values which a query selects from a guarded column."""
    columns = {column.name: column for column in scan.columns if column.name != scan.dataset.time_column}
    for bound in (*scan.bounds, *scan.value_bounds):
        if records and bound.column in columns and bound.operator == "=":
            lacking = list_locations_without(connection, scan.dataset.name, columns[bound.column], bound)
            records = [record for record in records if record.location not in lacking]
    return records


def list_locations_without(connection: Connection, name: str, column: Column, bound: BoundFilter) -> set[str]:
    """List the files and tables of a dataset that have none of a filter's values, according to the index."""
    values = _comparable_values(column, bound)
    pg_type, value_type = _LOOKUP_TYPES.get(column.kind, ("", None))
    if not values or any(type(value) is not value_type for value in values) or not has_guards(connection, name):
        return set()
    if value_type is int and not -(1 << 63) <= values[0] <= values[-1] < 1 << 63:
        return set()
    lacking_sets = list_sets_without(connection, name, column.field_id, values, pg_type)
    if not lacking_sets:
        return set()
    # The index may lag behind a change of the rows.
    records = read_units(connection, name, fingerprints=False)
    versions = read_key_versions(connection, name, None)
    return {
        record.location
        for record in records
        if lacking_sets.get(record.unit.begin) == (versions.get(record.unit.begin, ""), record.row_count)
    }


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

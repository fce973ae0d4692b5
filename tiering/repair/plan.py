"""Decide which tables a repair covers, in which order, and which of their columns it can use."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from tiering import errors

COPY_HINT = "Copy the rows to a new table with `--into`, and put them back with SQL."


@dataclass(frozen=True, slots=True)
class TableColumn:
    """A column. An UPDATE cannot set one that is generated, or an identity that is GENERATED ALWAYS."""

    name: str
    pg_type: str
    is_generated: bool
    is_identity: bool


@dataclass(frozen=True, slots=True)
class TableShape:
    """The columns by which rows go from the side copy to production.

    Attributes:
        columns: those that both tables have, with the same type.
        key: empty if no row can be identified.
        compared: the names of the columns in which a row can have changed.
    """

    name: str
    columns: Sequence[TableColumn]
    key: Sequence[str]
    compared: Sequence[str]


def plan_shape(
    table: str, earlier: Sequence[TableColumn], today: Sequence[TableColumn], key: Sequence[str], only: Collection[str]
) -> TableShape:
    """Match a table's earlier columns with today's. Raises BadArgument if one of `only` cannot be compared."""
    earlier_types = {column.name: column.pg_type for column in earlier}
    columns = [column for column in today if earlier_types.get(column.name) == column.pg_type]
    settable = [column.name for column in columns if not (column.is_generated or column.is_identity)]
    compared = [name for name in settable if name not in key]
    if unknown := [name for name in only if name not in compared]:
        cause = f"the column {unknown[0]} cannot be compared"
        raise errors.BadArgument("repair", table, cause, f"Choose among: {', '.join(compared)}.")
    if only:
        compared = [name for name in compared if name in only]
    has_key = {column.name for column in columns}.issuperset(key)
    return TableShape(table, columns, key if has_key else (), compared)


def check_columns(table: str, earlier: Sequence[TableColumn], today: Sequence[TableColumn]) -> list[str]:
    """Return warnings about added or dropped columns. Raise SchemaMismatch if values might need a conversion."""
    earlier_types = {column.name: column.pg_type for column in earlier}
    types = {column.name: column.pg_type for column in today}
    retyped = ", ".join(name for name in types if earlier_types.get(name, types[name]) != types[name])
    added = ", ".join(name for name in types if name not in earlier_types)
    dropped = ", ".join(name for name in earlier_types if name not in types)
    if retyped:
        raise errors.SchemaMismatch("repair", table, f"the type of {retyped} has changed since", COPY_HINT)
    if added and dropped:
        raise errors.SchemaMismatch("repair", table, f"{dropped} may have been renamed to {added} since", COPY_HINT)
    if added:
        return [f"Missing rows of {table} get the defaults of its new columns: {added}."]
    if dropped:
        return [f"{table} has lost columns, whose values do not return: {dropped}."]
    return []


def order_parents_first(parents: Mapping[str, Collection[str]]) -> list[str]:
    """Order tables, each given with those that it refers to. A cycle is broken at the table that is listed first."""
    remaining = list(parents)
    ordered = []
    while remaining:
        ready = (table for table in remaining if set(parents[table]).intersection(remaining) <= {table})
        ordered.append(next(ready, remaining[0]))
        remaining.remove(ordered[-1])
    return ordered

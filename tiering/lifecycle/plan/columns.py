"""Choose the Parquet type of each PostgreSQL column, and track how a table's columns change over time."""

from __future__ import annotations

import re
import shlex
import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from tiering.errors import SchemaMismatch
from tiering.model import EXACT_COLUMN, Column, Kind, LakeColumn

DECIMAL_DIGITS_MAX = 38
"""The widest decimal that both Parquet readers and Iceberg support."""

_PLAIN_KINDS = {
    "boolean": Kind.BOOL,
    "smallint": Kind.INT2,
    "integer": Kind.INT4,
    "bigint": Kind.INT8,
    "real": Kind.FLOAT4,
    "double precision": Kind.FLOAT8,
    "text": Kind.TEXT,
    "character varying": Kind.TEXT,
    "bytea": Kind.BYTES,
    "date": Kind.DATE,
    "uuid": Kind.UUID,
}
_VARCHAR = re.compile(r"character varying\(\d+\)")
_NUMERIC = re.compile(r"numeric\((\d+),(-?\d+)\)")
_TIMESTAMP = re.compile(r"timestamp(?:\(\d\))? (with|without) time zone")


def plan_columns(
    table_columns: Sequence[tuple[str, str, bool]], field_ids: Mapping[str, int] | None = None
) -> tuple[Column, ...]:
    """Choose the Parquet type of each column, given as (name, `format_type()` text, is NOT NULL) in table order.

    A type without an exact Parquet equivalent is stored as PostgreSQL's text. `field_ids` gives the Iceberg field IDs
    by column name. Without it, IDs count from 1, which is right for a table whose columns have never changed.

    Raises:
        SchemaMismatch: There are no columns, or a name is duplicated or reserved by Tiering.
    """
    names = [name for name, _, _ in table_columns]
    if not names:
        raise SchemaMismatch(
            "plan columns", "table", "the table has no columns", "Check that the policy file specifies the right table."
        )
    for name in names:
        if name == EXACT_COLUMN or names.count(name) > 1:
            raise SchemaMismatch(
                "plan columns",
                name,
                "this column name is taken, by another column or by Tiering",
                f"Give the column another name. Tiering reserves `{EXACT_COLUMN}` for a column of its own in the "
                "Parquet files.",
            )
    return tuple(
        _plan_column(name, pg_type, field_ids[name] if field_ids else number, is_not_null)
        for number, (name, pg_type, is_not_null) in enumerate(table_columns, start=1)
    )


def _plan_column(name: str, pg_type: str, field_id: int, is_not_null: bool) -> Column:
    kind, precision, scale = _choose_kind(pg_type)
    return Column(name, pg_type, kind, precision, scale, field_id, nullable=not is_not_null)


def _choose_kind(pg_type: str) -> tuple[Kind, int, int]:
    if pg_type in _PLAIN_KINDS:
        return _PLAIN_KINDS[pg_type], 0, 0
    if _VARCHAR.fullmatch(pg_type):
        return Kind.TEXT, 0, 0
    if match := _TIMESTAMP.fullmatch(pg_type):
        return (Kind.TIMESTAMPTZ if match[1] == "with" else Kind.TIMESTAMP), 0, 0
    if match := _NUMERIC.fullmatch(pg_type):
        precision = int(match[1])
        scale = int(match[2])
        # A scale above the precision is legal in PostgreSQL 15+ and unknown to Parquet.
        if precision <= DECIMAL_DIGITS_MAX and 0 <= scale <= precision:
            return Kind.DECIMAL, precision, scale
    return Kind.EXACT_TEXT, 0, 0


@dataclass(frozen=True, slots=True)
class ColumnLineage:
    """All columns that a table has ever had: the current ones in table order, and then the dropped ones.

    Attributes:
        columns: The columns, each with the type that it has in the moved rows.
        problems: Descriptions of type changes that do not fit the moved rows. Such a column keeps its old type here.
    """

    columns: tuple[LakeColumn, ...]
    problems: tuple[str, ...] = ()


def trace_columns(
    dataset: str,
    table_columns: Sequence[tuple[int, str, str]],
    known_columns: Sequence[LakeColumn],
    *,
    is_same_table: bool,
    highest_id: int = 0,
    unproven_ids: Collection[int] = (),
    identifying: Collection[str] = (),
) -> ColumnLineage:
    """Match a table's current columns with the recorded ones, and assign Iceberg field IDs to new columns.

    Normally a column is identified by its attnum: a new name is a rename, a missing attnum is a drop, and a dropped
    column never returns. If the table was recreated, for example from a dump, columns are matched by name instead. All
    names must then be present, because a missing column could have been either renamed or dropped.

    Args:
        dataset: The dataset's name, for error messages.
        table_columns: The (attnum, name, type) of each column of the hot table, in order.
        known_columns: The recorded columns.
        is_same_table: Whether the recorded attnums belong to this table.
        highest_id: The highest field ID ever assigned, if it is not among `known_columns`.
        unproven_ids: The field IDs whose attnums may have been given to other columns since a restore.
        identifying: The key, time and person ID columns. A new column that replaces one of them keeps its field ID.

    Raises:
        SchemaMismatch: The table was recreated and lacks some columns.
    """
    live_columns = [c for c in known_columns if c.is_live]
    by_attnum = {c.attnum: c for c in live_columns if is_same_table and c.field_id not in unproven_ids}
    by_name = {c.name: c for c in live_columns if not is_same_table or c.field_id in unproven_ids}
    unmatched_names = {name for attnum, name, _ in table_columns if attnum not in by_attnum}
    _require_columns_present(dataset, unmatched_names, list(by_name))

    # Retired columns count too: a reused field id would read their values from old lake files.
    last_id = max([highest_id, *(c.field_id for c in known_columns)], default=0)
    columns: list[LakeColumn] = []
    problems: list[str] = []
    attnums = {attnum for attnum, _, _ in table_columns}
    replaced = {c.name: c.attnum for c in by_attnum.values() if c.name in identifying and c.attnum not in attnums}
    for attnum, name, pg_type in table_columns:
        old = by_attnum.pop(replaced.get(name, attnum), None) or by_name.pop(name, None)
        if old is None:
            last_id += 1
            columns.append(LakeColumn(last_id, name, pg_type, attnum))
            continue
        if not is_compatible_type(old.pg_type, pg_type):
            problems.append(f"column {name} has changed its type from {old.pg_type} to {pg_type}")
            pg_type = old.pg_type
        default = _widen_value(old.initial_default, old.pg_type, pg_type)
        columns.append(replace(old, name=name, pg_type=pg_type, attnum=attnum, initial_default=default))

    # Matched columns were removed from `by_attnum`, so the remaining ones have been dropped.
    retired_columns = _list_retired_columns(columns, known_columns, by_attnum.values())
    return ColumnLineage((*columns, *retired_columns), tuple(problems))


def _widen_value(text: str | None, old_type: str, new_type: str) -> str | None:
    """Return the text that a value has after its column's type was widened.

    The text can change. For example, the `real` value 0.1 does not equal the `double precision` value 0.1.
    """
    if text is None or (old_type, new_type) != ("real", "double precision") or text in ("NaN", "Infinity", "-Infinity"):
        return text
    return repr(struct.unpack("f", struct.pack("f", float(text)))[0])


def _require_columns_present(dataset: str, present: set[str], names: Sequence[str]) -> None:
    missing = [name for name in names if name not in present]
    if missing:
        cause = (
            f"the hot table was recreated and lacks {', '.join(missing)}. Tiering cannot tell whether those columns "
            "were renamed or dropped"
        )
        options = " ".join(f"--discard {shlex.quote(name)}" for name in missing)
        hint = (
            "If the columns were renamed, give them their old names until one run of Tiering has seen the table, "
            f"and then rename them again. If they were dropped, run `tiering convert {dataset} {options}`."
        )
        raise SchemaMismatch("match columns of", dataset, cause, hint)


def _list_retired_columns(
    live_columns: Sequence[LakeColumn], known_columns: Sequence[LakeColumn], dropped_columns: Iterable[LakeColumn]
) -> list[LakeColumn]:
    """List the columns that were dropped from the hot table.

    If a new column has reused a dropped column's name, the dropped column's name gets a suffix.
    """
    names = {c.name for c in live_columns}
    retired_columns = [c for c in known_columns if not c.is_live] + [replace(c, is_live=False) for c in dropped_columns]
    # The name is shortened for the suffix. `value_changes.find_predecessor` relies on this exact format.
    return [
        replace(c, name=f"{c.name[:50]}_f{c.field_id}") if c.name in names else c
        for c in sorted(retired_columns, key=lambda c: c.field_id)
    ]


def is_compatible_type(old_type: str, new_type: str) -> bool:
    """Return whether data stored as one PostgreSQL type can be read as another without loss, in every tier.

    Allowed are Iceberg's type promotions (int to bigint, a wider decimal, real to double) and longer text limits.
    Source: https://iceberg.apache.org/spec/#schema-evolution
    """
    if old_type == new_type:
        return True
    kind, precision, scale = _choose_kind(old_type)
    new_kind, new_precision, new_scale = _choose_kind(new_type)
    if kind is Kind.DECIMAL and new_kind is Kind.DECIMAL:
        return scale == new_scale and precision <= new_precision
    if kind is Kind.TEXT and new_kind is Kind.TEXT:
        return _max_length(old_type) <= _max_length(new_type)
    widenings = {(Kind.INT2, Kind.INT4), (Kind.INT2, Kind.INT8), (Kind.INT4, Kind.INT8), (Kind.FLOAT4, Kind.FLOAT8)}
    return (kind, new_kind) in widenings


def _max_length(pg_type: str) -> float:
    match = re.search(r"\((\d+)\)", pg_type)
    return int(match[1]) if match else float("inf")

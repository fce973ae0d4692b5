"""Rebuild a table's column history from its Parquet files, after Tiering's metadata about them was lost."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from tiering import errors
from tiering.lifecycle.plan import is_compatible_type
from tiering.model import LakeColumn
from tiering.model.columns import without_schema
from tiering.recovery.plan.reconcile import LakeObject


def columns_from_footers(
    dataset: str, objects: Sequence[LakeObject], hot_columns: Sequence[tuple[int, str, str]], defaulted: Collection[str]
) -> list[LakeColumn]:
    """Match a PostgreSQL table's columns by name to the field IDs in its Parquet files, and return all columns.

    Fields without a matching column are returned as dropped columns.

    Args:
        dataset: The dataset's name, for error messages.
        objects: The Parquet files whose footers describe their columns.
        hot_columns: The (attnum, name, type) of each column of the application's table.
        defaulted: The columns that have a default or are NOT NULL. Their values are unknown in files that lack them.

    Raises:
        SchemaMismatch: It is unclear whether a column is new, or is an old column that was renamed.
    """
    attnums = {name: attnum for attnum, name, _ in hot_columns}
    by_id: dict[int, LakeColumn] = {}
    for lake_object in sorted(objects, key=lambda lake_object: lake_object.rank):
        for field_id, name, pg_type in lake_object.columns:
            by_id[field_id] = LakeColumn(field_id, name, pg_type, attnums.get(name, 0), is_live=name in attnums)
    newest_ids = {column.name: field_id for field_id, column in sorted(by_id.items())}
    for field_id, column in by_id.items():
        if newest_ids[column.name] != field_id:  # it was dropped, and its name was used again
            by_id[field_id] = replace(column, name=f"{column.name[:50]}_f{field_id}", attnum=0, is_live=False)
    dropped = [column for column in by_id.values() if not column.is_live]
    for attnum, name, pg_type in hot_columns:
        if name not in newest_ids:
            bare_type = without_schema(pg_type)  # a type may have moved to another schema
            candidates = [old.name for old in dropped if is_compatible_type(without_schema(old.pg_type), bare_type)]
            _require_new_column(dataset, name, candidates)
            field_id = max(by_id) + 1
            by_id[field_id] = LakeColumn(field_id, name, pg_type, attnum)
    columns = []
    for field_id, column in sorted(by_id.items()):
        unit_ends = [lake_object.unit.end for lake_object in objects if not _has_field(lake_object, field_id)]
        until = max(unit_ends, default=None) if column.name in defaulted else None
        columns.append(replace(column, unknown_until=until, is_examined=True))
    return columns


def _has_field(lake_object: LakeObject, field_id: int) -> bool:
    return any(number == field_id for number, _, _ in lake_object.columns)


def _require_new_column(dataset: str, name: str, candidates: Sequence[str]) -> None:
    if candidates:
        cause = (
            f"no lake file has the column {name}, and the table lacks {', '.join(candidates)} from the lake files. "
            "Tiering cannot tell whether a column was renamed"
        )
        hint = (
            f"Undo the change to the table for now. If {name} was renamed, rename it back. If {name} is a new "
            "column, copy its values to another table, and then drop it. Run `tiering reconcile`, and then "
            "change the table again."
        )
        raise errors.SchemaMismatch("match columns of", dataset, cause, hint)

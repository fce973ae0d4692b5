"""Recover a table's column history from the footers of its lake files, for a ledger that is newer than they are."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from tiering import errors
from tiering.lifecycle.plan.columns import follows
from tiering.model import LakeColumn
from tiering.recovery.plan.reconcile import LakeObject


def columns_from_footers(
    dataset: str, objects: Sequence[LakeObject], described: Sequence[tuple[int, str, str]], filled: Collection[str]
) -> list[LakeColumn]:
    """Give the table's columns the field ids that their names have in the newest files. The others were dropped.

    Args:
        dataset: the dataset's name, for errors.
        objects: the files that have a description.
        described: (attnum, name, type) of each column of the new hot table.
        filled: the columns with a default or NOT NULL. Their values are unknown in the files that lack them.

    Raises:
        SchemaMismatch: a column could be a new one, or a dropped one under another name.
    """
    attnums = {name: attnum for attnum, name, _ in described}
    stored: dict[int, LakeColumn] = {}
    for lake_object in sorted(objects, key=lambda lake_object: lake_object.rank):
        for field_id, name, pg_type in lake_object.columns:
            stored[field_id] = LakeColumn(field_id, name, pg_type, attnums.get(name, 0), is_live=name in attnums)
    newest = {column.name: field_id for field_id, column in sorted(stored.items())}
    for field_id, column in stored.items():
        if newest[column.name] != field_id:  # it was dropped, and its name was used again
            stored[field_id] = replace(column, name=f"{column.name[:50]}_f{field_id}", attnum=0, is_live=False)
    dropped = [column for column in stored.values() if not column.is_live]
    for attnum, name, pg_type in described:
        if name not in newest:
            _require_new(dataset, name, [column.name for column in dropped if follows(column.pg_type, pg_type)])
            field_id = max(stored) + 1
            stored[field_id] = LakeColumn(field_id, name, pg_type, attnum)
    columns = []
    for field_id, column in sorted(stored.items()):
        lacking = [o.unit.end for o in objects if all(number != field_id for number, _, _ in o.columns)]
        until = max(lacking, default=None) if column.name in filled else None
        columns.append(replace(column, unknown_until=until, is_examined=True))
    return columns


def _require_new(dataset: str, name: str, candidates: Sequence[str]) -> None:
    if candidates:
        cause = f"no lake file has the column {name}, and the table lacks their {', '.join(candidates)}"
        hint = "If it was renamed, rename it back; if it was added, drop it. Reconcile, and then repeat the change."
        raise errors.SchemaMismatch("match columns of", dataset, cause, hint)

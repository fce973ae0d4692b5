"""Split the rows of one write into groups that a single statement can upsert."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any

from tiering.access.directory import TableShape, missing_key_error
from tiering.access.invalidation import Row
from tiering.access.plan.keys import Key
from tiering.model import Dataset


def distinct_keys(shape: TableShape, rows: Sequence[Row]) -> list[Key] | None:
    """Return a comparable key for each row; None if only PostgreSQL can compare their primary keys."""
    keys = [key for row in rows if shape.row_keys.exact_key(row) and (key := shape.row_keys.written_key(row))]
    return keys if len(keys) == len(rows) else None


def group_by_columns(dataset: Dataset, shape: TableShape, rows: Sequence[Row]) -> list[Sequence[Row]]:
    """Group rows by the set of columns that they contain, so that an upsert never sets a column that a row omits.

    Rows with the same primary key are first combined into one row, so the order of the groups does not matter. If only
    PostgreSQL can compare the keys, or if the table has a foreign key to itself, the order is kept and only consecutive
    rows are grouped.

    Raises:
        PermanentError: A row lacks a primary key value.
    """
    first_columns = rows[0].keys()
    if all(row.keys() == first_columns for row in rows):
        return [rows]
    for row in rows:
        if missing := [name for name in shape.key if row.get(name) is None]:
            raise missing_key_error(dataset, missing)
    keys = distinct_keys(shape, rows)
    if keys is None or shape.refers_to_itself:
        return [list(group) for _, group in groupby(rows, frozenset)]
    rows_by_key: dict[Key, dict[str, Any]] = {}
    for key, row in zip(keys, rows, strict=True):
        rows_by_key.setdefault(key, {}).update(row)
    groups: dict[frozenset[str], list[Row]] = {}
    for row in rows_by_key.values():
        groups.setdefault(frozenset(row), []).append(row)
    return list(groups.values())

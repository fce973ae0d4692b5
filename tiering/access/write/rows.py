"""Split the rows of one write into groups that a single statement can upsert."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tiering.access.directory import missing_key_error
from tiering.access.invalidation import Row, row_key
from tiering.model import Dataset


def group_by_columns(dataset: Dataset, key: Sequence[str], rows: Sequence[Row]) -> list[Sequence[Row]]:
    """Group rows by the columns that they name, so that no row sets a column that it omits.

    If there are several groups, rows of one key are combined first, so the order of the groups does not matter.

    Raises:
        PermanentError: a row lacks its key.
    """
    first_columns = rows[0].keys()
    if all(row.keys() == first_columns for row in rows):
        return [rows]
    rows_by_key: dict[str, dict[str, Any]] = {}
    for row in rows:
        if missing := [name for name in key if row.get(name) is None]:
            raise missing_key_error(dataset, missing)
        rows_by_key.setdefault(row_key(dataset.name, key, row).text, {}).update(row)
    groups: dict[frozenset[str], list[Row]] = {}
    for row in rows_by_key.values():
        groups.setdefault(frozenset(row), []).append(row)
    return list(groups.values())

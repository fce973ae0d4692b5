"""Determine which value a moved row has in a column that was added after the row was moved (the *initial default*).

Tiering records this value with the column. Warm tables get it as the column's default. Parquet files are not rewritten,
so whoever reads a file that lacks the column fills the value in.

The value comes from `pg_attribute.attmissingval`, which is what the existing rows received. That is correct even for
`now()` and after `SET DEFAULT`. If there is no such value, nothing is guessed. One case cannot be detected: a nullable
column is added, its default is dropped, and the table is rewritten, all before Tiering next looks at the table. The
column then appears to have had no default.

Iceberg's `initial-default` is not used, because it needs format version 3. Iceberg's Java library rejects it in
a new schema of a version 2 table (https://github.com/apache/iceberg/pull/11434).
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import replace

from tiering.model import Column, Dataset, LakeColumn
from tiering.model.text import format_time
from tiering.stores.ledger.columns import moved_without_column_until
from tiering.stores.opening import Stores
from tiering.stores.postgres.added_columns import initial_values
from tiering.stores.postgres.partitions import quote_name


def describe_filling(dataset: str = "DATASET", column: str = "COLUMN") -> str:
    """Return advice for filling in a new column's values in rows that were moved before the column was added.

    The suggested `tiering convert` command uses `coalesce`. Without it, the command would also overwrite the values of
    rows that were moved after the column was added.
    """
    column_sql = column if re.fullmatch("[a-z_][a-z0-9_]*|COLUMN", column) else quote_name(column)
    assignment = shlex.quote(f"{column} = coalesce({column_sql}, EXPRESSION)")
    return (
        f"To fill the NULLs of the moved rows, run `tiering convert {dataset} --set {assignment}`. "
        f"To accept them, run `tiering convert {dataset} --keep {shlex.quote(column)}`."
    )


UNKNOWN_REMEDY = describe_filling()


def resolve_initial_defaults(
    stores: Stores, dataset: Dataset, columns: Sequence[LakeColumn], known_columns: Sequence[LakeColumn]
) -> tuple[LakeColumn, ...]:
    """Determine the value that older rows have in each column for which this is not recorded yet.

    This concerns new columns, and columns recorded before version 3 of Tiering's metadata tables. The latter have been
    NULL in the warm tables since they were added, so even a known value only corrects some rows.
    """
    pending_columns = [column for column in columns if column.is_live and not column.is_examined]
    if not pending_columns:
        return tuple(columns)
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        values = initial_values(connection, dataset, [column.attnum for column in pending_columns])
    known_ids = {column.field_id for column in known_columns}
    resolved_columns = {}
    with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
        for column in pending_columns:
            value = values.get(column.attnum)
            is_new = column.field_id not in known_ids
            is_lost = column.attnum not in values or (value is not None and not is_new)
            until = None
            if is_lost and known_columns:
                until = moved_without_column_until(connection, dataset.name, column.field_id, is_new=is_new)
            resolved_columns[column.field_id] = replace(
                column, initial_default=value, unknown_until=until, is_examined=True
            )
    return tuple(resolved_columns.get(column.field_id, column) for column in columns)


def describe_unknown_default(dataset: str, column: Column) -> str:
    """Say that a column's value is unknown in rows that were moved before the column was added."""
    assert column.unknown_until is not None
    return (
        f"column {column.name} of {dataset} has unknown values in rows before {format_time(column.unknown_until)}, "
        "because those rows had already been moved when the column was added and filled"
    )

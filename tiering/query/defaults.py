"""Let queries handle columns that were added or renamed after rows were moved out of a table.

This module supplies the values of such columns for older Parquet files, and fails if the values are unknown.
"""

from __future__ import annotations

from collections.abc import Sequence

from tiering import errors
from tiering.lifecycle.schema import default_row, describe_filling, describe_unknown_default, exact_defaults
from tiering.model.table_time import time_literal
from tiering.model.unfinished import Staleness
from tiering.query.engine import KINDS_WITH_SPECIALS, ColumnDefaults, DatasetScan, quote_identifier
from tiering.query.stores import duck
from tiering.stores.arrow.exact import exact_json
from tiering.stores.ledger.columns import were_columns_renamed
from tiering.stores.opening import Stores


def lake_defaults(engine: duck.Connection, stores: Stores, scan: DatasetScan, files: Sequence[str]) -> ColumnDefaults:
    """Return the default values and former column names that are needed to read older Parquet files.

    A file lacks the columns that were added after it was written. Each such column gets the default that it was added
    with, converted to its Parquet type.
    """
    columns = [column for column in scan.columns if column.initial_default is not None]
    renames = _find_renamed_columns(engine, stores, scan, files)
    if not columns or not files:
        return ColumnDefaults(renamed=renames)
    row = default_row(stores, columns)
    exact_values = exact_defaults(row)
    with duck.map_errors("read", "column defaults"):
        texts = (
            engine.from_arrow(row)
            .project(", ".join(f"{quote_identifier(c.name)}::VARCHAR" for c in columns))
            .fetchall()[0]
        )
        exact = []
        for column in (c for c in columns if c.name in exact_values):
            statement = "SELECT file_name FROM parquet_schema($1) WHERE field_id = $2"
            rows = engine.execute(statement, [list(files), column.field_id]).fetchall()
            exact.append((exact_json({column.name: exact_values[column.name]}), [name for (name,) in rows]))
    return ColumnDefaults({column.name: text for column, text in zip(columns, texts, strict=True)}, exact, renames)


def _find_renamed_columns(
    engine: duck.Connection, stores: Stores, scan: DatasetScan, files: Sequence[str]
) -> list[tuple[dict[str, str], list[str]]]:
    """Group Parquet files by the names that the columns had when each file was written.

    Return one pair for each group: a mapping from current name to old name, and the files. The old names are needed as
    keys into the JSON column `_exact`. Parquet footers are read only if a column has been renamed.
    """
    current_names = {column.field_id: column.name for column in scan.columns if column.kind in KINDS_WITH_SPECIALS}
    if not files or set(current_names.values()) <= set(scan.dataset.key):
        return []
    with stores.warm.transaction("read columns of", scan.dataset.name, read_only=True) as connection:
        if not were_columns_renamed(connection, scan.dataset.name, current_names):
            return []
    names: dict[str, dict[str, str]] = {file: {} for file in files}
    with duck.map_errors("read", scan.dataset.name):
        fields = engine.execute("SELECT file_name, field_id, name FROM parquet_schema($1)", [list(files)]).fetchall()
    for file, field_id, name in fields:
        if field_id in current_names:
            names[file][current_names[field_id]] = name
    groups: dict[tuple[tuple[str, str], ...], list[str]] = {}
    for file, file_names in names.items():
        groups.setdefault(tuple(file_names.items()), []).append(file)
    return [(dict(file_names), group) for file_names, group in groups.items()]


def require_known_values(engine: duck.Connection, stores: Stores, scan: DatasetScan) -> None:
    """Raise IncompatibleColumns if a row was moved before one of the columns was added, and has no value for it."""
    dataset = scan.dataset
    if stores.is_reconciling or stores.tolerates(dataset, Staleness.MIGRATION):
        return
    for column, until in ((c, c.unknown_until) for c in scan.columns if c.unknown_until):
        time_column = quote_identifier(dataset.time_column)
        condition = f"{quote_identifier(column.name)} IS NULL AND {time_column} < {time_literal(dataset, until)}"
        with duck.map_errors("read", dataset.name):
            statement = f"SELECT 1 FROM {quote_identifier(dataset.name)} WHERE {condition} LIMIT 1"
            if engine.execute(statement).fetchone():
                cause = describe_unknown_default(dataset.name, column)
                raise errors.IncompatibleColumns(
                    "read", dataset.name, cause, describe_filling(dataset.name, column.name)
                )

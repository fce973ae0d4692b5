"""Columns that were added or renamed after rows had moved: their values in older lake files, or a warning."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tiering.lifecycle.schema.defaults import UNKNOWN_REMEDY, default_row, describe_unknown, exact_defaults
from tiering.model.table_time import time_literal
from tiering.query.engine import HALF_TYPED, ColumnDefaults, DatasetScan, quoted
from tiering.query.stores import duck
from tiering.stores.arrow.exact import exact_json
from tiering.stores.ledger.columns import were_named_otherwise
from tiering.stores.opening import Stores


def lake_defaults(engine: Any, stores: Stores, scan: DatasetScan, files: Sequence[str]) -> ColumnDefaults:
    """Convert the columns' initial defaults to the types of the lake, and find the files that use other names."""
    given = [column for column in scan.columns if column.initial_default is not None]
    renamed = _renamed(engine, stores, scan, files)
    if not given or not files:
        return ColumnDefaults(renamed=renamed)
    row = default_row(stores, given)
    special = exact_defaults(row)
    with duck.mapped("read", "column defaults"):
        texts = engine.from_arrow(row).project(", ".join(f"{quoted(c.name)}::VARCHAR" for c in given)).fetchone()
        exact = []
        for column in (c for c in given if c.name in special):
            having = "SELECT file_name FROM parquet_schema($1) WHERE field_id = $2"
            found = engine.execute(having, [list(files), column.field_id]).fetchall()
            exact.append((exact_json({column.name: special[column.name]}), [name for (name,) in found]))
    return ColumnDefaults({column.name: text for column, text in zip(given, texts, strict=True)}, exact, renamed)


def _renamed(
    engine: Any, stores: Stores, scan: DatasetScan, files: Sequence[str]
) -> list[tuple[dict[str, str], list[str]]]:
    """Group the files by the names that the columns had in `_exact`. Footers are read only if a name has changed."""
    present = {column.field_id: column.name for column in scan.columns if column.kind in HALF_TYPED}
    if not files or set(present.values()) <= set(scan.dataset.key):
        return []
    with stores.warm.transaction("read columns of", scan.dataset.name, read_only=True) as connection:
        if not were_named_otherwise(connection, scan.dataset.name, present):
            return []
    names: dict[str, dict[str, str]] = {file: {} for file in files}
    with duck.mapped("read", scan.dataset.name):
        fields = engine.execute("SELECT file_name, field_id, name FROM parquet_schema($1)", [list(files)]).fetchall()
    for file, field_id, name in fields:
        if field_id in present:
            names[file][present[field_id]] = name
    groups: dict[tuple[tuple[str, str], ...], list[str]] = {}
    for file, own in names.items():
        groups.setdefault(tuple(own.items()), []).append(file)
    return [(dict(own), group) for own, group in groups.items()]


def warn_of_unknown(engine: Any, scan: DatasetScan) -> None:
    """Warn of each column of the dataset's view that is NULL in a row whose value is unknown."""
    dataset = scan.dataset
    for column, until in ((c, c.unknown_until) for c in scan.columns if c.unknown_until):
        condition = f"{quoted(column.name)} IS NULL AND {quoted(dataset.time_column)} < {time_literal(dataset, until)}"
        with duck.mapped("read", dataset.name):
            statement = f"SELECT 1 FROM {quoted(dataset.name)} WHERE {condition} LIMIT 1"
            if engine.execute(statement).fetchone():
                scan.warn(f"{describe_unknown(dataset.name, column)}. {UNKNOWN_REMEDY}")

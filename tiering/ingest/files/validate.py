"""Validate a whole input table before loading it, and report rows that will later fail data quality checks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa

from tiering import errors
from tiering.ingest.files.plan import values
from tiering.ingest.files.reading import LINE, TableReader
from tiering.ingest.files.sheet import LINES_MAX, bad_rows_error
from tiering.lifecycle.checkpoints import CompiledCheck, compile_expectation, unexpected_rows, union_masks
from tiering.model import Column, Kind
from tiering.model.text import plural

PREVIEW_ROWS = 5
PREVIEW_CHARACTERS = 2_000
LINES_SHOWN = 5


@dataclass(slots=True)
class ValidationSummary:
    """The result of validating a table.

    Attributes:
        hours: pairs of an hour since the epoch and its row count. They are stored in a compact array, because thousands
            of files may be validated before the first is loaded. The value is None if some timestamps can only be
            parsed by PostgreSQL.
        is_plain: whether no value needs rewriting and every file column maps to a table column.
        violations: for each data quality rule, the number of rows that violate it, and the first few line numbers.
        preview: the first rows, as parsed.
        remarks: the changes to values and the skipped rows that the user should know of.
    """

    rows: int = 0
    hours: Any = None
    is_plain: bool = False
    violations: dict[str, tuple[int, list[int]]] = field(default_factory=dict)
    preview: list[dict[str, Any]] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)


def validate(reader: TableReader, progress: Any) -> ValidationSummary:
    """Parse every row. Raises SchemaMismatch with the lines of invalid values."""
    summary = ValidationSummary()
    problems = values.ParseProblems()
    hours: dict[int, int] | None = {}
    rules = _rules_on_numbers(reader)
    for batch in reader.batches(problems):
        summary.preview += map(_shorten_values, batch.slice(0, PREVIEW_ROWS - len(summary.preview)).to_pylist())
        summary.rows += batch.num_rows
        hours = hours if hours is None else _add_hour_counts(hours, batch.column(reader.target.time_column))
        _record_violations(summary, rules, batch, problems.numbers)
        problems.numbers = {}
        progress(batch.num_rows)
    if problems.count:
        raise bad_rows_error(reader.sheet.name, problems.shown, problems.count, problems.remedy)
    summary.remarks = [f"{', '.join(columns)}: {change}" for change, columns in problems.remarks.items()]
    if empty_lines := problems.empty_lines:
        examples = ", ".join(map(str, empty_lines[:LINES_SHOWN])) + (" …" if len(empty_lines) > LINES_SHOWN else "")
        summary.remarks.append(f"{plural(len(empty_lines), 'row')} skipped in which every value is NULL: {examples}")
    positions = [item.positions for item in reader.matched.inputs]
    summary.is_plain = (
        not problems.has_changed and len(reader.layout.header) == len(positions) == len({*positions, ()}) - 1
    )
    if hours is not None:
        summary.hours = np.array(list(hours.items()), np.int32).reshape(-1, 2)
    return summary


def require_no_rows(reader: TableReader) -> None:
    """Check that a table with nothing to load is really empty, apart from its header and comments.

    Raises SchemaMismatch if it has rows, which are then empty in the mapped columns.
    """
    header = reader.layout.header
    cells_min = 2 if reader.sheet.is_grid else 0  # in a grid, a single cell is a comment
    for lines, batch in reader.sheet.batches(reader.layout.skipped, len(header)):
        cell_counts = sum(column.is_valid().cast(pa.int32()).to_numpy() for column in batch.columns)
        if not (row_lines := lines.to_numpy()[cell_counts >= cells_min]).size:
            continue
        inputs = reader.matched.indicators or reader.matched.inputs
        names = ", ".join(item.origin for item in inputs if item.positions)
        cause = f"the file has rows from line {row_lines[0]} on, but they are empty in the columns to load ({names})"
        hint = (
            f"The file's columns are {', '.join(filter(None, header))}. Select the columns that contain the "
            "values with --map NAME=COLUMN, or correct the file; nothing was loaded."
        )
        raise errors.SchemaMismatch("load", reader.sheet.name, cause, hint)


def _shorten_values(row: dict[str, Any]) -> dict[str, Any]:
    long_names = [name for name, value in row.items() if len(str(value)) > PREVIEW_CHARACTERS]
    return row | {LINE: row[LINE] % LINES_MAX} | {name: f"{row[name][:PREVIEW_CHARACTERS]}…" for name in long_names}


def _add_hour_counts(hours: dict[int, int], texts: Any) -> dict[int, int] | None:
    encoded = texts.dictionary_encode()
    rows = np.bincount(encoded.indices.drop_null().to_numpy(), minlength=len(encoded.dictionary))
    for kind in (pa.timestamp("us", "UTC"), pa.timestamp("us")):
        try:
            distinct = encoded.dictionary.cast(kind).cast(pa.int64()).to_numpy() // 3_600_000_000
        except pa.ArrowInvalid:
            continue
        unique_hours, indexes = np.unique(distinct, return_inverse=True)
        for hour, count in zip(unique_hours, np.bincount(indexes, rows), strict=True):
            hours[int(hour)] = hours.get(int(hour), 0) + int(count)
        return hours
    return None


def _rules_on_numbers(reader: TableReader) -> dict[str, list[CompiledCheck]]:
    """Return the data quality checks on the file's numeric columns, grouped by description.

    Only critical checks that a single bad row can fail are included.
    """
    names = (item.column for item in reader.matched.inputs if values.is_number(item.pg_type))
    columns = {name: Column(name, "double precision", Kind.FLOAT8) for name in names}
    rules: dict[str, list[CompiledCheck]] = {}
    for expectation in reader.target.expectations:
        check = compile_expectation(expectation, columns)
        if check and check.is_per_row and check.mostly == 1 and expectation.is_critical:
            rules.setdefault(
                expectation.custom_description or f"{expectation.rule}: {expectation.description}", []
            ).append(check)
    return rules


def _record_violations(
    summary: ValidationSummary,
    rules: Mapping[str, list[CompiledCheck]],
    batch: pa.RecordBatch,
    parsed: Mapping[str, Any],
) -> None:
    names: set[str] = set()
    for checks in rules.values():
        for check in checks:
            names.update(column.name for column in check.columns)
    floats = {name: parsed[name] if name in parsed else values.to_floats(batch.column(name)) for name in names}
    numbers = {name: pa.array(array, pa.float64(), from_pandas=True) for name, array in floats.items()}  # NaN is NULL
    for description, checks in rules.items():
        masks = []
        for check in checks:
            arrays = [numbers[column.name] for column in check.columns]
            masks.append(unexpected_rows(check, arrays))
        mask = union_masks(masks)
        if mask is not None:
            count, lines = summary.violations.get(description, (0, []))
            new_lines = [line % LINES_MAX for line in batch.column(LINE).filter(mask).to_pylist()]
            summary.violations[description] = count + len(new_lines), (lines + new_lines)[:LINES_SHOWN]

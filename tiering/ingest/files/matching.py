"""Locate the table in an input sheet, and match its columns to the dataset's columns, for `tiering load`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from tiering.ingest.files import reshaping
from tiering.ingest.files.columnar import as_text
from tiering.ingest.files.plan import news, statements
from tiering.ingest.files.plan.columns import (
    OTHERS,
    RAW,
    ColumnMapping,
    ColumnOptions,
    match_columns,
    names_for,
    normalise_header,
    split_ignored,
)
from tiering.ingest.files.plan.documents import refuse_bad_paths, undeclared_fields
from tiering.ingest.files.plan.layout import SheetLayout, find_known_header, find_table
from tiering.ingest.files.plan.names import ParseError, find_stock_code
from tiering.ingest.files.plan.questions import Question, placeholder, suggest_constants
from tiering.ingest.files.plan.values import Notation
from tiering.ingest.files.reading import LINE, LoadTarget, TableReader, without_comments
from tiering.ingest.files.sheet import HEAD_ROWS, Batch, Sheet, batches_of
from tiering.model.text import plural

SAMPLE_ROWS = 2_000


def match_sheet(
    sheet: Sheet, target: LoadTarget, options: ColumnOptions, notation: Notation, questions: list[Question]
) -> tuple[TableReader, Batch | None]:
    """Match an input table's columns to the dataset's columns. Return a reader, and a sample of the first rows.

    The reader's number formats, date formats and units are inferred later. Raises SchemaMismatch if the columns do not
    match.
    """
    sheet, layout = _find_records(sheet, target, options, questions)
    constants = {column: value for column, value in options.constants.items() if value != placeholder(column)}
    options = replace(options, constants=constants, ignored=split_ignored(layout.header, options.ignored))
    if symbol := sheet.symbol or layout.symbol or find_stock_code(sheet.path.name):
        options = replace(options, hints={"symbol": symbol})
    sample = _read_sample(sheet, layout)
    rows = _first_rows(sheet, sample[1]) if sample else []
    if statements.holds_statements(target.table):
        options = replace(options, found=statements.find_columns(layout.header, rows[0] if rows else (), options))
    elif _holds_news(target):
        options = replace(options, found=news.find_columns(layout.header, rows, options))
    if target.is_collection:
        target, options = _with_undeclared_fields(sheet, layout, target, options)
    mapping = match_columns(layout.header, target.table, options, sheet.name, target.name, rows)
    if mapping.missing:
        # Go on with the suggestions, to find the other questions too.
        suggested = _suggest_missing(TableReader(sheet, target, layout, mapping, notation), rows)
        questions.append(_ask_for_constants(suggested))
        options = replace(options, constants=constants | suggested)
        mapping = match_columns(layout.header, target.table, options, sheet.name, target.name, rows)
    if target.is_collection:
        refuse_bad_paths([target.paths.get(item.column, item.column) for item in mapping.inputs], LINE, sheet.name)
    renamed = _renamed_columns(mapping, options)
    has_vendor_layout = bool(mapping.indicators or renamed.keys() - {"symbol", "ts"})
    reader = TableReader(sheet, target, layout, mapping, notation, renamed, has_vendor_layout=has_vendor_layout)
    _record_columns(reader, options)
    return reader, sample


def _holds_news(target: LoadTarget) -> bool:
    return target.time_column == news.TIME and "title" in target.paths


def _find_records(
    sheet: Sheet, target: LoadTarget, options: ColumnOptions, questions: list[Question]
) -> tuple[Sheet, SheetLayout]:
    holds_statements = statements.holds_statements(target.table)
    known_names = names_for([name for name, _, _ in target.table], options)
    known_header = find_known_header(sheet.head, names_for([target.time_column], options), known_names)
    may_be_transposed = holds_statements and not known_header and not options.header
    if may_be_transposed and (columns := statements.find_period_columns(sheet.head, options.maps)):
        return reshaping.transpose_statement(sheet, columns, options, questions)
    layout = find_table(sheet.head, sheet.name, options.header, is_grid=sheet.is_grid, known_header=known_header)
    if holds_statements:
        return reshaping.without_superseded(sheet, layout), layout
    if _holds_news(target):
        return reshaping.unpack_articles(sheet, layout)
    return sheet, layout


def _with_undeclared_fields(
    sheet: Sheet, layout: SheetLayout, target: LoadTarget, options: ColumnOptions
) -> tuple[LoadTarget, ColumnOptions]:
    """Add the file's columns that a collection does not declare to the load target, as text fields.

    JSON and Parquet columns are typed, so they are converted to text only if `--map` asks for it.
    """
    takes_all = sheet.is_grid and not options.found and OTHERS not in options.ignored
    header = [name for name in layout.header if takes_all or name in ("_id", *target.paths.values())]
    names, options = undeclared_fields(header, target.paths, options)
    types = dict.fromkeys((*names, *options.found), "text")
    if options.found:
        types.setdefault(RAW, "json")
    added = [(name, pg_type, False) for name, pg_type in types.items() if name not in target.paths]
    return replace(target, table=[*target.table, *added]), options


def _suggest_missing(reader: TableReader, rows: Sequence[Sequence[str]]) -> dict[str, str]:
    mapping = reader.matched
    holds_statements = statements.holds_statements(reader.target.table)
    time = mapping.input_for(statements.PERIOD if holds_statements else reader.target.time_column)
    times = [row[time.positions[0]] for row in rows] if time and len(time.positions) == 1 else []
    suggestions = suggest_constants(reader.sheet.path.name, times)
    suggestions["source"] = statements.suggest_source(reader.layout.header, [item.column for item in mapping.inputs])
    return {column: suggestions.get(column, placeholder(column)) for column in mapping.missing}


def _ask_for_constants(suggested: dict[str, str]) -> Question:
    words = []
    for column, value in suggested.items():
        words += ["--set", f"{column}={value}"]
    cause = f"missing {'column' if len(suggested) == 1 else 'columns'}: {', '.join(suggested)}"
    return Question(
        cause,
        words,
        "Each --set gives all rows the same value in a column that the file lacks. For a column that the file "
        "has under another name, use --map NAME=COLUMN.",
    )


def _renamed_columns(mapping: ColumnMapping, options: ColumnOptions) -> dict[str, str]:
    """Return a note for the user about each dataset column that is read from a file column with a vendor-specific
    name.
    """
    unmapped = options.found.keys() - {target.partition("*")[0] for target in options.maps.values()}
    return {
        item.column: f"read from {item.origin}"
        for item in mapping.inputs
        if item.column in unmapped and normalise_header(item.origin) != normalise_header(item.column)
    }


def _record_columns(reader: TableReader, options: ColumnOptions) -> None:
    mapping = reader.matched
    if reader.target.is_collection:
        for item in mapping.inputs:
            if item.column not in (*reader.target.paths, *options.found, "_id"):
                reader.inferred[item.column] = "stored as text, because the policy's `fields` give it no type"
    if "ts" in options.found and options.found["ts"] == options.found.get(statements.PERIOD):
        reader.inferred["ts"] = "the period's last day, because the file has no date of publication"
    if mapping.further:
        reader.inferred[RAW] = f"{plural(len(mapping.further), 'further column')}, as written"
    if _holds_news(reader.target) and options.found and not mapping.input_for("symbol"):
        reader.inferred["symbol"] = (
            f"read from {news.RELATED}, where that names exactly one symbol"
            if news.has_related_symbols(mapping)
            else "no column was found, so it stays empty (use --map NAME=symbol or --set symbol=VALUE)"
        )
    if mapping.indicators:
        reader.inferred["indicator"] = ", ".join(item.column for item in mapping.indicators)
        reader.inferred["value"] = "a row for each cell that has a number"


def _read_sample(sheet: Sheet, layout: SheetLayout) -> Batch | None:
    """Return the first rows, from the sheet's cached head if possible."""
    width = len(layout.header)
    head = enumerate(sheet.head[layout.skipped :], layout.skipped + 1)
    for batches in (batches_of(head, width), sheet.batches(layout.skipped, width)):
        for lines, batch in islice(without_comments(sheet.name, batches) if sheet.is_grid else batches, 1):
            return lines[:SAMPLE_ROWS], batch[:SAMPLE_ROWS]
    return None


def _first_rows(sheet: Sheet, batch: Any) -> list[tuple[str, ...]]:
    columns = []
    for column in batch[:HEAD_ROWS].columns:
        try:
            columns.append(as_text(column, "text", sheet.encoding).fill_null("").to_pylist())
        except ParseError:
            columns.append([""] * len(column))  # an error only if the column is used
    return list(zip(*columns, strict=True))

"""The command `tiering load`, which imports CSV, Excel, JSON, Parquet and Feather files."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Json, is_option_given, parse_time_option
from tiering.cli.ingest.adopt import datasets_table, invalid_documents_table, limit_heaps, past_retention_after_copy
from tiering.context import open_current_stores, select_datasets
from tiering.model import Form, Policies
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.ingest.files.api import Loaded, ValidatedTable
    from tiering.lifecycle.plan import PastRetention
    from tiering.stores.opening import Stores

Words = list[str] | None
FILES_SHOWN = 20
UNITS_USUAL = 300
FORMATS = ("csv", "json", "export")


def load(
    context: typer.Context,
    file: Annotated[
        list[str],
        typer.Argument(help="The files, directories or glob patterns to load. Files may be compressed."),
    ],
    dataset: Annotated[
        str,
        typer.Option(
            "--dataset",
            help="Load the files into this table or collection, as named in the policy file. You can leave "
            "this option out if the policy file has only one table.",
        ),
    ] = "market_bars",
    file_format: Annotated[
        str,
        typer.Option(
            "--format",
            help="Override the detected format of text files: csv, json, or export (a JSON export of "
            "TradingAgents-CN).",
        ),
    ] = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show how the files would be read and loaded.")
    ] = False,
    constants: Annotated[
        Words,
        typer.Option(
            "--set", metavar="<column=value>", help="Give every row this value in a column that the file does not have."
        ),
    ] = None,
    maps: Annotated[
        Words,
        typer.Option(
            "--map",
            metavar="<from=to>",
            help="Load a column of the file into a differently named column of the table. Append *100 to "
            "multiply the column's values by 100.",
        ),
    ] = None,
    ignored: Annotated[
        Words,
        typer.Option(
            "--ignore",
            metavar="<column>",
            help="Skip these columns of the file, separated by commas. Pass '*' to skip every column that the "
            "table does not have.",
        ),
    ] = None,
    header: Annotated[
        str,
        typer.Option(
            "--header",
            metavar="<names>",
            help="Use these names for the file's columns, such as id,placed_at,-,total. A `-` skips a column.",
        ),
    ] = "",
    sheets: Annotated[
        Words,
        typer.Option(
            "--sheet", metavar="<name>", help="Load only the Excel sheet, archive member or JSON list with this name."
        ),
    ] = None,
    skipped_rows: Annotated[
        int,
        typer.Option(
            "--skip-rows",
            min=0,
            max=10_000,
            help="Skip this many lines above the header row. Use this option if the header is not detected.",
        ),
    ] = 0,
    source_kind: Annotated[
        str,
        typer.Option(
            "--source-kind",
            help="Name the market data vendor that produced the file, such as tushare, if it is not detected.",
        ),
    ] = "",
    zone: Annotated[
        str,
        typer.Option(
            help="Assume this time zone, such as UTC+8, for times that do not include a zone. Chinese market "
            "data defaults to UTC+8. Such times need this option if the database's time zone is not UTC."
        ),
    ] = "UTC",
    date_order: Annotated[
        str,
        typer.Option(
            "--date-order", help="Give the order of day, month and year in dates such as 01/02/2024: dmy, mdy or ymd."
        ),
    ] = "",
    first_year: Annotated[
        int | None,
        typer.Option(
            "--first-year",
            min=100,
            max=9900,
            help="Give the first year of the 100-year period to which two-digit years belong. With "
            "`--first-year 1950`, 50 to 99 mean 1950 to 1999, and 00 to 49 mean 2000 to 2049.",
        ),
    ] = None,
    year_end: Annotated[
        str,
        typer.Option(
            "--year-end",
            help="Give the last day of the fiscal year, such as 12-31, for financial statements that show only years.",
        ),
    ] = "",
    time_format: Annotated[
        str,
        typer.Option(
            "--time-format",
            help="Give the format of times that are plain numbers, such as 1500: hh, hhmm, hhmmss, hhmmssmmm or unix.",
        ),
    ] = "",
    repeated_hour: Annotated[
        str,
        typer.Option(
            "--repeated-hour",
            help="For the hour that occurs twice when daylight saving time ends, choose whether times mean "
            "the `first` or the `second` occurrence.",
        ),
    ] = "",
    decimal: Annotated[
        str, typer.Option("--decimal", help="Give the decimal separator that the file uses: point or comma.")
    ] = "",
    encoding: Annotated[
        str,
        typer.Option(
            "--encoding", help="Give the file's text encoding, such as cp1252 or big5, if it is not detected."
        ),
    ] = "",
    is_rounded: Annotated[
        bool,
        typer.Option(
            "--round",
            help="Round values that have more digits than their column allows, instead of rejecting the file.",
        ),
    ] = False,
    on_conflict: Annotated[
        str,
        typer.Option(
            help="Choose what happens if a different row with the same key already exists: `refuse` the file, "
            "`skip` the new row, or `replace` the existing row."
        ),
    ] = "refuse",
    as_json: Json = False,
) -> None:
    """Load CSV, Excel, JSON, Parquet or Feather files into a table.

    Each file is loaded into a table completely or not at all. Numbers are loaded without loss of precision. Tiering
    detects the file format from the content, and recognises known market data vendors by their column names. If a file
    can be read in more than one way, the error says which option to add.

    JSON exports of TradingAgents-CN are loaded into Tiering's tables and collections for news, reports and users. See
    docs/optional/loading.md.

    Examples:
        tiering load orders.csv --dataset orders
        tiering load 'orders-*.csv' --dataset orders --set shop_id=7 --dry-run
        tiering load export_20261221.json
    """
    from tiering.ingest import codec_named, find_files
    from tiering.ingest.files import api
    from tiering.ingest.files.plan import ColumnOptions, parse_notation, require_zone
    from tiering.lifecycle import find_past_retention

    limit_heaps()
    is_zone_given = is_option_given(context, "zone")
    is_dataset_given = is_option_given(context, "dataset")
    if on_conflict not in api.CONFLICTS:
        raise typer.BadParameter(f"the value must be one of {', '.join(api.CONFLICTS)}", param_hint="--on-conflict")
    if file_format and file_format not in FORMATS:
        raise typer.BadParameter(f"the format must be one of {', '.join(FORMATS)}", param_hint="--format")
    if year_end and not re.fullmatch(r"\d\d-\d\d", year_end):
        raise typer.BadParameter("write a month and a day, such as 12-31", param_hint="--year-end")
    paths, skipped_paths = find_files(file)
    if skipped_paths:
        output.note(f"skipped because of their file extension: {_abbreviate([path.name for path in skipped_paths])}")
    named_dataset = dataset if is_dataset_given else ""
    has_table_options = bool(constants or maps or ignored or header or sheets or skipped_rows)
    if documents := _find_exports(paths, named_dataset, source_kind, file_format, has_table_options):
        _load_documents(documents, named_dataset, on_conflict, dry_run=dry_run, as_json=as_json)
        return
    names = [name.strip() for name in header.split(",")] if header else []
    pairs = _parse_pairs(constants, "--set"), _parse_pairs(maps, "--map")
    options = ColumnOptions(
        *pairs,
        ignored or (),
        source_kind,
        header=names,
        sheets=sheets or (),
        skipped_rows=skipped_rows,
        year_end=year_end,
        text_format=file_format,
    )
    times = {"time_format": time_format, "repeated_hour": repeated_hour}
    given_zone = require_zone(zone) if is_zone_given else None
    notation = parse_notation(decimal, date_order, given_zone, is_rounded, first_year=first_year or 0, **times)
    codec = codec_named(encoding)
    with open_current_stores() as stores:
        dataset = dataset if is_dataset_given else _default_dataset(stores.policies, dataset)
        selected = select_datasets(stores.policies, dataset)
        target = api.describe_target(stores, dataset)
        with _completing_hints(context, paths), output.progress("reading") as advance:
            by_file = api.validate_files(paths, target, options, notation, encoding=codec, progress=advance)
        by_file = [api.name_timeframes(stores, tables) for tables in by_file]
        all_tables = [table for tables in by_file for table in tables]
        _print_remarks(all_tables)
        if (units := api.count_units(stores, all_tables)) > UNITS_USUAL and _has_daily_bars(stores.policies, dataset):
            output.note(f"the rows span {units:,} partitions of {dataset}; daily bars load faster into index_bars")
        if dry_run:
            counts, notes = api.dry_run_load(stores, all_tables, on_conflict)
            new_rows = api.rows_by_hour(all_tables) if counts.inserted else {}
            past_retention = find_past_retention(stores, selected, parse_time_option(None), new_rows)
            _show_dry_run(dataset, all_tables, counts, notes, past_retention, as_json)
            return
        total, files = _load_files(stores, dataset, paths, by_file, on_conflict)
        past_retention = find_past_retention(stores, selected, parse_time_option(None))
    fields = output.plain(total)
    output.emit(
        fields | {"files": files, "past_retention": past_retention}, as_json, output.record_table("loaded", fields)
    )
    output.notes(past_retention)


def _find_exports(
    paths: Sequence[Path], dataset: str, source_kind: str, file_format: str, has_table_options: bool
) -> dict[Path, str]:
    """Detect whether the files are JSON exports from the application TradingAgents-CN.

    Return the MongoDB collection that each file was exported from, or an empty dict if the files are ordinary tables.
    """
    from tiering.ingest.files.api import is_vendor_news
    from tiering.tradingagents.adoption import collections_in

    if file_format in ("csv", "json"):
        return {}
    is_guess = not file_format and not source_kind
    if is_guess and dataset == "news" and all(map(is_vendor_news, paths)):
        return {}
    # The target dataset alone is weak evidence of an export, so an option for tables outweighs it.
    exports = collections_in(paths, "" if has_table_options and not file_format else dataset, source_kind)
    if file_format and not exports:
        cause = (
            "the file is not JSON, or Tiering cannot tell which collection it was exported from. Name the collection "
            "with --source-kind"
        )
        raise typer.BadParameter(cause, param_hint="--format")
    if exports and has_table_options:
        cause = (
            "these options are not supported for exports of TradingAgents-CN. If the file is a plain table, add "
            "--format json"
        )
        raise typer.BadParameter(cause, param_hint="--set, --map, --ignore, --header, --sheet, --skip-rows")
    return exports


@contextmanager
def _completing_hints(context: typer.Context, paths: Sequence[Path]) -> Iterator[None]:
    """Catch a SchemaMismatch whose hint suggests more options, and re-raise it with the full command line."""
    from tiering.ingest.files.plan import SAME_COMMAND

    try:
        yield
    except errors.SchemaMismatch as exc:
        if len(paths) > 1:  # one file's symbol or unit is not that of the others
            raise
        hint = exc.hint.replace(SAME_COMMAND, shlex.join(["tiering", "load", str(paths[0]), *_given_options(context)]))
        raise errors.SchemaMismatch(exc.operation, exc.subject, exc.cause, hint) from None


def _given_options(context: typer.Context) -> list[str]:
    words = []
    for parameter in context.command.params:
        option = parameter.opts[0]
        if not parameter.name or not option.startswith("--") or not is_option_given(context, parameter.name):
            continue
        given = context.params[parameter.name]
        for value in given if isinstance(given, list | tuple) else [given]:
            words += [option] if value is True else [option, str(value)]
    return words


def _load_files(
    stores: Stores, dataset: str, paths: Sequence[Path], by_file: Sequence[Sequence[ValidatedTable]], on_conflict: str
) -> tuple[Loaded, list[dict[str, Any]]]:
    """Load validated files into a dataset, one at a time. Return the row counts in total and for each file."""
    from tiering.ingest.files import api

    total = api.Loaded(dataset)
    files: list[dict[str, Any]] = []
    with output.progress("loading", sum(table.summary.rows for tables in by_file for table in tables)) as advance:
        for path, tables in zip(paths, by_file, strict=True):
            try:
                loaded = api.load(stores, tables, on_conflict, partial(advance, text=path.name), partial(advance, 0))
            except errors.TieringError:
                if files:
                    message = f"{len(files)} of {len(paths)} files were loaded before this one"
                    output.note(f"{message}. You can load them all again; existing rows are skipped.")
                raise
            total += loaded
            files.append({"file": str(path)} | output.plain(loaded) | {"held": _violations(tables)})
    return total, files


def _default_dataset(policies: Policies, shipped: str) -> str:
    """Choose the table that `tiering load` writes to if --dataset is omitted.

    This is the dataset named `shipped` if the policy has it, or else the policy's only table. Otherwise raise
    BadParameter.
    """
    tables = [dataset.name for dataset in select_datasets(policies) if dataset.form is Form.TABLE]
    if policies.dataset(shipped):
        return shipped
    if len(tables) != 1:
        raise typer.BadParameter(f"name one of the tables: {', '.join(tables) or 'none'}", param_hint="--dataset")
    return tables[0]


def _has_daily_bars(policies: Policies, dataset: str) -> bool:
    return dataset == "market_bars" and policies.dataset("index_bars") is not None


def _load_documents(files: dict[Path, str], dataset: str, on_conflict: str, *, dry_run: bool, as_json: bool) -> None:
    """Load JSON files that were exported from the application TradingAgents-CN, and print the result."""
    from tiering.tradingagents.adoption import (
        install_exported_datasets,
        load_export,
        read_documents,
        require_usable_documents,
        survey_platform,
    )

    with (
        open_current_stores() as stores,
        output.progress("loading") as advance,
        read_documents(stores, files, dataset, advance) as exported,
    ):
        if exported.left_out and not dataset:
            names = [f"{name} ({count:,})" for name, count in exported.left_out.items()]
            output.note(f"collections skipped: {_abbreviate(names)}; `tiering adopt survey` shows why")
        if dry_run:
            _, counts = survey_platform(exported, advance)
            require_usable_documents(exported, counts)
            rows = [(info.collection, info.documents, info.dataset, info.usable) for info in counts]
            table = output.Table("collections", ["collection", "documents", "dataset", "usable"], rows)
            output.emit({"dry_run": True, "collections": counts}, as_json, table, invalid_documents_table(counts))
            return
        install_exported_datasets(stores, exported)
        results, counts = load_export(stores, exported, on_conflict, advance)
        require_usable_documents(exported, counts)
        past_retention = past_retention_after_copy(stores, results)
    document = {"datasets": results, "collections": counts, "past_retention": past_retention}
    output.emit(document, as_json, datasets_table(results), invalid_documents_table(counts))
    output.notes(past_retention)


def _parse_pairs(texts: Words, option: str) -> dict[str, str]:
    pairs = [text.partition("=") if option == "--set" else text.rpartition("=") for text in texts or []]
    if malformed := [text for text, (name, equals, _) in zip(texts or [], pairs, strict=True) if not (name and equals)]:
        form = "COLUMN=VALUE" if option == "--set" else "FILE_COLUMN=COLUMN"
        raise typer.BadParameter(f"{malformed[0]!r} is not {form}", param_hint=option)
    return {name: value for name, _, value in pairs}


def _abbreviate(names: Sequence[str]) -> str:
    suffix = f" and {len(names) - FILES_SHOWN} more" if len(names) > FILES_SHOWN else ""
    return ", ".join(names[:FILES_SHOWN]) + suffix


def _print_remarks(tables: Sequence[ValidatedTable]) -> None:
    """Print notes on how the input files were interpreted, such as skipped columns. Identical notes are merged."""
    files_of: dict[str, list[str]] = {}
    for table in tables:
        for remark in _remarks(table):
            files_of.setdefault(remark, []).append(table.reader.sheet.name)
    for remark, names in list(files_of.items())[:FILES_SHOWN]:
        output.note(f"{_abbreviate(names)}: {remark}")
    if len(files_of) > FILES_SHOWN:
        output.note(f"and {plural(len(files_of) - FILES_SHOWN, 'more remark')}; --dry-run --json shows all.")


def _remarks(table: ValidatedTable) -> list[str]:
    reader = table.reader
    remarks = list(reader.sheet.remarks)
    if reader.layout.is_inferred:
        remarks.append(f"no header; the columns were read as {','.join(name or '-' for name in reader.layout.header)}")
    if left_out := reader.matched.left_out:
        unfilled = ", ".join(reader.matched.unfilled)
        advice = f"; no column was found for {unfilled} (use --map NAME=COLUMN if it is one of these)"
        remarks.append(f"columns skipped: {_abbreviate(left_out)}{advice if unfilled else ''}")
    if reader.sheet.notes:
        remarks.append(f"sheets without a table skipped: {_abbreviate(reader.sheet.notes)}")
    remarks += [f"{column}: {read_as}" for column, read_as in reader.inferred.items()]
    return [*remarks, *table.summary.remarks, *map(_violation_warning, _violations([table]))]


def _violations(tables: Sequence[ValidatedTable]) -> list[dict[str, Any]]:
    """List the data quality rules that the rows of the input files violate, with row counts and line numbers."""
    return [
        {"file": table.reader.sheet.name, "rule": rule, "rows": count, "lines": lines}
        for table in tables
        for rule, (count, lines) in table.summary.violations.items()
    ]


def _violation_warning(rule: dict[str, Any]) -> str:
    lines = ", ".join(map(str, rule["lines"])) + (" …" if rule["rows"] > len(rule["lines"]) else "")
    return (
        f"{plural(rule['rows'], 'row breaks', 'rows break')} the rule «{rule['rule']}» (lines {lines}), so the "
        "data quality check will quarantine the affected time ranges. Correct the rows, or release those ranges "
        "later with a reason."
    )


def _show_dry_run(
    dataset: str,
    tables: Sequence[ValidatedTable],
    counts: Loaded,
    notes: Sequence[str],
    past_retention: Sequence[PastRetention],
    as_json: bool,
) -> None:
    """Print the result of `tiering load --dry-run`: the column mapping, the first rows, and the expected row counts."""
    documents: list[dict[str, Any]] = []
    shown_tables: list[output.Table] = []
    for table in tables:
        reader = table.reader
        summary = table.summary
        columns = reader.describe_columns()
        documents.append(
            {
                "file": reader.sheet.name,
                "format": reader.sheet.format_name,
                "rows": summary.rows,
                "columns": [{"column": name, "from": origin, "read_as": read_as} for name, origin, read_as in columns],
                "left_out": reader.matched.left_out,
                "remarks": _remarks(table),
                "first_rows": summary.preview,
                "held": _violations([table]),
            }
        )
        if len(documents) > FILES_SHOWN:
            continue
        title = f"{reader.sheet.name}: {reader.sheet.format_name}, {plural(summary.rows, 'row')}"
        shown_tables.append(output.Table(title, ["column", "source", "read as"], columns))
        if summary.preview:
            headers = [name.replace("line_number", "line") for name in summary.preview[0]]
            cells = [list(map(_cell_text, row.values())) for row in summary.preview]
            shown_tables.append(output.Table("", headers, cells))
    document = {"dataset": dataset, "dry_run": True, "files": documents, "would_load": counts, "notes": notes}
    output.emit(
        document | {"past_retention": past_retention},
        as_json,
        *shown_tables,
        output.record_table("would load", output.plain(counts)),
    )
    output.notes([*notes[:FILES_SHOWN], *past_retention])
    if len(documents) > FILES_SHOWN:
        output.note(f"{FILES_SHOWN} of {len(documents)} tables shown; --json shows all.")


def _cell_text(cell: Any) -> str:
    return "" if cell is None else str(cell)

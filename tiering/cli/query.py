"""The command `tiering query`, which runs one SQL statement across all storage tiers."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering.cli import output
from tiering.cli.common import Json, parse_time_option
from tiering.context import open_current_stores
from tiering.model.choices import QueryEngine
from tiering.model.text import plural

if TYPE_CHECKING:
    import pyarrow as pa

    from tiering.query import Answer, ExportFormat, ResultSpool
    from tiering.stores.opening import Stores

STDOUT = Path("-")
OUT_HELP = (
    "Write all rows to this file. The file's suffix selects the format: .csv, .tsv, .json or .jsonl (optionally "
    "followed by .gz), .parquet or .xlsx. Pass `-` to write CSV to stdout."
)
ENGINE_HELP = (
    "Choose the SQL engine. `auto` gives PostgreSQL's result, and uses the faster DuckDB where that is known to be the "
    "same."
)
MEMORY_HELP = (
    "Use at most this much memory before spilling to disk. `auto` means a quarter of the machine's or container's "
    "memory."
)
TEMP_HELP = "If PostgreSQL runs the statement, create at most this many MB of temporary tables in your database."


def query(
    statement: Annotated[
        str,
        typer.Argument(metavar="SQL", help="The SELECT statement to run. Pass `-` to read the statement from stdin."),
    ],
    limit: Annotated[
        int, typer.Option(min=0, help="Print at most this many rows. The limit does not apply to --json or --out.")
    ] = 50,
    memory: Annotated[str, typer.Option(metavar="<size>", help=MEMORY_HELP)] = "auto",
    out_file: Annotated[Path | None, typer.Option("--out", dir_okay=False, help=OUT_HELP)] = None,
    raw: Annotated[
        bool,
        typer.Option(
            "--raw",
            help="Write CSV and TSV values unchanged. By default, text that looks like a spreadsheet formula gets a "
            "leading apostrophe.",
        ),
    ] = False,
    bom: Annotated[bool, typer.Option("--bom", help="Start CSV and TSV with a byte order mark, for Excel.")] = False,
    engine: Annotated[QueryEngine, typer.Option(help=ENGINE_HELP)] = QueryEngine.AUTO,
    temp_mb_max: Annotated[int, typer.Option("--max-temp-mb", min=1, help=TEMP_HELP)] = 1024,
    as_json: Json = False,
) -> None:
    """Run a SQL query over all rows, including moved rows.

    Each table or collection in the policy file appears as an SQL table that contains every row exactly once, whether
    moved or not. A query can also read the other tables of your PostgreSQL database. A query cannot change any rows,
    and cannot access files, other hosts or settings.

    The statement is evaluated in your database's time zone. The times in the result are printed in UTC.

    By default, the result is PostgreSQL's. To see which engine runs a statement and why, put EXPLAIN before it.
    With `--engine duckdb`, the statement is DuckDB's SQL, and has DuckDB's meaning.
    With `--engine postgres`, your database runs the statement in a read-only transaction, and may call any function.
    A statement on MongoDB collections is DuckDB's SQL. To join a collection with a table, pass `--engine duckdb`.

    In CSV and TSV files, Tiering puts an apostrophe before any text that a spreadsheet would run as a formula. Pass
    --raw if a program or `tiering load` will read the exported CSV or TSV file. See docs/handbook/queries.md.

    Examples:
        tiering query "SELECT shop_id, sum(total) FROM orders GROUP BY 1"
        tiering query "SELECT * FROM orders" --out orders.parquet
        tiering query "SELECT age(min(placed_at)) FROM orders"
    """
    from tiering.query import open_spool

    form = _choose_export_format(out_file, raw, bom, as_json)
    text = sys.stdin.read() if statement == "-" else statement
    with open_current_stores() as stores, open_spool(stores.scratch_dir) as spool:
        answer, warnings = _run_query(stores, text, engine, memory, temp_mb_max, spool if form else None)
        result = answer.rows
        extra: dict[str, Any] = {"engine": answer.engine, "engine_reason": answer.reason}
        if warnings:
            extra["warnings"] = warnings
        if out_file and form:
            _export_result(result, out_file, form, as_json, extra)
        else:
            _print_result(result, limit, as_json, extra)
    for warning in warnings:
        output.note(f"Warning: {warning}")


def _run_query(
    stores: Stores, text: str, engine: QueryEngine, memory: str, temp_mb_max: int, spool: ResultSpool | None
) -> tuple[Answer, list[str]]:
    """Run a SQL query with the chosen engine, and return its result and its warnings.

    If `spool` is given, DuckDB writes the rows to that temporary file. PostgreSQL always returns them in memory.
    """
    from tiering.query import QueryOptions, run_query
    from tiering.stores.postgres.time_settings import fetch_database_times

    warnings: list[str] = []
    with output.progress("reading") as advance:

        def progress(place: str, count: int) -> None:
            advance(count, place)

        times = fetch_database_times(stores.hot)
        options = QueryOptions(parse_time_option(None), warnings.append, progress, memory, temp_mb_max, times)
        answer = run_query(stores, text, engine, options, spool)
    return answer, list(dict.fromkeys(warnings))  # a fetch that is retried repeats its warnings


def _choose_export_format(path: Path | None, raw: bool, bom: bool, as_json: bool) -> ExportFormat | None:
    """Return the export format for the options --out, --raw and --bom, or None without --out.

    Raises BadParameter if the options conflict, so that this is noticed before the query runs.
    """
    from tiering.query import ExportFormat, format_of

    if path == STDOUT and as_json:
        raise typer.BadParameter("cannot be combined with `--out -`, which also writes to stdout", param_hint="--json")
    if path is None:
        form = None
    elif path == STDOUT:
        form = ExportFormat()
    else:
        form = format_of(path)
    if bom and not (form and form.is_delimited):
        raise typer.BadParameter("this option needs --out with a CSV or TSV file", param_hint="--bom")
    return replace(form, is_raw=raw, has_bom=bom) if form else None


def _export_result(
    result: pa.Table | ResultSpool, path: Path, form: ExportFormat, as_json: bool, extra: dict[str, Any]
) -> None:
    from tiering.query import write_file, write_stream

    if path == STDOUT:
        guarded_cells = write_stream(result, sys.stdout.buffer, form, "stdout")
        sys.stdout.flush()
    else:
        guarded_cells = write_file(result, path, form)
        summary = {"file": str(path), "row_count": result.num_rows}
        document = summary | {"format": form.name, "guarded_cells": guarded_cells} | extra
        output.emit(document, as_json, output.record_table("written", summary))
    if guarded_cells:
        cell_count = plural(guarded_cells, "cell")
        output.note(
            f"Guarded {cell_count} with a leading apostrophe, because a spreadsheet would run such text "
            "as a formula. Use --raw for a file that a program or `tiering load` will read."
        )


def _print_result(result: pa.Table, limit: int, as_json: bool, extra: dict[str, Any]) -> None:
    from tiering.query import exact_text, python_values, readable_values

    names = result.column_names
    if as_json:
        rows = list(zip(*map(python_values, result.columns), strict=True))
        output.emit({"columns": names, "rows": rows, "row_count": result.num_rows} | extra, as_json)
        return
    head = result.slice(0, limit)
    # A table rounds floats and times, which suits reports but not the user's data.
    cells = []
    for row in zip(*map(readable_values, head.columns), strict=True):
        cells.append([value if value is None or isinstance(value, int) else exact_text(value) for value in row])
    output.emit(None, False, output.Table("", names, cells, keep_empty=True))
    if head.num_rows < result.num_rows:
        total = plural(result.num_rows, "row")
        output.note(f"Showing {head.num_rows:,} of {total}. Use --limit, --json or --out for more.")

"""`tiering query`: run one SQL statement across all tiers."""

from __future__ import annotations

import sys
from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer

from tiering.cli import output as out
from tiering.cli.common import Json, instant
from tiering.context import opened
from tiering.model.text import plural


def query(
    statement: Annotated[str, typer.Argument(metavar="SQL", help="One SELECT in DuckDB's SQL, or `-` to read stdin.")],
    limit: Annotated[int, typer.Option(min=0, help="Rows to print; --json and --out return all.")] = 50,
    memory: Annotated[str, typer.Option(metavar="<size>", help="Memory limit before spilling to disk.")] = "512MB",
    out_file: Annotated[
        Path | None,
        typer.Option(
            "--out", dir_okay=False, help="Write all rows to this file: Parquet if named *.parquet, else CSV."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Query all tiers with one SQL statement.

    Each dataset is a table of the same name that contains every hot, warm and cold row exactly once. A query can only
    read datasets: it has no access to files, other hosts or settings, and cannot change anything.

    Times are in UTC. Values that do not fit a typed column (NaN in a numeric, infinity, year 294276) are NULL; select
    the `_exact` column to get them as text.

    CSV output does not escape text that a spreadsheet would run as a formula, so import such columns as text. See
    docs/guides/queries.md.

    Examples:
        tiering query "SELECT symbol, max(ts) FROM market_bars GROUP BY 1"
        tiering query "SELECT * FROM market_bars" --out bars.parquet
    """
    from tiering.query import api

    text = sys.stdin.read() if statement == "-" else statement
    with opened() as stores, out.progress("reading") as advance:
        result = api.query(
            stores,
            text,
            now=instant(None),
            memory_limit=memory,
            progress=lambda place, count: advance(count, place),
            may_use_replica=True,
        )
    names = result.column_names
    if out_file:
        from tiering.query.export import write

        write(result, out_file)
        written = {"file": str(out_file), "row_count": result.num_rows}
        out.emit(written, as_json, out.record("written", written))
        return
    if as_json:
        rows = [[column[i].as_py() for column in result.columns] for i in range(result.num_rows)]
        out.emit({"columns": names, "rows": rows, "row_count": result.num_rows}, as_json)
        return
    first = result.slice(0, limit)
    cells = zip(*(map(_unrounded, column.to_pylist()) for column in first.columns), strict=True)
    out.emit(None, False, out.Table("", names, cells, keep_empty=True))
    if first.num_rows < result.num_rows:
        total = plural(result.num_rows, "row")
        out.note(f"Showing {first.num_rows:,} of {total}. Use --limit, --json or --out for more.")


def _unrounded(value: object) -> object:
    """Keep every digit of a float or timestamp. Tables round those, which suits reports but not the user's data."""
    return str(out.plain(value)).replace("T", " ") if isinstance(value, float | datetime) else value

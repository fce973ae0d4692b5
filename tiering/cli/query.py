"""`tiering query`: run one SQL statement across all tiers."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from tiering.cli import output as out
from tiering.cli.common import Json, instant
from tiering.context import opened


def query(
    statement: Annotated[str, typer.Argument(metavar="SQL", help="One SELECT in DuckDB's SQL; `-` reads stdin.")],
    limit: Annotated[int, typer.Option(min=0, help="Rows shown as a table; --json gives all.")] = 50,
    memory: Annotated[str, typer.Option(help="What the engine may use before it spills to disk.")] = "512MB",
    out_file: Annotated[
        Path | None,
        typer.Option("--out", dir_okay=False, help="Write all rows to this file: Parquet if it is named so, else CSV."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Ask hot, warm and cold together: every dataset is a table of its name, each row in it once.

    Asked are the datasets and nothing else: no file, no other host, no setting, and nothing can be changed.
    Times are UTC. Values that no typed column holds (NaN in a numeric, infinity, year 294276) are NULL; the column
    `_exact`, there when named, has their text.

    A CSV has every text as it is, also one that a spreadsheet takes for a formula: import such columns as text.

    Example: `tiering query "SELECT symbol, count(*), max(ts) FROM market_bars WHERE ts >= '2020-01-01' GROUP BY 1"`
    """
    from tiering.query import api as ops

    text = sys.stdin.read() if statement == "-" else statement
    with opened() as stores, out.progress("reading") as advance:
        answer = ops.query(
            stores,
            text,
            now=instant(None),
            memory_limit=memory,
            progress=lambda place, count: advance(count, place),
            may_use_replica=True,
        )
    names = answer.column_names
    if out_file:
        from tiering.query.export import write

        write(answer, out_file)
        written = {"file": str(out_file), "row_count": answer.num_rows}
        out.emit(written, as_json, out.table_of("written", list(written), [list(written.values())]))
        return
    if as_json:
        rows = [[column[i].as_py() for column in answer.columns] for i in range(answer.num_rows)]
        out.emit({"columns": names, "rows": rows, "row_count": answer.num_rows}, as_json)
        return
    few = answer.slice(0, limit)
    out.emit(None, False, out.table_of("", names, zip(*(c.to_pylist() for c in few.columns), strict=True)))
    if few.num_rows < answer.num_rows:
        out.note(f"{few.num_rows} of {answer.num_rows} rows shown; --limit shows more, --json all.")

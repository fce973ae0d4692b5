"""The part of the `tiering` command about tables: create them, fill them, ask them, check them."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from tiering.cli import output as out
from tiering.cli.common import At, Class, Json, instant
from tiering.context import opened, select_datasets


def install(data_class: Class = None, as_json: Json = False, at: At = None) -> None:
    """Create schemas, ledger, application tables, and what every moving dataset needs around its own. Idempotent.

    Examples: `tiering install` · `tiering install --class market_data` where there is no MongoDB
    """
    import tiering.sql
    from tiering.lifecycle import install as ops
    from tiering.stores.postgres.connection import execute

    now = instant(at)
    with opened() as stores:
        ops.install_schemas(stores, tiering.sql.read("rooms"), tiering.sql.read("ledger"))
        with stores.hot.transaction("install", "application tables") as connection:
            execute(connection, tiering.sql.read_tables())
        rows = []
        for dataset in select_datasets(stores.policies, data_class=data_class):
            columns = ops.install_dataset(stores, dataset)
            adopted = ops.prepare_units(stores, dataset, now)
            rows.append({"dataset": dataset.name, "columns": len(columns), "units_adopted": len(adopted)})
    out.emit({"installed": rows}, as_json, out.table_of("installed", list(rows[0]), [r.values() for r in rows]))  # type: ignore[misc]


def seed(
    symbols: Annotated[int, typer.Option(min=1, help="Symbols per day; users are as many.")] = 20,
    days: Annotated[int, typer.Option(min=1, help="Days, or units, per age range (hot, warm, cold, expired).")] = 5,
    rows: Annotated[int | None, typer.Option(min=1, help="At least so many minute bars; instead of --days.")] = None,
    number: Annotated[int, typer.Option("--seed", help="The same seed makes the same rows.")] = 1,
    data_class: Class = None,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Make deterministic history in the age ranges of all tiers. Units that have rows are left alone.

    Examples: `tiering seed` · `tiering seed --symbols 500 --rows 2000000 --seed 42`
    """
    from tiering.ingest.seed import api as ops

    now = instant(at)
    with opened() as stores, out.progress("seeding") as advance:
        scale = ops.Scale(symbols, days, rows, number)
        if data_class:
            select_datasets(stores.policies, data_class=data_class)
        seeded = ops.seed(stores, now, scale, lambda dataset, count: advance(count, dataset), data_class)
    heads = ["dataset", "units", "units left alone", "rows"]
    table = out.table_of("seeded", heads, [(s.dataset, s.units, s.units_left_alone, s.rows) for s in seeded])
    out.emit({"at": now, "seeded": seeded}, as_json, table)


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


def fsck(
    deep: Annotated[
        bool, typer.Option("--deep", help="Also count all warm rows, and read every byte and row of the lake.")
    ] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Check ledger, PostgreSQL, Iceberg and bucket against each other; exit code 3 when they differ.

    Examples: `tiering fsck` · `tiering fsck --deep --json`
    """
    from tiering.lifecycle import fsck as ops

    now = instant(at)
    with opened() as stores, out.progress("checking") as advance:
        checked = ops.fsck(stores, now, deep=deep, progress=lambda subject, done, total: advance(1, subject, total))
    rows = [
        {"code": f.code, "subject": f.subject, "finding": f.text, "remedy": f.remedy, "note": f.is_note}
        for f in checked.findings
    ]
    table = out.table_of(
        f"{checked.units} units, {checked.objects} objects, {checked.rows} rows counted or read again",
        ["code", "subject", "finding", "remedy"],
        [list(row.values())[:4] for row in rows] or [("none", "", "the stores agree", "")],
    )
    document = {"clean": checked.is_clean, "units": checked.units, "objects": checked.objects, "rows": checked.rows}
    out.emit(document | {"findings": rows}, as_json, table)
    if not checked.is_clean:
        raise typer.Exit(out.DIFFERENCES)

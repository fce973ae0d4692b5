"""The part of the `tiering` command for those who read the lake with engines of their own: lake."""

from __future__ import annotations

from typing import Annotated

import typer

from tiering.cli import output as out
from tiering.cli.common import Json
from tiering.context import opened

app = typer.Typer(help="The lake's Iceberg tables, for engines of your own.", no_args_is_help=True)


@app.command("tables")
def list_tables(as_json: Json = False) -> None:
    """List the tables, and where the metadata of each is now: what DuckDB, Polars and Snowflake are given.

    Example: `tiering lake tables`
    """
    with opened() as stores:
        locations = {name: stores.lake.metadata_location(name) for name in stores.lake.datasets()}
    rows = [{"table": name, "metadata": location} for name, location in locations.items()]
    out.emit({"tables": rows}, as_json, out.table_of("", ["table", "metadata"], locations.items()))


@app.command("register")
def register(
    catalog: Annotated[str, typer.Argument(help="As pyiceberg's own settings name it.")],
    namespace: Annotated[str, typer.Option(help="Where the tables are in it.")] = "lake",
    as_json: Json = False,
) -> None:
    """Register the tables in another catalog, or refresh them there. Run it after the day's flows.

    Example: `PYICEBERG_CATALOG__ATHENA__TYPE=glue tiering lake register athena`
    """
    from tiering.stores.lake.registered import register_tables

    with opened() as stores:
        locations = {name: stores.lake.metadata_location(name) for name in stores.lake.datasets()}
        done = register_tables(catalog, namespace, locations)
    rows = [{"table": name, "result": result} for name, result in done.items()]
    out.emit({"catalog": catalog, "tables": rows}, as_json, out.table_of("", ["table", "result"], done.items()))

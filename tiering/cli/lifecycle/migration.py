"""The commands before and after a migration that drops an enum."""

from __future__ import annotations

import typer

from tiering.cli import output
from tiering.cli.common import Json
from tiering.context import open_current_stores

app = typer.Typer(help="Let a migration replace or drop an enum.", no_args_is_help=True)


@app.command()
def begin(as_json: Json = False) -> None:
    """Free the application's enums, before its migration.

    Changes the enum columns of warm units and of the trash to text, which rewrites them. Until `tiering migration
    end`, no table moves, and the live views with such a column raise an error. See docs/guides/existing-tables.md.

    Examples:
        tiering migration begin
    """
    from tiering.lifecycle import begin_migration
    from tiering.stores.postgres.enum_columns import END_HINT

    with open_current_stores() as stores, output.progress("rewriting tables"):
        names = begin_migration(stores)
    output.emit_text({"datasets": names}, as_json, f"The enums are free. {END_HINT}")


@app.command()
def end(as_json: Json = False) -> None:
    """Take up the application's enums, after its migration.

    Run it also if the migration has failed.

    Examples:
        tiering migration end
    """
    from tiering.lifecycle import end_migration

    with open_current_stores() as stores, output.progress("rewriting tables"):
        names = end_migration(stores)
    output.emit_text({"datasets": names}, as_json, "The migration has ended. Check the tables with `tiering doctor`.")

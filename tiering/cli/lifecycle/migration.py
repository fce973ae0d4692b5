"""The commands `tiering enum-migration begin` and `end`, which let a schema migration drop or replace an enum type."""

from __future__ import annotations

import typer

from tiering.cli import output
from tiering.cli.common import Json
from tiering.context import open_current_stores

HELP = """Let your migration replace or drop a PostgreSQL enum type.

PostgreSQL refuses to drop a type that moved rows use, even with CASCADE. Do not drop the index that its hint names,
because CASCADE would then destroy the moved values. For an enum, run your migration between `begin` and `end`. For
another type, change or drop the column, and run `tiering convert DATASET` before you drop the type.
"""

app = typer.Typer(help=HELP, no_args_is_help=True)


@app.command()
def begin(as_json: Json = False) -> None:
    """Prepare for a migration that replaces or drops an enum type.

    The command rewrites Tiering's own tables so that they use text instead of your enum types. No table's rows are
    moved until you run `tiering enum-migration end`. During the migration, Tiering's views raise an error if they
    include an enum column. See docs/reference/tables.md.

    Examples:
        tiering enum-migration begin
    """
    from tiering.lifecycle import begin_migration
    from tiering.stores.postgres.enum_columns import END_HINT

    with open_current_stores() as stores, output.progress("rewriting tables"):
        names = begin_migration(stores)
    output.emit_text({"datasets": names}, as_json, f"Your migration can now replace or drop enum types. {END_HINT}")


@app.command()
def end(as_json: Json = False) -> None:
    """Resume normal operation after your enum migration.

    Run this command even if your migration has failed.

    Examples:
        tiering enum-migration end
    """
    from tiering.lifecycle import end_migration

    with open_current_stores() as stores, output.progress("rewriting tables"):
        names = end_migration(stores)
    output.emit_text({"datasets": names}, as_json, "The migration has ended. Check the tables with `tiering doctor`.")

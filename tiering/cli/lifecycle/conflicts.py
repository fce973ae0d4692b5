"""The command `conflicts`, for hot documents that hide a moved version which they must not replace."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, actor
from tiering.context import open_current_stores
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.lifecycle import ConflictDescription


def conflicts(
    dataset: Annotated[str, typer.Argument(help="The collection's dataset.")],
    ids: Annotated[
        list[str] | None, typer.Option("--id", metavar="<_id>", help="Only this document, as it is listed.")
    ] = None,
    combines: Annotated[bool, typer.Option("--combine", help="Apply the hot version to the moved one.")] = False,
    added: Annotated[
        list[str] | None, typer.Option("--add", metavar="<field>", help="Add both values, as $inc or $push would.")
    ] = None,
    kept: Annotated[
        list[str] | None, typer.Option("--keep", metavar="<field>", help="Ignore the hot value, as $setOnInsert would.")
    ] = None,
    replaces: Annotated[bool, typer.Option("--replace", help="Let the hot version win as it is.")] = False,
    limit: Annotated[int, typer.Option(min=0, max=10**9, help="The most documents to list.")] = 50,
    as_json: Json = False,
) -> None:
    """List or resolve upserts that missed a moved document.

    A hot document that lacks fields of its moved version does not replace it until you decide. --json shows both
    versions. The list exits with 3 if it is not empty. See docs/runbooks/late-rows.md.

    Examples:
        tiering conflicts news
        tiering conflicts news --combine --add views --keep publish_time
        tiering conflicts news --replace
    """
    from tiering.lifecycle import Combination, check_collection, describe_conflicts, resolve_conflicts
    from tiering.lifecycle.planning import require_dataset

    if combines and replaces:
        raise typer.BadParameter("give only one of them", param_hint="--combine and --replace")
    combination = Combination(added or (), kept or ())
    if ((added or kept) and not combines) or set(combination.added) & set(combination.kept):
        raise typer.BadParameter("they need --combine, and different fields", param_hint="--add and --keep")
    with open_current_stores() as stores:
        target = require_dataset(stores, dataset)
        if combines or replaces:
            resolved = resolve_conflicts(stores, target, ids or (), combination if combines else None, actor())
            count = check_collection(stores, target, actor())
            text = f"Resolved {plural(resolved, 'conflict')}; {count:,} left."
            output.emit_text({"resolved": resolved, "conflicts": count}, as_json, text)
            is_open = resolved < len(set(ids)) if ids else count > 0
        else:
            entries, count = describe_conflicts(stores, target, ids or (), limit)
            _emit_conflicts(entries, count, as_json)
            is_open = count > 0
    if is_open:
        raise typer.Exit(output.DIFFERENCES)


def _emit_conflicts(entries: list[ConflictDescription], count: int, as_json: bool) -> None:
    rows = [[entry.id, entry.unit, ", ".join(entry.missing)] for entry in entries]
    title = f"conflicts: {len(rows):,} of {count:,}" if count else "conflicts"
    table = output.Table(title, ["_id", "moved version in", "the hot version lacks"], rows)
    output.emit({"conflicts": count, "documents": entries}, as_json, table)

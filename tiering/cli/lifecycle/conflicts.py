"""The command `tiering conflicts`, which lists and resolves MongoDB documents that exist in two versions.

A conflict arises when an application upserts a document that Tiering has already moved out of its collection.
"""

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
    dataset: Annotated[str, typer.Argument(help="The MongoDB collection, as named in the policy file.")],
    ids: Annotated[
        list[str] | None,
        typer.Option(
            "--id",
            metavar="<_id>",
            help="Include only the document with this _id, written as the list of conflicts shows it.",
        ),
    ] = None,
    combines: Annotated[
        bool,
        typer.Option(
            "--combine", help="Resolve the conflicts by merging the fields of the new document into the moved document."
        ),
    ] = False,
    added: Annotated[
        list[str] | None,
        typer.Option(
            "--add",
            metavar="<field>",
            help="With --combine, add the new value of this field to the old value, as $inc or $push would.",
        ),
    ] = None,
    kept: Annotated[
        list[str] | None,
        typer.Option(
            "--keep",
            metavar="<field>",
            help="With --combine, keep the old value of this field and ignore the new value, as $setOnInsert would.",
        ),
    ] = None,
    replaces: Annotated[
        bool,
        typer.Option(
            "--replace",
            help="Resolve the conflicts by replacing the moved document with the new document. Fields that the new "
            "document lacks are lost.",
        ),
    ] = False,
    limit: Annotated[int, typer.Option(min=0, max=10**9, help="List at most this many documents.")] = 50,
    as_json: Json = False,
) -> None:
    """List or resolve conflicts between new and moved documents.

    If your application upserts a document that Tiering has already moved, MongoDB creates a second, incomplete version.
    Tiering keeps the moved version and the new version of a document until you resolve the conflict. To see both
    versions of each conflicting document, add --json. The exit code is 3 if any conflicts are listed. See
    docs/runbooks/late-rows.md.

    Examples:
        tiering conflicts orders
        tiering conflicts orders --combine --add refunds --keep placed_at
        tiering conflicts orders --replace
    """
    from tiering.lifecycle import Combination, check_collection, describe_conflicts, resolve_conflicts
    from tiering.lifecycle.planning import require_dataset

    if combines and replaces:
        raise typer.BadParameter("these options cannot be combined", param_hint="--combine and --replace")
    combination = Combination(added or (), kept or ())
    if ((added or kept) and not combines) or set(combination.added) & set(combination.kept):
        raise typer.BadParameter(
            "these options need --combine, and must not list the same field", param_hint="--add and --keep"
        )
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
            if count:
                output.note("Resolve them with --combine or --replace. See docs/runbooks/late-rows.md.")
            is_open = count > 0
    if is_open:
        raise typer.Exit(output.DIFFERENCES)


def _emit_conflicts(entries: list[ConflictDescription], count: int, as_json: bool) -> None:
    rows = [[entry.id, entry.unit, ", ".join(entry.missing)] for entry in entries]
    title = f"conflicts: {len(rows):,} of {count:,}" if count else "conflicts"
    table = output.Table(title, ["_id", "moved version in", "the hot version lacks"], rows)
    output.emit({"conflicts": count, "documents": entries}, as_json, table)

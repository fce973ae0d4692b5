"""The part of the `tiering` command that joins small lake files."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import Json, OneDataset, actor
from tiering.context import opened, select_datasets

if TYPE_CHECKING:
    from tiering.lifecycle.compact import Joined


def compact(
    dataset: OneDataset = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Say what would be joined; nothing is written.")] = False,
    as_json: Json = False,
) -> None:
    """Join small lake files for those who read them through Iceberg. Every unit keeps its own object.

    Examples: `tiering compact --dry-run` · `tiering compact --dataset social_posts`
    """
    from tiering.lifecycle import compact as ops

    joined: list[Joined] = []
    problems: list[errors.TieringError] = []
    with opened() as stores:
        for target in select_datasets(stores.policies, dataset):
            try:
                joined += ops.compact(stores, target, actor(), dry_run=dry_run)
            except errors.TieringError as exc:
                problems.append(exc)
    heads = ["dataset", "from", "to", "files", "rows", "before", "after"]
    rows = [
        (
            group.dataset,
            f"{group.begin:%Y-%m-%d}",
            f"{group.end:%Y-%m-%d}",
            group.files,
            group.row_count,
            *map(out.bytes_shown, (group.bytes_before, group.bytes_after)),
        )
        for group in joined
    ]
    document = {"dry_run": dry_run, "joined": joined, "failed": [str(problem) for problem in problems]}
    title = "would be joined" if dry_run else "joined"
    out.emit(document, as_json, out.table_of(title, heads, rows))
    for problem in problems:
        out.note(str(problem))
    if problems:
        raise typer.Exit(out.FAILED)

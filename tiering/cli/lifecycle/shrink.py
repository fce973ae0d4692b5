"""The command `tiering shrink`, which rewrites a table to free the disk space of rows that were moved out of it."""

from __future__ import annotations

from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, actor
from tiering.context import open_current_stores, select_datasets
from tiering.model.text import format_bytes


def shrink(
    dataset: Annotated[
        str,
        typer.Argument(
            help="The table or collection to shrink, as named in the policy file. Child tables are shrunk together "
            "with their parent."
        ),
    ],
    apply: Annotated[
        bool,
        typer.Option(
            "--apply",
            help="Really rewrite the table. Run the command without this option first, to see what will be locked.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Return the disk space of moved rows to the file system.

    For PostgreSQL, Tiering uses pg_repack if it is installed, and otherwise VACUUM FULL. For MongoDB, Tiering uses the
    `compact` command. Without --apply, the command only shows which method it would use, what it would lock, and how
    much free space it needs.

    Examples:
        tiering shrink orders
        tiering shrink orders --apply
    """
    from tiering.lifecycle.space import plan_shrink, read_usage, shrink_dataset

    with open_current_stores() as stores:
        plans = {target: plan_shrink(stores, target) for target in select_datasets(stores.policies, dataset)}
        steps = [step for plan in plans.values() for step in plan]
        for step in steps:
            output.note(f"{step.location}: {step.method} {step.lock}.")
            if step.needed_bytes:
                wal = format_bytes(step.size_bytes - step.reusable_bytes)
                output.note(f"It needs about {format_bytes(step.needed_bytes)} of free space, and writes {wal} of WAL.")
        new_sizes = [step.size_bytes - step.reusable_bytes for step in steps]
        if apply and steps:
            new_sizes = []
            for target, plan in plans.items():
                new_sizes += shrink_dataset(stores, target, plan, actor())
        usages = {target.name: read_usage(stores, target) for target in plans}
    results = list(zip(steps, new_sizes, strict=True))
    entries = [output.plain(step) | {"bytes_after": size} for step, size in results]
    rows = [(step.location, step.method, format_bytes(step.size_bytes), format_bytes(size)) for step, size in results]
    table = output.Table("shrunk" if apply else "would shrink", ["location", "method", "size", "new size"], rows)
    output.emit({"applied": apply, "steps": entries, "space": usages}, as_json, table)
    if not steps:
        output.note(f"{dataset} needs no rewrite, because the cleanup (`tiering sweep`) frees its disk space.")
    elif not apply:
        output.note(f"Nothing was changed. To go ahead: `tiering shrink {dataset} --apply`.")

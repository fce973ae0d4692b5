"""The command `tiering shrink`, which frees the disk space of rows that were moved out of a table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, actor, confirm_deletion, is_interactive
from tiering.cli.lifecycle.maintenance import sweep_tables
from tiering.context import open_current_stores, select_datasets, select_families
from tiering.model.text import abbreviate, format_bytes, plural

if TYPE_CHECKING:
    from tiering.lifecycle import SweepResult, UndoEnd
    from tiering.model import Dataset
    from tiering.model.space import ShrinkStep
    from tiering.stores.opening import Stores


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
    ends_undo: Annotated[
        bool,
        typer.Option(
            "--now",
            help="Delete the old copies that are kept for undo, and then rewrite the table. Asks for confirmation.",
        ),
    ] = False,
    skips_rewrite: Annotated[
        bool, typer.Option("--no-rewrite", help="With --now, only delete the old copies, and do not lock the table.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="With --now, do not ask for confirmation.")] = False,
    as_json: Json = False,
) -> None:
    """Return the disk space of moved rows to the file system.

    For PostgreSQL, Tiering uses pg_repack if it is installed, and otherwise VACUUM FULL. For MongoDB, Tiering uses the
    `compact` command. Without --apply or --now, the command only shows which method it would use, what it would lock,
    and how much free space it needs.

    The old copies of moved rows take up space until their undo window is over. With --now, the command deletes them
    first, after the same checks as `tiering sweep`. You can then no longer undo earlier changes of this table, its
    parent or its child tables. Without a terminal, --now needs --yes.

    Examples:
        tiering shrink orders --now
        tiering shrink orders
        tiering shrink orders --apply
    """
    from tiering.lifecycle.space import plan_shrink, read_usage, shrink_dataset

    if skips_rewrite and not ends_undo:
        raise typer.BadParameter("needs --now", param_hint="--no-rewrite")
    apply = apply or ends_undo
    ending: dict[str, object] = {}
    swept: list[SweepResult] = []
    with open_current_stores() as stores:
        targets = select_datasets(stores.policies, dataset)
        if ends_undo:  # an undo needs the old copies of the whole family
            targets = select_families(stores.policies, [dataset])
        plans = {target: [] if skips_rewrite else plan_shrink(stores, target) for target in targets}
        steps = [step for plan in plans.values() for step in plan]
        if ends_undo:
            undo_end, swept = _end_undo(stores, targets, steps, yes)
            ending = {"undo_ended": undo_end, "swept": swept}
        else:
            output.notes(_describe_steps(steps))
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
    tables = [*sweep_tables(swept, dry_run=False), table] if ends_undo else [table]
    output.emit({"applied": apply, "steps": entries, "space": usages} | ending, as_json, *tables)
    if ends_undo:
        return
    if not steps:
        output.note(f"{dataset} needs no rewrite, because the cleanup (`tiering sweep`) frees its disk space.")
    elif not apply:
        output.note(f"Nothing was changed. To go ahead: `tiering shrink {dataset} --apply`.")
    if trash_bytes := sum(usage.trash_bytes for usage in usages.values() if usage):
        output.note(
            f"Old copies for undo take {format_bytes(trash_bytes)}. To free that too: `tiering shrink {dataset} --now`."
        )


def _end_undo(
    stores: Stores, family: Sequence[Dataset], steps: Sequence[ShrinkStep], yes: bool
) -> tuple[UndoEnd, list[SweepResult]]:
    """Say what is given up and what will be locked, ask for confirmation, and delete the old copies."""
    from tiering.lifecycle import end_undo, plan_undo_end

    now = datetime.now(UTC)
    undo_end = plan_undo_end(stores, family, now)
    output.notes([*_describe_undo_end(undo_end, family), *_describe_steps(steps)])
    if not yes and (undo_end.trash_ids or steps):
        if not is_interactive():
            output.exit_on_problems(["Nothing was changed, because there is no terminal to ask on. Add --yes."])
        confirm_deletion("Go ahead?", "changed")
    return undo_end, end_undo(stores, family, undo_end.trash_ids, now, actor()) if undo_end.trash_ids else []


def _describe_undo_end(undo_end: UndoEnd, family: Sequence[Dataset]) -> Iterator[str]:
    if undo_end.trash_ids:
        operations = ", ".join(f"{name} ({plural(count, 'unit')})" for name, count in undo_end.operations.items())
        yield (
            f"Undo ends for {abbreviate([member.name for member in family])}: {operations or 'older changes'}. "
            f"Their old copies ({format_bytes(undo_end.size_bytes)}) will be deleted permanently."
        )
    if units := undo_end.unprotected_units:
        yield (
            f"The lake will then have the only copy of {plural(len(units), 'unit')} ({abbreviate(units)}), because no "
            "backup of the lake and no mirror has their files."
        )
    elif undo_end.lake_units:
        yield "The files in the lake also have a backup or a mirror."
    if count := undo_end.protected_count:
        yield (
            f"{plural(count, 'old copy stays', 'old copies stay')}, because of a legal hold, an unusual expiry, a "
            "restore or an untier."
        )


def _describe_steps(steps: Sequence[ShrinkStep]) -> Iterator[str]:
    for step in steps:
        yield f"{step.location}: {step.method} {step.lock}."
        if step.needed_bytes:
            wal = format_bytes(step.size_bytes - step.reusable_bytes)
            yield f"It needs about {format_bytes(step.needed_bytes)} of free space, and writes {wal} of WAL."

"""Commands that move data or control moves: `run` and `release`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import astuple
from datetime import datetime
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import At, Json, OneDataset, Yes, actor, confirm_future, parse_time_option, parse_unit
from tiering.cli.lifecycle import tenants
from tiering.cli.reconcile import reconcile_if_routine
from tiering.context import choose_datasets, open_current_stores, select_families
from tiering.model import State, Transition
from tiering.model.conflicts import CONFLICTS_COMMAND
from tiering.model.text import format_bytes, format_time

if TYPE_CHECKING:
    from tiering.lifecycle import DueMovesResult
    from tiering.model import Dataset
    from tiering.model.space import SpaceUsage
    from tiering.stores.opening import Stores


if TYPE_CHECKING:
    Planned = Transition
else:
    Planned = StrEnum("Planned", {kind.name: kind.value for kind in Transition if kind not in ("delete", "untier")})


def run(
    transition: Annotated[Planned, typer.Argument(help="The kind of move to run.")],
    dataset: OneDataset = None,
    at: At = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the moves, and change nothing.")] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Run the moves that are due now, without Prefect.

    Safe to run alongside the scheduled flows and after a crash. Exits with 3 if a unit is quarantined. On a terminal,
    `expire` with a future --at asks for confirmation.

    Examples:
        tiering run hot-to-warm
        tiering run warm-to-cold --dataset market_bars
        tiering run expire --dry-run
    """
    from tiering.lifecycle import run_due_moves
    from tiering.settings import load_settings

    now = parse_time_option(at)
    transition = Transition(transition)
    settings = load_settings()
    with open_current_stores() as stores:
        chosen = choose_datasets(stores.policies, None, dataset, has_mongo=bool(settings.hot_mongo_url))
        targets = select_families(stores.policies, [target.name for target in chosen])
        if dry_run:
            _show_dry_run(stores, targets, transition, now, as_json)
            return
        if transition is Transition.EXPIRE:
            confirm_future(now, yes, "Expire", lambda: _expiring_table(stores, targets, now))
        expire_tenants = partial(tenants.run_expiry, stores, now)
        result = run_due_moves(
            stores,
            targets,
            transition,
            now,
            actor(),
            settings.fan_out,
            output.progress,
            expire_tenants,
            reconcile_if_routine,
        )
    _show_run(transition, now, result, as_json)


def _show_dry_run(
    stores: Stores, datasets: Sequence[Dataset], transition: Transition, now: datetime, as_json: bool
) -> None:
    from tiering.lifecycle import preview_due_moves

    report = preview_due_moves(stores, datasets, transition, now, partial(tenants.preview_expiry, stores, now))
    moves = report.due
    rows = [(move.unit.name, move.transition, move.row_count, format_bytes(move.size_bytes)) for move in moves]
    table = output.Table(f"would move at {format_time(now)}", ["unit", "transition", "rows", "size"], rows)
    problems = list(dict.fromkeys(report.problems.values()))
    document = {"now": now, "dry_run": True, "moves": moves, "failed": problems}
    tenants.emit_with_expiries(document, report.tenant_expiries, as_json, table)
    output.notes(f"{text}." for text in report.describe_waits())
    output.exit_on_problems(problems)
    output.note("Nothing was changed. `tiering plan` also shows the time, space and cost, and why other units stay.")


def _show_run(transition: Transition, now: datetime, result: DueMovesResult, as_json: bool) -> None:
    """Print a run's report, and exit with its code."""
    report = result.report
    receipts = result.receipts
    output.notes([*result.conflict_warnings, *report.leased.values()])
    headers = ["unit", "state", "rows", "size", "new size", "seconds"]
    last_receipts = {receipt.unit: receipt for receipt in receipts}
    rows = [
        (r.unit, r.state, r.row_count, *map(format_bytes, (r.bytes_before, r.bytes_after)), r.seconds)
        for r in last_receipts.values()
    ]
    document = {
        "now": now,
        "receipts": receipts,
        "failed": result.problems,
        "warnings": result.expiry_warnings,
        "waiting": report.waits,
        "space": result.usages,
    }
    table = output.Table(f"{transition} moves at {format_time(now)}", headers, rows, ["seconds", "size"])
    tenants.emit_with_expiries(document, report.tenant_expiries, as_json, table, *_space_tables(result.usages))
    output.notes(f"{text}." for text in report.describe_waits())
    for warning in result.expiry_warnings:
        output.note(f"WARNING: {warning}")
    for receipt in receipts:
        if CONFLICTS_COMMAND in receipt.problem or f"`tiering release {receipt.unit.name}`" in receipt.problem:
            output.note(f"{receipt.unit} is {receipt.state}: {receipt.problem}")
        elif receipt.problem:
            hint = f"HINT: `tiering release {receipt.unit.name}`."
            output.note(f"{receipt.unit} is {receipt.state}: {receipt.problem}. {hint}")
    output.exit_on_problems(dict.fromkeys(result.problems))  # a missing server is the same error for each dataset
    if any(receipt.state is State.QUARANTINED for receipt in receipts):
        raise typer.Exit(output.DIFFERENCES)


def _space_tables(usages: Mapping[str, SpaceUsage | None]) -> list[output.Table]:
    sizes = {name: astuple(usage) for name, usage in usages.items() if usage}
    rows = [(name, *map(format_bytes, row)) for name, row in sizes.items() if any(row)]
    title = "disk space: the sweep empties the trash, and `tiering shrink` returns what is reusable"
    return [output.Table(title, ["dataset", "trash", "reusable", "returned"], rows)] if rows else []


def _expiring_table(stores: Stores, datasets: Sequence[Dataset], now: datetime) -> output.Table:
    from tiering.lifecycle import list_expiring_units

    units = list_expiring_units(stores, datasets, now)
    rows = [(name, count, None if size is None else format_bytes(size)) for name, count, size in units]
    for expiry in tenants.preview_expiries(stores, datasets, now):
        rows += [(f"{unit}, by tenant", row_count, None) for unit, row_count in expiry.rows.items()]
    return output.Table("would expire", ["unit", "rows", "size"], rows)


def release(
    unit: Annotated[str, typer.Argument(help="A unit (market_bars/2024-01-05), or a dataset for all its units.")],
    force: Annotated[bool, typer.Option("--force", help="Override the failed checkpoint; requires --reason.")] = False,
    reason: Annotated[str, typer.Option("--reason", help="Why the checkpoint is overridden.")] = "",
    as_json: Json = False,
) -> None:
    """Release quarantined units so that their moves can continue.

    The next run repeats the failed checkpoint, or skips it after --force. See docs/runbooks/quarantine.md.

    Examples:
        tiering release market_bars/2024-01-05
        tiering release market_bars --force --reason "confirmed by the exchange"
    """
    from tiering.lifecycle import api as lifecycle

    if force != bool(reason.strip()):
        raise typer.BadParameter("--force and --reason must be used together", param_hint="--force")
    with open_current_stores() as stores:
        if stores.policies.dataset(unit):
            records = lifecycle.release_all_units(stores, unit, actor(), reason.strip())
            rows = [{"unit": str(move.unit), "transition": move.transition, "state": move.state} for move in records]
            table = output.Table("released", ["unit", "transition", "state"], [r.values() for r in rows])
            output.emit({"dataset": unit, "released": rows, "forced": force}, as_json, table)
            return
        record = lifecycle.release_unit(stores, parse_unit(stores, unit), actor(), reason.strip())
    document = {"unit": str(record.unit), "transition": record.transition, "state": record.state, "forced": force}
    output.emit(document, as_json, output.record_table("released", document))

"""The commands `tiering run`, which moves data between tiers, and `tiering release`.

`release` lets data move again after a failed data quality check has quarantined it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import astuple
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output, project
from tiering.cli.common import At, Json, OneDataset, actor, confirm_future, parse_time_option, parse_unit
from tiering.cli.jobs import JobLog, open_job_log
from tiering.cli.lifecycle import due_work, tenants
from tiering.cli.lifecycle.transitions import (
    SHOWN_TRANSITIONS,
    planned_name,
    shown_name,
)
from tiering.context import choose_datasets, open_current_stores, select_families
from tiering.model import State, Transition
from tiering.model.text import format_bytes, format_time

if TYPE_CHECKING:
    from tiering.lifecycle import DueMovesResult
    from tiering.model import Dataset
    from tiering.model.space import SpaceUsage
    from tiering.stores.opening import Stores


class TransitionName(str):
    """The name of a kind of move, such as `to-cold` or `expire`, as passed to `tiering run`."""

    choices = tuple(SHOWN_TRANSITIONS)


def _parse_transition(name: str) -> TransitionName:
    if name not in TransitionName.choices:
        raise typer.BadParameter(f"{name!r} is not one of {', '.join(map(repr, SHOWN_TRANSITIONS))}.")
    return TransitionName(name)


def _parse_time_limit(text: str | None) -> timedelta | None:
    from tiering.policy.reader import PolicyKey

    if text is None:
        return None
    try:
        return PolicyKey("").read_duration(text)
    except errors.PolicyError:
        raise typer.BadParameter("write a duration such as 45s, 30min or 2h", param_hint="--max-time") from None


_TRANSITION = typer.Argument(
    help="Run only this kind of move, as `tiering plan` shows it.",
    metavar="|".join(SHOWN_TRANSITIONS),
    parser=_parse_transition,
    autocompletion=lambda: list(SHOWN_TRANSITIONS),
)


def run(
    transition: Annotated[TransitionName | None, _TRANSITION] = None,
    dataset: OneDataset = None,
    at: At = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be moved, without changing anything.")
    ] = False,
    max_time: Annotated[
        str | None,
        typer.Option(
            "--max-time",
            metavar="<duration>",
            help="Start no new work after this time, such as 30min or 2h. Work that has begun is finished.",
        ),
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", help="Do not ask for confirmation, on the first run or if --at is in the future.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Move old rows now, and do all other work that is due.

    The command moves old and late rows, deletes the rows that are past their retention, deletes the copies that are no
    longer needed for undo, checks the lake's files once a day, and combines small files once a week. It does not need
    Prefect, and installs whatever is missing. The first time, it shows its plan and asks you. If no store is set, it
    offers to keep the moved rows in the directory `lake`.

    To do only one kind of work, name it. `to-cold` moves old rows to Parquet files in the lake. `hot-to-warm` moves old
    rows to separate database tables (the warm tier), and `compress` compresses those tables. `merge` moves rows that
    were inserted after their time range had been moved. `storage-class` moves old S3 objects to a cheaper storage
    class. `expire` deletes the data that is older than its retention period.

    You can safely run this command while scheduled flows are running, and again after a crash. The exit code is 3 if
    data failed a check and was quarantined.

    Examples:
        tiering run
        tiering run --max-time 2h --yes
        tiering run to-cold --dataset orders
        tiering run expire --dry-run
    """
    now = parse_time_option(at)
    time_limit = _parse_time_limit(max_time)
    with open_job_log("tiering run") as log:
        project.settle_policy_file()
        if transition is None:
            due_work.run_all(log, dataset, now if at else None, time_limit, dry_run=dry_run, yes=yes, as_json=as_json)
        else:
            _run_kind(log, transition, dataset, now, time_limit, dry_run=dry_run, yes=yes, as_json=as_json)


def _run_kind(
    log: JobLog,
    transition: TransitionName,
    dataset: str | None,
    now: datetime,
    time_limit: timedelta | None,
    *,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    from tiering.settings import load_settings

    kind = SHOWN_TRANSITIONS[transition]
    settings = load_settings()
    with open_current_stores() as stores:
        chosen = choose_datasets(stores.policies, None, dataset, has_mongo=bool(settings.hot_mongo_url))
        targets = select_families(stores.policies, [target.name for target in chosen])
        if dry_run:
            _show_dry_run(stores, targets, kind, now, as_json)
            return
        if kind is Transition.EXPIRE:
            confirm_future(now, yes, "Expire", lambda: due_work.expiring_table(stores, targets, now))
        result = due_work.run_moves(stores, targets, [kind], now, settings.fan_out, due_work.start_timer(time_limit))
        if log.select(kind):
            due_work.record_moves(log, stores, kind, targets, result)
    log.add_problems(result.problems)
    _show_run(kind, now, result, as_json)


def _show_dry_run(
    stores: Stores, datasets: Sequence[Dataset], transition: Transition, now: datetime, as_json: bool
) -> None:
    from tiering.lifecycle import preview_due_moves

    report = preview_due_moves(stores, datasets, transition, now, partial(tenants.preview_expiry, stores, now))
    moves = report.due
    without_warm = {dataset.name for dataset in datasets if dataset.policy.skips_warm}
    rows = [
        (
            move.unit.name,
            planned_name(move.transition, move.unit.dataset in without_warm),
            move.row_count,
            format_bytes(move.size_bytes),
        )
        for move in moves
    ]
    table = output.Table(f"would move at {format_time(now)}", ["unit", "transition", "rows", "size"], rows)
    problems = list(dict.fromkeys(report.problems.values()))
    document = {"now": now, "dry_run": True, "moves": moves, "failed": problems}
    tenants.emit_with_expiries(document, report.tenant_expiries, as_json, table)
    output.notes(f"{text}." for text in report.describe_waits())
    output.exit_on_problems(problems)
    output.note("Nothing was changed. `tiering plan` also shows the time, space and cost, and why other units stay.")


def _show_run(transition: Transition, now: datetime, result: DueMovesResult, as_json: bool) -> None:
    """Print the result of `tiering run`, and exit with a nonzero code if a move failed or data was quarantined."""
    report = result.report
    receipts = result.receipts
    headers = ["unit", "state", "rows", "size", "new size", "seconds", "route"]
    routes = {receipt.unit: receipt.route for receipt in receipts if receipt.route}
    last_receipts = {receipt.unit: receipt for receipt in receipts}
    rows = [
        (
            r.unit,
            r.state,
            r.row_count,
            *map(format_bytes, (r.bytes_before, r.bytes_after)),
            r.seconds,
            routes.get(r.unit),
        )
        for r in last_receipts.values()
    ]
    document = {
        "now": now,
        "receipts": receipts,
        "failed": result.problems,
        "warnings": result.expiry_warnings,
        "waiting": report.waits,
        "space": result.usages,
        "out_of_time": bool(report.out_of_time),
    }
    table = output.Table(f"{shown_name(transition)} moves at {format_time(now)}", headers, rows, ["seconds", "size"])
    tenants.emit_with_expiries(document, report.tenant_expiries, as_json, table, *_space_tables(result.usages))
    due_work.show_warnings([result])
    if report.out_of_time:
        output.note(due_work.OUT_OF_TIME)
    output.exit_on_problems(dict.fromkeys(result.problems))  # a missing server is the same error for each dataset
    if any(receipt.state is State.QUARANTINED for receipt in receipts):
        raise typer.Exit(output.DIFFERENCES)


def _space_tables(usages: Mapping[str, SpaceUsage | None]) -> list[output.Table]:
    sizes = {name: astuple(usage) for name, usage in usages.items() if usage}
    rows = [(name, *map(format_bytes, row)) for name, row in sizes.items() if any(row)]
    title = "disk space (`tiering sweep` deletes the old copies in the trash; `tiering shrink` frees reusable space)"
    return [output.Table(title, ["dataset", "trash", "reusable", "returned"], rows)] if rows else []


def release(
    unit: Annotated[
        str,
        typer.Argument(
            help="The time range to release, such as orders/2024-01-01. To release all time ranges of a "
            "table or collection, pass its name from the policy file."
        ),
    ],
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Move the data even though it failed the data quality check. This option requires --reason."
        ),
    ] = False,
    reason: Annotated[
        str, typer.Option("--reason", help="Explain why you override the data quality check with --force.")
    ] = "",
    as_json: Json = False,
) -> None:
    """Release data from quarantine, so that its move can continue.

    Tiering quarantines a time range when its rows fail a data quality check. After the release, the next run repeats
    the data quality check, unless you pass --force. See docs/runbooks/quarantine.md.

    Examples:
        tiering release orders/2024-01-01
        tiering release orders --force --reason "negative totals are refunds"
    """
    from tiering.lifecycle import api as lifecycle

    if force != bool(reason.strip()):
        raise typer.BadParameter("--force and --reason must be used together", param_hint="--force")
    with open_current_stores() as stores:
        if stores.policies.dataset(unit):
            records = lifecycle.release_all_units(stores, unit, actor(), reason.strip())
            rows = [{"unit": str(move.unit), "transition": move.transition, "state": move.state} for move in records]
            table = output.Table(
                "released",
                ["unit", "transition", "state"],
                [(str(move.unit), shown_name(move.transition), move.state) for move in records],
            )
            output.emit({"dataset": unit, "released": rows, "forced": force}, as_json, table)
            return
        record = lifecycle.release_unit(stores, parse_unit(stores, unit), actor(), reason.strip())
    document = {"unit": str(record.unit), "transition": record.transition, "state": record.state, "forced": force}
    output.emit(
        document, as_json, output.record_table("released", document | {"transition": shown_name(record.transition)})
    )

"""`tiering hold`: place, lift and list legal holds."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering import errors, lifecycle
from tiering.cli import output
from tiering.cli.common import Json, actor, parse_bound, parse_unit
from tiering.context import open_current_stores, select_families
from tiering.model.table_time import has_wall_clock
from tiering.model.text import format_time

if TYPE_CHECKING:
    from tiering.lifecycle.compliance import HoldCoverage
    from tiering.model import Dataset
    from tiering.stores.opening import Stores

hold_app = typer.Typer(
    help="Place, lift and list legal holds.\n\nData under a hold does not expire.", no_args_is_help=True
)
Subject = Annotated[
    str,
    typer.Argument(
        help="A table or collection as named in the policy file, such as orders, or one of its time ranges, such "
        "as orders/2024-01-01."
    ),
]
Reason = Annotated[str, typer.Option("--reason", help="Record this reason in the audit trail.")]
Begin = Annotated[
    str | None,
    typer.Option(
        "--from",
        metavar="<time>",
        help="The hold covers data from this date or time on. A time must include its time zone.",
    ),
]
End = Annotated[
    str | None,
    typer.Option("--to", metavar="<time>", help="The hold covers data up to, but not including, this date or time."),
]
Case = Annotated[
    str | None,
    typer.Option(
        "--case", metavar="<reason>", help="If several holds have this name, lift the one that has this reason."
    ),
]


@hold_app.command("place")
def hold_place(subject: Subject, reason: Reason, begin: Begin = None, end: End = None, as_json: Json = False) -> None:
    """Place a legal hold that protects data from deletion.

    Tiering stores data in fixed time ranges, such as one month each. A hold protects the whole of every stored time
    range that overlaps the period from --from to --to. To hold a single time range of a table, pass the table's name
    and the range's start date, such as orders/2024-01-01.

    Examples:
        tiering hold place orders/2024-01-01 --reason "case 12/2024"
        tiering hold place orders --from 2024-01-01 --to 2024-07-01 --reason audit
    """
    from tiering.lifecycle.compliance import measure_coverage, place_hold

    if not reason.strip():
        raise typer.BadParameter("a hold requires a reason", param_hint="--reason")
    if (begin is None) != (end is None):
        raise typer.BadParameter("give both, or neither to hold the whole dataset", param_hint="--from and --to")
    with open_current_stores() as stores:
        name, begin_at, end_at = _parse_range(stores, subject, begin, end)
        for hold in stores.ledger.holds(name):
            if hold.begin == begin_at and hold.reason != reason:
                output.note(f"{hold.name} is already held for: {hold.reason}. Each is lifted separately.")
        problems = place_hold(stores, name, begin_at, reason, actor(), end_at)
        family_names = {member.name for member in select_families(stores.policies, [name])}
        holds = [hold for hold in stores.ledger.holds() if hold.dataset in family_names and hold.begin == begin_at]
        coverages = measure_coverage(stores, holds)
        if begin and end:
            _warn_of_dates_in_utc(stores, lifecycle.api.require_dataset(stores, name), begin, end)
    _show_coverage("held", {"held": subject, "reason": reason, "warnings": problems}, coverages, as_json)
    if problems:
        output.note("The hold is in force. The next cleanup (`tiering sweep`) writes the missing records.")


@hold_app.command("lift")
def hold_lift(subject: Subject, reason: Reason, begin: Begin = None, as_json: Json = False, case: Case = None) -> None:
    """Lift a legal hold, so that its data can be deleted again.

    Pass the name that `tiering hold list` shows. Instead of the hold's name, you can pass the name of the table or
    collection, and the start of the held period with --from.

    Examples:
        tiering hold lift orders/2024-01-01 --reason "case closed"
    """
    from tiering.lifecycle.compliance import lift_hold

    with open_current_stores() as stores:
        problems = lift_hold(stores, *_find_hold(stores, subject, begin), reason, actor(), case)
    document = {"lifted": f"{subject} from {begin}" if begin else subject, "reason": reason}
    output.emit(document | {"warnings": problems}, as_json, output.record_table("", document))
    if problems:
        output.note("The hold is lifted. The next cleanup (`tiering sweep`) writes the missing records.")


@hold_app.command("list")
def hold_list(as_json: Json = False) -> None:
    """List the active legal holds and the data that they protect.

    Examples:
        tiering hold list
    """
    from tiering.lifecycle.compliance import measure_coverage
    from tiering.lifecycle.integrity import warn_if_diverged

    with open_current_stores() as stores:
        coverages = measure_coverage(stores, stores.ledger.holds())
        warn_if_diverged(stores)
    _show_coverage("holds", {}, coverages, as_json)


def _warn_of_dates_in_utc(stores: Stores, dataset: Dataset, begin: str, end: str) -> None:
    """Warn that a plain date in --from or --to means midnight UTC, if the database uses another time zone."""
    from tiering.stores.postgres.time_settings import fetch_database_times

    if has_wall_clock(dataset) or not any(re.fullmatch(r"\d{4}-\d\d-\d\d", text) for text in (begin, end)):
        return
    with suppress(errors.StoreUnavailable):  # the hold is in force, whether or not the hot database answers
        times = fetch_database_times(stores.hot)
        if not times.is_utc:
            output.note(
                f"Warning: a date in --from or --to means midnight UTC, but the database has the time zone "
                f"{times.time_zone}. To cover your local days, place the hold again with your offset from UTC, "
                "as in `--from 2024-03-01T00:00+08:00`."
            )


def _parse_range(
    stores: Stores, subject: str, begin: str | None, end: str | None
) -> tuple[str, datetime | None, datetime | None]:
    """Parse the arguments of `tiering hold` into (dataset name, begin, end).

    If `subject` names one time range, such as `orders/2024-01-01`, the end is None and must be looked up later.
    """
    if "/" not in subject:
        dataset = lifecycle.api.require_dataset(stores, subject)
        return subject, parse_bound(dataset, begin, "--from"), parse_bound(dataset, end, "--to")
    if begin is not None:
        raise typer.BadParameter(
            "this option needs the name of a dataset, not of a time range (unit)", param_hint="--from"
        )
    unit = parse_unit(stores, subject)
    return unit.dataset, unit.begin, None


def _find_hold(stores: Stores, subject: str, begin: str | None) -> tuple[str, datetime | None]:
    """Return the dataset and the start time of the legal hold that the arguments of `tiering hold lift` refer to.

    The names of existing holds are tried first, because the policy may have changed since the hold was placed.
    """
    from tiering.lifecycle.compliance import find_named_holds

    matches = find_named_holds(stores, subject) if begin is None else []
    if len(matches) > 1:
        hint = (
            f"To select a hold by its exact start, run `tiering hold lift {subject.partition('/')[0]} --from TIME "
            "--reason TEXT`."
        )
        raise errors.BadArgument("lift hold on", subject, "several holds begin in that hour", hint)
    if matches:
        return matches[0]
    name, begin_at, _ = _parse_range(stores, subject, begin, None)
    return name, begin_at


def _show_coverage(title: str, document: dict[str, Any], coverages: Sequence[HoldCoverage], as_json: bool) -> None:
    entries = []
    rows = []
    for coverage in coverages:
        hold = coverage.hold
        covered = {"units": coverage.unit_names, "rows": coverage.row_count, "trash": coverage.trash_count}
        entries.append({"name": hold.name, **asdict(hold), **covered, "note": coverage.note})
        span = " to ".join(format_time(bound) for bound in (hold.begin, hold.end) if bound) or "the whole dataset"
        counts = (len(coverage.unit_names), coverage.row_count, coverage.trash_count)
        rows.append((hold.name, span, *counts, hold.reason, hold.placed_by))
    table = output.Table(title, ["hold", "range", "units", "rows", "in trash", "reason", "placed by"], rows)
    output.emit(document | {"holds": entries}, as_json, table)
    for coverage in coverages:
        if coverage.note:
            output.note(f"{coverage.hold.name}: {coverage.note}.")

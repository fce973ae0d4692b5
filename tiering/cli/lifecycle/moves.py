"""Commands that move data or control moves: `run`, `release`, `hold` and `rehydrate`."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import At, Json, OneDataset, actor, instant, unit_named
from tiering.context import opened, select_datasets
from tiering.model import State, Transition

if TYPE_CHECKING:
    from tiering.lifecycle.rehydrate import Rehydrated
    from tiering.model import Dataset, Receipt
    from tiering.stores.opening import Stores

hold_app = typer.Typer(help="Legal holds: what is held does not expire.", no_args_is_help=True)
Subject = Annotated[str, typer.Argument(help="A dataset (market_bars) or one unit (market_bars/2024-01-05).")]
Reason = Annotated[str, typer.Option("--reason", help="Why: it goes into the audit trail.")]


def run(
    transition: Annotated[Transition, typer.Argument(help="What to do with the units that are due for it.")],
    dataset: OneDataset = None,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Carry out the moves that are due, here and now, without Prefect. Safe beside its flows, and after a crash.

    Examples: `tiering run hot-to-warm` · `tiering run warm-to-cold --dataset market_bars`
    """
    now = instant(at)
    receipts: list[Receipt] = []
    problems: list[errors.TieringError] = []
    with opened() as stores:
        for target in select_datasets(stores.policies, dataset):
            try:
                _run_dataset(stores, target, transition, now, receipts, problems)
            except errors.TieringError as exc:
                # What the others did is told all the same.
                problems.append(exc)
    rows = [
        (
            str(r.unit),
            r.transition,
            r.state,
            r.row_count,
            *map(out.bytes_shown, (r.bytes_before, r.bytes_after)),
            r.seconds,
        )
        for r in receipts
    ]
    heads = ["unit", "transition", "state", "rows", "before", "after", "seconds"]
    document = {"now": now, "receipts": receipts, "failed": [str(problem) for problem in problems]}
    out.emit(document, as_json, out.table_of(f"{transition} at {now:%Y-%m-%d %H:%M}Z", heads, rows))
    for receipt in receipts:
        if receipt.problem:
            out.note(
                f"{receipt.unit} is {receipt.state}: {receipt.problem}. HINT: `tiering release {receipt.unit.name}`."
            )
    for problem in problems:
        out.note(str(problem))
    if problems:
        raise typer.Exit(out.FAILED)
    if any(receipt.state is State.QUARANTINED for receipt in receipts):
        raise typer.Exit(out.DIFFERENCES)


def _run_dataset(
    stores: Stores,
    dataset: Dataset,
    transition: Transition,
    now: datetime,
    receipts: list[Receipt],
    problems: list[errors.TieringError],
) -> None:
    """Run a dataset's due moves, adding to receipts and problems; one that fails does not keep the others back.

    A move that another run works on is noted, and no problem: it is being done.
    """
    from tiering.lifecycle import install
    from tiering.lifecycle import moves as lifecycle

    install.install_dataset(stores, dataset)
    install.prepare_units(stores, dataset, now)
    lifecycle.finish_open(stores, dataset, now, actor())
    plan = lifecycle.plan_dataset(stores, dataset, now, [transition])
    for stay in plan.stays:
        for reason in stay.reasons:
            if reason.code == "leased":
                out.note(f"{stay.unit}: {reason.text}")
    ids = lifecycle.begin_moves(stores, plan)
    with out.progress(f"{transition} {dataset.name}", len(ids)) as advance:
        for move_id in ids:
            try:
                receipts.append(lifecycle.run_move(stores, move_id, now, actor()))
            except errors.LeaseHeld as exc:
                out.note(str(exc))
            except errors.TieringError as exc:
                problems.append(exc)
            advance(1, "", len(ids))


def release(
    unit: Annotated[
        str, typer.Argument(help="A quarantined unit, e.g. market_bars/2024-01-05; a dataset: all of its.")
    ],
    force: Annotated[bool, typer.Option("--force", help="Ignore the checkpoint that failed; needs --reason.")] = False,
    reason: Annotated[str, typer.Option("--reason", help="Why the checkpoint may be ignored.")] = "",
    as_json: Json = False,
) -> None:
    """Let quarantined units go on: their checkpoint is tried again, or overruled for a reason.

    Examples: `tiering release market_bars/2024-01-05` · `tiering release market_bars --force --reason "adjusted"`
    """
    from tiering.lifecycle import moves as lifecycle

    if force != bool(reason.strip()):
        raise typer.BadParameter("--force and --reason go together", param_hint="--force")
    with opened() as stores:
        if stores.policies.dataset(unit):
            records = lifecycle.release_all(stores, unit, actor(), reason.strip())
            rows = [{"unit": str(one.unit), "transition": one.transition, "state": one.state} for one in records]
            table = out.table_of(f"released: {len(rows)}", ["unit", "transition", "state"], [r.values() for r in rows])  # type: ignore[misc]
            out.emit({"dataset": unit, "released": rows, "forced": force}, as_json, table)
            return
        record = lifecycle.release(stores, unit_named(stores, unit), actor(), reason.strip())
    document = {"unit": str(record.unit), "transition": record.transition, "state": record.state, "forced": force}
    out.emit(document, as_json, out.table_of("released", list(document), [list(document.values())]))


@hold_app.command("place")
def hold_place(subject: Subject, reason: Reason, as_json: Json = False) -> None:
    """Put a legal hold on a dataset or a unit.

    Example: `tiering hold place market_bars/2014-01-06 --reason "case 12/2024"`
    """
    if not reason.strip():
        raise typer.BadParameter("a hold needs a reason", param_hint="--reason")
    with opened() as stores:
        dataset, begin = _held(stores, subject)
        stores.ledger.place_hold(dataset, begin, reason, actor())
    _say_hold("held", subject, reason, as_json)


@hold_app.command("lift")
def hold_lift(subject: Subject, reason: Reason, as_json: Json = False) -> None:
    """Lift a legal hold.

    Example: `tiering hold lift market_bars/2014-01-06 --reason "case closed"`
    """
    with opened() as stores:
        stores.ledger.lift_hold(*_held(stores, subject), reason, actor())
    _say_hold("lifted", subject, reason, as_json)


@hold_app.command("list")
def hold_list(as_json: Json = False) -> None:
    """List the holds in force.

    Example: `tiering hold list --json`
    """
    with opened() as stores:
        holds = stores.ledger.holds()
    rows = [(h.dataset, h.begin or "the whole dataset", h.reason, h.placed_by) for h in holds]
    out.emit({"holds": holds}, as_json, out.table_of("holds", ["dataset", "unit", "reason", "placed by"], rows))


def _held(stores: Stores, subject: str) -> tuple[str, datetime | None]:
    if "/" in subject:
        unit = unit_named(stores, subject)
        return unit.dataset, unit.begin
    if stores.policies.dataset(subject) is None:
        known = ", ".join(d.name for d in stores.policies.datasets)
        raise errors.BadArgument("find dataset", subject, "not in the policy file", f"Known datasets: {known}.")
    return subject, None


def _say_hold(state: str, subject: str, reason: str, as_json: bool) -> None:
    document: dict[str, Any] = {state: subject, "reason": reason}
    out.emit(document, as_json, out.table_of("", list(document), [list(document.values())]))


def rehydrate(
    dataset: Annotated[str, typer.Argument(help="Whose rows.")],
    begin: Annotated[str, typer.Option("--from", help="Begin of the range, with time zone; whole units are copied.")],
    end: Annotated[str, typer.Option("--to", help="End of the range, not in it.")],
    keep_for: Annotated[str, typer.Option("--for", help="How long the copies stay.")] = "7d",
    at: At = None,
    as_json: Json = False,
) -> None:
    """Bring a range of cold rows back into the warm tier as read copies that go again by themselves.

    The cold objects stay the ones that count. Run again, it extends the copies and makes those that are missing.

    Example: `tiering rehydrate market_bars --from 2024-01-05T00:00Z --to 2024-02-01T00:00Z --for 14d`
    """
    from tiering.lifecycle import install
    from tiering.lifecycle import moves as lifecycle
    from tiering.lifecycle import rehydrate as ops
    from tiering.policy.spans import add, parse_span

    now, first, last, span = instant(at), instant(begin), instant(end), parse_span(keep_for)
    brought: list[Rehydrated] = []
    problems: list[errors.TieringError] = []
    with opened() as stores, out.progress("rehydrating") as advance:
        target = lifecycle.dataset_named(stores, dataset)
        requested = ops.preview(stores, target, first, last)
        install.install_dataset(stores, target)
        for unit in requested:
            try:
                brought.append(ops.rehydrate_unit(stores, target, unit, now, add(now, span), actor()))
            except errors.TieringError as exc:
                problems.append(exc)
            advance(1, str(unit.unit), len(requested))
    heads = ["unit", "state", "rows", "until", "what"]
    rows = [(str(b.unit), b.state, b.row_count, b.until or "", b.text) for b in brought]
    document = {"now": now, "units": brought, "failed": [str(problem) for problem in problems]}
    out.emit(document, as_json, out.table_of(f"{dataset}: read copies in the warm tier", heads, rows))
    for problem in problems:
        out.note(str(problem))
    if problems:
        raise typer.Exit(out.FAILED)

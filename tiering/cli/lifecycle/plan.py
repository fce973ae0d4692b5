"""Commands that show what moves when, and why: `plan`, `explain` and `placement`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering import errors
from tiering.cli import output, project
from tiering.cli.common import (
    ApplyAt,
    DataClassOption,
    Json,
    OneDataset,
    PreviewAt,
    Yes,
    actor,
    confirm_future,
    parse_time_option,
    parse_unit,
)
from tiering.cli.jobs import JobLog
from tiering.cli.lifecycle import due_work, first_run, tenants
from tiering.cli.lifecycle.transitions import planned_name, shown_name
from tiering.cli.table import format_value
from tiering.context import choose_datasets, open_current_stores, select_datasets
from tiering.model import State
from tiering.model.text import format_bytes, format_time, plural

if TYPE_CHECKING:
    from tiering.lifecycle import DatasetExplanation, EstimatedPlans, UnitExplanation
    from tiering.lifecycle.plan import PlacementDecision, PlacementOutcome, PlanTotals
    from tiering.model import Dataset, Pin
    from tiering.model.space import SpaceCost
    from tiering.monitor.plan import RunningCost

UNITS_MAX = 60
"""The maximum number of time ranges that `tiering explain` prints without --all or --json."""
LINKS_MAX = 5


def plan(
    dataset: OneDataset = None,
    data_class: DataClassOption = None,
    out_file: Annotated[Path | None, typer.Option("--out", dir_okay=False, help="Save the plan to this file.")] = None,
    apply_file: Annotated[
        Path | None,
        typer.Option(
            "--apply", dir_okay=False, help="Run the moves in this plan file, which you saved earlier with --out."
        ),
    ] = None,
    at: ApplyAt = None,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Show the data that is due to move, with time and cost estimates.

    The output estimates the disk space for the moves, says why any data is not due to move, and counts the rows that
    are past their retention period. Nothing is changed unless you pass --apply. `tiering run` starts the moves.

    You can save a plan with --out, and later run exactly those moves with --apply. A saved plan is refused if anything
    has changed since it was saved. Applying a plan a second time has no effect.

    Examples:
        tiering plan
        tiering plan orders --at 2027-01-01T00:00Z
        tiering plan --dataset orders --out plan.json
        tiering plan --apply plan.json
    """
    from tiering.lifecycle import explain_plans, plans_to_document, write_plan
    from tiering.monitor import collect_running_cost
    from tiering.settings import load_settings

    now = parse_time_option(at)
    project.settle_policy_file()
    if project.has_variable(project.HOT_URL) and not (first_run.has_store() or out_file or apply_file or data_class):
        # Before the first run, there is no ledger to make a detailed plan from.
        due_work.run_all(JobLog(), dataset, now, None, dry_run=True, yes=False, as_json=as_json)
        return
    if apply_file:
        if dataset or data_class or out_file:
            raise typer.BadParameter("cannot be combined with --dataset, --class or --out", param_hint="--apply")
        _apply_saved_plan(apply_file, now, yes, as_json)
        return
    with open_current_stores() as stores:
        datasets = select_datasets(stores.policies, dataset, data_class)
        explained = explain_plans(stores, datasets, now, is_routine=not out_file)  # a saved plan must be exact
        version = stores.policies.version
        expiries = tenants.preview_expiries(stores, datasets, now)
        running = collect_running_cost(load_settings(), stores)
    plans = explained.plans
    if out_file:
        write_plan(plans_to_document(plans, version), out_file)
    document = {
        "now": now,
        "policy_version": version,
        "plans": plans.plans,
        "estimates": plans.estimates,
        "totals": plans.totals,
        "ledger_position": plans.position,
        "notes": explained.notes,
        "children": plans.children,
        "past_retention": explained.past_retention,
        "space": plans.space,
        "waiting": plans.waits,
        "running_cost": running,
    }
    tables = () if as_json else (*_plan_tables(plans), *_running_cost_tables(running, plans.totals.currency))
    tenants.emit_with_expiries(document | ({"file": out_file} if out_file else {}), expiries, as_json, *tables)
    for name, reasons in explained.notes.items():
        output.notes(f"{name}: {reason.code}: {reason.text}" for reason in reasons)
    _note_routes((e.move.unit.dataset, e.route_reason) for e in plans.estimates)
    for child in plans.children:
        output.note(f"{child.dataset}: the total includes about {plural(child.row_count, 'row')} of this child table.")
    output.notes(explained.past_retention)
    output.notes([f"{wait.dataset}: {wait.text}." for wait in plans.waits])
    if out_file:
        output.note(f"Saved {plural(len(plans.estimates), 'move')}. To apply: `tiering plan --apply {out_file}`.")


def _note_routes(reasons: Iterable[tuple[str, str]]) -> None:
    """Say why time ranges move in batches, once for each dataset and reason."""
    for (dataset, reason), count in Counter(reasons).items():
        if reason:
            output.note(f"{dataset}: route: {plural(count, 'unit moves', 'units move')} in batches: {reason}.")


def _plan_tables(plans: EstimatedPlans) -> list[output.Table]:
    has_routes = any(estimate.route for estimate in plans.estimates)
    moves = [
        (
            str(e.move.unit),
            planned_name(e.move.transition, skips_warm=e.place_after == "STANDARD"),
            *([e.route] if has_routes else []),
            e.move.row_count,
            format_bytes(e.size_before),
            format_bytes(e.size_after),
            e.seconds,
            e.lock_seconds,
            _format_cost_change(e.month_after - e.month_before),
            e.move.due_at,
        )
        for e in plans.estimates
    ]
    headers = [
        "unit",
        "transition",
        *(["route"] if has_routes else []),
        "rows",
        "size",
        "new size",
        "seconds",
        "lock seconds",
        "cost per month",
        "due since",
    ]
    optional = ["lock seconds", "due since", "cost per month", "new size", "seconds"]
    counts: dict[tuple[str, str, str], list[Any]] = {}
    for plan in plans.plans:
        for stay in plan.stays:
            row = counts.setdefault((plan.dataset, str(stay.tier), stay.reasons[0].code), [0, None])
            row[0] += 1
            dates = [date for date in (row[1], stay.next_date) if date and date >= plans.now]
            row[1] = min(dates, default=None)
    stay_rows = [(*key, *row) for key, row in sorted(counts.items())]
    return [
        output.Table(f"moves due at {format_time(plans.now)}", headers, moves, optional),
        output.Table("units that stay", ["dataset", "tier", "reason", "units", "next change"], stay_rows),
        *_total_tables(plans.totals, plans.space, sorted({e.basis for e in plans.estimates})),
    ]


def _running_cost_tables(cost: RunningCost, currency: str) -> list[output.Table]:
    amounts = {f"backups ({format_bytes(cost.backup_bytes)})": cost.backups, "requests when idle": cost.requests_idle}
    if cost.requests_busy > cost.requests_idle:
        amounts["requests with constant commits"] = cost.requests_busy
    rows = [(name, f"{amount:.4f}") for name, amount in amounts.items() if amount]
    for download in cost.downloads:
        rows.append((f"downloads: {download.purpose} ({format_bytes(download.size_bytes)})", f"{download.cost:.4f}"))
    tables = [output.Table("besides the tiers", ["estimate", f"{currency} a month"], rows)] if rows else []
    class_rows = [
        (
            charges.storage_class,
            format_bytes(charges.size_bytes),
            f"{charges.retrieval_gib:g}",
            f"{charges.read_once:.4f}",
            f"{charges.minimum_days:g}",
            f"{charges.leaving_early:.4f}",
        )
        for charges in cost.storage_classes
    ]
    if class_rows:
        headers = ["class", "size", "per GiB read", "to read once", "minimum days", "leaving early, a month"]
        tables.append(output.Table(f"fees of the storage classes, in {currency}", headers, class_rows))
    return tables


def _format_cost_change(amount: float) -> str:
    return f"{amount:+.4f}" if round(amount, 4) else "0.0000"


def _total_tables(totals: PlanTotals, space: SpaceCost, bases: Sequence[str]) -> list[output.Table]:
    places = [
        (
            place.place,
            place.units_before,
            place.units_after,
            format_bytes(place.bytes_before),
            format_bytes(place.bytes_after),
            f"{place.month_before:z.4f}",
            f"{place.month_after:z.4f}",
        )
        for place in totals.places
    ]
    sums = [
        ("time with one worker", f"{totals.seconds:,.1f} s"),
        ("lock time (total, longest)", f"{totals.lock_seconds:,.2f} s, {totals.lock_seconds_max:.3f} s"),
        ("peak extra disk, without a budget", format_bytes(space.extra_bytes)),
        ("WAL and oplog", format_bytes(space.wal_bytes)),
        ("added to the lake", format_bytes(space.lake_bytes)),
        ("storage cost", f"{_format_cost_change(totals.month_after - totals.month_before)} {totals.currency} a month"),
        ("request cost", f"{totals.once:.4f} {totals.currency} once"),
        ("based on", "; ".join(bases) or "no moves"),
    ]
    title = f"{plural(totals.moves, 'move')}, {plural(totals.row_count, 'row')}, {format_bytes(totals.size_bytes)}"
    headers = ["tier", "units", "after", "size", "after", f"{totals.currency} a month", "after"]
    return [
        output.Table(title, ["estimate", "value"], sums),
        output.Table("tiers now and after the moves", headers, places),
    ]


def _apply_saved_plan(path: Path, now: datetime, yes: bool, as_json: bool) -> None:
    from tiering.lifecycle import apply_plan, read_plan

    saved = read_plan(path)
    expiring = [(m["dataset"], m["begin"], m["row_count"]) for m in saved["moves"] if m["transition"] == "expire"]
    confirm_future(now, yes, "Expire", lambda: output.Table("would expire", ["dataset", "unit", "rows"], expiring))
    with open_current_stores() as stores, output.progress("applying", len(saved["moves"])) as advance:
        result = apply_plan(stores, saved, now, actor(), lambda unit, _done, total: advance(1, unit, total))
    was_applied = not result.receipts and not result.problems
    title = "already applied: nothing was changed" if was_applied else f"applied {path}"
    if result.done_before and not was_applied:
        title += f"; skipped {plural(result.done_before, 'completed move')}"
    rows = [(str(r.unit), shown_name(r.transition), r.state, r.row_count, r.seconds) for r in result.receipts]
    table = output.Table(title, ["unit", "transition", "state", "rows", "seconds"], rows, keep_empty=True)
    document = {"now": now, "file": path, "already_applied": was_applied, "done_before": result.done_before}
    output.emit(document | {"receipts": result.receipts, "problems": result.problems}, as_json, table)
    output.exit_on_problems([f"{unit}: {problem}" for unit, problem in result.problems.items()])
    if any(receipt.state is State.QUARANTINED for receipt in result.receipts):
        raise typer.Exit(output.DIFFERENCES)


def explain(
    dataset: Annotated[str, typer.Argument(help="The table or collection to explain, as named in the policy file.")],
    unit: Annotated[
        str | None, typer.Argument(help="Show details for only this time range, such as orders/2024-01-01.")
    ] = None,
    unit_option: Annotated[
        str | None,
        typer.Option(
            "--unit",
            help="Show details for only this time range. You can pass the time range as the second argument instead.",
        ),
    ] = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Show every time range, and how each policy rule applies to it.")
    ] = False,
    at: PreviewAt = None,
    as_json: Json = False,
) -> None:
    """Show where a table's rows are, when they move next, and why.

    The output has one line for each time range of the table or collection, such as a day or a month. For a single time
    range, or with --all, the output shows how each policy rule applies, and whether the move was rescheduled. The
    output links to the reports of the data quality checks.

    Examples:
        tiering explain orders
        tiering explain orders orders/2024-01-01 --json
    """
    from tiering.lifecycle import explain_dataset
    from tiering.settings import load_settings

    now = parse_time_option(at)
    name = unit or unit_option
    in_full = bool(name) or everything
    with open_current_stores() as stores:
        declared = stores.policies.dataset(dataset)
        if declared and not declared.is_tiered:
            _show_unmoved(declared, now, as_json)
            return
        target = select_datasets(stores.policies, dataset)[0]
        only_unit = parse_unit(stores, name) if name else None
        explanation = explain_dataset(load_settings(), stores, target, now, only_unit, with_placement=in_full)
        expiries = tenants.preview_expiries(stores, [target], now)
    if only_unit and not explanation.units:
        hint = f"To list the time ranges that contain rows, run `tiering explain {dataset}`."
        raise errors.BadArgument("read unit name", str(name), "this time range has no rows", hint)
    tenants.emit_with_expiries(
        explanation, expiries, as_json, *(() if as_json else _explain_tables(explanation, in_full))
    )
    output.notes(f"{target.name}: {note.code}: {note.text}" for note in explanation.notes)
    _note_routes((target.name, entry.route_reason) for entry in explanation.units)
    if not as_json:
        results = [entry.validation for entry in explanation.units if entry.validation]
        _note_results(results, explanation.data_docs, is_one_unit=bool(only_unit))


def _note_results(entries: Sequence[dict[str, Any]], index: str | None, *, is_one_unit: bool) -> None:
    """Print links to the data quality reports for the output of `tiering explain`.

    If one time range is explained, link to its report. Otherwise link to the reports of quarantined time ranges, and to
    the index of all reports.
    """
    from tiering.lifecycle.integrity import NO_DATA_DOCS_LINK

    for result in [result for result in entries if is_one_unit or result["outcome"] == "quarantined"][:LINKS_MAX]:
        place = result["data_docs"] or f"`tiering results show {result['unit']}`"
        output.note(f"Validation result of {result['unit']}: {place}")
    if entries and not (is_one_unit and index):
        output.note(f"Data Docs: {index}" if index else NO_DATA_DOCS_LINK)


def _show_unmoved(dataset: Dataset, now: datetime, as_json: bool) -> None:
    from tiering.lifecycle.plan import unmoved_reason

    reason = unmoved_reason(dataset)
    document = {"now": now, "dataset": dataset.name, "reference": None, "notes": [reason], "units": []}
    output.emit(document, as_json)
    output.note(f"{dataset.name}: {reason.code}: {reason.text}")


def _explain_tables(explanation: DatasetExplanation, in_full: bool) -> list[output.Table]:
    rows = explanation.units
    entries = rows if in_full else rows[-UNITS_MAX:]
    ages = f" (ages as of {format_value(explanation.reference)})" if explanation.reference else ""
    cutoff_note = f"; newest {len(entries)} of {len(rows):,}, see --all" if len(entries) < len(rows) else ""
    headers = ["unit", "tier", "state", "rows", "late rows", "size", "next move, or why not"]
    optional = ["size", "late rows", "state", "rows"]
    unit_rows = [_unit_row(row, explanation.now) for row in entries]
    table = output.Table(f"units of {explanation.dataset}{ages}{cutoff_note}", headers, unit_rows, optional)
    return [table, *(rules for row in entries for rules in _rule_tables(row))] if in_full else [table]


def _unit_row(row: UnitExplanation, now: datetime) -> tuple[Any, ...]:
    place = row.storage_class if row.tier == "cold" else ""
    tier = " ".join(word for word in (row.tier, "compressed" if row.compressed else "", place) if word)
    reasons = "; ".join(f"{reason.code}: {reason.text}" for reason in row.reasons)
    due_move = f"{shown_name(str(row.next))} now"
    if row.route:
        due_move += f" ({row.route})"
    if row.rehydrated_until and row.rehydrated_until > now:
        due_move += f"; rehydrated until {format_value(row.rehydrated_until)}"
    size = format_bytes(row.size_bytes)
    return row.unit, tier, row.state, row.rows, row.late_rows, size, reasons or due_move


def _rule_tables(row: UnitExplanation) -> list[output.Table]:
    rules = [
        (
            f"{shown_name(rule.transition)} {rule.target}".strip(),
            rule.value,
            rule.threshold,
            rule.policy if rule.policy != rule.threshold else "",
            rule.due_at,
            rule.verdict,
        )
        for rule in row.rules
    ]
    headers = ["rule", "age", "threshold", "policy", "date", "verdict"]
    lines = [("location", row.location or "none (expired)")]
    lines += [(label, text) for label, text in (("hold", row.hold), ("lease", row.lease)) if text]
    if result := row.validation:
        score = f"{result['expectations'] - result['failures']} of {plural(result['expectations'], 'expectation')} met"
        lines.append(("data quality check", f"{result['outcome']} for {shown_name(result['transition'])}, {score}"))
    lines += [("placement", "; ".join(row.placement))] if row.placement else []
    tables = [output.Table("\n".join([row.unit, *map(": ".join, lines)]), headers, rules)]
    return tables + [_pin_table(pin) for pin in row.pins]


def _pin_table(pin: Pin) -> output.Table:
    from tiering.lifecycle.plan import describe_shift

    title = (
        f"pinned: {shown_name(pin.transition)} {describe_shift(pin.shift_seconds)}, "
        f"until {format_value(pin.until)} unless renewed"
    )
    terms = [(t.name, t.value, t.threshold, t.tier, f"{t.contribution:+d}") for t in pin.terms]
    return output.Table(title, ["term", "value", "threshold", "tier", "points"], terms)


def placement(
    dataset: OneDataset = None,
    apply: Annotated[
        bool,
        typer.Option(
            "--apply",
            help="Save the earlier or later move dates that this command shows, so that Tiering moves the data "
            "on those dates.",
        ),
    ] = False,
    at: ApplyAt = None,
    as_json: Json = False,
) -> None:
    """Show which moves happen earlier or later than usual, and why.

    Tiering can shift the date of a move, depending on how often the data is read, how old it is and how important it
    is. See docs/optional/placement.md.

    Examples:
        tiering placement --dataset orders
        tiering placement --apply --json
    """
    from tiering.lifecycle.planning import place_dataset

    now = parse_time_option(at)
    results = []
    problems: list[errors.TieringError] = []
    with open_current_stores() as stores:
        for target in choose_datasets(stores.policies, None, dataset, has_mongo=stores.has_hot_mongo):
            try:
                results.append(place_dataset(stores, target, now, actor(), dry_run=not apply))
            except errors.StoreUnavailable:
                raise  # each further dataset would wait for it too
            except errors.TieringError as exc:
                problems.append(exc)
    if problems and not results:
        raise problems[0]
    outcomes = [result.outcome for result in results]
    pin_count = sum(len(result.written) for result in results)
    document = {
        "now": now,
        "applied": apply,
        "pins_written": pin_count,
        "failed": [str(problem) for problem in problems],
        "datasets": [_outcome_fields(outcome) for outcome in outcomes],
    }
    headers = ["subject", "heat", "age", "importance", "total", "tier", "transition", "action", "reason"]
    rows = [_decision_row(decision) for outcome in outcomes for decision in outcome.decisions]
    title = f"decisions at {format_time(now)} ({plural(pin_count, 'pin')} written)"
    output.emit(document, as_json, output.Table(title, headers, rows, ["importance", "age", "heat", "total", "tier"]))
    for outcome in outcomes:
        hot = ", ".join(score.symbol for score in outcome.hot_symbols)
        output.note(f"{outcome.dataset}: {outcome.heat}{f'; hot symbols: {hot}' if hot else ''}")
    output.exit_on_problems(problems)


def _outcome_fields(outcome: PlacementOutcome) -> dict[str, Any]:
    return {
        "dataset": outcome.dataset,
        "heat": outcome.heat,
        "decisions": [_decision_fields(decision) for decision in outcome.decisions],
        "hot_symbols": [score.symbol for score in outcome.hot_symbols],
    }


def _decision_fields(decision: PlacementDecision) -> dict[str, Any]:
    score = decision.score
    pin = decision.pin
    return {
        "begin": score.begin,
        "terms": [{**output.plain(term), "contribution": term.contribution} for term in score.terms],
        "total": score.total,
        "tier": score.tier,
        "transition": decision.transition,
        "verb": decision.verb,
        "text": decision.text,
        "shift_seconds": pin.shift_seconds if pin else None,
        "until": pin.until if pin else None,
    }


def _decision_row(decision: PlacementDecision) -> tuple[Any, ...]:
    score = decision.score
    subject = f"{score.dataset} {score.begin:%Y-%m-%dT%H}" if score.begin else score.dataset
    terms = (f"{term.value} ({term.threshold}) {term.contribution:+d}" for term in score.terms)
    tier = score.tier or "unknown"
    return (subject, *terms, score.total, tier, shown_name(decision.transition or ""), decision.verb, decision.text)

"""`tiering run` without a kind, which does all the work that is due, and what it shares with a run of one kind."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from tiering import errors
from tiering.cli import output, project
from tiering.cli.common import actor, confirm_future, is_interactive
from tiering.cli.lifecycle import first_run, tenants, work_summary
from tiering.cli.reconcile import reconcile_if_routine
from tiering.context import choose_datasets, load_policies, open_current_stores, select_families
from tiering.model import Transition
from tiering.model.conflicts import CONFLICTS_COMMAND
from tiering.model.text import format_bytes

if TYPE_CHECKING:
    from tiering.cli.jobs import JobLog
    from tiering.lifecycle import DueMovesResult, DueWorkResult
    from tiering.model import Dataset
    from tiering.settings import Settings
    from tiering.stores.opening import Stores

OUT_OF_TIME = "The time of --max-time is over. The next run continues with whatever is still due."


def run_all(
    log: JobLog,
    dataset: str | None,
    at: datetime | None,
    time_limit: timedelta | None,
    *,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Install what is missing, do the due work, and print a summary. Before a first run, show the plan and ask."""
    from tiering.lifecycle import run_due_work
    from tiering.settings import load_settings
    from tiering.stores.opening import open_stores

    def clock() -> datetime:
        return at or datetime.now(UTC)

    now = clock()
    lake = first_run.offer_lake()
    settings = load_settings(lake=str(lake)) if lake else load_settings()
    policies = load_policies(settings.policies)
    chosen = choose_datasets(policies, None, dataset, has_mongo=bool(settings.hot_mongo_url))
    datasets = select_families(policies, [target.name for target in chosen])
    with open_stores(settings, policies) as stores:
        new_datasets = first_run.find_new_datasets(stores, datasets)
        output.notes(f"WARNING: {warning}" for warning in project.describe_removed_datasets(stores))
        if dry_run:
            work_summary.show_plan(stores, datasets, new_datasets, lake, now, as_json)
            return
        _confirm(stores, datasets, new_datasets, lake, now, yes=yes)
    is_time_up = start_timer(time_limit)  # only now, because the user may have taken long to answer
    if lake:
        first_run.save_lake(lake)
        settings = load_settings()
    elif new_datasets:
        project.save_exported_settings()
    with open_current_stores() as stores:
        problems = _install(settings, stores, new_datasets, now)
        if problems:
            # One table that cannot be installed must not stop the work on the others.
            missing = {target.root.name for target in first_run.find_new_datasets(stores, new_datasets)}
            datasets = [target for target in datasets if target.root.name not in missing]
            new_datasets = [target for target in new_datasets if target.root.name not in missing]
            if not datasets:
                raise problems[0]

        def run_stage(flow: Transition, targets: Sequence[Dataset], kinds: Sequence[Transition]) -> DueMovesResult:
            moves = run_moves(stores, targets, kinds, clock(), settings.fan_out, is_time_up)
            record_moves(log, stores, flow, targets, moves)
            return moves

        result = run_due_work(stores, datasets, clock, actor(), run_stage, is_time_up)
        if not dataset and not result.out_of_time:
            _scrub_if_due(log, stores, result)
    for flow, flow_problems in result.upkeep.items():
        if flow == "sweep" or not dataset:
            log.end(log.select(flow), flow_problems)
    for problem in problems:
        result.add_problem(problem)
    log.add_problems(result.problems)
    _show_result(datasets, new_datasets, result, now, as_json)


def _scrub_if_due(log: JobLog, stores: Stores, result: DueWorkResult) -> None:
    from tiering.model.scrub import BUDGET_GIB

    try:
        jobs = [job for job in log.select("scrub") if log.is_due(job, at_first=False)]
        if not jobs:
            return
        from tiering.recovery import run_scrub

        with log.attempt(jobs), output.progress("scrubbing"):
            report = run_scrub(stores, actor(), budget_gib=BUDGET_GIB)
    except errors.TieringError as exc:
        result.add_problem(exc)
        return
    if report.unrepaired:
        result.add_problem(f"{report.summary}. See docs/runbooks/damaged-object.md.")
    else:
        output.note(report.summary)


def start_timer(limit: timedelta | None) -> Callable[[], bool] | None:
    """Return a function that says whether the time of --max-time has passed, or None without that option."""
    if limit is None:
        return None
    deadline = time.monotonic() + limit.total_seconds()
    return lambda: time.monotonic() >= deadline


def _install(
    settings: Settings, stores: Stores, datasets: Sequence[Dataset], now: datetime
) -> list[errors.TieringError]:
    """Install the classes of these datasets, and return the errors. Other classes may need a server that is not set."""
    from tiering.onboarding import install_policy

    problems = []
    for name in dict.fromkeys(dataset.policy.name for dataset in datasets):
        try:
            install_policy(
                settings,
                stores,
                now,
                actor(),
                output.note,
                data_class=name,
                enables_lock=False,
                allowed_publications=(),
            )
        except errors.TieringError as exc:
            problems.append(exc)
    return problems


def _confirm(
    stores: Stores,
    datasets: Sequence[Dataset],
    new_datasets: Sequence[Dataset],
    lake: Path | None,
    now: datetime,
    *,
    yes: bool,
) -> None:
    """Ask before a dataset is installed. On a terminal, also ask before its first move, or for a future --at."""
    first_datasets = new_datasets
    if not new_datasets and is_interactive() and not yes:
        unmoved = [
            dataset.name for dataset in datasets if not dataset.parent and not stores.ledger.has_moves(dataset.name)
        ]
        first_datasets = select_families(stores.policies, unmoved)
    if first_datasets:
        plan = work_summary.plan_work(stores, datasets, new_datasets, now)
        first_names = {dataset.name for dataset in first_datasets}
        if new_datasets or any(work.dataset in first_names for work in plan.work):
            texts = [*plan.notes, *first_run.describe_installation(stores, new_datasets, lake)]
            first_run.confirm(texts, plan.table(), yes=yes)
            return
    confirm_future(now, yes, "Do", lambda: _future_table(stores, datasets, now))


def _future_table(stores: Stores, datasets: Sequence[Dataset], now: datetime) -> output.Table:
    from tiering.lifecycle import run_sweep

    rows = list(expiring_table(stores, datasets, now).rows)
    for copy in run_sweep(stores, now, "", dry_run=True):
        if not copy.is_kept:
            rows.append((copy.location, None, format_bytes(copy.size_bytes)))
    return output.Table("would delete", ["unit or old copy", "rows", "size"], rows)


def _show_result(
    datasets: Sequence[Dataset],
    new_datasets: Sequence[Dataset],
    result: DueWorkResult,
    now: datetime,
    as_json: bool,
) -> None:
    """Print the summary, and exit with a nonzero code if something failed or is in quarantine."""
    reports = [moves.report for moves in result.moves]
    receipts = [receipt for moves in result.moves for receipt in moves.receipts]
    work = work_summary.summarize_result(datasets, result)
    quarantined = list(dict.fromkeys(unit for report in reports for unit in report.to_result().quarantined))
    document = {
        "now": now,
        "installed": [dataset.name for dataset in new_datasets],
        "work": work,
        "receipts": receipts,
        "swept": result.swept,
        "compacted": result.compacted,
        "failed": result.problems,
        "quarantined": quarantined,
        "warnings": [warning for moves in result.moves for warning in moves.expiry_warnings],
        "waiting": [wait for report in reports for wait in report.waits],
        "out_of_time": result.out_of_time,
    }
    expiries = [expiry for report in reports for expiry in report.tenant_expiries]
    tenants.emit_with_expiries(document, expiries, as_json, *([work_summary.work_table("done", work)] if work else []))
    show_warnings(result.moves)
    output.notes(work_summary.describe_cleanup(result))
    if result.out_of_time:
        output.note(OUT_OF_TIME)
    output.exit_on_problems(result.problems)
    if quarantined:
        output.exit_on_problems([work_summary.describe_quarantine(quarantined)], output.DIFFERENCES)
    output.notes(work_summary.suggest_next_steps(result, work, is_first=bool(new_datasets)))


def run_moves(
    stores: Stores,
    datasets: Sequence[Dataset],
    kinds: Sequence[Transition],
    now: datetime,
    fan_out: int,
    is_time_up: Callable[[], bool] | None,
) -> DueMovesResult:
    """Run the due moves of these kinds, with a progress bar."""
    from tiering import corrections
    from tiering.lifecycle import run_due_moves, select_cascading

    for dataset in select_cascading(stores, [dataset.name for dataset in datasets]):
        output.notes(corrections.apply_cascades(stores, dataset, now, actor()))
    expire_tenants = partial(tenants.run_expiry, stores, now)
    return run_due_moves(
        stores,
        datasets,
        kinds,
        now,
        actor(),
        fan_out,
        output.progress,
        expire_tenants,
        reconcile_if_routine,
        is_time_up,
    )


def record_moves(
    log: JobLog, stores: Stores, flow: Transition, targets: Sequence[Dataset], result: DueMovesResult
) -> None:
    """Record the outcome of each of a flow's jobs whose datasets were all among the targets."""
    from tiering.policy.kinds import applies_to, rules_of
    from tiering.policy.usage import MONGODB

    report = result.report
    datasets = [dataset for dataset in stores.policies.datasets if dataset.is_tiered]
    datasets = [dataset for dataset in datasets if stores.has_hot_mongo or MONGODB not in rules_of(dataset).needs]
    datasets = [dataset for dataset in datasets if applies_to(flow.replace("-", "_"), dataset)]
    stalls = [(wait.dataset, wait.text) for wait in report.waits if wait.is_stalled]
    for job in log.select(flow):
        roots = {
            dataset.root.name for dataset in datasets if job.parameters["data_class"] in (None, dataset.policy.name)
        }
        names = {dataset.name for dataset in targets if dataset.root.name in roots}
        problems = [text for subject, text in (*report.problems.items(), *stalls) if subject.partition("/")[0] in names]
        has_moved = any(receipt.unit.dataset in names for receipt in report.receipts)
        if roots <= names and (problems or has_moved or not report.out_of_time):
            log.end([job], problems)


def show_warnings(results: Sequence[DueMovesResult]) -> None:
    """Print why moves wait or were stopped. Several stages may report the same thing, which is printed once."""
    texts = []
    for result in results:
        texts += [*result.conflict_warnings, *result.report.leased.values()]
        texts += [f"{text}." for text in result.report.describe_waits()]
        texts += [f"WARNING: {warning}" for warning in result.expiry_warnings]
        for receipt in result.receipts:
            release = f"`tiering release {receipt.unit.name}`"
            if CONFLICTS_COMMAND in receipt.problem or release in receipt.problem:
                texts.append(f"{receipt.unit} is {receipt.state}: {receipt.problem}")
            elif receipt.problem:
                hint = f"HINT: Fix the cause, and then run {release}."
                texts.append(f"{receipt.unit} is {receipt.state}: {receipt.problem}. {hint}")
    output.notes(dict.fromkeys(texts))


def expiring_table(stores: Stores, datasets: Sequence[Dataset], now: datetime) -> output.Table:
    """List the time ranges that would expire, for a confirmation."""
    from tiering.lifecycle import list_expiring_units

    units = list_expiring_units(stores, datasets, now)
    rows = [(name, count, None if size is None else format_bytes(size)) for name, count, size in units]
    for expiry in tenants.preview_expiries(stores, datasets, now):
        rows += [(f"{unit}, by tenant", row_count, None) for unit, row_count in expiry.rows.items()]
    return output.Table("would expire", ["unit", "rows", "size"], rows)

"""Carry out the steps of a run that moves data between tiers as plain function calls, without Prefect.

The Prefect tasks wrap the same functions.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import datetime
from multiprocessing.pool import ThreadPool

from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.key_upkeep import follow_moved_rows
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.plan.moves import LateRows
from tiering.lifecycle.plan.steps import MoveGroup, group_moves
from tiering.lifecycle.planning import table_search
from tiering.lifecycle.planning.hot_survey import read_grid
from tiering.lifecycle.retention import unusual_expiry
from tiering.lifecycle.retention.confirmed_date import advance_confirmed_time
from tiering.lifecycle.schema.table_layout import require_movable
from tiering.lifecycle.space.budget import begin_wave, record_wait
from tiering.lifecycle.steps import run_group
from tiering.model import Dataset, Plan, Receipt, Transition
from tiering.model.reconcile import Reconciled
from tiering.model.space import BudgetWait
from tiering.stores.opening import Stores

Reconcile = Callable[[Stores, datetime, str], Reconciled | None]
"""A callback that runs `tiering reconcile` after a restore, or returns None if an operator must do that.

It is passed in because this package may not import `tiering.recovery`.
"""


def prepare_dataset(
    stores: Stores,
    name: str,
    now: datetime,
    owner: str,
    *,
    checks_conflicts: bool = False,
    forces_search: bool = False,
    reconcile: Reconcile | None = None,
) -> str:
    """Get a dataset ready for moves: create its supporting tables, and finish what a crashed run left. Return a warning
    or "".

    A collection is checked for `_id` conflicts once a day, or now with `checks_conflicts`. A large table without a
    B-tree index on its time column is scanned for old rows occasionally (see planning/table_search.py), or now with
    `forces_search`. With `move_when`, the moved versions of rows that wait are removed (see reopen/).
    """
    dataset = lifecycle.require_dataset(stores, name)
    try:
        _install_and_resume(stores, dataset, now, owner)
    except errors.NotReconciled:
        if reconcile is None or reconcile(stores, now, owner) is None:
            raise
        _install_and_resume(stores, dataset, now, owner)
    require_movable(stores, dataset)
    if dataset.table:
        with stores.hot.transaction("survey", name, read_only=True) as connection:
            estimate = table_search.read_estimate(stores, connection, dataset)
        if estimate:
            table_search.search_if_due(stores, estimate, read_grid(stores, dataset), now, is_forced=forces_search)
    warnings = []
    if dataset.hot == "mongodb":
        from tiering.lifecycle.resolve import check_if_due  # imports MongoDB's driver

        warnings.append(check_if_due(stores, dataset, now, owner, is_forced=checks_conflicts))
    root = lifecycle.require_dataset(stores, dataset.root.name)
    if root.move_when and name == root.family[-1].name:  # the whole family is prepared by now
        from tiering.lifecycle.reopen.api import remove_reopened_versions  # imports Arrow

        warnings += remove_reopened_versions(stores, root, now, owner)
    return " ".join(filter(None, warnings))


def _install_and_resume(stores: Stores, dataset: Dataset, now: datetime, owner: str) -> None:
    install.install_dataset(stores, dataset)
    install.prepare_units(stores, dataset, now)
    unusual_expiry.record_retention(stores, dataset)
    advance_confirmed_time(stores, dataset)
    # A move whose lease is held was not interrupted: another run has committed it, and is removing its source.
    with suppress(errors.LeaseHeld):
        lifecycle.finish_interrupted_moves(stores, dataset, now, owner)
    follow_moved_rows(stores, [dataset])


def begin_groups(stores: Stores, plan: Plan, now: datetime, owner: str, lanes: int) -> tuple[list[MoveGroup], str]:
    """Record the planned moves that fit into the disk and WAL limits. Return them in groups, with any warning about an
    expiry.
    """
    # The imports take seconds. Later, several threads would wait for them while they hold leases.
    kind_of(lifecycle.require_dataset(stores, plan.dataset)).load_transitions()
    move_ids = begin_wave(stores, plan)
    groups = []
    for moves in group_moves(list(move_ids), lanes):
        groups.append(MoveGroup({move_ids[move]: move.unit for move in moves}, now, owner))
    return groups, unusual_expiry.format_warning(stores, list(move_ids.values()))


def take_receipts(stores: Stores, move_ids: Sequence[int]) -> list[Receipt]:
    """Read the results of a dataset's moves, and of the expiries in parent and child tables that committed with
    them.
    """
    from tiering.lifecycle.retention.expire import find_family_expiries  # imports Arrow

    return lifecycle.read_receipts(stores, [*move_ids, *find_family_expiries(stores, move_ids)])


@dataclass
class DirectSteps:
    """Carries out the steps of a run in this process, without Prefect. Any error but a TieringError stops the run.

    Attributes:
        fan_out: How many groups of moves run in parallel, for an application's existing table.
        progress_bar: A context manager that takes a title and a total, and yields a function that advances the bar.
        conflict_warnings, expiry_warnings: Warnings that are collected for the caller to show.
    """

    stores: Stores
    now: datetime
    owner: str
    fan_out: int = 1
    checks_conflicts: bool = False
    forces_search: bool = False
    progress_bar: Callable[[str, int], AbstractContextManager[Callable[[int], None]]] | None = None
    reconcile: Reconcile | None = None
    conflict_warnings: list[str] = field(default_factory=list)
    expiry_warnings: list[str] = field(default_factory=list)

    def prepare(self, dataset: str) -> None:
        """Get a dataset ready for moves, and collect any warning about conflicting MongoDB documents."""
        warning = prepare_dataset(
            self.stores,
            dataset,
            self.now,
            self.owner,
            checks_conflicts=self.checks_conflicts,
            reconcile=self.reconcile,
            forces_search=self.forces_search,
        )
        if warning:
            self.conflict_warnings.append(warning)

    def plan(self, dataset: str, transitions: Sequence[Transition], late_rows: LateRows) -> Plan:
        """Plan which of a dataset's time ranges are due for the given kinds of move."""
        definition = lifecycle.require_dataset(self.stores, dataset)
        return lifecycle.plan_dataset(self.stores, definition, self.now, transitions, late_rows, is_routine=True)

    def begin(self, plan: Plan) -> list[MoveGroup]:
        """Record the planned moves that fit into the disk and WAL limits now, and return them in groups."""
        groups, warning = begin_groups(self.stores, plan, self.now, self.owner, self._lanes(plan.dataset))
        if warning:
            self.expiry_warnings.append(warning)
        return groups

    def move(self, groups: Sequence[MoveGroup], on_end: Callable[[MoveGroup], None]) -> None:
        """Run all steps for each group of moves, in parallel where useful, and call `on_end` for each group."""
        lanes = min(self._lanes(groups[0].dataset), len(groups))
        if lanes == 1:
            for group in groups:
                on_end(self._move_group(group))
            return
        with ThreadPool(lanes) as pool:  # its threads are daemons, so Ctrl-C does not wait for a long step
            for group in pool.imap(self._move_group, groups):
                on_end(group)

    def defer(self, plan: Plan) -> BudgetWait:
        """Record that the plan's moves must wait for the disk or WAL budget."""
        return record_wait(self.stores, plan)

    def take_receipts(self, dataset: str, move_ids: Sequence[int], failures: Mapping[str, str]) -> list[Receipt]:
        """Read the results of the given moves from Tiering's metadata tables."""
        return take_receipts(self.stores, move_ids)

    def track_progress(self, plan: Plan) -> AbstractContextManager[Callable[[int], None]]:
        """Show the caller's progress bar, if it has one."""
        if self.progress_bar is None:
            return nullcontext(lambda _: None)
        return self.progress_bar(f"{plan.moves[0].transition} {plan.dataset}", len(plan.moves))

    def report_error(self, dataset: str, error: Exception) -> None:
        """Raise an unexpected error with its traceback. A TieringError is only listed in the run's report."""
        if not isinstance(error, errors.TieringError):
            raise error

    def _lanes(self, dataset: str) -> int:
        # A seal by rows keeps only one server process busy. The other moves already use this process's cores.
        return self.fan_out if lifecycle.require_dataset(self.stores, dataset).table else 1

    def _move_group(self, group: MoveGroup) -> MoveGroup:
        outcome = run_group(self.stores, list(group.units), group.now, group.owner)
        for error in outcome.failed.values():
            self.report_error(group.dataset, error)
        return group.after_step(outcome.remaining, outcome.failed, outcome.leased)

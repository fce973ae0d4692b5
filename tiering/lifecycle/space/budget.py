"""Keep a large backlog of moves within the policy's limits for disk space and WAL.

A run starts the moves that fit (a *wave*), finishes them, and measures the space again. When no move fits, the run ends
and says why, and the next scheduled run continues. During a move, lifecycle/pacer.py enforces the WAL limit.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import timedelta

from tiering import errors
from tiering.lifecycle.kinds import require_safe_plan
from tiering.lifecycle.plan.in_place import Route
from tiering.lifecycle.plan.space import (
    BudgetUse,
    RowSizes,
    admit_moves,
    estimate_loaded_bytes,
    estimate_move,
    with_single_copy,
)
from tiering.lifecycle.planning.direct_exports import select_exports_in_place
from tiering.lifecycle.planning.survey import require_dataset
from tiering.lifecycle.retention import unusual_expiry
from tiering.lifecycle.space.kinds import space_of
from tiering.model import Move, Plan, Tier, Transition
from tiering.model.space import BudgetWait, SpaceCost
from tiering.model.text import format_bytes, format_time, plural
from tiering.policy.spans import subtract_span
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger import space as ledger
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import take_advisory_lock

STALLED_AFTER = timedelta(days=3)
"""How long moves may wait for disk space, beyond the undo window, before they are reported as stalled.

With a daily cleanup and a daily run, it can normally take up to two days for moves to continue.
"""


def begin_wave(stores: Stores, plan: Plan) -> dict[Move, int]:
    """Record the planned moves that fit into the disk and WAL limits, and return them with their IDs. This is safe to
    repeat.
    """
    costs, unmeasured = _estimate_plan(stores, plan)
    budget = stores.policies.budget
    if not any(cost.extra_bytes or cost.wal_bytes for cost in costs.values()):
        return _open_moves(stores, plan)
    with stores.warm.transaction("reserve space for", plan.dataset) as connection:
        if budget.disk_bytes:
            # All datasets share the budget. Without the lock, two runs could both reserve the same free space.
            take_advisory_lock(connection, Lock.DISK_BUDGET)
        use = _read_use(stores, plan)
        moves = tuple(move for move in admit_moves(costs, budget, use).moves if move not in unmeasured)
        wave = _open_moves(stores, replace(plan, moves=moves))
        if budget.disk_bytes:
            ledger.reserve_bytes(connection, {move_id: costs[move].extra_bytes for move, move_id in wave.items()})
        # Only a new move ends the wait. A move that every run resumes must not hide a stalled backlog.
        ledger.end_wait(connection, plan.dataset, [move for move in wave if move.unit.begin not in use.begun])
    return wave


def begin_waves(stores: Stores, plan: Plan, waits: list[BudgetWait]) -> Iterator[dict[Move, int]]:
    """Record and yield successive batches of moves that fit into the disk and WAL limits.

    The caller must run each batch before requesting the next. If some moves do not fit, the reason is appended to
    `waits`.
    """
    while plan.moves and (wave := begin_wave(stores, plan)):
        yield wave
        plan = replace(plan, moves=tuple(move for move in plan.moves if move not in wave))
    if plan.moves:
        waits.append(record_wait(stores, plan))


def record_wait(stores: Stores, plan: Plan) -> BudgetWait:
    """Record that the planned moves have to wait for disk space or WAL, and return the reason."""
    costs, _ = _estimate_plan(stores, plan)
    admission = admit_moves(costs, stores.policies.budget, _read_use(stores, plan))
    with stores.warm.transaction("record the wait of", plan.dataset) as connection:
        since = ledger.record_wait(connection, plan)
    is_overdue = since + STALLED_AFTER < subtract_span(plan.now, stores.policies.undo_window)
    units = plural(len(plan.moves), "unit waits", "units wait")
    duration = f", without progress since {format_time(since)}" if is_overdue else ""
    text = f"{units}{duration}: {admission.reason or 'a budget was used up, and the next run continues'}"
    return BudgetWait(plan.dataset, len(plan.moves), text, is_overdue or admission.is_oversized)


def predict_wait(stores: Stores, plan: Plan, costs: Mapping[Move, SpaceCost]) -> BudgetWait | None:
    """Return how many planned moves the disk or WAL limit would postpone now, and why. Return None if all of them
    fit.
    """
    if not any(cost.extra_bytes or cost.wal_bytes for cost in costs.values()):
        return None
    use = _read_use(stores, plan)
    if not use.oplog_limit:
        costs = {move: replace(cost, wal_bytes=0) for move, cost in costs.items()}  # WAL drains between the waves
    admission = admit_moves(costs, stores.policies.budget, use)
    count = len(plan.moves) - len(admission.moves)
    text = f"{plural(count, 'due unit')} would wait: {admission.reason}"
    return BudgetWait(plan.dataset, count, text, admission.is_oversized) if count else None


def require_disk_budget(stores: Stores, operation: str, record: UnitRecord, *, is_read_copy: bool = False) -> None:
    """Raise PermanentError if copying a time range into the database would exceed `sweep.disk_budget`.

    With `is_read_copy`, the existing temporary copies of S3 data count against the limit too.
    """
    budget_bytes = stores.policies.budget.disk_bytes
    if not budget_bytes:
        return
    with stores.warm.transaction("measure", record.unit.name, read_only=True) as connection:
        row_bytes = ledger.read_hot_row_bytes(connection, record.unit)
        used_bytes = ledger.sum_read_copy_bytes(connection) if is_read_copy else 0
    needed_bytes = record.size_bytes
    if record.tier is Tier.COLD or record.is_compressed:
        needed_bytes = round(record.row_count * row_bytes) or estimate_loaded_bytes(record.size_bytes)
    if used_bytes + needed_bytes <= budget_bytes:
        return
    cause = f"a copy of this time range needs about {format_bytes(needed_bytes)}"
    if used_bytes:
        cause += f", other read copies take {format_bytes(used_bytes)}"
    cause += f", and `sweep.disk_budget` is {format_bytes(budget_bytes)}"
    raise errors.PermanentError(
        operation, record.unit.name, cause, "If the disk has the space, raise `sweep.disk_budget` in the policy file."
    )


def _open_moves(stores: Stores, plan: Plan) -> dict[Move, int]:
    require_safe_plan(stores, plan)
    move_ids = stores.ledger.open_moves(plan, stores.policies)
    unusual_expiry.review_plan(stores, plan)
    return dict(zip(plan.moves, move_ids, strict=True))


def _estimate_plan(stores: Stores, plan: Plan) -> tuple[dict[Move, SpaceCost], set[Move]]:
    """Estimate the disk space and WAL of each planned move. Also return the moves not measured because they cannot fit
    anyway.
    """
    dataset = require_dataset(stores, plan.dataset)
    space = space_of(stores, dataset)
    profile = space.read_profile(plan.moves)
    needs_sample = stores.policies.budget.disk_bytes or profile.writes_oplog
    routes = dict.fromkeys(select_exports_in_place(stores, dataset, plan.moves, plan.now), Route.IN_PLACE)
    sizes = space.sample_rows(plan.moves, with_lake=bool(routes)) if plan.moves and needs_sample else RowSizes()
    profiles = {move: profile.for_route(routes.get(move)) for move in plan.moves}
    costs = {
        move: estimate_move(dataset, profiles[move], sizes, move, *_count_moved_rows(stores, move))
        for move in plan.moves
    }
    chunk_copies = space.measure_chunk_copies(plan.moves, profile, plan.now)
    costs |= {move: with_single_copy(costs[move], size_bytes) for move, size_bytes in chunk_copies.items()}
    budget = stores.policies.budget
    if not budget.disk_bytes or not any(cost.extra_bytes for cost in costs.values()):
        return costs, set()

    # A plan takes its row counts from statistics, which know nothing of rows that were loaded since. Only the moves
    # that still fit are measured, oldest first, so the reads follow the budget and not the backlog.
    use = _read_use(stores, plan)
    unmeasured = {move for move in costs.keys() - chunk_copies.keys() if costs[move].extra_bytes}
    unmeasured -= {move for move in costs if move.unit.begin in use.begun}
    while next_move := next(filter(unmeasured.__contains__, admit_moves(costs, budget, use).moves), None):
        unmeasured.remove(next_move)
        if measurement := space.measure_hot_rows(next_move, sizes):
            hot_count, unit_sizes = measurement
            moved_counts = _count_moved_rows(stores, next_move)
            counted_move = replace(next_move, row_count=hot_count + sum(moved_counts))
            costs[next_move] = estimate_move(dataset, profiles[next_move], unit_sizes, counted_move, *moved_counts)
    return costs, unmeasured


def _count_moved_rows(stores: Stores, move: Move) -> tuple[int, int]:
    """For a merge, return how many rows of its time range are already in the cold tier and in the warm tier."""
    record = stores.ledger.unit(move.unit.dataset, move.unit.begin) if move.transition is Transition.MERGE else None
    if record is None:
        return 0, 0
    return (record.row_count, 0) if record.tier is Tier.COLD else (0, record.row_count)


def _read_use(stores: Stores, plan: Plan) -> BudgetUse:
    policies = stores.policies
    space = space_of(stores, require_dataset(stores, plan.dataset))
    wal_bytes, wal_reader = space.find_wal_lag(plan.moves) if policies.budget.wal_bytes else (0, "")
    with stores.warm.transaction("list moves of", plan.dataset, read_only=True) as connection:
        begun = ledger.list_begun_units(connection, plan.dataset)
    use = BudgetUse(0, wal_reader, wal_bytes, begun, space.find_oplog_limit())
    if not policies.budget.disk_bytes:
        return use
    spaces = [space_of(stores, dataset) for dataset in policies.datasets if dataset.is_tiered]
    copying = [other.dataset.name for other in spaces if other.copies_hot_rows()]
    passing = [dataset.name for dataset in policies.datasets if dataset.policy.skips_warm]
    with stores.warm.transaction("measure", "the trash", read_only=True) as connection:
        disk_bytes = ledger.sum_extra_bytes(connection, copying, passing, subtract_span(plan.now, policies.undo_window))
    return replace(use, disk_bytes=disk_bytes + sum(other.count_waiting_bytes() for other in spaces))

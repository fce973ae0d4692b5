"""`begin_operation`, the context manager that every operation which changes rows runs in.

It takes the locks, and runs the safety checks and follow-up actions, that declarations.py lists for the operation. If a
lock is lost, all further writes of the operation fail.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

from tiering import errors
from tiering.lifecycle.cache import invalidate_cache, invalidate_if_killed
from tiering.lifecycle.compliance.holds import require_current_holds
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.key_upkeep import follow_moved_rows
from tiering.lifecycle.lake.registrations import follow_lake
from tiering.lifecycle.operations.declarations import After, Before, Operation
from tiering.lifecycle.plan.marks import LAKE
from tiering.model import Dataset
from tiering.stores.advisory_locks import Lock
from tiering.stores.fence import RunningOperation
from tiering.stores.ledger.trash import has_open_erasure
from tiering.stores.opening import Stores
from tiering.upgrade.steps import run_upgrade_steps

log = logging.getLogger(__name__)

# A reconciliation runs the steps once it has paused the moves. An adoption's lock also covers restores of documents.
_WITHOUT_UPGRADE_STEPS = (Operation.RECONCILE, Operation.ADOPT)


@contextmanager
def begin_operation(
    stores: Stores,
    operation: Operation,
    actor: str = "",
    datasets: Sequence[Dataset] = (),
    *,
    dry_run: bool = False,
    wait_seconds: float = 0,
) -> Iterator[None]:
    """Take an operation's locks and run its safety checks, then run the `with` block, and then the follow-up actions.

    The lock is named after the first dataset. Operations can be nested. A dry run only runs the checks on the datasets.
    `wait_seconds` is how long to wait for a lock that another process holds.

    Raises:
        LeaseHeld: Another process holds one of the locks.
        NotOwner, NotReconciled, PolicyError, HeldError: A safety check failed. Nothing was changed.
        StoreUnavailable: A lock was lost. Any later write in the `with` block raises this.
    """
    running = RunningOperation(operation.verb, datasets[0].name if datasets else "the stores")
    needs = frozenset[str]().union(*(marks.stores_of(stores, dataset) for dataset in datasets))
    blocks_erasures = Before.NO_ERASURE in operation.before and any(dataset.subject for dataset in datasets)
    wanted_locks = {operation.lock, Lock.ERASE if blocks_erasures else None}
    keys = [lock.format(running.subject) for lock in Lock if lock in wanted_locks]
    running.watches_writes = bool(keys or operation.after)

    cancel_invalidation: Callable[[], None] = lambda: None  # noqa: E731
    with ExitStack() as watched:
        try:
            with ExitStack() as held:
                for key in keys:
                    lock = stores.warm.hold_session_lock(key, running.name, running.subject, wait_seconds)
                    running.lock_checks.append(held.enter_context(lock))
                if not dry_run:
                    _require_stores(stores, operation, actor, needs)
                    if operation not in _WITHOUT_UPGRADE_STEPS:
                        run_upgrade_steps(stores)
                _require_datasets(stores, operation, datasets, blocks_erasures=blocks_erasures)
                if After.CACHE in operation.after and not dry_run:
                    cancel_invalidation = watched.enter_context(invalidate_if_killed(stores))
                log.debug("began operation=%s subject=%s", operation.name, running.subject)
                stores.warm.fence.running.append(running)
                held.callback(stores.warm.fence.running.remove, running)
                yield
            if running.lost_lock:  # the body has taken the error for that of one unit, and has gone on
                raise running.lost_lock
        except BaseException:
            try:
                _follow_up(stores, operation, running, frozenset())
                cancel_invalidation()
            except errors.TieringError as exc:  # it would hide the error that stopped the operation
                log.warning("%s", exc)
            raise
        _follow_up(stores, operation, running, needs)
        cancel_invalidation()
    if running.has_written and After.KEYS in operation.after:
        root_names = {dataset.root.name for dataset in datasets or stores.policies.datasets}
        follow_moved_rows(stores, [dataset for dataset in stores.policies.datasets if dataset.root.name in root_names])


def _require_stores(stores: Stores, operation: Operation, actor: str, needs: frozenset[str]) -> None:
    # Each check includes the later ones.
    if Before.HOLDS in operation.before:
        require_current_holds(stores, operation.verb, actor, needs)
    elif Before.RECONCILED in operation.before:
        marks.require_reconciled(stores, operation.verb, needs)
    elif Before.RECONCILED_LAKE in operation.before:
        marks.require_reconciled(stores, operation.verb, [LAKE])
    elif Before.OWNER in operation.before:
        stores.ownership.require(operation.verb, [LAKE])


def _require_datasets(
    stores: Stores, operation: Operation, datasets: Sequence[Dataset], *, blocks_erasures: bool
) -> None:
    if operation.before & (Before.DEFINITION | Before.OWN_DEFINITION):
        for dataset in datasets:
            require_definition(stores, dataset, is_untier=Before.OWN_DEFINITION in operation.before)
    if blocks_erasures:
        with stores.warm.transaction("list", "erasures", read_only=True) as connection:
            is_unfinished = has_open_erasure(connection)
        if is_unfinished:  # it may have cleared a unit, but not yet its trash
            hint = "Finish the erasure first: run `tiering erase --user ID --reason TEXT` again for the same person."
            raise errors.HeldError(
                operation.verb,
                datasets[0].name,
                "an erasure is unfinished, so this command could bring back the rows of the erased person",
                hint,
            )


def _follow_up(stores: Stores, operation: Operation, running: RunningOperation, needs: frozenset[str]) -> None:
    """After an operation, invalidate the cache, refresh external Iceberg catalogs and write a restore marker, as
    needed.

    This needs no locks, so it also runs after an operation that lost a lock.
    """
    if running.has_written and After.CACHE in operation.after:
        invalidate_cache(stores)
    follow_lake(stores, running.lake_tables, is_routine=operation is Operation.MOVE)
    if running.has_written and After.MARKS in operation.after:
        lake_only = Before.RECONCILED_LAKE in operation.before
        marks.advance_marks(stores, () if lake_only else needs)

"""Put rows back into the application's table from the holding table in which Tiering keeps them during a move.

This is needed after a failed data quality check, and for `tiering untier`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

from psycopg2 import sql

from tiering import errors
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.retries import retry_briefly, retry_conflicts, with_attempts
from tiering.lifecycle.rows.batches import BatchConnection, open_batches
from tiering.model import Dataset, State, Transition
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.text import plural
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, identifier
from tiering.stores.postgres.pieces import SplitRelation, split_relation
from tiering.stores.postgres.rows import links, sealed, transfer
from tiering.stores.postgres.rows.catalog import moves_by_rows
from tiering.stores.postgres.rows.constraints import find_violations

log = logging.getLogger(__name__)

REFUSALS_MAX = 100
"""The number of rejected rows after which failed batches are no longer split, when rows are put back after a failed
check.

Every run repeats that attempt, so it must stay cheap. `tiering untier` has no such limit.
"""

CAUSES_MAX = 5

_NOT_RETURNED_PREFIX = ". Not returned: "
_retry_on_conflict = with_attempts(retry_conflicts, 20)


@dataclass(frozen=True, slots=True)
class ReturnedRows:
    """The result of moving rows back: how many were moved, and why any others remain in the holding table."""

    row_count: int
    problem: str = ""


@dataclass(slots=True)
class _ReturnTally:
    """The counts of rows put back and rejected so far, kept across retries. `refusals` has each constraint's first
    error.
    """

    tries_every_row: bool = False
    row_count: int = 0
    refused_count: int = 0
    refusals: dict[str, errors.RowsRefused] = field(default_factory=dict)


def describe_refusals(dataset: Dataset, table: str, row_count: int, causes: Iterable[str], hints: Iterable[str]) -> str:
    """Build the message that explains why the user's table rejected rows from a holding table."""
    text = f"{dataset.hot_table} refuses {plural(row_count, 'row')} of {table}: {'; '.join(causes)}"
    return f"{text}. {' '.join(dict.fromkeys(hints))}".removesuffix(".")


def return_sealed_rows(stores: Stores, dataset: Dataset, table: str) -> ReturnedRows:
    """Move the rows of a holding table back into the application's table with their child rows, and drop the holding
    table.

    This is safe to interrupt and repeat. A child dataset's rows go to its `_late` table, and return when their parent
    rows do. Rows that the application's table rejects stay where they are, and queries still see them. The caller must
    keep other moves of the time range from running.

    Raises:
        CommitConflict: A table or a conflicting row stayed locked.
        IncompatibleColumns: A column's type has changed, and the rows no longer fit.
    """
    _retry_on_conflict(_unfence_table, stores, dataset, table)
    return _retry_on_conflict(_drain_sealed_table, stores, dataset, table, _ReturnTally(tries_every_row=True))


def _unfence_table(stores: Stores, dataset: Dataset, table: str) -> None:
    with stores.hot.transaction("return rows of", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        sealed.allow_writes(connection, table)
        sealed.resume_autovacuum(connection, dataset, table)  # rows that cannot return stay in this table


def _drain_sealed_table(stores: Stores, dataset: Dataset, table: str, tally: _ReturnTally) -> ReturnedRows:
    with open_batches(stores, dataset, table, sealed.count_rows(stores.hot, dataset, table)) as batches:
        with batches.transaction() as connection:
            # If either side can have a key twice, a row with the same key is another row, not a newer version.
            # A key with NULL equals no other, and keeps the sealed table from getting a primary key.
            is_unique = partitions.unique_key_covers(connection, dataset.table, dataset.key, ignores_nulls=True)
            skips_existing = is_unique and sealed.add_primary_key(connection, table, dataset)

        if batches.has_links:
            _return_linked_rows(batches, skips_existing, tally)
        split = split_relation(stores.hot, identifier(table), table)
        # A linked row may be refused only because it comes before the row that it refers to. The passes are therefore
        # repeated until one returns nothing.
        while True:
            count_before = tally.row_count
            causes = _return_pieces(batches, split, skips_existing, tally)
            if not batches.has_links or tally.row_count == count_before:
                break
            tally.refusals.clear()

        # Paced, because this scan prunes every page.
        remaining_count = sealed.count_rows(stores.hot, dataset, table, wait=batches.pacer.wait)
        if not remaining_count and sealed.drop_drained_table(stores.hot, dataset, table):
            return ReturnedRows(tally.row_count)
        with batches.transaction() as connection:
            # No row was refused, so the table can remain only because another process has changed it.
            if not tally.refusals and not causes:
                raise errors.CommitConflict(
                    "return rows of",
                    table,
                    "another command changed this table while its rows were being moved back",
                    RUN_AGAIN_HINT,
                )
            partitions.block_writes(connection, table)
            if tally.tries_every_row and not dataset.parent:
                sealed.mark_withheld(connection, table)

    hints = [transfer.REFUSAL_HINT] if causes else []
    for refusal in tally.refusals.values():
        causes.append(refusal.cause)
        hints.append(refusal.hint)
    return ReturnedRows(tally.row_count, describe_refusals(dataset, table, remaining_count, causes, hints))


def _return_pieces(
    batches: BatchConnection, split: SplitRelation, skips_existing: bool, tally: _ReturnTally
) -> list[str]:
    """Try once to put each row back into the application's table, skipping rows that violate a constraint. List the
    violations.
    """
    table = batches.members[0].holding_table
    causes: list[str] = []
    for piece in split.pieces:
        is_violation: sql.Composable = sql.SQL("false")
        # The constraints are written for the new types, so they cannot be tried on rows that are yet to be cast.
        if tally.tries_every_row and not batches.dataset.parent and not batches.members[0].casts:
            with batches.transaction() as connection:
                split.prefer_range_scan(connection)
                piece_causes, is_violation = find_violations(connection, batches.dataset, table, piece.condition)
            causes += piece_causes
        may_return = sql.SQL("{} AND NOT {}").format(piece.condition, is_violation)
        for positions in batches.iter_positions(table, may_return, has_constraints=True):
            _return_batch(batches, positions, skips_existing, tally)
    return list(dict.fromkeys(causes))


def _return_linked_rows(batches: BatchConnection, skips_existing: bool, tally: _ReturnTally) -> None:
    """Put back each group of rows that reference each other in one statement. Rejected groups are left for the
    caller.
    """
    tables = {member.dataset.name: member.holding_table for member in batches.members}
    with batches.transaction() as connection:
        linked_rows = links.find_linked_rows(connection, batches.dataset, sql.SQL("true"), tables=tables)

    def return_groups(groups: list[list[str]]) -> None:
        rows = transfer.delete_returning(batches.members[0].holding_table, list(chain.from_iterable(groups)))
        move = partial(transfer.move_rows_back, members=batches.members, rows=rows, yields=skips_existing)
        try:
            tally.row_count += retry_briefly(batches.run, move)
        except errors.RowsRefused:
            if half := len(groups) // 2:
                return_groups(groups[:half])
                return_groups(groups[half:])

    for groups in batches.pack_groups([*linked_rows.groups, linked_rows.tied]):
        return_groups(groups)


def _return_batch(batches: BatchConnection, positions: list[str], skips_existing: bool, tally: _ReturnTally) -> None:
    """Move a batch of rows back. If the table rejects it, bisect the batch to move the acceptable rows."""
    rows = transfer.delete_returning(batches.members[0].holding_table, positions)
    try:
        tally.row_count += retry_briefly(
            batches.run, partial(transfer.move_rows_back, members=batches.members, rows=rows, yields=skips_existing)
        )
    except errors.RowsRefused as exc:
        half = len(positions) // 2
        if not half:
            tally.refused_count += 1
            if len(tally.refusals) < CAUSES_MAX:
                tally.refusals.setdefault(exc.cause.partition(":")[0], exc)
        elif tally.tries_every_row or tally.refused_count < REFUSALS_MAX:
            _return_batch(batches, positions[:half], skips_existing, tally)
            _return_batch(batches, positions[half:], skips_existing, tally)


def seal_takes_rows(context: MoveContext) -> bool:
    """Return whether a move deletes rows from the application's table, so that they must be put back if a check
    fails.
    """
    if not context.dataset.table or context.record.transition not in (Transition.HOT_TO_WARM, Transition.MERGE):
        return False
    with context.stores.hot.transaction("inspect", context.dataset.table) as connection:
        return moves_by_rows(connection, context.dataset)


def return_quarantined_rows(context: MoveContext) -> MoveRecord:
    """Put the rows of a move that failed its checks back into the application's table.

    The caller must hold the move's lock. If some rows cannot be put back, that is added to the move's `problem`.
    """
    stores = context.stores
    return_problem = ""
    if not (table := _find_sealed_table(context)):
        return context.record
    try:
        with stores.warm.transaction("return rows of", table) as ledger:
            stores.ledger.require_lease(ledger, context.record)
            _unfence_table(stores, context.dataset, table)
        return_problem = _retry_on_conflict(_drain_sealed_table, stores, context.dataset, table, _ReturnTally()).problem
    except (errors.CommitConflict, errors.IncompatibleColumns) as exc:
        return_problem = f"the rows in {table}, because {exc.cause}"
    # Every run tries again, so the previous attempt's addition to the message is replaced.
    problem = context.record.problem.partition(_NOT_RETURNED_PREFIX)[0]
    if return_problem:
        log.warning(
            "Some rows of the quarantined move %s were not returned to your table: %s", context.record, return_problem
        )
        problem += _NOT_RETURNED_PREFIX + return_problem
    return context.advance_and_commit(State.QUARANTINED, problem=problem)


def resume_return(context: MoveContext) -> None:
    """Continue putting the rows of a failed move back into the application's table, unless another process is doing
    so.
    """
    if context.record.state is State.QUARANTINED and seal_takes_rows(context) and _find_sealed_table(context):
        with suppress(errors.LeaseHeld), context.stores.ledger.lease(context.record.move_id, context.owner) as record:
            # An operator may have released the move before the lease was taken.
            if record.state is State.QUARANTINED:
                return_quarantined_rows(context.with_record(record))


def resume_autovacuum(stores: Stores, dataset: Dataset) -> None:
    """Let autovacuum process the tables whose rows were bound for S3, but which an earlier run left in the database.

    If a table is locked, the next run tries again.
    """
    with suppress(errors.CommitConflict), stores.hot.transaction("resume autovacuum of", dataset.name) as connection:
        sealed.resume_autovacuum(connection, dataset)


def _find_sealed_table(context: MoveContext) -> str:
    table = context.record.source or partitions.hot_partition(context.unit)
    with context.stores.hot.transaction("find", table, read_only=True) as connection:
        is_sealed = partitions.parent_table(connection, table) == partitions.sealed_parent(context.dataset.name)
        return table if is_sealed else ""

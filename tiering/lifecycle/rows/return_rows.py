"""Return the rows of a sealed table to the owner's table, a batch at a time: after a quarantine, and for `untier`."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from psycopg2 import sql

from tiering import errors
from tiering.lifecycle.move_context import MoveContext, retrying
from tiering.lifecycle.rows.batches import BatchConnection, open_batches
from tiering.model import Dataset, State, Transition
from tiering.model.text import plural
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, fetch_value, identifier
from tiering.stores.postgres.rows import sealed, transfer
from tiering.stores.postgres.rows.catalog import moves_by_rows

log = logging.getLogger(__name__)

REFUSALS_MAX = 100
"""After this many refused rows, a batch that is refused is no longer searched for rows that could return."""

_STAYING = ". Not returned: "
_briefly = retrying(errors.CommitConflict, attempts=4, pause=0.02)
_patiently = retrying(errors.CommitConflict, attempts=20, pause=0.05)


@dataclass(frozen=True, slots=True)
class ReturnedRows:
    """The number of rows that have returned, and why the others are still in the sealed table, if any are."""

    row_count: int
    problem: str = ""


@dataclass(slots=True)
class _ReturnTally:
    row_count: int = 0
    refusals: list[errors.RowsRefused] = field(default_factory=list)


def give_back(stores: Stores, dataset: Dataset, table: str) -> ReturnedRows:
    """Move a sealed table's rows back with their children, and drop it. Can be killed and repeated.

    A child's rows go to its late table, and follow when their parent rows do. Rows that the owner's table refuses stay
    where they are, visible to readers. The caller keeps the unit from moving meanwhile.

    Raises:
        CommitConflict: a table or a conflicting row stayed locked.
        IncompatibleColumns: a type has changed in a way that the rows cannot follow.
    """
    _patiently(_unfence, stores, table)
    return _patiently(_empty, stores, dataset, table, _ReturnTally())


def _unfence(stores: Stores, table: str) -> None:
    with stores.hot.transaction("return rows of", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        sealed.unfence(connection, table)


def _empty(stores: Stores, dataset: Dataset, table: str, tally: _ReturnTally) -> ReturnedRows:
    with open_batches(stores, dataset, table) as batches:
        with batches.transaction() as connection:
            # If either side can have a key twice, a row with the same key is another row, not a newer version.
            is_unique = partitions.unique_key_covers(connection, dataset.table, dataset.key)
            yields = is_unique and sealed.add_key(connection, table, dataset.key)
        for positions in batches.positions(table, sql.SQL("true")):
            _return_batch(batches, positions, yields, tally)
        with batches.transaction() as connection:
            if sealed.drop_if_empty(connection, dataset, table):
                return ReturnedRows(tally.row_count)
            left = fetch_value(connection, sql.SQL("SELECT count(*) FROM {}").format(identifier(table)))
            if not tally.refusals:
                raise errors.CommitConflict("return rows of", table, "it was changed meanwhile", "Run it again.")
            partitions.fence(connection, table)
    first = tally.refusals[0]
    text = f"{first.subject} refuses {plural(left, 'row')} of {table}: {first.cause}. {first.hint}"
    return ReturnedRows(tally.row_count, text.removesuffix("."))


def _return_batch(batches: BatchConnection, positions: list[str], yields: bool, tally: _ReturnTally) -> None:
    """Return some rows. If one is refused, bisect them, so that the others return."""
    rows = transfer.taken_from(batches.members[0].ours, positions)
    try:
        tally.row_count += _briefly(
            batches.run, partial(transfer.put_back, members=batches.members, rows=rows, yields=yields)
        )
    except errors.RowsRefused as exc:
        half = len(positions) // 2
        if not half:
            tally.refusals.append(exc)
        elif len(tally.refusals) < REFUSALS_MAX:
            _return_batch(batches, positions[:half], yields, tally)
            _return_batch(batches, positions[half:], yields, tally)


def takes_rows(work: MoveContext) -> bool:
    """Return whether a move's seal takes rows that have to return if it is quarantined."""
    if not work.dataset.table or work.record.transition not in (Transition.HOT_TO_WARM, Transition.MERGE):
        return False
    with work.stores.hot.transaction("inspect", work.dataset.table) as connection:
        return moves_by_rows(connection, work.dataset)


def return_quarantined(work: MoveContext) -> MoveRecord:
    """Give back what a leased, quarantined move has sealed. Rows that stay are named in the move's problem."""
    stores, staying = work.stores, ""
    if not (table := _sealed_table(work)):
        return work.record
    try:
        with stores.warm.transaction("return rows of", table) as ledger:
            stores.ledger.require_lease(ledger, work.record)
            _unfence(stores, table)
        staying = _patiently(_empty, stores, work.dataset, table, _ReturnTally()).problem
    except (errors.CommitConflict, errors.IncompatibleColumns) as exc:
        staying = f"the rows in {table}, because {exc.cause}"
    if staying:
        log.warning("rows not returned move=%s problem=%s", work.record, staying)
    problem = work.record.problem.partition(_STAYING)[0] + (staying and _STAYING + staying)
    return work.advance_and_commit(State.QUARANTINED, problem=problem)


def resume_return(work: MoveContext) -> None:
    """Continue with the rows that a quarantined move has not yet returned, unless another run is doing that."""
    if work.record.state is State.QUARANTINED and takes_rows(work) and _sealed_table(work):
        with suppress(errors.LeaseHeld), work.stores.ledger.lease(work.record.move_id, work.owner) as record:
            if record.state is State.QUARANTINED:
                return_quarantined(work.at(record))


def _sealed_table(work: MoveContext) -> str:
    table = work.record.source or partitions.hot_partition(work.unit)
    with work.stores.hot.transaction("find", table, read_only=True) as connection:
        return table if partitions.parent_of(connection, table) == partitions.sealed_parent(work.dataset.name) else ""

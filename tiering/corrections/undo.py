"""Undo `tiering delete` by inserting the rows that the delete saved back into the hot tier.

The next scheduled move returns the rows to the tier that holds their time range. A row is skipped if its key already
exists in any tier. Therefore no row that was written after the delete is lost, and an undo can be killed and repeated.
Parent and child rows of a time range are restored together.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cache, partial

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.corrections import plan
from tiering.corrections.effects import TrashedRows
from tiering.corrections.unit import deletion_effects_of
from tiering.lifecycle import (
    MoveContext,
    Operation,
    UndoableMove,
    begin_operation,
    prepare_units,
    read_holds,
    retry_while_moving,
)
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.lake import require_readable
from tiering.lifecycle.plan import has_deleted_rows
from tiering.lifecycle.planning import require_dataset
from tiering.lifecycle.schema import read_change_state, record_layout, require_not_replaced
from tiering.model import Dataset, Form, State, Tier
from tiering.policy.spans import add_span
from tiering.stores.ledger import takeover, trash
from tiering.stores.ledger.columns import table_identity, without_timeline
from tiering.stores.ledger.expiries import last_discard_move_id
from tiering.stores.ledger.records import OPEN_STATES, MoveRecord, TrashRecord
from tiering.stores.ledger.units import read_unit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

_EXPIRES_AGAIN = (
    "the next expiry deletes these rows again, unless their tenants' retention is longer or they have a hold"
)

DeleteMoves = dict[tuple[datetime, int], MoveRecord]
"""The last recorded move of each delete in each time range. The key is the range's start and the delete's number."""


def list_deletes(stores: Stores, dataset: Dataset, begin: datetime | None = None) -> list[UndoableMove]:
    """List the deletes that can be undone, with one entry per time range. If `begin` is given, list only that time
    range.
    """
    trashed_deletes = _read_trashed_deletes(stores, dataset, begin)
    if not trashed_deletes:
        return []
    family = require_dataset(stores, dataset.root.name).family
    tiers = _read_tiers(stores, dataset)
    # A family returns at once, so what forbids the undo in one table forbids it in all.
    root_tiers = _read_tiers(stores, dataset.root) if dataset.parent else tiers
    root_moves = _read_delete_moves(stores, dataset.root, begin)
    interrupted_numbers = _find_interrupted_deletes(stores, family[1:], root_moves, begin)
    holds = read_holds(stores, dataset)
    discard_number = max(read_change_state(stores, member).discard_number for member in family)
    with stores.warm.transaction("list deletes of", dataset.name, read_only=True) as connection:
        discard_move_id = max(last_discard_move_id(connection, member.name) for member in family)
    identity = _read_table_identity(stores, dataset)
    entries = []
    for item, move in trashed_deletes:
        tier = tiers.get(item.begin, Tier.HOT)
        name = plan.unit_name(move.unit)
        root_move = root_moves.get((item.begin, move.correction.number), move)
        interrupted_number = interrupted_numbers.get(item.begin)
        refusal = ""
        if move.move_id < discard_number:
            refusal = (
                f"the deleted rows are from before `tiering convert {dataset.name} --discard-rows`, which cannot be "
                "undone"
            )
        elif move.move_id < discard_move_id:
            refusal = (
                "the deleted rows are from before `tiering discard`, and can be restored only if the discard is undone"
            )
        elif root_tiers.get(item.begin) is Tier.EXPIRED and root_move.correction.tier != Tier.EXPIRED:
            refusal = "the time range has expired since; undo the expiry first"
        elif interrupted_number and interrupted_number < move.correction.number:
            # Children reach the owner's table only together with their parents, so they must be back first.
            refusal = (
                "an interrupted delete has removed the child rows; first run `tiering undo --delete "
                f"{interrupted_number}`"
            )
        warnings = [_EXPIRES_AGAIN] if move.expiry.expired_at else []
        if interrupted_number == move.correction.number:
            warnings.append("this delete was interrupted, so also undo any later delete that removed the parent rows")
        if identity and not refusal and move.correction.table_identity not in ("", identity):
            # Not a refusal, because a table that was restored from a dump has a new identity too.
            warnings.append(f"{dataset.hot_table} was created or restored after the delete, and inherits these rows")
        until = None if holds.reason_for(move.unit) else add_span(item.trashed_at, stores.policies.undo_window)
        if until and item.keep_until:
            until = max(until, item.keep_until)
        details = move.correction
        entry = UndoableMove(
            name, item.begin, move.move_id, move.transition, item.trashed_at, tier, tier, details.selected_count,
            until, refusal=refusal, delete=details.number, warning="; ".join(warnings),
        )  # fmt: skip
        entries.append(entry)
    return sorted(entries, key=lambda entry: (entry.begin, entry.move_id))


def _read_trashed_deletes(
    stores: Stores, dataset: Dataset, begin: datetime | None
) -> list[tuple[TrashRecord, MoveRecord]]:
    """List the saved rows of the deletes that have not been undone, each together with the move that deleted them."""
    trash = stores.ledger.trash(dataset.name)
    items = [item for item in trash if item.move_id and has_deleted_rows(item.location) and begin in (None, item.begin)]
    moves = stores.ledger.read_moves([item.move_id for item in items]) if items else []
    return [(item, move) for item, move in zip(items, moves, strict=True) if not move.correction.is_undone]


def _read_table_identity(stores: Stores, dataset: Dataset) -> str:
    """Return a string that changes if the application's table is dropped and created again. Empty if there is no
    table.
    """
    if dataset.form is not Form.TABLE:
        return ""
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        if not partitions.relation_exists(connection, dataset.hot_table):
            return ""
        return without_timeline(table_identity(connection, dataset.hot_table))


def _read_tiers(stores: Stores, dataset: Dataset) -> dict[datetime, Tier]:
    return {record.unit.begin: record.tier for record in stores.ledger.units(dataset.name, fingerprints=False)}


def _read_delete_moves(stores: Stores, dataset: Dataset, begin: datetime | None) -> DeleteMoves:
    moves = stores.ledger.moves(dataset.name, list(State), begin)
    return {(move.unit.begin, move.correction.number): move for move in moves if move.correction.number}


def _find_interrupted_deletes(
    stores: Stores, children: Sequence[Dataset], root_moves: DeleteMoves, begin: datetime | None
) -> dict[datetime, int]:
    """Find deletes that were interrupted after removing child rows but before removing their parent rows.

    Return the number of the first such delete in each time range, by the start of the time range.
    """
    numbers: dict[datetime, int] = {}
    for child in children:
        for item, move in _read_trashed_deletes(stores, child, begin):
            if move.details.undone_generation:  # cancelled before it took any, or the whole unit has been untiered
                continue
            number = move.correction.number
            root_move = root_moves.get((item.begin, number))
            if root_move is None or root_move.state in OPEN_STATES or root_move.details.undone_generation:
                numbers[item.begin] = min(number, numbers.get(item.begin, number))
    return numbers


def undo_deletes(
    stores: Stores,
    dataset: Dataset,
    entries: Sequence[UndoableMove],
    now: datetime,
    actor: str,
    reason: str,
    progress: Callable[[str], None] = lambda _: None,
) -> list[UndoableMove]:
    """Undo the given deletes, and return their entries with the number of restored rows.

    If one undo fails, its entry's `refusal` gives the reason, and the others continue.

    Raises:
        NotReconciled: A database was restored or failed over, and `tiering reconcile` has not run yet.
        LeaseHeld, HeldError: An erasure of personal data is running or unfinished.
    """
    read_layout = cache(partial(record_layout, stores, actor=actor))

    def undo_delete(entry: UndoableMove) -> UndoableMove:
        context = MoveContext(stores, dataset, stores.ledger.read_move(entry.move_id), now, actor, read_layout)
        try:
            count: int = retry_while_moving(_restore_deleted_rows, context, reason)
        except errors.TieringError as exc:
            return replace(entry, refusal=f"{exc.cause}. {exc.hint}".rstrip(". "))
        return replace(entry, row_count=count, late_count=0 if entry.tier is Tier.HOT else count)

    results = []
    with begin_operation(stores, Operation.UNDO_DELETE, actor, [dataset]):
        for member in require_dataset(stores, dataset.root.name).family:
            lifecycle.finish_interrupted_moves(stores, member, now, actor)
            deletion_effects_of(member).prepare(stores, member, read_layout)
            require_not_replaced(stores, member, "undo")
        for entry in entries:
            results.append(entry if entry.refusal else undo_delete(entry))
            progress(entry.unit)
    prepare_units(stores, dataset, now)
    return results


def _restore_deleted_rows(context: MoveContext, reason: str) -> int:
    """Restore the deleted rows of one time range, and return their number.

    Locks prevent the cleanup job from removing the saved rows meanwhile, and a move from changing the time range.
    """
    stores = context.stores
    number = context.record.correction.number
    if context.record.correction.is_undone:  # together with a relative
        return context.record.correction.restored_count
    with stores.warm.transaction("undo", context.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        family = _lock_family_trash(context, connection)
        counts = deletion_effects_of(context.dataset).restore_deleted_rows(connection, list(family.values()))
        count_by_name = dict(zip(family, counts, strict=True))
        for name, trashed in family.items():
            takeover.mark_rows_restored(connection, trashed.context.record, count_by_name[name])
            trashed.context.audit(connection, "undo", delete=number, rows=count_by_name[name], reason=reason)
    return count_by_name[context.dataset.name]


def _lock_family_trash(context: MoveContext, connection: Connection) -> dict[str, TrashedRows]:
    """Lock and return the rows that one delete saved for one time range, for each related table, children first.

    An interrupted delete has saved nothing for the parent tables that it did not reach.
    """
    family: dict[str, TrashedRows] = {}
    begin = context.unit.begin
    for member in reversed(require_dataset(context.stores, context.dataset.root.name).family):
        trashed = _lock_trash(context, connection, member)
        if trashed is None:
            # The sweep takes one table at a time, and children must not return without their parents.
            if (begin, context.record.correction.number) in _read_delete_moves(context.stores, member, begin):
                raise errors.NotFound(
                    "undo",
                    context.unit.name,
                    "the cleanup (`tiering sweep`) has permanently removed the deleted rows, so they exist only in "
                    "backups",
                )
            continue
        if any(child.name not in family for child in member.children):
            raise errors.NotFound(
                "undo",
                context.unit.name,
                f"Tiering no longer has a copy of the deleted child rows of {member.name}, so they exist only in "
                "backups",
            )
        family[member.name] = trashed
    return family


def _lock_trash(context: MoveContext, connection: Connection, member: Dataset) -> TrashedRows | None:
    unit = replace(context.unit, dataset=member.name)
    for item in trash.lock_unit_trash(connection, unit):
        if not item.move_id or not has_deleted_rows(item.location):
            continue
        move = context.stores.ledger.read_move(item.move_id)
        if move.correction.number == context.record.correction.number:
            takeover.take_unit(connection, unit, "undo")
            if record := read_unit(connection, unit):
                require_readable(context.stores, record, context.now)
            return TrashedRows(replace(context, dataset=member, record=move), item, record)
    return None

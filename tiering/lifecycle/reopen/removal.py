"""The steps that tables and collections share when the moved versions of reopened rows are removed.

The removal is a correction (../correction.py). Unlike a delete, it leaves the hot tier alone and cannot be undone. The
removed versions are still kept until the sweep, in case the hot database is restored to a time before the rows were
inserted again (recovery/reconcile/reopened.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache, partial

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.correction import CorrectionRequest, RewriteEffects, UnitSelection, correct_stored_copy
from tiering.lifecycle.held_ranges import read_holds
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.plan.marks import HOT_MONGO, HOT_POSTGRES
from tiering.lifecycle.schema.columns import record_layout
from tiering.model import Dataset, State, Unit
from tiering.model.trash_name import GIVE_BACK
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import ReopenDetails
from tiering.stores.ledger.records import OPEN_STATES, MoveKind, MoveRecord, UnitRecord
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores

OPERATION = "remove old versions from"


class MoveUnderWay(errors.LeaseHeld):
    """A move of the time range has not finished, and a run will finish it without anybody's help."""


class RemovalEffects(RewriteEffects):
    """The base class of the steps that rewrite a moved time range without the old versions of reopened rows."""

    kind = MoveKind.REOPEN
    operation = OPERATION
    action = "reopen"
    noun = "a reopened row"

    def record_start(
        self, context: MoveContext, connection: Connection, request: CorrectionRequest, target: UnitSelection
    ) -> MoveRecord:
        """Record the number of rows, and write the audit trail."""
        context.audit(connection, self.action, rows=len(target.keys))
        return context.advance(connection, context.record.state, details=request.details)


@dataclass(frozen=True, slots=True)
class Reopening:
    """One run's work on the reopened rows of a dataset. For tables, `dataset` is the topmost parent.

    Attributes:
        removed_counts: How many moved versions of the dataset's own rows have been removed, by name of time range.
    """

    stores: Stores
    dataset: Dataset
    now: datetime
    owner: str
    removed_counts: Counter[str] = field(default_factory=Counter)

    def require_at_rest(self, member: Dataset, unit: Unit) -> None:
        """Raise MoveUnderWay if a move of this time range is unfinished, or LeaseHeld if it is quarantined.

        The hot tier may then have rows that are about to be removed from it, and that are no newer versions.
        """
        moves = self.stores.ledger.moves(member.name, OPEN_STATES, unit.begin)
        is_quarantined = any(move.state is State.QUARANTINED for move in moves)
        if is_quarantined and self.stores.ledger.unit(member.name, unit.begin):  # or nothing has been moved yet
            hint = f"To see why, run `tiering explain {member.name}`."
            raise errors.LeaseHeld(OPERATION, unit.name, f"a move of {unit.name} is quarantined", hint)
        if moves or kind_of(member).has_leftover_copy(self.stores, member, unit):
            raise MoveUnderWay(OPERATION, unit.name, f"a move of {member.name} has not finished")

    @contextmanager
    def changing(self, unit: Unit) -> Iterator[None]:
        """Take the locks and run the checks for changing a time range. Raise HeldError if it is under a legal hold."""
        # Rows leave the moved copy as in a delete, and child rows return to their table as in the undo of a delete.
        with (
            begin_operation(self.stores, Operation.DELETE, self.owner, [self.dataset]),
            begin_operation(self.stores, Operation.UNDO_DELETE, self.owner, [self.dataset]),
        ):
            if reason := read_holds(self.stores, self.dataset).reason_for(unit):
                raise errors.HeldError(OPERATION, unit.name, f"the time range is under a legal hold: {reason}")
            yield

    def remove(self, member: Dataset, record: UnitRecord, keys: Set[bytes], effects: RemovalEffects) -> None:
        """Rewrite a moved time range without these keys, which the hot tier had after `record` was read.

        Raises:
            CommitConflict: The time range has changed since, so it may have the only versions of the rows.
        """
        stores = self.stores
        mark_number = 0
        if databases := marks.stores_of(stores, member):
            # The hot database has the rows before it has this mark, so a restore that keeps the mark keeps the rows.
            marks.guard_move(stores, effects.action, databases, advances=True)
            mark_number = marks.newest_mark_number(stores, HOT_POSTGRES if HOT_POSTGRES in databases else HOT_MONGO)
        with stores.warm.transaction(OPERATION, record.unit.name) as connection:
            number = takeover.new_move_id(connection)
            # This restarts a query that read the hot tier before the rows were there, and would find them nowhere.
            append_audit(connection, self.owner, GIVE_BACK, member.name, record.unit.begin, {"rows": len(keys)})
        read_layout = cache(partial(record_layout, stores, actor=self.owner))
        details = ReopenDetails(reopened_count=len(keys), hot_mark_number=mark_number)
        request = CorrectionRequest(stores, member, number, self.now, self.owner, "", read_layout, details)
        if correct_stored_copy(request, UnitSelection(record.unit, keys, record, set()), effects) is None:
            raise errors.CommitConflict(OPERATION, record.unit.name, "another run has just changed the time range")
        if member.name == self.dataset.name:
            self.removed_counts[record.unit.name] += len(keys)

"""Keep a record of each running `tiering undo`, so that an undo that stopped halfway is reported."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from tiering import errors
from tiering.corrections.plan import span_of
from tiering.lifecycle import UndoableMove
from tiering.model import Dataset, Transition
from tiering.model.unfinished import ALL_TIME, UnfinishedWork, WorkKind
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.unfinished import close_work, open_work, read_open_work
from tiering.stores.opening import Stores


@dataclass
class RunningUndo:
    """One run of `tiering undo`.

    Attributes:
        stopped_work: The records that an interrupted run with the same arguments has left.
        has_changes: Whether this run has undone anything.
        has_failures: Whether a time range has failed although it was listed as one that can be undone.
    """

    stores: Stores
    arguments: str
    stopped_work: Sequence[UnfinishedWork]
    has_changes: bool = False
    has_failures: bool = False
    new_work: list[UnfinishedWork] = field(default_factory=list)

    def begin(self, root: Dataset, moves: Sequence[UndoableMove], *, is_one_unit: bool, has_rounds: bool) -> None:
        """Record that the undo of these changes of a family has begun. With `has_rounds`, more may follow."""
        kind = WorkKind.UNDO_MOVE
        if all(move.delete for move in moves):
            kind = WorkKind.UNDO_DELETE
        elif all(move.transition is Transition.EXPIRE for move in moves):
            kind = WorkKind.UNDO_EXPIRY
        number = (moves[0].delete or 0) if len({move.delete for move in moves}) == 1 else 0
        move_ids = tuple(move.move_id for move in moves) if is_one_unit else ()
        # The undo of a plain move changes no answer.
        changing_ids = [
            m.move_id for m in moves if has_rounds or m.transition in (Transition.CORRECTION, Transition.EXPIRE)
        ]
        names = {member.name for member in root.family}
        units = [move.unit for move in self.stores.ledger.read_moves(changing_ids) if move.unit.dataset in names]
        span = (span_of(units) or ALL_TIME) if units else None
        work = UnfinishedWork(kind, root.name, number, arguments=self.arguments, move_ids=move_ids, span=span)
        with self.stores.warm.transaction("undo", root.name) as connection:
            open_work(connection, work, Lock.UNDO.format(self.arguments))
        self.new_work.append(work)

    def close(self) -> None:
        """Stop reporting this undo, and the interrupted runs that it has continued."""
        for work in (*self.stopped_work, *self.new_work):
            with self.stores.warm.transaction("undo", work.dataset) as connection:
                close_work(connection, work)


@contextmanager
def running_undo(stores: Stores, root_names: Collection[str], arguments: str) -> Iterator[RunningUndo]:
    """Hold the lock that shows that an undo is running. Afterwards, keep its records only if it is partly done."""
    with stores.warm.hold_session_lock(Lock.UNDO.format(arguments), "undo", arguments):
        with stores.warm.transaction("undo", arguments, read_only=True) as connection:
            stopped_work = [work for work in read_open_work(connection, root_names) if work.arguments == arguments]
        undo = RunningUndo(stores, arguments, stopped_work)
        try:
            yield undo
        except errors.PermanentError, errors.LeaseHeld:
            # A check has refused the undo. After any other error, it is unknown whether a step has committed.
            if not (undo.has_changes or stopped_work):
                with suppress(errors.TieringError):  # it would hide the refusal
                    undo.close()
            raise
        if not (undo.has_failures and (undo.has_changes or stopped_work)):
            undo.close()

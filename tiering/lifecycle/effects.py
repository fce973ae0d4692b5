"""The interfaces that each kind of move, such as hot to warm, implements.

steps.py calls their methods one step at a time, while it holds the move's lock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, runtime_checkable

from tiering.errors import TransientError

if TYPE_CHECKING:  # slow imports, which a survey of files must not pay for
    from tiering.lifecycle.checkpoints import CheckpointReport
    from tiering.lifecycle.move_context import MoveContext
    from tiering.stores.ledger.records import MoveRecord


class SourceChanged(TransientError):
    """Raised when a writable source changed after the move began. The move is cancelled and planned again."""


class TransitionEffects(Protocol):
    """The steps that carry out one kind of move for one kind of dataset, such as moving a table's rows to S3.

    Each method saves the move's new state through `context`, and returns the updated record. A method may be killed at
    any point and then called again, so it must record where it will write before it writes there.
    """

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record where the rows come from and, if the database allows it, block writes to them. The move becomes
        SEALED.
        """

    def copy(self, context: MoveContext) -> MoveRecord:
        """Write the new copy of the rows, which queries do not see yet. The move becomes COPIED."""

    def verify(self, context: MoveContext) -> MoveRecord:
        """Compare the new copy with its source. The move becomes VERIFIED, or VerificationError is raised."""

    def commit(self, context: MoveContext) -> MoveRecord:
        """Switch queries to the new copy and set the old copy aside for undo, in one transaction. The move becomes
        COMMITTED.
        """


@runtime_checkable
class CheckedTransitionEffects(TransitionEffects, Protocol):
    """The steps of a move that runs data quality checks as a separate step, before it copies the rows."""

    def check(self, context: MoveContext) -> CheckpointReport:
        """Run the data quality checks on the rows to be moved, without writing anything."""


@runtime_checkable
class SinglePassTransitionEffects(TransitionEffects, Protocol):
    """The steps of a move that reads its rows only once, and runs the data quality checks while it copies them."""

    def check_and_copy(self, context: MoveContext) -> CheckpointReport:
        """Check data quality while copying, and keep the copy if the check passes.

        `copy` is called afterwards only if this method recorded no copy.
        """

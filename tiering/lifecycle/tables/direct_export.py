"""The steps that are common to moves from the application's table directly to a Parquet file, without a holding table.

The application can write to the rows until the commit. The first step records a stamp of the rows, and a later step
raises SourceChanged if the stamp differs. The move is then cancelled and planned again, in the end in batches
(planning/direct_exports.py). Such a move is a `MoveKind.HOT_TO_COLD`, like a direct move of documents
(documents/hot_to_cold.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.effects import SourceChanged
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.schema.columns import read_layout
from tiering.lifecycle.schema.value_changes import require_converted
from tiering.lifecycle.tables.detach import Columns, follow_migration
from tiering.model.migration import ChangeKind
from tiering.stores.ledger.records import MoveRecord, TrashStore


def prepare_export(context: MoveContext) -> Columns:
    """Check that the move's columns are those of the application's table, and return them for `require_unaltered`."""
    stores = context.stores
    dataset = context.dataset
    context.columns()  # raises on an incompatible type change
    require_converted(stores, dataset, tuple(ChangeKind))
    numbered_columns = follow_migration(stores, dataset)
    # The columns are read once for a group of moves, and a migration may have added one since.
    if read_layout(stores, dataset).stored != context.stored_columns():
        raise SourceChanged("seal", str(context.unit), f"{dataset.table} was altered")
    return numbered_columns


@contextmanager
def suspect_source(require_unchanged: Callable[[], object]) -> Iterator[None]:
    """Call `require_unchanged` if the block fails, because a migration or a write may be the cause of the failure."""
    try:
        yield
    except errors.PermanentError, errors.VerificationError:
        require_unchanged()
        raise


def record_export(
    context: MoveContext, connection: Connection, record: MoveRecord, trash: str, size_bytes: int
) -> None:
    """Record the table that keeps the rows for undo, and audit the move as one through the warm tier."""
    context.record_trash(connection, TrashStore.WARM, trash, size_bytes)
    for action in ("hot-to-warm", "warm-to-cold"):
        context.audit(connection, action, rows=record.row_count, object=record.target)

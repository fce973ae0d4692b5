"""Define `DatasetKind`, which selects the code that moves, undoes and cleans up tables, documents or files.

The implementations are imported inside the methods. A run with nothing to do therefore does not load Arrow, and a run
that only handles tables does not load the MongoDB driver.

Code that those implementations call (install.py, planning/, definitions/, space/) cannot import this module without a
cycle. It uses `select_by_kind` instead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING

from tiering import errors
from tiering.lifecycle.documents import locations
from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.files import FileTransition
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.marks import LAKE
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.retries import retry_conflicts
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.schema.late_writes import unguard_emptied_unit
from tiering.lifecycle.undo_effects import UndoEffects
from tiering.model import Column, Dataset, Plan, State, Transition, Unit
from tiering.model.buckets import is_object_url
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.kinds import select_by_kind
from tiering.stores.bson.columns import document_columns
from tiering.stores.ledger.records import MoveRecord, UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions

if TYPE_CHECKING:
    from tiering.lifecycle.read_copies import ReadCopies


class DatasetKind:
    """The operations that differ between tables, MongoDB collections and files. The defaults are those for files.

    Attributes:
        guarded_steps: The steps of a move that must first check that none of the databases it changes was restored.
    """

    guarded_steps: tuple[MoveStep, ...] = (MoveStep.COMMIT,)

    @property
    def undo(self) -> UndoEffects:
        """The object that undoes and cancels moves of this kind. Available only for tables and collections."""
        raise NotImplementedError

    @property
    def read_copies(self) -> ReadCopies:
        """The object that caches cold rows in a database. Available only for tables and collections."""
        raise NotImplementedError

    def load_transitions(self) -> Mapping[Transition, TransitionEffects]:
        """Import and return the implementation of each kind of move, such as hot to warm."""
        raise NotImplementedError

    def effects_of(self, context: MoveContext) -> TransitionEffects:
        """Return the object that implements the steps of a move."""
        return self.load_transitions()[context.record.transition]

    def changed_stores(self, context: MoveContext) -> frozenset[str]:
        """Return the names of the databases and buckets that a move changes, other than the metadata database.

        All others may be down during the move.
        """
        return frozenset({LAKE})

    def record_stored_columns(self, stores: Stores, dataset: Dataset, actor: str) -> tuple[Column, ...]:
        """Return the columns of the dataset's Parquet files. For a table, first record any columns that were added."""
        return document_columns(dataset)

    def require_suite(self, context: MoveContext) -> None:
        """Raise PolicyError if the dataset's data quality rules cannot run. The rows are left untouched."""

    def require_safe_moves(self, stores: Stores, dataset: Dataset, transitions: Collection[Transition]) -> None:
        """Raise SchemaMismatch if moves of these kinds are unsafe, although the dataset's other work is not."""

    def prepare_return(self, stores: Stores, dataset: Dataset, unit: Unit, now: datetime, owner: str) -> None:
        """Finish any leftover work without which an undo would bring back rows that the application has deleted."""

    def finish_return(self, stores: Stores, dataset: Dataset) -> None:
        """Let the application write again to the rows that an undo has brought back."""

    def prepare_seal(self, context: MoveContext) -> None:
        """Finish any leftover work that must be complete before a new move of the time range starts."""

    def retire_source(self, context: MoveContext) -> None:
        """Hide the old copy of a committed move's rows from queries. If a query's lock prevents this, the next run does
        it.

        The caller must have written a new restore detection marker since the commit.
        """

    def retire_leftover_sources(
        self, stores: Stores, dataset: Dataset, now: datetime, owner: str, repeat_commit: Callable[[int], object]
    ) -> int:
        """Remove rows that a crash after a move's commit left in the source database. Return the number of such
        moves.
        """
        return 0

    def has_unretired_source(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        """Return whether a committed move of this time range has not yet removed the rows from their old location."""
        return False

    def has_leftover_copy(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        """Return whether a moved time range still has a second copy, which an update or delete would miss.

        The range must have no unfinished move.
        """
        return self.has_unretired_source(stores, dataset, unit)

    def forget_emptied_unit(self, stores: Stores, dataset: Dataset, unit: Unit) -> None:
        """Tell the hot database that a time range no longer counts as moved, because all its moved rows were
        deleted.
        """

    def find_missing_warm_copies(
        self, stores: Stores, dataset: Dataset, warm_records: Sequence[UnitRecord]
    ) -> dict[datetime, str]:
        """Check that the time ranges recorded as warm really exist. Return a message for each missing one, by its start
        time.
        """
        return {}


class _TableKind(DatasetKind):
    @property
    def undo(self) -> UndoEffects:
        from tiering.lifecycle.table_effects import UNDO

        return UNDO

    @property
    def read_copies(self) -> ReadCopies:
        from tiering.lifecycle.table_effects import READ_COPIES

        return READ_COPIES

    def load_transitions(self) -> Mapping[Transition, TransitionEffects]:
        from tiering.lifecycle.table_effects import TRANSITIONS

        return TRANSITIONS

    def effects_of(self, context: MoveContext) -> TransitionEffects:
        from tiering.lifecycle.tables.chunk_export import ChunkExport, exports_chunks
        from tiering.lifecycle.tables.row_export import RowExport, exports_rows

        if exports_chunks(context):
            return ChunkExport()
        return RowExport() if exports_rows(context) else super().effects_of(context)

    def changed_stores(self, context: MoveContext) -> frozenset[str]:
        if context.record.transition in (Transition.COMPRESS, Transition.WARM_TO_COLD):
            return _with_lake(context.record, frozenset())
        if context.record.transition is Transition.EXPIRE and (context.dataset.parent or context.dataset.children):
            return marks.stores_of(context.stores, context.dataset) | {LAKE}  # a relative's unit may be cold
        return _with_lake(context.record, marks.stores_of(context.stores, context.dataset))

    def record_stored_columns(self, stores: Stores, dataset: Dataset, actor: str) -> tuple[Column, ...]:
        return record_layout(stores, dataset, actor).stored

    def require_suite(self, context: MoveContext) -> None:
        from tiering.lifecycle.checkpoints.trial import require_runnable_suite

        if context.record.transition is Transition.WARM_TO_COLD:
            require_runnable_suite(context.dataset, context.stored_columns(), context.stores.warm)
        else:
            require_runnable_suite(context.dataset, context.columns(), context.stores.hot)

    def retire_source(self, context: MoveContext) -> None:
        from tiering.lifecycle.tables import hot_to_warm

        _retire_unless_locked(hot_to_warm.retire_source, context)

    def retire_leftover_sources(
        self, stores: Stores, dataset: Dataset, now: datetime, owner: str, repeat_commit: Callable[[int], object]
    ) -> int:
        if stores.is_one_database:
            return 0
        committed = stores.ledger.moves(dataset.name, [State.COMMITTED])
        sealed = partitions.sealed_parent(dataset.name)
        with stores.hot.transaction("list", sealed, read_only=True) as connection:
            attached = set(partitions.child_tables(connection, sealed))
        unretired = [record for record in committed if record.source in attached]
        # The killed run may not have written the mark that must precede the retirement of a source.
        if unretired:
            marks.guard_move(stores, f"moves of {dataset.name}", marks.stores_of(stores, dataset), advances=True)
        for record in unretired:
            self.retire_source(MoveContext(stores, dataset, record, now, owner))
        return len(unretired)

    def has_unretired_source(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        from tiering.lifecycle.tables.seal import find_sealed_table

        if stores.is_one_database:  # the commit retires the source in its own transaction
            return False
        table = find_sealed_table(stores, dataset, unit)
        if not table:
            return False
        # An untier gives its sealed table the name that the source had, and marks that move as undone first.
        moves = stores.ledger.moves(dataset.name, [State.COMMITTED], unit.begin)
        return any(move.source == table and not move.details.undone_generation for move in moves)

    def has_leftover_copy(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        # Any sealed table counts: an untier that is killed between its two commits leaves one that is no move's source.
        from tiering.lifecycle.tables.seal import find_sealed_table

        return not stores.is_one_database and bool(find_sealed_table(stores, dataset, unit))

    def forget_emptied_unit(self, stores: Stores, dataset: Dataset, unit: Unit) -> None:
        unguard_emptied_unit(stores, dataset, unit)

    def find_missing_warm_copies(
        self, stores: Stores, dataset: Dataset, warm_records: Sequence[UnitRecord]
    ) -> dict[datetime, str]:
        with stores.warm.transaction("list partitions of", dataset.name, read_only=True) as connection:
            attached = set(partitions.child_tables(connection, partitions.warm_parent(dataset.name)))
            attached.update(partitions.child_tables(connection, partitions.compressed_parent(dataset.name)))
        reasons = {}
        for record in warm_records:
            if record.location not in attached:
                reasons[record.unit.begin] = f"{record.location} is not attached to the warm table"
        return reasons


class _DocumentKind(DatasetKind):
    # Documents are written to the warm collection before the commit. After a restore, a repeated move could overwrite
    # documents there that the ledger does not know.
    guarded_steps = tuple(MoveStep)

    @property
    def undo(self) -> UndoEffects:
        from tiering.lifecycle.document_effects import UNDO

        return UNDO

    @property
    def read_copies(self) -> ReadCopies:
        from tiering.lifecycle.document_effects import READ_COPIES

        return READ_COPIES

    def load_transitions(self) -> Mapping[Transition, TransitionEffects]:
        from tiering.lifecycle.document_effects import TRANSITIONS

        return TRANSITIONS

    def effects_of(self, context: MoveContext) -> TransitionEffects:
        from tiering.lifecycle.documents.hot_to_cold import DocumentHotToCold, goes_directly_to_lake

        return DocumentHotToCold() if goes_directly_to_lake(context) else super().effects_of(context)

    def changed_stores(self, context: MoveContext) -> frozenset[str]:
        return _with_lake(context.record, marks.stores_of(context.stores, context.dataset))

    def require_suite(self, context: MoveContext) -> None:
        from tiering.lifecycle.checkpoints.trial import require_runnable_suite

        require_runnable_suite(context.dataset, document_columns(context.dataset), context.stores.hot)

    def require_safe_moves(self, stores: Stores, dataset: Dataset, transitions: Collection[Transition]) -> None:
        from tiering.lifecycle.documents import moved_writes

        if Transition.HOT_TO_WARM in transitions or Transition.MERGE in transitions:
            moved_writes.require_movable(stores, dataset)
        if Transition.WARM_TO_COLD in transitions:
            moved_writes.require_transactions(locations.warm_collection(stores, dataset))
        if Transition.ARCHIVE in transitions:
            moved_writes.require_archivable(stores, dataset)

    def prepare_return(self, stores: Stores, dataset: Dataset, unit: Unit, now: datetime, owner: str) -> None:
        from tiering.lifecycle.documents.reads import find_departed

        for move in stores.ledger.moves(dataset.name, [State.COMMITTED], unit.begin):
            if move.documents.has_unretired_source and find_departed(stores, dataset, [unit]):
                with suppress(errors.NotFound, errors.CorruptCopy):  # an undo is also the remedy for a damaged file
                    self.prepare_seal(MoveContext(stores, dataset, move, now, owner))

    def finish_return(self, stores: Stores, dataset: Dataset) -> None:
        from tiering.lifecycle.documents import moved_writes

        moved_writes.try_update_validator(stores, dataset)

    def prepare_seal(self, context: MoveContext) -> None:
        """Finish removing the source documents of earlier moves of this time range, before a new move starts.

        Documents are only removed if they equal the earlier move's copy, so this must happen while that copy is
        current.

        Raises:
            LeaseHeld: Another process is doing this work. Try again.
        """
        ledger = context.stores.ledger
        for earlier in ledger.moves(context.dataset.name, [State.COMMITTED], context.unit.begin):
            if earlier.documents.has_unretired_source:
                with ledger.lease(earlier.move_id, context.owner) as record:
                    marks.guard_move(
                        context.stores, MoveStep.SEAL, self.changed_stores(context.with_record(record)), advances=True
                    )
                    self.retire_source(context.with_record(record))
                # `retire_source` gives up without an error if documents stay locked.
                if ledger.read_move(earlier.move_id).documents.has_unretired_source:
                    raise errors.CommitConflict(
                        "seal",
                        str(context.record),
                        f"the earlier move {earlier} has not finished removing its documents from their old location",
                        RUN_AGAIN_HINT,
                    )

    def retire_source(self, context: MoveContext) -> None:
        from tiering.lifecycle.documents import retire as document_retirement

        _retire_unless_locked(document_retirement.retire_source, context)

    def retire_leftover_sources(
        self, stores: Stores, dataset: Dataset, now: datetime, owner: str, repeat_commit: Callable[[int], object]
    ) -> int:
        committed = stores.ledger.moves(dataset.name, [State.COMMITTED])
        unretired = [record for record in committed if record.documents.has_unretired_source]
        for record in unretired:
            repeat_commit(record.move_id)
        return len(unretired)

    def has_unretired_source(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        moves = stores.ledger.moves(dataset.name, [State.COMMITTED], unit.begin)
        return any(move.documents.has_unretired_source for move in moves)

    def find_missing_warm_copies(
        self, stores: Stores, dataset: Dataset, warm_records: Sequence[UnitRecord]
    ) -> dict[datetime, str]:
        reasons = {}
        for unit in (record.unit for record in warm_records if record.row_count):
            warm = locations.warm_collection(stores, dataset)
            first_time = warm.documents.first_at_or_after(warm.collection, warm.time_field, unit.begin)
            if first_time is None or first_time >= unit.end:
                reasons[unit.begin] = f"{warm.collection} has no documents of {unit.name}"
        return reasons


class _FileKind(DatasetKind):
    def load_transitions(self) -> Mapping[Transition, TransitionEffects]:
        return {Transition.ARCHIVE: FileTransition(), Transition.EXPIRE: FileTransition()}


def kind_of(dataset: Dataset) -> DatasetKind:
    """Return the object that implements moves and undo for a dataset, depending on whether it has rows, documents or
    files.
    """
    return select_by_kind(dataset, table=_TableKind(), documents=_DocumentKind(), files=_FileKind())


def _with_lake(record: MoveRecord, databases: frozenset[str]) -> frozenset[str]:
    """Add the S3 bucket to `databases` if the move reads or writes a Parquet file. A storage class change needs only
    the bucket.
    """
    if record.transition is Transition.ARCHIVE:
        return frozenset({LAKE})
    if is_object_url(record.source) or is_object_url(record.target):
        return databases | {LAKE}
    return databases


def _retire_unless_locked(retire: Callable[[MoveContext], None], context: MoveContext) -> None:
    if context.record.transition is not Transition.ARCHIVE:
        with contextlib.suppress(errors.CommitConflict):
            retry_conflicts(retire, context)


def require_safe_plan(stores: Stores, plan: Plan) -> None:
    """Raise SchemaMismatch if a plan's moves are unsafe. Call this before the moves are recorded."""
    if plan.moves and (dataset := stores.policies.dataset(plan.dataset)):
        kind_of(dataset).require_safe_moves(stores, dataset, {move.transition for move in plan.moves})

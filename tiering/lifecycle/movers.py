"""What the move driver (steps.py) does differently for tables, documents and files."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from datetime import datetime

from tiering import errors
from tiering.lifecycle import resolve
from tiering.lifecycle.checkpoints.trial import require_runnable_suite
from tiering.lifecycle.documents import retire as document_retirement
from tiering.lifecycle.documents.hot_to_warm import DocumentHotToWarm
from tiering.lifecycle.documents.merge import DocumentMerge
from tiering.lifecycle.documents.warm_to_cold import DocumentWarmToCold
from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.files import FileTransition
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake.archive import LakeObjectArchival
from tiering.lifecycle.move_context import MoveContext, retry_policy
from tiering.lifecycle.plan.marks import LAKE
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.retention.expire import DocumentExpiry, TableExpiry
from tiering.lifecycle.tables import hot_to_warm
from tiering.lifecycle.tables.compress import TableCompression
from tiering.lifecycle.tables.hot_to_warm import TableHotToWarm
from tiering.lifecycle.tables.merge import TableMerge
from tiering.lifecycle.tables.warm_to_cold import TableWarmToCold
from tiering.model import Dataset, Form, State, Transition
from tiering.stores.bson.columns import document_columns
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions

retry_conflicts = retry_policy(errors.CommitConflict, attempts=8, pause=0.05)
"""Conflicts on a lock or the Iceberg pointer clear in milliseconds; Prefect's retries would take minutes."""


class DatasetMover:
    """Moves one kind of dataset. The defaults suit data that stays in its bucket.

    Attributes:
        effects: what implements each transition.
        guarded_steps: the steps that need the high-water marks of `changed_stores` to agree with the ledger.
    """

    effects: Mapping[Transition, TransitionEffects]
    guarded_steps: tuple[MoveStep, ...] = (MoveStep.COMMIT,)

    def changed_stores(self, context: MoveContext) -> frozenset[str]:
        """Name the stores outside the ledger's database that a move changes. Any other store may be down meanwhile."""
        return frozenset({LAKE})

    def require_suite(self, context: MoveContext) -> None:
        """Raise PolicyError if the dataset's suite cannot run. That is no reason to seal or quarantine a unit."""

    def check_conflicts(self, stores: Stores, dataset: Dataset, now: datetime, owner: str, *, is_forced: bool) -> int:
        """Count the hot rows that must not replace their moved version."""
        return 0

    def prepare_seal(self, context: MoveContext) -> None:
        """Finish whatever must precede the seal of a unit."""

    def retire_source(self, context: MoveContext) -> None:
        """Hide a committed move's source from readers. If a reader's lock prevents this, the next run does it.

        The caller has advanced the high-water marks since the commit.
        """

    def retire_leftover_sources(
        self, stores: Stores, dataset: Dataset, now: datetime, owner: str, repeat_commit: Callable[[int], object]
    ) -> int:
        """Retire the sources that a crash after the commit left in another store, and return their number."""
        return 0


class _TableMover(DatasetMover):
    effects: Mapping[Transition, TransitionEffects] = {
        Transition.HOT_TO_WARM: TableHotToWarm(),
        Transition.MERGE: TableMerge(),
        Transition.COMPRESS: TableCompression(),
        Transition.WARM_TO_COLD: TableWarmToCold(),
        Transition.ARCHIVE: LakeObjectArchival(),
        Transition.EXPIRE: TableExpiry(),
    }

    def changed_stores(self, context: MoveContext) -> frozenset[str]:
        if context.record.transition in (Transition.COMPRESS, Transition.WARM_TO_COLD):
            return _with_lake(context.record, frozenset())
        if context.record.transition is Transition.EXPIRE and (context.dataset.parent or context.dataset.children):
            return marks.stores_of(context.stores, context.dataset) | {LAKE}  # a relative's unit may be cold
        return _with_lake(context.record, marks.stores_of(context.stores, context.dataset))

    def require_suite(self, context: MoveContext) -> None:
        if context.record.transition is Transition.WARM_TO_COLD:
            require_runnable_suite(context.dataset, context.stored_columns(), context.stores.warm)
        else:
            require_runnable_suite(context.dataset, context.columns(), context.stores.hot)

    def retire_source(self, context: MoveContext) -> None:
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
        if unretired:
            marks.guard_move(stores, f"moves of {dataset.name}", marks.stores_of(stores, dataset), advances=True)
        for record in unretired:
            self.retire_source(MoveContext(stores, dataset, record, now, owner))
        return len(unretired)


class _DocumentMover(DatasetMover):
    effects: Mapping[Transition, TransitionEffects] = {
        Transition.HOT_TO_WARM: DocumentHotToWarm(),
        Transition.MERGE: DocumentMerge(),
        Transition.WARM_TO_COLD: DocumentWarmToCold(),
        Transition.ARCHIVE: LakeObjectArchival(),
        Transition.EXPIRE: DocumentExpiry(),
    }
    guarded_steps = tuple(MoveStep)

    def changed_stores(self, context: MoveContext) -> frozenset[str]:
        return _with_lake(context.record, marks.stores_of(context.stores, context.dataset))

    def require_suite(self, context: MoveContext) -> None:
        require_runnable_suite(context.dataset, document_columns(context.dataset), context.stores.hot)

    def check_conflicts(self, stores: Stores, dataset: Dataset, now: datetime, owner: str, *, is_forced: bool) -> int:
        return resolve.check_if_due(stores, dataset, now, owner, is_forced=is_forced)

    def prepare_seal(self, context: MoveContext) -> None:
        """Finish retiring the sources of the unit's earlier moves, whichever run committed them.

        Retiring removes the documents that equal a move's copy, so it must happen while readers still use that copy.

        Raises:
            LeaseHeld: another run is retiring a source; retry.
        """
        ledger = context.stores.ledger
        for earlier in ledger.moves(context.dataset.name, [State.COMMITTED], context.unit.begin):
            if earlier.details.has_unretired_source:
                with ledger.lease(earlier.move_id, context.owner) as record:
                    marks.guard_move(
                        context.stores, MoveStep.SEAL, self.changed_stores(context.with_record(record)), advances=True
                    )
                    self.retire_source(context.with_record(record))
                if ledger.read_move(earlier.move_id).details.has_unretired_source:
                    raise errors.CommitConflict(
                        "seal", str(context.record), f"the source of {earlier} is not retired yet"
                    )

    def retire_source(self, context: MoveContext) -> None:
        _retire_unless_locked(document_retirement.retire_source, context)

    def retire_leftover_sources(
        self, stores: Stores, dataset: Dataset, now: datetime, owner: str, repeat_commit: Callable[[int], object]
    ) -> int:
        committed = stores.ledger.moves(dataset.name, [State.COMMITTED])
        unretired = [record for record in committed if record.details.has_unretired_source]
        for record in unretired:
            repeat_commit(record.move_id)
        return len(unretired)


class _FileMover(DatasetMover):
    effects: Mapping[Transition, TransitionEffects] = {
        Transition.ARCHIVE: FileTransition(),
        Transition.EXPIRE: FileTransition(),
    }


def mover_of(dataset: Dataset) -> DatasetMover:
    """Return the mover for a dataset's kind."""
    return {Form.TABLE: _TableMover(), Form.DOCUMENTS: _DocumentMover(), Form.FILES: _FileMover()}[dataset.form]


def _with_lake(record: MoveRecord, databases: frozenset[str]) -> frozenset[str]:
    """Add the lake to a move's databases if it has its source or target. Archiving changes nothing else."""
    if record.transition is Transition.ARCHIVE:
        return frozenset({LAKE})
    return databases | {LAKE} if "s3://" in record.source + record.target else databases


def _retire_unless_locked(retire: Callable[[MoveContext], None], context: MoveContext) -> None:
    if context.record.transition is not Transition.ARCHIVE:
        with contextlib.suppress(errors.CommitConflict):
            retry_conflicts(retire, context)

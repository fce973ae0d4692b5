"""Move a time range of a PostgreSQL table back to the hot tier, for `tiering untier`.

The rows are loaded into a holding table, verified, and then moved into the hot table.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import datetime
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.cache import invalidate_cache
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.pacer import pacer_of
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.schema.table_layout import OwnerPartitions, read_table_layout
from tiering.lifecycle.space.budget import require_disk_budget
from tiering.lifecycle.stores.waiting_rows import WaitingRows
from tiering.lifecycle.tables.detach import follow_migration
from tiering.lifecycle.tables.seal import find_sealed_table, sealer_of
from tiering.lifecycle.tables.stage import WRITE_BYTES, Fence, Stage
from tiering.lifecycle.tables.stored_rows import same_key
from tiering.lifecycle.tables.stored_unit import load_stage
from tiering.lifecycle.untier.effects import (
    CommitRecall,
    Handover,
    UntierEffects,
    require_same_copy,
    verify_returned_rows,
)
from tiering.model import Column, Dataset, State, Tier, Unit
from tiering.stores.ledger import takeover
from tiering.stores.ledger.cache_epoch import advance_cache_epoch
from tiering.stores.ledger.records import UNUSUAL_KEEP, TrashStore, UnitRecord
from tiering.stores.ledger.trash import put_in_trash
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    LOCK_TIMEOUT_MS,
    execute,
    execute_format,
    identifier,
)
from tiering.stores.postgres.locks import lock_briefly
from tiering.stores.postgres.pieces import Piece, SplitRelation, split_relation
from tiering.stores.postgres.rows import sealed
from tiering.stores.postgres.sequences import advance_sequences

SEQUENCE_SCAN_BYTES = 512 << 20


def list_sealed_units(stores: Stores, dataset: Dataset) -> list[tuple[Unit, int]]:
    """List the time ranges whose rows are in a read-only holding table, between two tiers, each with its row count."""
    with stores.hot.transaction("list sealed units of", dataset.name) as connection:
        parent = partitions.sealed_parent(dataset.name)
        if not partitions.relation_exists(connection, parent):
            return []
        parts = partitions.list_partitions(connection, dataset, parent)
    units = []
    for part in parts:
        if part.begin and part.end:
            row_count = 0
            with suppress(errors.NotFound):  # its move has committed meanwhile
                row_count = sealed.count_rows(stores.hot, dataset, part.name)
            units.append((Unit(dataset.name, part.begin, part.end), row_count))
    return units


class TableUntier(UntierEffects):
    """Moves one time range of a PostgreSQL table back to the hot tier, by way of a read-only holding table."""

    def is_half_copied(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        """Return whether the time range has rows in a holding table, as it does after an interrupted `tiering
        untier`.
        """
        return bool(find_sealed_table(stores, dataset, unit))

    def prepare_hot_store(self, stores: Stores, dataset: Dataset) -> None:
        """Apply the hot table's latest column changes to Tiering's own tables for the dataset."""
        follow_migration(stores, dataset)

    def recall(self, stores: Stores, dataset: Dataset, old_copy: UnitRecord, actor: str, commit: CommitRecall) -> None:
        """Load the time range into a staging table in the hot database, verify it, and commit it as a read-only holding
        table.

        Raises:
            FingerprintMismatch, CorruptCopy: The stored copy does not match Tiering's metadata. Nothing was changed.
        """
        require_disk_budget(stores, "untier", old_copy)
        unit = replace(old_copy.unit, generation=1)
        columns = record_layout(stores, dataset, actor).stored
        leftover = _split_leftover(stores, dataset, unit)
        fence = Fence(stores.warm, lambda ledger: require_same_copy(old_copy, takeover.lock_unit_record(ledger, unit)))
        pacer = pacer_of(stores, stores.hot, dataset)
        sealed_parent = partitions.sealed_parent(dataset.name)
        stage = Stage(partitions.stage_table(unit, "back"), sealed_parent, unit, pacer, fence, has_owner_checks=True)

        # The key serves the overlay, and a return in batches. A partition is rebuilt without reading it.
        needs_key = leftover or not _returns_as_partition(stores, dataset, unit)

        def load() -> None:
            verify = partial(verify_returned_rows, unit, old_copy.row_count)
            load_stage(stores, dataset, old_copy, columns, stage, verify)
            if leftover:
                _overlay_leftover(stage, dataset, leftover, columns)

        with stage.hold(dataset):
            if needs_key:
                with stage.transaction() as connection:
                    sealed.add_primary_key(connection, stage.table, dataset)
            try:
                load()
            except errors.PermanentError as exc:
                if type(exc) is not errors.PermanentError:  # a violated constraint has no class of its own
                    raise
                # A unit that was released with `--force` can have duplicate keys, so load it again without the primary
                # key.
                stage.create(dataset)
                load()
            stage.retry_locks(lambda: commit(partial(_seal_stage, stage, leftover)))

    def retire_warm_copy(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> None:
        """Detach the time range's warm table, if it has one, and keep it until the cleanup job drops it."""
        if old_copy.tier is Tier.WARM:
            context.trash_partition(connection, old_copy, "warm")

    def hand_over_rows(
        self, stores: Stores, dataset: Dataset, unit: Unit, now: datetime, actor: str
    ) -> dict[str, Handover]:
        """Move the rows from the holding table into the application's table, and return each dataset's outcome."""
        if not (table := find_sealed_table(stores, dataset, unit)):
            return {}
        _advance_sequences(stores, dataset, table)
        sealer = sealer_of(stores, dataset)
        if dataset.parent:  # its rows go to its late table, and wait there for their parents
            return {dataset.name: Handover(sealer.unseal(stores, dataset, unit, table).problem)}

        problem = sealer.unseal(stores, dataset, unit, table).problem
        withheld_counts = count_withheld_rows(stores, dataset, unit) if problem else {}
        handovers = {}
        for member in dataset.family:
            handovers[member.name] = Handover(
                problem=problem if member.name == dataset.name else "",
                withheld_count=withheld_counts.get(member.name, 0),
            )
        return handovers


def _returns_as_partition(stores: Stores, dataset: Dataset, unit: Unit) -> bool:
    """Return whether a time range left the application's table as a whole partition, which must be rebuilt."""
    if not isinstance(read_table_layout(stores, dataset), OwnerPartitions):
        return False
    return any(move.partition.name for move in stores.ledger.moves(dataset.name, tuple(State), unit.begin))


def _split_leftover(stores: Stores, dataset: Dataset, unit: Unit) -> SplitRelation | None:
    """Return the holding table that an interrupted `tiering untier` left behind, split into batches, or None if there
    is none.
    """
    if not (table := find_sealed_table(stores, dataset, unit)):
        return None
    with stores.hot.transaction("untier", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.block_writes(connection, table)
    return split_relation(stores.hot, identifier(table), unit.name, WRITE_BYTES)


def _overlay_leftover(stage: Stage, dataset: Dataset, leftover: SplitRelation, columns: Sequence[Column]) -> None:
    """Copy the rows of an interrupted run's holding table into the staging table, replacing rows with the same key.

    The holding table's versions win, because they are the ones that queries return.
    """

    def remove_older_rows(connection: Connection, piece: Piece) -> int:
        statement = sql.SQL("DELETE FROM {} s USING (SELECT * FROM {}) e WHERE {}")
        is_same_key = same_key(dataset, "s", "e")
        return execute(connection, statement.format(identifier(stage.table), piece.relation, is_same_key))

    stage.write_pieces(leftover, remove_older_rows)
    stage.fill(leftover.relation, columns)


@contextmanager
def _seal_stage(
    stage: Stage, leftover: SplitRelation | None, context: MoveContext, connection: Connection, old_copy: UnitRecord
) -> Iterator[None]:
    """Turn the staging table into a read-only holding table that queries read.

    The exclusive locks are taken only after the `with` block has run.
    """
    with context.hot_transaction(connection) as hot:
        stage.require_intact(hot)
        partitions.block_writes(hot, stage.table)
        yield
        # The sealed table gets the name that an earlier move's source had. With two databases it commits before the
        # ledger, and a run would trash it as an unretired source unless that move is already marked as undone.
        if not context.stores.is_one_database:
            with context.stores.warm.transaction("untier", old_copy.unit.name) as warm:
                takeover.mark_moves_undone(warm, old_copy.unit)
        lock_briefly(hot, stage.like, stage.table)
        # The sealed parent may have been altered before the lock was granted.
        stage.require_intact(hot)
        if leftover:
            execute_format(hot, "LOCK TABLE {}", leftover.relation)
            leftover.require_unchanged(hot)
            execute_format(hot, "DROP TABLE {}", leftover.relation)
        table = partitions.hot_partition(stage.unit)
        partitions.rename_table(hot, stage.table, table)
        partitions.attach(hot, stage.like, table, stage.unit, context.dataset)


def _advance_sequences(stores: Stores, dataset: Dataset, table: str) -> None:
    """Advance the table's sequences past the returning rows' values, since a recreated table restarts them."""
    split = split_relation(stores.hot, identifier(table), table, SEQUENCE_SCAN_BYTES)
    for piece in split.pieces:
        with stores.hot.transaction("inspect", dataset.name) as connection:
            split.prefer_range_scan(connection)
            advance_sequences(connection, dataset.hot_table, table, piece.condition)


def count_withheld_rows(stores: Stores, dataset: Dataset, unit: Unit) -> dict[str, int]:
    """Count the rows of a time range that the application's tables rejected during `tiering untier`, by dataset name.

    Child datasets are included. The result is empty if no row was rejected.
    """
    table = find_sealed_table(stores, dataset, unit)
    with stores.hot.transaction("count withheld rows of", unit.name) as connection:
        if not table or not sealed.is_withheld(connection, table):
            return {}
        return {member.name: WaitingRows(connection, unit, table).count(member) for member in dataset.family}


def is_partly_attached(stores: Stores, dataset: Dataset, unit: Unit) -> bool:
    """Return whether `tiering untier` has reattached a time range's partition, but without some rows that were
    rejected.
    """
    table = partitions.hot_partition(replace(unit, generation=2))
    with stores.hot.transaction("find", unit.name) as connection:
        is_sealed = partitions.parent_table(connection, table) == partitions.sealed_parent(dataset.name)
        return is_sealed and bool(partitions.find_partition(connection, dataset, dataset.hot_table, unit))


@contextmanager
def change_waiting_rows(
    stores: Stores, dataset: Dataset, unit: Unit, table: str, action: str, now: datetime, actor: str
) -> Iterator[tuple[Connection, WaitingRows]]:
    """Open a transaction for changing rows in a holding table before they are put back into the application's tables.

    Yield a connection to the metadata database, and the rows. When the block ends, the changes are audited, and the
    tables with the rows' old versions are recorded for cleanup. A separate metadata database commits first, so a crash
    cannot leave such a table unrecorded.
    """
    for member in dataset.family:
        follow_migration(stores, member)
    with (
        stores.hot.transaction("change rows of", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as hot,
        nullcontext(hot) if stores.is_one_database else stores.warm.transaction("untier", unit.name) as ledger,
    ):
        waiting = WaitingRows(hot, unit, table, takeover.new_move_id(ledger))
        yield ledger, waiting
        for name, trash in waiting.trash_tables.items():
            size_bytes = partitions.size_bytes(hot, trash)
            put_in_trash(ledger, replace(unit, dataset=name), TrashStore.HOT, trash, size_bytes, now, UNUSUAL_KEEP)
        changed_names = sorted(waiting.removed_counts + waiting.changed_counts)
        for name in changed_names:
            counts = {"removed": waiting.removed_counts[name], "changed": waiting.changed_counts[name]}
            append_audit(ledger, actor, action, name, unit.begin, {**counts, "trash": waiting.trash_tables.get(name)})
        if changed_names:
            advance_cache_epoch(ledger)  # in case this process is killed right after the commit
    if changed_names:
        invalidate_cache(stores)

"""Measure and reclaim the disk space of tables and collections, with one implementation for each."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents import locations
from tiering.lifecycle.plan.space import CopyProfile, OplogLimit, RowSizes
from tiering.lifecycle.planning.whole_chunks import find_whole_chunks
from tiering.lifecycle.stores import table_rewrite, table_space
from tiering.model import Dataset, Move, Transition, Unit
from tiering.model.kinds import select_by_kind
from tiering.model.space import ShrinkStep
from tiering.stores.ledger import space as ledger
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres
from tiering.stores.postgres.rows.catalog import moves_by_rows

log = logging.getLogger(__name__)

VACUUM_SHARE_MIN = 0.02
"""The fraction of a table's rows that must have been moved before Tiering vacuums it.

VACUUM reads whole indexes, so smaller changes are left to autovacuum.
"""


def space_of(stores: Stores, dataset: Dataset) -> DatasetSpace:
    """Return the object that measures and frees a dataset's disk space, for a table, a collection or files."""
    space_class: type[DatasetSpace] = select_by_kind(
        dataset, table=_TableSpace, documents=_CollectionSpace, files=DatasetSpace
    )
    return space_class(stores, dataset)


@dataclass(frozen=True)
class DatasetSpace:
    """Measures and reclaims a dataset's database space. This base class is for files, which use none."""

    stores: Stores
    dataset: Dataset

    def copies_hot_rows(self) -> bool:
        """Return whether rows are physically copied when they leave the hot tier, rather than just detached as a
        partition.
        """
        return False

    def read_profile(self, moves: Sequence[Move]) -> CopyProfile:
        """Return how often these moves copy each row, and what they write to the WAL or oplog."""
        return CopyProfile()

    def sample_rows(self, moves: Sequence[Move], *, with_lake: bool = False) -> RowSizes:
        """Estimate the mean size of the rows that these moves will move, from a sample."""
        return RowSizes()

    def measure_hot_rows(self, move: Move, sizes: RowSizes) -> tuple[int, RowSizes] | None:
        """Count and measure the hot rows of a move exactly. Return None if the planned count was not an estimate."""
        return None

    def measure_chunk_copies(self, moves: Sequence[Move], profile: CopyProfile, now: datetime) -> dict[Move, int]:
        """Return the moves whose only copy is of TimescaleDB chunks that are saved for undo, each with the size of that
        copy.
        """
        return {}

    def find_wal_lag(self, moves: Sequence[Move]) -> tuple[int, str]:
        """Return the largest WAL lag in bytes on the servers of these moves, and the archive or replica behind it."""
        return 0, ""

    def find_oplog_limit(self) -> OplogLimit | None:
        """Return the limit on oplog writes if a replica set member is down or a reader lags too far; else None."""
        return None

    def count_waiting_bytes(self) -> int:
        """Return the bytes to reserve for child rows that were taken with their parents but have no move yet."""
        return 0

    def measure_reusable(self) -> int | None:
        """Estimate the free space inside the dataset's files; None if a move frees whole files."""
        return None

    def vacuum(self) -> None:
        """Make the space that moved rows occupied reusable."""

    def plan_shrink(self) -> list[ShrinkStep]:
        """List the table or collection rewrites that would return the dataset's free space to the file system."""
        return []

    def shrink(self, step: ShrinkStep) -> int:
        """Rewrite one table or collection to return its free space to the file system, and return its new size."""
        return step.size_bytes


def read_table_profile(connection: Connection, dataset: Dataset, *, is_one_database: bool) -> CopyProfile:
    """Return how often a hot table's rows are copied when they are moved, and what that writes to the WAL."""
    is_by_rows = moves_by_rows(connection, dataset)
    hot_copies = 0
    if is_by_rows:  # into the sealed table
        hot_copies += 1
    if not is_one_database:  # into the warm database
        hot_copies += 1
    return CopyProfile(
        hot_copies=hot_copies,
        deletes_rows=is_by_rows,
        writes_wal=True,
        compresses_wal=table_space.compresses_wal(connection),
        decompresses=is_by_rows and bool(table_space.list_compressed_chunks(connection, dataset.table)),
    )


def _take_hot_rows(moves: Sequence[Move]) -> bool:
    return any(move.transition in (Transition.HOT_TO_WARM, Transition.MERGE) for move in moves)


class _TableSpace(DatasetSpace):
    def _read(self, database: Postgres) -> AbstractContextManager[Connection]:
        return database.transaction("measure", self.dataset.name, read_only=True, lock_timeout_ms=LOCK_TIMEOUT_MS)

    def _is_by_rows(self) -> bool:
        if not self.dataset.table:
            return False
        with self._read(self.stores.hot) as connection:
            return moves_by_rows(connection, self.dataset)

    def copies_hot_rows(self) -> bool:
        return not self.stores.is_one_database or self._is_by_rows()

    def read_profile(self, moves: Sequence[Move]) -> CopyProfile:
        if not _take_hot_rows(moves):  # the hot database may be down meanwhile
            return CopyProfile(writes_wal=True)
        with self._read(self.stores.hot) as connection:
            return read_table_profile(connection, self.dataset, is_one_database=self.stores.is_one_database)

    def sample_rows(self, moves: Sequence[Move], *, with_lake: bool = False) -> RowSizes:
        dataset = self.dataset
        child_bytes = 0.0
        database = self.stores.hot if _take_hot_rows(moves) else self.stores.warm
        with self._read(database) as connection:
            if not (table := self._choose_table(connection, moves)):
                return RowSizes()
            span = Unit(dataset.name, moves[0].unit.begin, moves[-1].unit.end)
            key = () if dataset.append_only else dataset.key
            sample = table_space.sample_table(connection, table, key, times.unit_condition(span, dataset))
            if not sample.row_count:
                sample = table_space.sample_table(connection, table, key)
            if dataset.children and table == dataset.table:
                parents, *children = (table_space.sample_table(connection, m.table, m.key) for m in dataset.family)
                total_bytes = sum(child.row_count * (child.table_bytes + child.key_bytes) for child in children)
                child_bytes = total_bytes / max(1.0, parents.row_count)
        if not with_lake:
            return RowSizes(sample.table_bytes, sample.key_bytes, child_bytes=child_bytes)
        from tiering.lifecycle.space.lake_sample import size_table_rows

        return replace(size_table_rows(database, dataset, sample), child_bytes=child_bytes)

    def measure_hot_rows(self, move: Move, sizes: RowSizes) -> tuple[int, RowSizes] | None:
        dataset = self.dataset
        if dataset.parent or not _take_hot_rows([move]):
            return None
        key = () if dataset.append_only else dataset.key
        where = times.unit_condition(move.unit, dataset)
        with self.stores.hot.transaction("measure", move.unit.name, read_only=True) as connection:
            count, table_bytes, key_bytes = table_space.measure_rows(connection, dataset.hot_table, key, where)
        if move.transition is Transition.MERGE:  # a few late rows say little about the size of the unit's others
            return count, sizes
        return count, replace(sizes, table_bytes=table_bytes, key_bytes=key_bytes)

    def measure_chunk_copies(self, moves: Sequence[Move], profile: CopyProfile, now: datetime) -> dict[Move, int]:
        leaving = {move.unit: move for move in moves if move.transition is Transition.HOT_TO_WARM}
        chunk_sizes = find_whole_chunks(self.stores, self.dataset, list(leaving), now) if profile.decompresses else {}
        sizes = {leaving[unit]: size_bytes for unit, size_bytes in chunk_sizes.items()}
        exports = [move for move in moves if move.transition is Transition.WARM_TO_COLD]
        if exports and self.dataset.policy.compression:
            with self._read(self.stores.warm) as connection:
                # The warm tier's chunks go to the trash uncompressed.
                compressed = table_space.list_compressed_chunks(connection, partitions.warm_parent(self.dataset.name))
                exports = [move for move in exports if partitions.warm_partition(move.unit) in compressed]
                if exports:
                    sample = table_space.sample_table(connection, partitions.warm_partition(exports[0].unit))
                    sizes |= {move: round(move.row_count * sample.table_bytes) for move in exports}
        return sizes

    def _choose_table(self, connection: Connection, moves: Sequence[Move]) -> str:
        """Choose the table to sample. Prefer a single partition, because scanning the parent would lock them all."""
        dataset = self.dataset
        unit = max(moves, key=lambda move: move.size_bytes).unit
        if not _take_hot_rows(moves):
            table = partitions.warm_partition(unit)
        elif moves_by_rows(connection, dataset):
            table = partitions.late_partition(connection, dataset)
        else:
            partition = partitions.find_partition(connection, dataset, dataset.hot_table, unit)
            table = partition.name if partition else partitions.late_partition(connection, dataset)
        return table if partitions.relation_exists(connection, table) else ""

    def find_wal_lag(self, moves: Sequence[Move]) -> tuple[int, str]:
        lags = []
        for database in {self.stores.warm, self.stores.hot if _take_hot_rows(moves) else self.stores.warm}:
            try:
                with self._read(database) as connection:
                    lags.append(table_space.find_wal_lag(connection))
            except errors.PermanentError as exc:  # the views may be revoked, and Aurora can refuse WAL functions
                log.warning("`sweep.wal_budget` is not enforced on %s: %s", database.name, exc.cause)
        return max(lags, default=(0, ""))

    def count_waiting_bytes(self) -> int:
        if not self.dataset.parent:
            return 0
        with self._read(self.stores.hot) as connection:
            table = partitions.late_partition(connection, self.dataset)
            if not partitions.relation_exists(connection, table):
                return 0
            size_bytes, free_bytes = table_space.measure_table(connection, table)
            # The rows count twice, because their own move will copy them.
            return 2 * (size_bytes - free_bytes) if partitions.has_rows(connection, table) else 0

    def measure_reusable(self) -> int | None:
        if not self._is_by_rows():
            return None
        with self._read(self.stores.hot) as connection:
            return table_space.measure_table(connection, self.dataset.table)[1]

    def vacuum(self) -> None:
        if not self.dataset.table:
            return
        with self._read(self.stores.warm) as connection:
            moved_count = ledger.count_unswept_rows(connection, self.dataset.name)
        if not moved_count or not self._is_by_rows():
            return
        with self._read(self.stores.hot) as connection:
            row_count = table_space.read_row_estimate(connection, self.dataset.table)
            late_table = partitions.late_partition(connection, self.dataset)
        if moved_count >= VACUUM_SHARE_MIN * row_count:
            time_column = "" if self.dataset.parent else self.dataset.time_column  # a child has its parent's time
            # Truncating empty pages takes an ACCESS EXCLUSIVE lock, which would block the owner's queries.
            table_rewrite.vacuum_table(self.stores.hot, self.dataset.table, truncates=False, time_column=time_column)
        if self.dataset.parent:
            table_rewrite.vacuum_table(self.stores.hot, late_table, truncates=True)

    def plan_shrink(self) -> list[ShrinkStep]:
        if not self._is_by_rows():
            return []
        with self._read(self.stores.hot) as connection:
            tables = table_space.list_leaf_tables(connection, self.dataset.table)
        return [self._plan_rewrite(table) for table in tables]

    def _plan_rewrite(self, table: str) -> ShrinkStep:
        with self._read(self.stores.hot) as connection:
            table_rewrite.require_rewritable(connection, table)
            size_bytes, reusable_bytes = table_space.measure_table(connection, table)
            obstacle = table_rewrite.find_repack_obstacle(connection, table)
        method = "pg_repack"
        lock = "blocks reads and writes briefly at its start and end, and DDL throughout"
        if obstacle:
            method = "VACUUM FULL"
            lock = f"blocks all reads and writes until it ends (ACCESS EXCLUSIVE); {obstacle}"
        # Beside the copy, pg_repack keeps a log of the writes meanwhile. Its manual asks for twice the size.
        needed_bytes = (size_bytes - reusable_bytes) * (1 if obstacle else 2)
        return ShrinkStep("hot", table, method, lock, size_bytes, reusable_bytes, needed_bytes)

    def shrink(self, step: ShrinkStep) -> int:
        try:
            table_rewrite.rewrite_table(self.stores.hot, step.location, is_online=step.method == "pg_repack")
        except errors.CommitConflict as exc:
            hint = "Find the transaction in pg_stat_activity, and run the command again when the transaction has ended."
            raise errors.CommitConflict("shrink", step.location, "a long transaction is using the table", hint) from exc
        with self._read(self.stores.hot) as connection:
            return partitions.size_bytes(connection, step.location)


class _CollectionSpace(DatasetSpace):
    def _collection(self, store: str) -> locations.DatasetCollection:
        locate = locations.hot_collection if store == "hot" else locations.warm_collection
        return locate(self.stores, self.dataset)

    def _measure(self, store: str) -> tuple[int, int]:
        from tiering.lifecycle.stores.collection_space import measure_collection

        place = self._collection(store)
        return measure_collection(place.documents, place.collection)

    def copies_hot_rows(self) -> bool:
        return True

    def read_profile(self, moves: Sequence[Move]) -> CopyProfile:
        hot = self.stores.hot_documents
        writes_oplog = any(move.transition is not Transition.ARCHIVE for move in moves) and hot.has_transactions
        if self.dataset.policy.skips_warm:  # only to the trash
            return CopyProfile(hot_copies=1, writes_oplog=writes_oplog)
        # Hot documents also go to the trash if the warm collection is in another database.
        is_one_database = hot.url.get_secret_value() == self.stores.warm_documents.url.get_secret_value()
        return CopyProfile(hot_copies=1 if is_one_database else 2, export_copies=1, writes_oplog=writes_oplog)

    def find_oplog_limit(self) -> OplogLimit | None:
        limits = []
        for place in map(self._collection, ("hot", "warm")):
            backlog = place.documents.pacer.find_backlog(place.collection) if place.documents.pacer else None
            if backlog and (backlog.is_unreachable or backlog.free_bytes <= 0):
                limits.append(OplogLimit(backlog.free_bytes, f"{backlog.lag.cause}. {backlog.lag.hint}".rstrip(".")))
        return min(limits, key=lambda limit: limit.size_bytes, default=None)

    def sample_rows(self, moves: Sequence[Move], *, with_lake: bool = False) -> RowSizes:
        hot = self._collection("hot")
        has_merges = any(move.transition is Transition.MERGE for move in moves)
        document_bytes = hot.documents.size_bytes(hot.collection, 1) if has_merges else 0
        if not with_lake:
            return RowSizes(document_bytes)
        from tiering.lifecycle.space.lake_sample import size_documents

        place = self._collection("hot" if _take_hot_rows(moves) else "warm")
        return replace(size_documents(place.documents, place.collection, self.dataset), table_bytes=document_bytes)

    def measure_reusable(self) -> int | None:
        return self._measure("hot")[1] + self._measure("warm")[1]

    def plan_shrink(self) -> list[ShrinkStep]:
        steps = []
        lock = (
            "blocks only drops and index builds. "
            "It frees nothing on secondaries, and might not free what moved in the last 15 minutes"
        )
        for store in ("hot", "warm"):
            place = self._collection(store)
            if place.documents.is_router:
                hint = "Run `compact` on the members of each shard."
                raise errors.PermanentError(
                    "shrink",
                    place.collection,
                    "the connection goes to mongos, which does not support the command `compact`",
                    hint,
                )
            size_bytes, reusable_bytes = self._measure(store)
            if size_bytes:
                steps.append(ShrinkStep(store, place.collection, "compact", lock, size_bytes, reusable_bytes, 0))
        return steps

    def shrink(self, step: ShrinkStep) -> int:
        from tiering.lifecycle.stores.collection_space import compact_collection

        place = self._collection(step.store)
        compact_collection(place.documents, place.collection)
        return self._measure(step.store)[0]

"""Define `MoveContext`, the object that each step of a move between tiers receives, and helpers for checksums."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial, reduce
from typing import Unpack

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.held_ranges import lock_dataset_holds
from tiering.lifecycle.schema import columns
from tiering.lifecycle.schema.columns import ColumnLayout
from tiering.model import FINGERPRINT_VERSION, Column, Dataset, Fingerprint, State, Tier, Transition, Unit
from tiering.model.hints import LIFT_HOLD_HINT
from tiering.model.text import plural
from tiering.stores.ledger import units
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, MoveUpdate, TrashStore, UnitRecord
from tiering.stores.ledger.survey import previous_unit_rows
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres
from tiering.stores.postgres.pieces import SplitRelation, split_relation


def copy_step_details(state: State) -> MoveDetails:
    """Return the flag to save with a move that says whether its rows were already copied during the data quality
    check.
    """
    return MoveDetails(is_copied_at_check=state is State.SEALED or None)


def require_no_hold(context: MoveContext, connection: Connection, operation: str = "expire") -> None:
    """Raise HeldError if the time range being moved is under legal hold. New holds wait until this transaction ends."""
    reason = lock_dataset_holds(context.stores, connection, context.dataset).reason_for(context.unit)
    if reason:
        raise errors.HeldError(
            operation, str(context.unit), f"this time range is under legal hold: {reason}", LIFT_HOLD_HINT
        )


@dataclass(frozen=True, slots=True)
class MoveContext:
    """Everything that one step of a move needs: the move's record, its dataset, the connections and the current time.

    Attributes:
        read_layout: A function that returns a dataset's columns, cached for a group of moves. If None, the columns are
            read from the database each time.
    """

    stores: Stores
    dataset: Dataset
    record: MoveRecord
    now: datetime
    owner: str
    read_layout: Callable[[Dataset], ColumnLayout] | None = None

    @property
    def unit(self) -> Unit:
        """The time range of rows that is being moved."""
        return self.record.unit

    def unit_record(self, *tiers: Tier) -> UnitRecord:
        """Read the record of where this time range is currently stored.

        Raises:
            NotFound: The time range has no record, or is not in one of the given tiers.
        """
        record = self.stores.ledger.unit(self.dataset.name, self.unit.begin)
        if record is None or (tiers and record.tier not in tiers):
            cause = (
                f"Tiering's records show that this time range is not in the {' or '.join(tiers)} tier"
                if tiers
                else "this time range is not in the ledger (Tiering's record of moved data)"
            )
            raise errors.NotFound(
                str(self.record.transition),
                str(self.unit),
                cause,
                "To compare Tiering's records with the stored data, run `tiering fsck`.",
            )
        return record

    def row_count_before(self) -> int | None:
        """Return the row count of the previous time range, which the data quality checks compare with.

        Return None if that range did not pass its checks, or if this move is not from hot to warm. With
        `move_when`, the counts are not comparable, because any number of rows may be waiting.
        """
        if self.record.transition is not Transition.HOT_TO_WARM or self.dataset.root.move_when:
            return None
        with self.stores.warm.transaction("count rows before", str(self.unit)) as connection:
            return previous_unit_rows(connection, self.unit)

    def with_record(self, record: MoveRecord) -> MoveContext:
        """Return this context with an updated move record."""
        return replace(self, record=record)

    def advance(self, connection: Connection, state: State, **update: Unpack[MoveUpdate]) -> MoveRecord:
        """Save the move's new state in the caller's transaction, so that it commits together with the step's
        changes.
        """
        return self.stores.ledger.advance(connection, self.record, state, **update)

    def advance_and_commit(self, state: State, **update: Unpack[MoveUpdate]) -> MoveRecord:
        """Save the move's new state in a transaction of its own."""
        return self.stores.ledger.advance_and_commit(self.record, state, **update)

    def seal_unit(self, unit: UnitRecord) -> MoveRecord:
        """Record the time range's current copy as the source of the move, and set the move's state to SEALED."""
        return self.advance_and_commit(
            State.SEALED, source=unit.location, bytes_before=unit.size_bytes, row_count=unit.row_count
        )

    def mark_verified(self, **update: Unpack[MoveUpdate]) -> MoveRecord:
        """Set the move's state to VERIFIED, and add one to its count of passed checks."""
        update["checkpoints_passed"] = self.record.checkpoints_passed + 1
        return self.advance_and_commit(State.VERIFIED, **update)

    @contextmanager
    def commit(self) -> Iterator[Connection]:
        """Open the transaction that commits the move, in the metadata database and with a short lock timeout."""
        with self.stores.warm.transaction("commit", str(self.record), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            yield connection

    @contextmanager
    def hot_transaction(self, ledger_connection: Connection) -> Iterator[Connection]:
        """Yield a transaction in the hot database.

        If that is also the metadata database, this is the caller's transaction. Otherwise it is a separate one that
        commits first.
        """
        if self.stores.is_one_database:
            yield ledger_connection
        else:
            with self.stores.hot.transaction("change", self.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
                yield connection

    def columns(self) -> tuple[Column, ...]:
        """Return the current columns of the hot table. Raise IncompatibleColumns if a type no longer fits the moved
        rows.
        """
        return self._layout().require_compatible()

    def stored_columns(self) -> tuple[Column, ...]:
        """Return the columns of the warm and cold copies, including those dropped from the hot table."""
        return self._layout().stored

    def _layout(self) -> ColumnLayout:
        if self.read_layout:
            return self.read_layout(self.dataset)
        return columns.record_layout(self.stores, self.dataset, self.owner)

    def put_unit(self, connection: Connection, record: UnitRecord) -> None:
        """Record where this move has put its time range, in the transaction that commits the move."""
        self.stores.ledger.put_unit(connection, record, self.record.change)

    def audit(self, connection: Connection, action: str, **details: object) -> None:
        """Add a record about this move to the audit trail, in the caller's transaction."""
        details |= {"move_id": self.record.move_id, "generation": self.unit.generation}
        units.append_audit(connection, self.owner, action, self.dataset.name, self.unit.begin, details)

    def record_trash(self, connection: Connection, store: TrashStore, location: str, size_bytes: int = 0) -> None:
        """Record an old copy of the rows, which is kept for undo until the cleanup job deletes it, in the caller's
        transaction.
        """
        keep_until = self.record.expiry.keep_until
        self.stores.ledger.put_trash(connection, self.record, store, location, size_bytes, self.now, keep_until)

    def trash_partition(self, connection: Connection, unit: UnitRecord, kind: str) -> None:
        """Detach a time range's partition from the warm table and keep it for undo. `kind` is the suffix of its new
        name.
        """
        name = partitions.trash_table(self.unit, self.record.move_id, kind)
        location = self.stores.warm_tables.take(connection, self.dataset, unit, name)
        # A compressed chunk of TimescaleDB goes to the trash uncompressed.
        size_bytes = partitions.size_bytes(connection, location) if unit.is_compressed else unit.size_bytes
        self.record_trash(connection, TrashStore.WARM, location, size_bytes)


def compared_columns(dataset: Dataset, columns: tuple[Column, ...]) -> tuple[Column, ...]:
    """Return the columns that checksums cover: all by default, or else the key and the columns in the `fingerprint`
    setting.
    """
    if not dataset.fingerprint:
        return columns
    return tuple(c for c in columns if c.name in dataset.fingerprint or c.name in dataset.key)


def fingerprint_relation(
    database: Postgres,
    relation: sql.Composable,
    dataset: Dataset,
    columns: tuple[Column, ...],
    subject: str,
    version: int = FINGERPRINT_VERSION,
) -> Fingerprint:
    """Compute the checksum of a table's rows inside PostgreSQL, independently of Tiering's own COPY decoder.

    Raises:
        CommitConflict: The table changed during the scan.
    """
    from tiering.stores.postgres import fingerprint as pghash  # imports Arrow and numba

    hashed_columns = compared_columns(dataset, columns)
    hash_piece = partial(pghash.fingerprint, columns=hashed_columns, key=dataset.key, version=version)
    return sum_piece_fingerprints(split_relation(database, relation, subject), hash_piece)


def sum_piece_fingerprints(
    split: SplitRelation, hash_piece: Callable[[Connection, sql.Composable], Fingerprint]
) -> Fingerprint:
    """Compute the checksum of a large table by hashing each part in its own transaction and adding up the results."""
    return reduce(operator.add, split.map("fingerprint", hash_piece, lambda fingerprint: fingerprint.row_count))


def require_equal_fingerprints(subject: str, source: Fingerprint, copy: Fingerprint) -> None:
    """Raise FingerprintMismatch, listing the differences, if the checksum of a copy differs from that of its source."""
    differences = source.differences(copy)
    if differences:
        raise errors.FingerprintMismatch(
            "verify",
            subject,
            f"the new copy differs from its source ({'; '.join(differences[:5])})",
            "Both copies are kept, and the time range (unit) is "
            "quarantined. Find out which copy is wrong, and then run `tiering release UNIT`.",
        )


def require_no_lost_rows(context: MoveContext, old_copy: UnitRecord, row_count: int) -> None:
    """Raise FingerprintMismatch if a move found fewer rows in the stored copy than were recorded, unless the move is
    forced.

    Otherwise the commit would record the lower count, and `tiering fsck` would not notice the loss.
    """
    if row_count < old_copy.row_count and not context.record.forced_because:
        cause = f"the stored copy has {plural(row_count, 'row')}, but Tiering recorded {old_copy.row_count:,}"
        hint = (
            "The time range is quarantined. To check all stored copies, run `tiering fsck --deep`. See "
            "docs/runbooks/quarantine.md."
        )
        raise errors.FingerprintMismatch("verify", str(old_copy.unit), cause, hint)


def verify_copy(subject: str, source: Fingerprint, copy: Fingerprint, size_bytes: int) -> None:
    """Raise FingerprintMismatch if a copy differs from its source or has no bytes."""
    require_equal_fingerprints(subject, source, copy)
    if size_bytes < 1:
        raise errors.FingerprintMismatch(
            "verify",
            subject,
            "the new copy is empty (0 bytes)",
            "Both copies are kept: the source and the new copy. See docs/runbooks/quarantine.md.",
        )


def run_concurrently[First, Second](first: Callable[[], First], second: Callable[[], Second]) -> tuple[First, Second]:
    """Run two functions concurrently, and return both results.

    If `first` raises an error, that error is raised once both functions have finished.
    """
    with ThreadPoolExecutor(2) as pool:
        # With the caller's context, their log lines reach its flow run.
        first_result = pool.submit(copy_context().run, first)
        second_result = pool.submit(copy_context().run, second)
        return first_result.result(), second_result.result()

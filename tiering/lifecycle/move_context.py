"""`MoveContext`, the context that every step of a move receives, and the helpers that transitions share."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial, reduce
from typing import TypeVar, Unpack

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
from tiering.stores.ledger.records import MoveRecord, MoveUpdate, UnitRecord
from tiering.stores.ledger.survey import previous_unit_rows
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres
from tiering.stores.postgres.pieces import SplitRelation, split_relation

First = TypeVar("First")
Second = TypeVar("Second")


def copy_step_details(state: State) -> MoveDetails:
    """Return move details that record whether the copy was made in the check step, which ends in SEALED."""
    return MoveDetails(is_copied_at_check=state is State.SEALED or None)


def require_no_hold(context: MoveContext, connection: Connection, operation: str = "expire") -> None:
    """Raise HeldError if the unit is under legal hold. A new hold waits until this transaction ends."""
    reason = lock_dataset_holds(context.stores, connection, context.dataset).reason_for(context.unit)
    if reason:
        raise errors.HeldError(
            operation, str(context.unit), f"this time range is under legal hold: {reason}", LIFT_HOLD_HINT
        )


@dataclass(frozen=True, slots=True)
class MoveContext:
    """The context of one step: the leased move, its dataset, the stores and the run's `now`.

    Attributes:
        read_layout: returns a dataset's columns, cached for a group of moves. If None, every access reads them.
    """

    stores: Stores
    dataset: Dataset
    record: MoveRecord
    now: datetime
    owner: str
    read_layout: Callable[[Dataset], ColumnLayout] | None = None

    @property
    def unit(self) -> Unit:
        """The unit being moved."""
        return self.record.unit

    def unit_record(self, *tiers: Tier) -> UnitRecord:
        """Read the unit's current ledger record.

        Raises:
            NotFound: the unit is not in the ledger, or not in any of the given tiers.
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
        """Return the row count of the preceding unit, if it passed its checkpoint. None except for HOT_TO_WARM."""
        if self.record.transition is not Transition.HOT_TO_WARM:
            return None
        with self.stores.warm.transaction("count rows before", str(self.unit)) as connection:
            return previous_unit_rows(connection, self.unit)

    def with_record(self, record: MoveRecord) -> MoveContext:
        """Return this context with an updated move record."""
        return replace(self, record=record)

    def advance(self, connection: Connection, state: State, **update: Unpack[MoveUpdate]) -> MoveRecord:
        """Advance the move in the transaction that holds the step's effects."""
        return self.stores.ledger.advance(connection, self.record, state, **update)

    def advance_and_commit(self, state: State, **update: Unpack[MoveUpdate]) -> MoveRecord:
        """Advance the move in its own transaction."""
        return self.stores.ledger.advance_and_commit(self.record, state, **update)

    def seal_unit(self, unit: UnitRecord) -> MoveRecord:
        """Advance the move to SEALED with a unit's current copy as its source."""
        return self.advance_and_commit(
            State.SEALED, source=unit.location, bytes_before=unit.size_bytes, row_count=unit.row_count
        )

    def mark_verified(self, **update: Unpack[MoveUpdate]) -> MoveRecord:
        """Advance the move to VERIFIED and count the verification as a passed checkpoint."""
        update["checkpoints_passed"] = self.record.checkpoints_passed + 1
        return self.advance_and_commit(State.VERIFIED, **update)

    @contextmanager
    def commit(self) -> Iterator[Connection]:
        """Open the transaction that commits the move, in the ledger's database and with a short lock timeout."""
        with self.stores.warm.transaction("commit", str(self.record), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            yield connection

    @contextmanager
    def hot_transaction(self, ledger_connection: Connection) -> Iterator[Connection]:
        """Yield a transaction of the hot database: the ledger's own if possible, or else one that commits before it."""
        if self.stores.is_one_database:
            yield ledger_connection
        else:
            with self.stores.hot.transaction("change", self.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
                yield connection

    def columns(self) -> tuple[Column, ...]:
        """Return the columns that the hot table currently has.

        Raises:
            IncompatibleColumns: a type changed in a way that the stored data cannot follow.
        """
        return self._layout().require_compatible()

    def stored_columns(self) -> tuple[Column, ...]:
        """Return the columns of the warm and cold copies, including those dropped from the hot table."""
        return self._layout().stored

    def _layout(self) -> ColumnLayout:
        if self.read_layout:
            return self.read_layout(self.dataset)
        return columns.record_layout(self.stores, self.dataset, self.owner)

    def audit(self, connection: Connection, action: str, **details: object) -> None:
        """Append to the audit trail, in the commit's transaction."""
        details |= {"move_id": self.record.move_id, "generation": self.unit.generation}
        units.append_audit(connection, self.owner, action, self.dataset.name, self.unit.begin, details)

    def record_trash(self, connection: Connection, store: str, location: str, size_bytes: int = 0) -> None:
        """Record a superseded copy for the sweep, in the commit's transaction."""
        keep_until = self.record.expiry.keep_until
        self.stores.ledger.put_trash(connection, self.record, store, location, size_bytes, self.now, keep_until)

    def trash_partition(self, connection: Connection, unit: UnitRecord, kind: str) -> None:
        """Detach a unit from the warm table and trash it, in the commit's transaction. `kind` ends the trash name."""
        name = partitions.trash_table(self.unit, self.record.move_id, kind)
        location = self.stores.warm_tables.take(connection, self.dataset, unit, name)
        # A compressed chunk of TimescaleDB goes to the trash uncompressed.
        size_bytes = partitions.size_bytes(connection, location) if unit.is_compressed else unit.size_bytes
        self.record_trash(connection, "warm", location, size_bytes)


def compared_columns(dataset: Dataset, columns: tuple[Column, ...]) -> tuple[Column, ...]:
    """Return the columns to fingerprint: the dataset's `fingerprint` list plus its key, or all by default."""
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
    """Compute a relation's fingerprint inside PostgreSQL: one scan in pieces, independent of the COPY decoders.

    Raises:
        CommitConflict: the table changed meanwhile.
    """
    from tiering.stores.postgres import fingerprint as pghash  # imports Arrow and numba

    hashed_columns = compared_columns(dataset, columns)
    hash_piece = partial(pghash.fingerprint, columns=hashed_columns, key=dataset.key, version=version)
    return sum_piece_fingerprints(split_relation(database, relation, subject), hash_piece)


def sum_piece_fingerprints(
    split: SplitRelation, hash_piece: Callable[[Connection, sql.Composable], Fingerprint]
) -> Fingerprint:
    """Hash each piece of a relation in its own transaction, and add up the results."""
    return reduce(operator.add, split.map("fingerprint", hash_piece, lambda fingerprint: fingerprint.row_count))


def require_equal_fingerprints(subject: str, source: Fingerprint, copy: Fingerprint) -> None:
    """Raise FingerprintMismatch, listing the differences, if a copy does not equal its source."""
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
    """Raise FingerprintMismatch if a move has found fewer rows in a copy than the ledger has, unless it is forced.

    Its commit would record the lower count, which hides the loss from `fsck`.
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


def run_concurrently(first: Callable[[], First], second: Callable[[], Second]) -> tuple[First, Second]:
    """Run two functions concurrently and return both results. The first one's error is raised after both finish."""
    with ThreadPoolExecutor(2) as pool:
        # With the caller's context, their log lines reach its flow run.
        first_result = pool.submit(copy_context().run, first)
        second_result = pool.submit(copy_context().run, second)
        return first_result.result(), second_result.result()

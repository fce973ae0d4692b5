"""The state and metadata updates that `tiering reconcile` uses for both tables and MongoDB collections.

A unit is one time range of a dataset. The "abandoned history" is what happened after the time to which a store was
restored.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import IO, ClassVar

from psycopg2.extensions import connection as Connection

from tiering.lifecycle import kind_of, read_holds
from tiering.lifecycle.plan import is_past_retention
from tiering.lifecycle.planning import read_expiry_reference, survey_dataset
from tiering.model import Column, Dataset, Tier, Unit
from tiering.model.marks import Divergence, DivergenceKind
from tiering.model.reconcile import Loss, Repair
from tiering.model.table_time import on_clock
from tiering.model.text import plural
from tiering.model.versions import Cause, Change, RangeHistory
from tiering.recovery.plan.reconcile import LakeObject
from tiering.stores.ledger import trash
from tiering.stores.ledger.reconciliation import ever_trashed, first_sources, unreported_audit_rows
from tiering.stores.ledger.records import OPEN_STATES, UNUSUAL_KEEP, MoveRecord, TrashStore, UnitRecord
from tiering.stores.ledger.takeover import forget_open_move, forget_unit, new_move_id
from tiering.stores.ledger.units import append_audit
from tiering.stores.objects.inventory import object_exists
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

LOCK_WAIT_MS = 10 * LOCK_TIMEOUT_MS
LOSS_ACTION = "reconcile-loss"
RETURNED_ROWS_ACTION = "reconcile-rows"
"""The audit trail action that records how many rows a reconciliation copied back to the application's table.

If the run is interrupted, the next run reads the count from there, because it can no longer be worked out from the
data.
"""


@dataclass
class SavedRows:
    """The IDs of the moves, and of the deletes and updates, that saved rows of one time range for an undo."""

    move_ids: set[int] = field(default_factory=set)
    correction_ids: set[int] = field(default_factory=set)


@dataclass
class ReconcileRun(ABC):
    """Base class for correcting Tiering's metadata about one dataset after a restore.

    `tables.py` and `documents.py` subclass it.

    Attributes:
        found: The ways in which the databases and buckets were found to disagree with the metadata.
        repairs, losses: The entries of the report, which all datasets append to.
        units: The metadata of each time range, keyed by its start. It reflects the repairs so far, even in a dry run.
        moving: The destination of each unfinished move, keyed by the start of its time range.
        trashed: Every (store, location) that was ever recorded as an old copy, and whether that copy was deleted.
        given_back: How many rows were copied from unrecorded old copies to the application's table, including by
            earlier, interrupted runs.
        replaced: The start of each time range whose copy this run has replaced.
    """

    hot_store: ClassVar[str]
    stores: Stores
    dataset: Dataset
    now: datetime
    actor: str
    found: Sequence[Divergence]
    dry_run: bool
    accept_loss: bool
    repairs: list[Repair]
    losses: list[Loss]
    units: dict[datetime, UnitRecord] = field(init=False)
    moving: dict[datetime, str] = field(init=False)
    trashed: dict[tuple[str, str], bool] = field(init=False)
    given_back: int = field(init=False)
    replaced: set[datetime] = field(init=False, default_factory=set)

    def __post_init__(self) -> None:
        name = self.dataset.name
        self.moving = {move.unit.begin: move.target for move in self.stores.ledger.moves(name, OPEN_STATES)}
        self.units = {record.unit.begin: record for record in self.stores.ledger.units(name)}
        with self.stores.warm.transaction("list trash of", name, read_only=True) as connection:
            self.trashed = ever_trashed(connection, name)
            self.losses += [Loss(name, **loss) for loss in unreported_audit_rows(connection, name, LOSS_ACTION)]
            self.given_back = sum(
                row["row_count"] for row in unreported_audit_rows(connection, name, RETURNED_ROWS_ACTION)
            )

    @property
    def warm_store(self) -> str | None:
        """The store whose mark the warm rows follow, or None if they are in the ledger's database."""
        return None

    def stored_columns(self) -> tuple[Column, ...]:
        """Return the columns of the dataset's Parquet files, including those that were dropped from a table."""
        return kind_of(self.dataset).record_stored_columns(self.stores, self.dataset, self.actor)

    @abstractmethod
    def reserve_columns(self, lake_object: LakeObject, file: IO[bytes]) -> None:
        """Reserve the field IDs that only an unrecorded Parquet file uses, so that new columns cannot reuse them."""

    @abstractmethod
    def set_aside_warm(self, connection: Connection, unit: Unit, old: UnitRecord) -> None:
        """Stop using a time range's outdated warm copy, and keep it until the cleanup job deletes it."""

    @abstractmethod
    def take_back_warm(self, untier: MoveRecord, change: Change) -> bool:
        """Reinstate the warm copy that `tiering untier` had replaced; return False if that copy no longer exists."""

    @abstractmethod
    def list_unknown_saved_rows(self) -> dict[datetime, SavedRows]:
        """Find the rows that were saved for undo, and that the ledger has no record of, by start of time range."""

    def list_saved_move_ids(self, begin: datetime, history: RangeHistory, unknown_ids: set[int]) -> frozenset[int]:
        """Return `RangeFacts.saved_move_ids` for a time range, given its entry in `list_unknown_saved_rows`."""
        return frozenset(unknown_ids)

    @abstractmethod
    def count_unmoved_rows(self, unit: Unit) -> int:
        """Count the rows that the databases have of a time range for which the ledger has no copy."""

    def is_ahead(self, store: str) -> bool:
        """Return whether a database or bucket contains changes that Tiering's metadata has no record of."""
        return any(divergence.store == store and divergence.kind is DivergenceKind.AHEAD for divergence in self.found)

    def is_behind(self, store: str | None = None) -> bool:
        """Return whether a database or bucket (any, if `store` is None) is older than Tiering's metadata."""
        return any(
            store in (None, divergence.store) and divergence.kind is DivergenceKind.BEHIND for divergence in self.found
        )

    def is_past_horizon(self, unit: Unit) -> bool:
        """Return whether the hot database was restored to a time at which no range this late had been moved."""
        for divergence in self.found:
            if divergence.store == self.hot_store and divergence.kind is DivergenceKind.BEHIND:
                # Without a horizon, no unit of the dataset had moved at the store's point in time.
                horizon = (divergence.horizons or {}).get(self.dataset.name)
                if horizon is None or horizon <= unit.begin:
                    return True
        return False

    def has_expired(self, unit: Unit) -> bool:
        """Return whether a time range's retention period has ended, and no legal hold protects its rows."""
        # No reference is later than the clock, so most ranges need no survey.
        if not is_past_retention(self.dataset, unit, on_clock(self.dataset, self.now)):
            return False
        if not is_past_retention(self.dataset, unit, self._expiry_reference):
            return False
        return not read_holds(self.stores, self.dataset).reason_for(unit)

    @cached_property
    def _expiry_reference(self) -> datetime | None:
        root = self.dataset.root
        return read_expiry_reference(self.stores, root, *survey_dataset(self.stores, root), self.now)

    @cached_property
    def units_with_trash(self) -> set[datetime]:
        """The start of each time range for which an old copy from before a move is still kept for undo."""
        return {item.begin for item in self.stores.ledger.trash(self.dataset.name) if item.move_id}

    @cached_property
    def first_sources(self) -> set[str]:
        """The locations of the old copies that moves from the hot to the warm tier kept for undo.

        These copies hold the earliest version of each row.
        """
        with self.transaction() as connection:
            return first_sources(connection, self.dataset.name)

    def report_repair(self, unit: Unit | None, text: str, *, may_lose_rows: bool = False) -> bool:
        """Add a repair to the report, and return whether to carry it out: False in a dry run."""
        self.repairs.append(Repair(self.dataset.name, unit.name if unit else "", text, may_lose_rows))
        return not self.dry_run

    def report_loss(
        self, unit: Unit | None, row_count: int, text: str, *, is_final: bool = False, is_substitution: bool = False
    ) -> None:
        """Add a loss of rows to the report.

        With `is_final`, the loss is also written to the audit trail, because the repair will remove the evidence of it.
        """
        loss = Loss(self.dataset.name, unit.name if unit else "", row_count, text, is_substitution)
        # An interrupted run may have recorded the loss, and then been killed before the repair.
        if loss in self.losses:
            return
        self.losses.append(loss)
        if is_final and not self.dry_run:
            with self.transaction() as connection:
                details = {"unit": loss.unit, "row_count": row_count, "text": text, "is_substitution": is_substitution}
                append_audit(connection, self.actor, LOSS_ACTION, loss.dataset, unit.begin if unit else None, details)

    @contextmanager
    def transaction(self) -> Iterator[Connection]:
        """Open a transaction in the database that holds Tiering's metadata."""
        with self.stores.warm.transaction("reconcile", self.dataset.name, lock_timeout_ms=LOCK_WAIT_MS) as connection:
            yield connection

    def replace_unit(self, unit: Unit, new: UnitRecord | None, text: str, change: Change) -> None:
        """Record `new` as the current copy of a time range, or record the range as hot if `new` is None.

        The time range's previous table or file is kept for two weeks, and then deleted by the cleanup job.
        """
        # A dry run updates the units in memory too, so that its later decisions are those of a real run.
        old = self.units.pop(unit.begin, None)
        if new:
            self.units[unit.begin] = new
        self.moving.pop(unit.begin, None)
        if old or new:
            self.replaced.add(unit.begin)
        if not self.report_repair(unit, text):
            return

        with self.transaction() as connection:
            forget_open_move(connection, unit)
            kind_of(self.dataset).read_copies.forget(self.stores, connection, self.dataset, unit.begin)
            if old and old.tier is Tier.WARM:
                self.set_aside_warm(connection, unit, old)
            is_object = old is not None and old.tier is Tier.COLD and old.location != (new and new.location)
            if old and is_object and object_exists(self.stores.objects, self.stores.key(old.location)):
                self.put_in_trash(connection, unit, TrashStore.LAKE, old.location, old.size_bytes)
            if new:
                self.stores.ledger.put_unit(connection, new, change)
                # The new copy may come from the trash, where the sweep must no longer find it.
                trash.forget_trash(connection, TrashStore.LAKE, new.location)
            else:
                forget_unit(connection, unit, change)
            details = {"repair": text, "before": old and old.location, "after": new and new.location}
            append_audit(connection, self.actor, "reconcile-unit", self.dataset.name, unit.begin, details)

    def reload_unit(self, unit: Unit) -> None:
        """Read a time range's metadata from the database again, after an undo has changed it."""
        self.units.pop(unit.begin, None)
        self.moving.pop(unit.begin, None)
        if record := self.stores.ledger.unit(unit.dataset, unit.begin):
            self.units[unit.begin] = record

    def forget_open_move(self, unit: Unit) -> None:
        """Cancel a time range's unfinished move, because that move had already finished before the restore."""
        if self.moving.pop(unit.begin, None) is not None and not self.dry_run:
            with self.transaction() as connection:
                forget_open_move(connection, unit)

    def expire_unit(self, record: UnitRecord) -> None:
        """Record a time range as expired, because its retention period is over and its data is already gone."""
        last = UnitRecord(
            record.unit,
            Tier.EXPIRED,
            "",
            is_compressed=False,
            row_count=0,
            size_bytes=0,
            fingerprint=record.fingerprint,
            sha256=record.sha256,
        )
        text = "recorded as expired: its retention is over, and its copy is gone"
        self.replace_unit(record.unit, last, text, Change(Cause.EXPIRE))

    def trash_name(self, connection: Connection, unit: Unit) -> str:
        """Return an unused table name under which an old copy of a time range can be kept until it is cleaned up."""
        return partitions.trash_table(unit, new_move_id(connection), "kept")

    def put_in_trash(
        self, connection: Connection, unit: Unit, store: TrashStore, location: str, size_bytes: int = 0
    ) -> None:
        """Record a table, collection or file as an old copy that the cleanup job will delete in two weeks."""
        trash.put_in_trash(connection, unit, store, location, size_bytes, self.now, UNUSUAL_KEEP)

    def correct_trash(self, store: TrashStore, exists: Callable[[str], bool], skipped: Collection[str] = ()) -> None:
        """Correct Tiering's record of which old copies still exist in a store. Undo and the cleanup job rely on it."""
        if not self.found:
            return
        with self.transaction() as connection:
            fixes = {}
            for (trash_store, location), is_gone in ever_trashed(connection, self.dataset.name).items():
                # Trash that this run has added may be newer than the listing behind `exists`.
                if trash_store != store or (trash_store, location) not in self.trashed:
                    continue
                is_wrong = is_gone == exists(location)
                if is_wrong and location not in skipped:
                    fixes[location] = not is_gone
            count_text = plural(len(fixes), "superseded copy", "superseded copies")
            if fixes and self.report_repair(None, f"corrected the state of {count_text} in the trash"):
                for location, is_gone in fixes.items():
                    trash.set_reclaimed(connection, store, location, is_gone=is_gone)

"""MERGE for tables: apply late rows to a warm or cold unit, which produces the unit's next generation.

The merged unit is built beside the old copy (copy-on-write) and swapped in with one transaction, so a reader always
sees each key exactly once. A late row replaces the older row with the same key. An expired unit that the policy
no longer expires becomes warm again, with its late rows alone.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.effects import CheckedTransitionEffects
from tiering.lifecycle.lake import lake_file, readable
from tiering.lifecycle.move_context import MoveContext, fingerprint_of, require_equal, verify_copy
from tiering.lifecycle.tables import hot_to_warm
from tiering.lifecycle.tables.seal import sealer_of
from tiering.lifecycle.tables.stored_rows import same_key
from tiering.lifecycle.tables.stored_unit import open_stored_unit
from tiering.model import Column, Dataset, Fingerprint, State, Tier
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_to_json, superseding
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    execute_format,
    fetch_value,
    identifier,
    names,
)
from tiering.stores.warm.rehydrate import forget_copy


class TableMerge(CheckedTransitionEffects):
    """Builds a unit's next generation from its copy and its late rows."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Move the current late rows into a sealed table. Rows that arrive afterwards wait for the next merge."""
        work.columns()  # raises on an incompatible type change before anything has moved
        return sealer_of(work.stores, work.dataset).seal_late_rows(work)

    def check(self, work: MoveContext) -> CheckpointReport:
        """Validate the sealed late rows, like any others that leave the hot tier."""
        return hot_to_warm.TableHotToWarm().check(work)

    def copy(self, work: MoveContext) -> MoveRecord:
        """Build the merged unit in a stage table. For a cold unit, also write and upload the new lake file."""
        old = work.home()
        columns, stored = work.columns(), work.stored_columns()
        late = _late_in_warm(work)
        stage = stage_unit(work, old)
        with work.stores.warm.transaction("merge", str(work.unit)) as connection:
            _overlay(connection, stage, late, work, columns)
            execute_format(connection, "ANALYZE {}", stage)
            rows = fetch_value(connection, sql.SQL("SELECT count(*) FROM {}").format(identifier(stage)))
        details = MoveDetails(stage_table=stage, late_table=late)
        work = work.at(work.advance_and_commit(State.SEALED, row_count=rows, details=details))
        if old.tier is Tier.COLD:
            return lake_file.write_object(work, identifier(stage), stored)
        return work.advance_and_commit(State.COPIED, target=stage)

    def verify(self, work: MoveContext) -> MoveRecord:
        """Verify that the merged unit consists of exactly the late rows and the old rows that they do not replace."""
        old, subject = work.home(), str(work.unit)
        columns, stored = work.columns(), work.stored_columns()
        stage, late = work.record.details.stage_table, work.record.details.late_table
        source = fingerprint_of(work.stores.hot, identifier(work.record.source), work.dataset, columns, subject)
        details, before = MoveDetails(), None
        if old.tier is Tier.COLD:  # the old file was verified when it was loaded
            details = MoveDetails(
                fingerprint=fingerprint_to_json(lake_file.verify_object(work, identifier(stage), stored))
            )
        elif old.tier is Tier.WARM:
            with work.stores.warm.transaction("verify", subject) as connection:
                relation = work.stores.warm_tables.relation(connection, work.dataset, old, stored)
            before = fingerprint_by_keys(work, relation, late, stored, is_late=False)
        replaced = fingerprint_by_keys(work, identifier(stage), late, columns, is_late=True)
        verify_copy(f"{subject} (late rows)", source, replaced, work.record.bytes_before)
        if before is not None:
            kept = fingerprint_by_keys(work, identifier(stage), late, stored, is_late=False)
            require_equal(f"{subject} (older rows)", before, kept)
        return work.verified(details=details)

    def commit(self, work: MoveContext) -> MoveRecord:
        """Replace the old copy with the merged one and retire the late rows."""
        old, stage = work.home(), work.record.details.stage_table
        trash = partitions.trash_table(work.unit, work.record.move_id, "hot")
        with work.commit() as connection:
            # Lock the sealed table before the warm one, as readers of the live view do; the other order could deadlock.
            if work.stores.is_one_database:
                hot_to_warm.retire_hot(connection, work.dataset.name, work.record.source, trash)
            else:
                _retire_table(work, connection, work.record.details.late_table, "late")
            work.trash(connection, "hot", trash, work.record.bytes_before)
            record = swap(work, connection, old, stage)
            work.audit(connection, "merge", rows=work.record.row_count, tier=str(old.tier))
            return work.at(record).advance(connection, State.COMMITTED, details=superseding(old))


def stage_unit(work: MoveContext, old: UnitRecord) -> str:
    """Copy the rows of a unit's present copy to a new stage table, and return its name."""
    stage, stored = partitions.stage_table(work.unit, "rows"), work.stored_columns()
    hot_to_warm.create_stage(work, stage)
    if old.tier is Tier.COLD:
        readable.require_readable(work.stores, old, work.now)
        with (
            open_stored_unit(work.stores, work.dataset, old, stored) as copy,
            work.stores.warm.transaction("load", str(old.unit)) as connection,
        ):
            copy.load(connection, stage, partial(require_equal, f"{old.unit} (loaded from the lake)"))
    elif old.tier is Tier.WARM:
        with work.stores.warm.transaction("stage", str(work.unit)) as connection:
            _insert(connection, stage, work.stores.warm_tables.relation(connection, work.dataset, old, stored), stored)
    return stage


def swap(work: MoveContext, connection: Connection, old: UnitRecord, stage: str) -> MoveRecord:
    """Make the stage table, or the object written from it, the unit's copy, and trash the old one."""
    if old.tier is Tier.COLD:
        forget_copy(connection, work.stores.warm_tables, work.dataset, work.unit.begin)
        record = lake_file.publish(work, connection, replaces=old)
        _retire_table(work, connection, stage, "stage")
        return record
    staged = UnitRecord(work.unit, Tier.WARM, stage, False, work.record.row_count, 0)
    trash = partitions.trash_table(work.unit, work.record.move_id, "old")
    new = swap_warm(work.stores, connection, work.dataset, old, staged, trash)
    if old.tier is Tier.WARM:
        work.trash(connection, "warm", trash, old.size_bytes)
    return work.advance(connection, State.COMMITTED, target=new.location, bytes_after=new.size_bytes)


def swap_warm(
    stores: Stores, connection: Connection, dataset: Dataset, old: UnitRecord, staged: UnitRecord, trash: str
) -> UnitRecord:
    """Make a stage table the unit's warm copy, and return its record. The old table, if any, is renamed to `trash`."""
    warm = stores.warm_tables
    if old.tier is Tier.WARM:
        warm.take(connection, dataset, old, trash)
    location = warm.put(connection, dataset, staged.unit, staged.location)
    record = replace(staged, location=location, size_bytes=warm.size_bytes(connection, dataset, location))
    stores.ledger.put_unit(connection, record)
    return record


def _retire_table(work: MoveContext, connection: Connection, table: str, kind: str) -> None:
    if partitions.exists(connection, table):
        trash = partitions.trash_table(work.unit, work.record.move_id, kind)
        partitions.rename(connection, table, trash)
        work.trash(connection, "warm", trash)


def _late_in_warm(work: MoveContext) -> str:
    """Return a table in the warm database that holds the late rows: the sealed table itself, or a copy of it."""
    if work.stores.is_one_database:
        return work.record.source
    stage = partitions.stage_table(work.unit, "late")
    hot_to_warm.copy_to_stage(work, work.record.source, stage)
    return stage


def _insert(connection: Connection, stage: str, relation: sql.Composable, columns: tuple[Column, ...]) -> None:
    listed = names([c.name for c in columns])
    execute_format(connection, "INSERT INTO {} ({}) SELECT {} FROM {}", stage, listed, listed, relation)


def _overlay(connection: Connection, stage: str, late: str, work: MoveContext, columns: tuple[Column, ...]) -> None:
    """Upsert the late rows into the stage table by key."""
    same = same_key(work.dataset, "s", "l")
    execute_format(connection, "DELETE FROM {} s USING {} l WHERE {}", stage, late, same)
    _insert(connection, stage, identifier(late), columns)


def fingerprint_by_keys(
    work: MoveContext, relation: sql.Composable, late: str, columns: tuple[Column, ...], *, is_late: bool
) -> Fingerprint:
    """Fingerprint the rows of a relation whose key is (`is_late`) or is not among the late rows."""
    same = same_key(work.dataset, "r", "l")
    source = sql.SQL("{} r" if isinstance(relation, sql.Identifier) else "(SELECT * FROM {}) r").format(relation)
    rows = sql.SQL("(SELECT {} FROM {} WHERE {} EXISTS (SELECT 1 FROM {} l WHERE {})) AS compared").format(
        names([c.name for c in columns], "r"), source, sql.SQL("" if is_late else "NOT"), identifier(late), same
    )
    return fingerprint_of(work.stores.warm, rows, work.dataset, columns, str(work.unit))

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

from tiering import errors
from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.effects import CheckedTransitionEffects
from tiering.lifecycle.lake import lake_file, readable
from tiering.lifecycle.move_context import MoveContext, fingerprint_relation, require_equal_fingerprints, verify_copy
from tiering.lifecycle.schema.value_changes import require_converted
from tiering.lifecycle.tables import hot_to_warm
from tiering.lifecycle.tables.large_values import require_supported_sizes
from tiering.lifecycle.tables.seal import sealer_of
from tiering.lifecycle.tables.stored_rows import same_key
from tiering.lifecycle.tables.stored_unit import open_stored_unit
from tiering.model import Column, Dataset, Fingerprint, State, Tier
from tiering.model.migration import ChangeKind
from tiering.model.text import plural
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_to_json, superseding_details
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    column_list,
    execute_format,
    fetch_value,
    identifier,
)
from tiering.stores.postgres.unique_indexes import count_repeated_values, list_unguarded_indexes
from tiering.stores.warm.rehydrate import drop_read_copy


class TableMerge(CheckedTransitionEffects):
    """Builds a unit's next generation from its copy and its late rows."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Move the current late rows into a sealed table. Rows that arrive afterwards wait for the next merge."""
        context.columns()  # raises on an incompatible type change before anything has moved
        require_converted(context.stores, context.dataset, tuple(ChangeKind))
        require_supported_sizes(context)
        return sealer_of(context.stores, context.dataset).seal_late_rows(context)

    def check(self, context: MoveContext) -> CheckpointReport:
        """Validate the sealed late rows, like any others that leave the hot tier."""
        return hot_to_warm.TableHotToWarm().check(context)

    def copy(self, context: MoveContext) -> MoveRecord:
        """Build the merged unit in a stage table. For a cold unit, also write and upload the new lake file."""
        old_copy = context.unit_record()
        columns, all_columns = context.columns(), context.stored_columns()
        late_table = _stage_late_rows(context)
        stage = stage_unit(context, old_copy)
        with context.stores.warm.transaction("merge", str(context.unit)) as connection:
            _upsert_late_rows(connection, stage, late_table, context, columns)
            execute_format(connection, "ANALYZE {}", stage)
            rows = fetch_value(connection, sql.SQL("SELECT count(*) FROM {}").format(identifier(stage)))
        if not context.record.forced_because:
            _require_unique_values(context, stage, late_table)
        details = MoveDetails(stage_table=stage, late_table=late_table)
        context = context.with_record(context.advance_and_commit(State.SEALED, row_count=rows, details=details))
        if old_copy.tier is Tier.COLD:
            return lake_file.write_object(context, identifier(stage), all_columns)
        return context.advance_and_commit(State.COPIED, target=stage)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Verify that the merged unit consists of exactly the late rows and the old rows that they do not replace."""
        old_copy, subject = context.unit_record(), str(context.unit)
        columns, all_columns = context.columns(), context.stored_columns()
        stage, late_table = context.record.details.stage_table, context.record.details.late_table
        details, old_rows = MoveDetails(), None
        if old_copy.tier is Tier.COLD:  # the old file was verified when it was loaded
            details = MoveDetails(
                fingerprint=fingerprint_to_json(lake_file.verify_object(context, identifier(stage), all_columns))
            )
        elif old_copy.tier is Tier.WARM:
            with context.stores.warm.transaction("verify", subject) as connection:
                old_rows = context.stores.warm_tables.relation(connection, context.dataset, old_copy, all_columns)
        if context.dataset.append_only:
            _verify_appended_rows(context, old_copy, old_rows)
            return context.mark_verified(details=details)
        source = fingerprint_relation(
            context.stores.hot, identifier(context.record.source), context.dataset, columns, subject
        )
        late_fingerprint = fingerprint_by_keys(context, identifier(stage), late_table, columns, is_late=True)
        verify_copy(f"{subject} (late rows)", source, late_fingerprint, context.record.bytes_before)
        if old_rows is not None:
            old_fingerprint = fingerprint_by_keys(context, old_rows, late_table, all_columns, is_late=False)
            kept_fingerprint = fingerprint_by_keys(context, identifier(stage), late_table, all_columns, is_late=False)
            require_equal_fingerprints(f"{subject} (older rows)", old_fingerprint, kept_fingerprint)
        return context.mark_verified(details=details)

    def commit(self, context: MoveContext) -> MoveRecord:
        """Replace the old copy with the merged one and retire the late rows."""
        old_copy, stage = context.unit_record(), context.record.details.stage_table
        trash = partitions.trash_table(context.unit, context.record.move_id, "hot")
        with context.commit() as connection:
            # Lock the sealed table before the warm one, as readers of the live view do; the other order could deadlock.
            if context.stores.is_one_database:
                hot_to_warm.trash_sealed_table(connection, context.dataset.name, context.record.source, trash)
            else:
                _retire_table(context, connection, context.record.details.late_table, "late")
            context.record_trash(connection, "hot", trash, context.record.bytes_before)
            record = swap_unit_copy(context, connection, old_copy, stage)
            context.audit(connection, "merge", rows=context.record.row_count, tier=str(old_copy.tier))
            return context.with_record(record).advance(
                connection, State.COMMITTED, details=superseding_details(old_copy)
            )


def stage_unit(context: MoveContext, old_copy: UnitRecord) -> str:
    """Copy the rows of a unit's present copy to a new stage table, and return its name."""
    stage, all_columns = partitions.stage_table(context.unit, "rows"), context.stored_columns()
    hot_to_warm.create_stage(context, stage)
    if old_copy.tier is Tier.COLD:
        readable.require_readable(context.stores, old_copy, context.now)
        with (
            open_stored_unit(context.stores, context.dataset, old_copy, all_columns) as copy,
            context.stores.warm.transaction("load", str(old_copy.unit)) as connection,
        ):
            copy.load(connection, stage, partial(require_equal_fingerprints, f"{old_copy.unit} (loaded from the lake)"))
    elif old_copy.tier is Tier.WARM:
        with context.stores.warm.transaction("stage", str(context.unit)) as connection:
            _insert_rows(
                connection,
                stage,
                context.stores.warm_tables.relation(connection, context.dataset, old_copy, all_columns),
                all_columns,
            )
    return stage


def swap_unit_copy(context: MoveContext, connection: Connection, old_copy: UnitRecord, stage: str) -> MoveRecord:
    """Make the stage table, or the object written from it, the unit's copy, and trash the old one."""
    if old_copy.tier is Tier.COLD:
        drop_read_copy(connection, context.stores.warm_tables, context.dataset, context.unit.begin)
        record = lake_file.publish_object(context, connection, replaces=old_copy)
        _retire_table(context, connection, stage, "stage")
        return record
    staged = UnitRecord(context.unit, Tier.WARM, stage, False, context.record.row_count, 0)
    trash = partitions.trash_table(context.unit, context.record.move_id, "old")
    new = swap_warm(context.stores, connection, context.dataset, old_copy, staged, trash)
    if old_copy.tier is Tier.WARM:
        context.record_trash(connection, "warm", trash, old_copy.size_bytes)
    return context.advance(connection, State.COMMITTED, target=new.location, bytes_after=new.size_bytes)


def withdraw_unit(context: MoveContext, connection: Connection, old_copy: UnitRecord) -> None:
    """Trash the copy of a unit that has no rows left, and remove the unit from the ledger."""
    if old_copy.tier is Tier.COLD:
        drop_read_copy(connection, context.stores.warm_tables, context.dataset, context.unit.begin)
        lake_file.withdraw_object(context, connection, old_copy)
    else:
        context.trash_partition(connection, old_copy, "old")
    takeover.forget_unit(connection, context.unit)


def swap_warm(
    stores: Stores, connection: Connection, dataset: Dataset, old_copy: UnitRecord, staged: UnitRecord, trash: str
) -> UnitRecord:
    """Make a stage table the unit's warm copy, and return its record. The old table, if any, is renamed to `trash`."""
    warm = stores.warm_tables
    if old_copy.tier is Tier.WARM:
        warm.take(connection, dataset, old_copy, trash)
    location = warm.put(connection, dataset, staged.unit, staged.location)
    record = replace(staged, location=location, size_bytes=warm.size_bytes(connection, dataset, location))
    stores.ledger.put_unit(connection, record)
    return record


def _retire_table(context: MoveContext, connection: Connection, table: str, kind: str) -> None:
    if partitions.relation_exists(connection, table):
        trash = partitions.trash_table(context.unit, context.record.move_id, kind)
        partitions.rename_table(connection, table, trash)
        context.record_trash(connection, "warm", trash)


def _stage_late_rows(context: MoveContext) -> str:
    """Return a table in the warm database that holds the late rows: the sealed table itself, or a copy of it."""
    if context.stores.is_one_database:
        return context.record.source
    stage = partitions.stage_table(context.unit, "late")
    hot_to_warm.copy_to_stage(context, context.record.source, stage)
    return stage


def _insert_rows(connection: Connection, stage: str, relation: sql.Composable, columns: tuple[Column, ...]) -> None:
    listed = column_list([c.name for c in columns])
    execute_format(connection, "INSERT INTO {} ({}) SELECT {} FROM {}", stage, listed, listed, relation)


def _upsert_late_rows(
    connection: Connection, stage: str, late_table: str, context: MoveContext, columns: tuple[Column, ...]
) -> None:
    """Upsert the late rows into the stage table by key."""
    same = same_key(context.dataset, "s", "l")
    execute_format(connection, "DELETE FROM {} s USING {} l WHERE {}", stage, late_table, same)
    _insert_rows(connection, stage, identifier(late_table), columns)


def _require_unique_values(context: MoveContext, stage: str, late_table: str) -> None:
    """Raise DuplicateRows if the table would have refused a late row, had it still had the unit's other rows."""
    dataset, subject = context.dataset, str(context.unit)
    with context.stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        indexes = list_unguarded_indexes(connection, dataset)
    for index in indexes:
        with context.stores.warm.transaction("check", subject, read_only=True) as connection:
            count = count_repeated_values(connection, index, stage, late_table)
        if count:
            cause = f"late rows repeat {plural(count, 'value')} of the unique index {index.name} that moved rows have"
            hint = (
                "`tiering fsck --deep` shows examples. Delete the older or the newer rows, or keep both with "
                "`tiering release --force`: see docs/runbooks/quarantine.md."
            )
            raise errors.DuplicateRows("merge", subject, cause, hint)


def _verify_appended_rows(context: MoveContext, old_copy: UnitRecord, old_rows: sql.Composable | None) -> None:
    """Verify a merge without a key: the row counts add up, and each row is there as often as in its source."""
    stage, late_rows = identifier(context.record.details.stage_table), identifier(context.record.source)
    sources: list[tuple[sql.Composable, tuple[Column, ...]]] = [(late_rows, context.columns())]
    if old_rows is not None:
        sources.append((old_rows, context.stored_columns()))
    count = sql.SQL("SELECT count(*) FROM {}")
    digest = "sha256(textsend(ROW({0})::text))"  # EXCEPT keeps its rows in memory, whatever `work_mem` is
    missing = sql.SQL(f"(SELECT {digest} FROM {{1}} EXCEPT ALL SELECT {digest} FROM {{2}}) missing")
    with context.stores.warm.transaction("verify", str(context.unit), read_only=True) as connection:
        expected_count = fetch_value(connection, count.format(late_rows))
        expected_count += 0 if old_copy.tier is Tier.EXPIRED else old_copy.row_count
        row_count, missing_count = fetch_value(connection, count.format(stage)), 0
        for rows, columns in sources:
            missing_rows = missing.format(column_list([column.name for column in columns]), rows, stage)
            missing_count += fetch_value(connection, count.format(missing_rows))
    if missing_count or row_count != expected_count:
        cause = f"the merged unit has {row_count:,} of {plural(expected_count, 'row')}, and lacks {missing_count:,}"
        raise errors.FingerprintMismatch("verify", str(context.unit), cause)


def fingerprint_by_keys(
    context: MoveContext, relation: sql.Composable, late_table: str, columns: tuple[Column, ...], *, is_late: bool
) -> Fingerprint:
    """Fingerprint the rows of a relation whose key is (`is_late`) or is not among the late rows."""
    same = same_key(context.dataset, "r", "l")
    source = sql.SQL("{} r" if isinstance(relation, sql.Identifier) else "(SELECT * FROM {}) r").format(relation)
    rows = sql.SQL("(SELECT {} FROM {} WHERE {} EXISTS (SELECT 1 FROM {} l WHERE {})) AS compared").format(
        column_list([c.name for c in columns], "r"),
        source,
        sql.SQL("" if is_late else "NOT"),
        identifier(late_table),
        same,
    )
    return fingerprint_relation(context.stores.warm, rows, context.dataset, columns, str(context.unit))

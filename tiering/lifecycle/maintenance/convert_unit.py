"""Rebuild one warm or cold unit with converted values, as its next generation.

In the ledger this is a DELETE move, the kind that rewrites a unit on request: a scheduled run cancels an interrupted
one, and no undo goes back past it.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.cancel import cancel_if_abandoned, cancel_move
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import MoveContext, require_equal_fingerprints, require_no_hold, retry_policy
from tiering.lifecycle.plan.marks import LAKE
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.schema.late_writes import unguard_emptied_unit
from tiering.lifecycle.tables import hot_to_warm, merge
from tiering.lifecycle.tables.stored_unit import open_stored_unit
from tiering.model import Dataset, State, Tier, Transition, Unit
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_to_json, superseding_details
from tiering.stores.ledger.units import read_unit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, identifier
from tiering.stores.postgres.conversion import LOADED_TABLE, RowConverter

retry_while_moving = retry_policy(errors.LeaseHeld, errors.CommitConflict, attempts=30, pause=0.1)


def convert_unit(
    stores: Stores, dataset: Dataset, unit: Unit, converter: RowConverter, now: datetime, actor: str
) -> None:
    """Replace a unit's copy with a converted one, or with none if its rows are discarded. The old one is trashed."""
    layout = record_layout(stores, dataset, actor)

    def context_of(move: MoveRecord) -> MoveContext:
        return MoveContext(stores, dataset, move, now, actor, lambda _: layout)

    def attempt() -> None:
        with stores.warm.transaction("convert", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            if open_id := takeover.take_unit(connection, unit, "convert"):
                cancel_move(context_of(stores.ledger.read_move(open_id)), connection, "a conversion")
            old_copy = read_unit(connection, unit)
            if old_copy is None or old_copy.tier is Tier.EXPIRED:
                return
            successor = replace(old_copy.unit, generation=old_copy.unit.generation + 1)
            details = MoveDetails(delete_number=converter.conversion.number, tier=old_copy.tier)
            move = takeover.insert_move(
                connection, successor, Transition.DELETE, State.SEALED, old_copy.location, details
            )
        try:
            with stores.ledger.lease(move.move_id, actor) as move:
                if move.state is not State.SEALED or stores.ledger.unit(dataset.name, unit.begin) != old_copy:
                    raise errors.CommitConflict("convert", unit.name, "it was changed meanwhile", "Run it again.")
                _replace_copy(context_of(move), old_copy, converter)
        finally:
            cancel_if_abandoned(context_of(move))

    retry_while_moving(attempt)
    if converter.conversion.discards_rows:
        retry_while_moving(unguard_emptied_unit, stores, dataset, unit)


def _replace_copy(context: MoveContext, old_copy: UnitRecord, converter: RowConverter) -> None:
    stores, stage = context.stores, partitions.stage_table(context.unit, "rows")
    needs = marks.stores_of(stores, context.dataset) | ({LAKE} if old_copy.tier is Tier.COLD else set())
    marks.guard_move(stores, "convert", needs, advances=False)
    count = 0 if converter.conversion.discards_rows else _fill_stage(context, old_copy, converter, stage)
    context = context.with_record(
        context.advance_and_commit(State.SEALED, row_count=count, bytes_before=old_copy.size_bytes)
    )
    details = MoveDetails()
    if count and old_copy.tier is Tier.COLD:
        context = context.with_record(lake_file.write_object(context, identifier(stage), context.stored_columns()))
        fingerprint = lake_file.verify_object(context, identifier(stage), context.stored_columns())
        details = MoveDetails(fingerprint=fingerprint_to_json(fingerprint))
    else:
        context = context.with_record(context.advance_and_commit(State.COPIED, target=stage))
    context = context.with_record(context.mark_verified(details=details))
    if needs:
        marks.guard_move(stores, "convert", needs, advances=True)
    with context.commit() as connection:
        require_no_hold(context, connection, "convert")
        if count:
            if old_copy.tier is Tier.COLD:  # in the trash, the whole lake would be in PostgreSQL until the sweep
                converter.discard_stage(connection, stage)
            context = context.with_record(merge.swap_unit_copy(context, connection, old_copy, stage))
        else:
            merge.withdraw_unit(context, connection, old_copy)
        context.advance(connection, State.COMMITTED, details=superseding_details(old_copy))
        context.audit(connection, "convert-rewrite", rows_before=old_copy.row_count, rows=count, tier=old_copy.tier)


def open_unit_rows(
    stores: Stores, connection: Connection, dataset: Dataset, record: UnitRecord, converter: RowConverter
) -> tuple[sql.Composable, set[int]]:
    """Return a relation of a unit's rows, and the field ids that are text in it. A lake file is loaded and verified."""
    if record.tier is Tier.WARM:
        has_segments = record.is_compressed and stores.warm_tables.compressed_types(dataset, converter.columns)
        text_ids = converter.segment_text_ids if has_segments else set()
        return stores.warm_tables.relation(connection, dataset, record, converter.with_text(text_ids)), text_ids
    converter.create_loaded_table(connection)
    with open_stored_unit(stores, dataset, record, converter.with_text(converter.text_changes)) as copy:
        copy.load(connection, LOADED_TABLE, partial(require_equal_fingerprints, str(record.unit)))
    return identifier(LOADED_TABLE), set(converter.text_changes)


def _fill_stage(context: MoveContext, old_copy: UnitRecord, converter: RowConverter, stage: str) -> int:
    """Convert a unit's rows into a stage table."""
    stores, dataset, subject = context.stores, context.dataset, str(old_copy.unit)
    hot_to_warm.create_stage(context, stage)
    with stores.warm.transaction("convert", subject) as connection:
        count = converter.insert(connection, stage, *open_unit_rows(stores, connection, dataset, old_copy, converter))
    if count != old_copy.row_count:
        cause = f"it has {count} rows, and the ledger has {old_copy.row_count}"
        raise errors.FingerprintMismatch("convert", subject, cause, "Run `tiering fsck --deep`.")
    return count

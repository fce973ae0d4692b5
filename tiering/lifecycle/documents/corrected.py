"""Commit a correction that has removed documents from a warm or cold time range (see ../correction.py)."""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.documents.collections import warm_collection_of
from tiering.lifecycle.documents.rehydrate import DocumentReadCopies
from tiering.lifecycle.lake.lake_file import publish_object, withdraw_object
from tiering.lifecycle.move_context import MoveContext
from tiering.model import State, Tier
from tiering.stores.ledger import takeover
from tiering.stores.ledger.records import MoveRecord, UnitRecord
from tiering.stores.ledger.superseded import clear_superseded


def commit_corrected_documents(context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
    """Record the new location and size of the time range. If no documents remain, remove its record instead."""
    if old_copy.tier is Tier.COLD:
        DocumentReadCopies().forget(context.stores, connection, context.dataset, context.unit.begin)
        if context.record.row_count:
            return publish_object(context, connection, replaces=old_copy)
        withdraw_object(context, connection, old_copy)
        clear_superseded(connection, context.unit)
    warm = warm_collection_of(context)
    # The warm documents of a cold unit are those that changed during its export.
    count = warm.count(context.unit) if old_copy.tier is Tier.COLD else context.record.row_count
    if count:
        size = warm.documents.size_bytes(warm.collection, count)
        context.put_unit(connection, UnitRecord(context.unit, Tier.WARM, warm.collection, False, count, size))
    else:
        takeover.forget_unit(connection, context.unit, context.record.change)
    return context.advance(connection, State.COMMITTED, target=warm.collection, row_count=count)

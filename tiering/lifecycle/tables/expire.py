"""EXPIRE: end a unit's life after its retention. Metadata only: the sweep removes the bytes after the grace.

A legal hold is looked at inside the commit's transaction: placed a moment before, it stops the expiry.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.tables import hot_to_warm as handover
from tiering.lifecycle.tables import merge
from tiering.lifecycle.work import Work, demand_no_hold, retire_object
from tiering.model import State, Tier
from tiering.stores.ledger.records import MoveRecord, UnitRecord
from tiering.stores.postgres import partitions as tables
from tiering.stores.warm.rehydrate import forget_copy


def seal(work: Work) -> MoveRecord:
    """Record what is to expire; of a unit that has expired, take the rows that came too late into a table."""
    unit = work.home()
    if unit.tier is Tier.EXPIRED:
        return merge.seal(work)
    return work.advance_alone(
        State.SEALED, source=unit.location, row_count=unit.row_count, bytes_before=unit.size_bytes
    )


def copy(work: Work) -> MoveRecord:
    """Nothing is copied."""
    return work.advance_alone(State.COPIED)


def verify(work: Work) -> MoveRecord:
    """Nothing was copied, so there is nothing to compare."""
    return work.advance_alone(State.VERIFIED)


def commit(work: Work) -> MoveRecord:
    """Take the unit out of every reader's sight and leave its last fingerprint in the ledger and the audit trail.

    Raises:
        HeldError: a legal hold is in force; nothing is changed.
    """
    with work.commit() as connection:
        demand_no_hold(work, connection)
        unit = work.home()
        if unit.tier is Tier.EXPIRED:
            _retire_late(work, connection)
        elif unit.tier is Tier.COLD:
            forget_copy(connection, work.stores.warm_tables, work.dataset, work.unit.begin)
            retire_object(work, connection, unit)
        else:
            trash = tables.trash_table(work.unit, work.record.move_id, "expired")
            left = work.stores.warm_tables.take(connection, work.dataset, unit, trash)
            if left:
                work.trash(connection, "warm", left, unit.size_bytes)
        last = UnitRecord(work.unit, Tier.EXPIRED, "", False, 0, 0, unit.fingerprint, unit.sha256)
        work.stores.ledger.put_unit(connection, last)
        work.audit(
            connection, "expire", rows=unit.row_count, bytes=unit.size_bytes, location=unit.location, sha256=unit.sha256
        )
        return work.advance(connection, State.COMMITTED)


def _retire_late(work: Work, connection: Connection) -> None:
    trash = tables.trash_table(work.unit, work.record.move_id, "hot")
    work.trash(connection, "hot", trash, work.record.bytes_before)
    if work.stores.is_one_database:
        handover.retire_hot(connection, work.dataset.name, work.unit, work.record.source, trash)

"""EXPIRE for tables: remove a unit whose retention has ended. Only metadata changes; the sweep deletes the data later.

Legal holds are checked inside the commit's transaction, so a hold placed just before it still stops the expiry.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.tables import hot_to_warm, merge
from tiering.lifecycle.work import Work, require_no_hold, retire_object
from tiering.model import State, Tier
from tiering.stores.ledger.records import MoveRecord, UnitRecord
from tiering.stores.postgres import partitions as tables
from tiering.stores.warm.rehydrate import forget_copy


def seal(work: Work) -> MoveRecord:
    """Record the source. For a unit that has already expired, seal the late rows that have arrived since."""
    unit = work.home()
    return merge.seal(work) if unit.tier is Tier.EXPIRED else work.seal_unit(unit)


def copy(work: Work) -> MoveRecord:
    """Advance the move; an expiry copies nothing."""
    return work.advance_and_commit(State.COPIED)


def verify(work: Work) -> MoveRecord:
    """Advance the move; there is no copy to verify."""
    return work.advance_and_commit(State.VERIFIED)


def commit(work: Work) -> MoveRecord:
    """Hide the unit from all readers. Its last fingerprint stays in the ledger and the audit trail.

    Raises:
        HeldError: the unit is under legal hold; nothing was changed.
    """
    with work.commit() as connection:
        require_no_hold(work, connection)
        unit = work.home()
        if unit.tier is Tier.EXPIRED:
            _retire_late(work, connection)
        elif unit.tier is Tier.COLD:
            forget_copy(connection, work.stores.warm_tables, work.dataset, work.unit.begin)
            retire_object(work, connection, unit)
        else:
            work.trash_partition(connection, unit, "expired")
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
        hot_to_warm.retire_hot(connection, work.dataset.name, work.record.source, trash)

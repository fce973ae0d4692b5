"""EXPIRE for documents: remove a unit whose retention has ended. The sweep deletes them after the undo window."""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.documents import collections as documents
from tiering.lifecycle.documents import rehydrate
from tiering.lifecycle.work import Work, require_no_hold, retire_object
from tiering.model import State, Tier
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_to_json
from tiering.stores.ledger.superseded import clear_superseded


def seal(work: Work) -> MoveRecord:
    """Record the source."""
    return work.seal_unit(work.home())


def copy(work: Work) -> MoveRecord:
    """If the unit has already expired, copy its late documents to the move's trash. Otherwise copy nothing."""
    if work.home().tier is not Tier.EXPIRED:
        return work.advance_and_commit(State.COPIED)
    source, trash = documents.hot_of(work), documents.trash_of(work)
    tally = documents.Tally()
    for batch in tally.passing(source.read(work.unit)):
        with documents.fenced(work):
            trash.documents.insert_missing(trash.collection, batch)
    return work.advance_and_commit(
        State.COPIED,
        row_count=tally.fingerprint.row_count,
        bytes_before=tally.size_bytes,
        details={"print": fingerprint_to_json(tally.fingerprint), "late": True},
    )


def verify(work: Work) -> MoveRecord:
    """Advance the move. `retire_source` compares each document with the trash byte by byte before removing it."""
    return work.advance_and_commit(State.VERIFIED)


def commit(work: Work) -> MoveRecord:
    """Hide the unit from all readers.

    Raises:
        HeldError: the unit is under legal hold; nothing was changed.
    """
    with work.commit() as connection:
        require_no_hold(work, connection)
        unit = work.home()
        if unit.tier is Tier.COLD:
            rehydrate.forget(work.stores, connection, work.dataset, work.unit.begin)
            clear_superseded(connection, work.unit)
        _retire(work, connection, unit)
        last = UnitRecord(work.unit, Tier.EXPIRED, "", False, 0, 0, unit.fingerprint, unit.sha256)
        work.stores.ledger.put_unit(connection, last)
        work.audit(
            connection, "expire", rows=unit.row_count, bytes=unit.size_bytes, location=unit.location, sha256=unit.sha256
        )
        return work.advance(connection, State.COMMITTED, details={"unsettled": unit.tier is Tier.EXPIRED or None})


def _retire(work: Work, connection: Connection, unit: UnitRecord) -> None:
    if unit.tier is Tier.COLD:
        retire_object(work, connection, unit)
    if unit.tier in (Tier.COLD, Tier.WARM):
        # Also for a cold unit: documents that changed during its export may still be in the warm collection.
        place = documents.warm_of(work)
        work.trash(connection, "documents", documents.trash_location(place, "warm", work.unit), unit.size_bytes)
    else:
        trash = documents.trash_of(work)
        work.trash(connection, "documents", documents.trash_location(trash, "hot"), work.record.bytes_before)

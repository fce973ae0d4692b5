"""The ledger's records of an untier. Functions join the caller's transaction."""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import State, Transition, Unit
from tiering.stores.ledger.records import MoveRecord, UnitRecord, superseding
from tiering.stores.ledger.trash import block_moves, insert_move, mark_undone
from tiering.stores.ledger.units import units
from tiering.stores.postgres.connection import execute, fetch


def lock_unit(connection: Connection, unit: Unit) -> UnitRecord | None:
    """Keep moves, deletes and erasures from changing a unit until the transaction ends, and return its record."""
    if block_moves(connection, unit, "untier"):
        raise errors.LeaseHeld("untier", unit.name, "rows are being deleted from it", "Run it again.")
    statement = "SELECT FROM tiering.unit WHERE dataset = %s AND begin_at = %s FOR UPDATE"
    execute(connection, statement, (unit.dataset, unit.begin))
    return next(iter(units(connection, unit.dataset, unit.begin)), None)


def record_untier(connection: Connection, old: UnitRecord) -> MoveRecord:
    """Record the move, which becomes visible with its commit."""
    return insert_move(connection, old.unit, Transition.UNTIER, State.COMMITTED, old.location, superseding(old))


def end_history(connection: Connection, unit: Unit) -> None:
    """Mark the moves that took a unit away as undone. If it leaves again, its tables get the same names again."""
    statement = """SELECT move_id FROM tiering.move WHERE dataset = %s AND begin_at = %s
                   AND transition NOT IN ('delete', 'untier') AND NOT details ? 'undone'"""
    mark_undone(connection, [one for (one,) in fetch(connection, statement, (unit.dataset, unit.begin))], 1)

"""The ledger's records of deletes. A delete has one move per unit, with its number in `details`."""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.model import Unit
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.postgres.connection import Postgres, execute, fetch_value


def new_number(database: Postgres) -> int:
    """Draw a delete's number from the move ids, which are never reused, not even after a restore."""
    with database.transaction("number", "a delete") as connection:
        return int(fetch_value(connection, "SELECT nextval(pg_get_serial_sequence('tiering.move', 'move_id'))"))


def reset_move(connection: Connection, move: MoveRecord) -> bool:
    """Make an open move validate and copy its rows again. Return False if it has done neither yet."""
    statement = """UPDATE tiering.move SET lease_epoch = lease_epoch + 1, details = details - 'checked',
                          state = CASE WHEN state IN ('COPIED', 'VERIFIED') THEN 'SEALED' ELSE state END
                   WHERE move_id = %s AND (details ? 'checked' OR state IN ('COPIED', 'VERIFIED'))"""
    return bool(execute(connection, statement, (move.move_id,)))


def has_unsettled(connection: Connection, unit: Unit) -> bool:
    """Return whether a committed move of the unit has yet to remove its source documents."""
    statement = """SELECT EXISTS (SELECT FROM tiering.move WHERE dataset = %s AND begin_at = %s
                                  AND state = 'COMMITTED' AND details->>'unsettled' IS NOT NULL)"""
    return bool(fetch_value(connection, statement, (unit.dataset, unit.begin)))


def mark_given_back(connection: Connection, move: MoveRecord) -> None:
    """Record that the rows which a delete took from a unit have been given back."""
    statement = """UPDATE tiering.move SET details = details || '{"given_back": true}'
                   WHERE dataset = %s AND begin_at = %s AND details->'delete' = to_jsonb(%s::bigint)"""
    execute(connection, statement, (move.unit.dataset, move.unit.begin, move.details.delete_number))

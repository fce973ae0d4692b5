"""Record erasures in the ledger: who requested them and why, and the outcome per location, but never the name."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Unit
from tiering.stores.ledger.units import LEASE_SPACE, audit, held
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_one


@dataclass(frozen=True, slots=True)
class Erasure:
    """One row of tiering.erasure."""

    erasure_id: int
    subject_hash: str
    reason: str
    asked_by: str
    opened_at: datetime


def open_erasure(database: Postgres, digest: Callable[[bytes], str], reason: str, asked_by: str) -> Erasure:
    """Return the person's open erasure, or start a new one."""
    with database.transaction("open", "erasure") as connection:
        for row in fetch(
            connection,
            """SELECT erasure_id, subject_hash, reason, asked_by, opened_at, salt FROM tiering.erasure
               WHERE state = 'OPEN' ORDER BY erasure_id""",
        ):
            if digest(bytes(row[5])) == row[1]:
                return Erasure(*row[:5])
        salt = secrets.token_bytes(32)
        made = fetch_one(
            connection,
            """INSERT INTO tiering.erasure (salt, subject_hash, reason, asked_by) VALUES (%s, %s, %s, %s)
               RETURNING erasure_id, subject_hash, reason, asked_by, opened_at""",
            (salt, digest(salt), reason, asked_by),
        )
        assert made is not None
        erasure = Erasure(*made)
        details = {"erasure": erasure.erasure_id, "subject_hash": erasure.subject_hash, "reason": reason}
        audit(connection, asked_by, "erase-begun", "", None, details)
        return erasure


def record_found(
    connection: Connection, erasure: Erasure, place: str, store: str, dataset: str, begin: datetime | None, count: int
) -> None:
    """Record a location before it is modified, so that the counts survive a killed run."""
    execute(
        connection,
        """INSERT INTO tiering.erasure_place (erasure_id, place, store, dataset, begin_at, row_count)
           VALUES (%s, %s, %s, %s, %s, %s) ON CONFLICT (erasure_id, place) DO UPDATE SET
               state = 'FOUND', changed_at = clock_timestamp(),
               row_count = CASE WHEN erasure_place.state = 'ERASED' THEN erasure_place.row_count + excluded.row_count
                           ELSE greatest(erasure_place.row_count, excluded.row_count) END""",
        (erasure.erasure_id, place, store, dataset, begin, count),
    )


def record_done(
    connection: Connection, erasure: Erasure, place: str, details: Mapping[str, Any], state: str = "ERASED"
) -> None:
    """Record a location as `ERASED` or `KEPT`, in the caller's transaction."""
    execute(
        connection,
        """UPDATE tiering.erasure_place SET state = %s, details = details || %s::jsonb,
                  changed_at = clock_timestamp() WHERE erasure_id = %s AND place = %s""",
        (state, json.dumps(dict(details), default=str), erasure.erasure_id, place),
    )


def places(database: Postgres, erasure: Erasure) -> list[dict[str, Any]]:
    """List the locations of an erasure, sorted by store and name."""
    with database.transaction("list places of", "erasure", read_only=True) as connection:
        rows = fetch(
            connection,
            """SELECT place, store, dataset, begin_at, row_count, state, details FROM tiering.erasure_place
               WHERE erasure_id = %s ORDER BY store, place""",
            (erasure.erasure_id,),
        )
    names = ("place", "store", "dataset", "begin", "row_count", "state", "details")
    return [dict(zip(names, row, strict=True)) for row in rows]


def close_erasure(
    database: Postgres, erasure: Erasure, certificate: Mapping[str, Any], sha256: str, actor: str
) -> None:
    """Store the certificate and add its hash to the audit chain, in one transaction."""
    with database.transaction("close", "erasure") as connection:
        done = execute(
            connection,
            """UPDATE tiering.erasure SET state = 'DONE', certificate = %s, closed_at = clock_timestamp()
               WHERE erasure_id = %s AND state = 'OPEN'""",
            (json.dumps(dict(certificate), default=str), erasure.erasure_id),
        )
        if done:
            details = {
                "erasure": erasure.erasure_id,
                "subject_hash": erasure.subject_hash,
                "certificate_sha256": sha256,
                "rows": sum(place["row_count"] for place in certificate["places"] if place["state"] == "ERASED"),
            }
            audit(connection, actor, "erase", "", None, details)


def require_no_hold(connection: Connection, unit: Unit) -> None:
    """Raise HeldError if a hold was placed since the search. No hold can be placed until the transaction ends."""
    reason = held(connection, unit)
    if reason:
        raise errors.HeldError("erase", unit.name, f"under legal hold: {reason}", "Nothing further was changed.")


def reset_moves(connection: Connection, dataset: str, begin: datetime) -> None:
    """Reset a unit's open moves to copy and validate again, and block them until the caller's transaction ends.

    These moves hold, or are about to publish, a copy that still contains the person's rows.

    Raises:
        LeaseHeld: a run is working on one of them; the caller waits and retries.
    """
    for move_id, owner in fetch(
        connection,
        """SELECT move_id, lease_owner FROM tiering.move WHERE dataset = %s AND begin_at = %s
             AND state IN ('SEALED', 'COPIED', 'VERIFIED', 'QUARANTINED') ORDER BY move_id""",
        (dataset, begin),
    ):
        got = fetch_one(connection, "SELECT pg_try_advisory_xact_lock(%s, %s)", (LEASE_SPACE, move_id))
        if not got or not got[0]:
            raise errors.LeaseHeld("erase", f"move {move_id}", f"held by {owner}", "Try again when it has finished.")
        execute(
            connection,
            """UPDATE tiering.move SET lease_epoch = lease_epoch + 1, details = details - 'checked',
                      state = CASE WHEN state IN ('COPIED', 'VERIFIED') THEN 'SEALED' ELSE state END,
                      problem = CASE WHEN state = 'QUARANTINED' THEN 'stopped by an erasure: release it' ELSE '' END
               WHERE move_id = %s""",
            (move_id,),
        )


def delete_unit(connection: Connection, unit: Unit) -> None:
    """Delete an empty unit from the ledger, in the caller's transaction."""
    execute(connection, "DELETE FROM tiering.unit WHERE dataset = %s AND begin_at = %s", (unit.dataset, unit.begin))


def mark_reclaimed(connection: Connection, store: str, location: str) -> None:
    """Mark a superseded copy as reclaimed, so that the sweep skips it."""
    execute(
        connection,
        """UPDATE tiering.trash SET reclaimed_at = clock_timestamp()
           WHERE store = %s AND location = %s AND reclaimed_at IS NULL""",
        (store, location),
    )


def recount_unit(connection: Connection, unit: Unit, row_count: int) -> None:
    """Set a warm unit's document count and clear its outdated fingerprint."""
    if row_count == 0:
        delete_unit(connection, unit)
        return
    execute(
        connection,
        """UPDATE tiering.unit SET row_count = %s, fingerprint = NULL, changed_at = clock_timestamp(),
                  size_bytes = size_bytes * %s / greatest(row_count, 1)
           WHERE dataset = %s AND begin_at = %s AND tier = 'warm'""",
        (row_count, row_count, unit.dataset, unit.begin),
    )


def recount_rehydrated(connection: Connection, location: str, removed: int) -> None:
    """Subtract the deleted rows from a rehydrated copy's count, if the table is such a copy."""
    execute(
        connection,
        "UPDATE tiering.rehydrated SET row_count = greatest(row_count - %s, 0) WHERE location = %s",
        (removed, location),
    )

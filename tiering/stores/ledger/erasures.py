"""Record the erasure of a person's data: who requested it, why, and the outcome in each storage location.

The name of the erased person is never stored.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.stores.ledger.compliance import ErasureRow
from tiering.stores.ledger.unfinished import close_erasure_work
from tiering.stores.ledger.units import append_audit
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_value

_SCAN = "scan"
"""Marks the rows of `tiering.erasure_checked` that record the progress of a search for a person's traces.

The other rows contain a digest of erasures in the same column.
"""
_SEQUENCE = "pg_get_serial_sequence('tiering.erasure', 'erasure_id')"


def next_erasure_id(database: Postgres) -> int:
    """Reserve an id for an erasure."""
    with database.transaction("open", "erasure") as connection:
        return int(fetch_value(connection, f"SELECT nextval({_SEQUENCE})"))


def put_erasure(database: Postgres, row: ErasureRow, actor: str, action: str) -> int:
    """Record the start of an erasure of personal data, and return its ID. If the given ID is taken, a new one is
    used.
    """
    with database.transaction("open", "erasure") as connection:
        # An erasure that is reapplied after a restore keeps its id, which the restored sequence must not issue again.
        last_id = fetch_value(connection, f"SELECT pg_sequence_last_value({_SEQUENCE})")
        if (last_id or 0) < row.erasure_id:
            execute(connection, f"SELECT setval({_SEQUENCE}, %s)", (row.erasure_id,))
        erasure_id = fetch_value(
            connection,
            f"""INSERT INTO tiering.erasure (erasure_id, salt, subject_hash, reason, asked_by, opened_at)
                OVERRIDING SYSTEM VALUE VALUES (
                    CASE WHEN EXISTS (SELECT FROM tiering.erasure WHERE erasure_id = %(erasure_id)s)
                         THEN nextval({_SEQUENCE}) ELSE %(erasure_id)s END,
                    decode(%(salt)s, 'hex'), %(subject_hash)s, %(reason)s, %(asked_by)s, %(opened_at)s)
                RETURNING erasure_id""",
            asdict(row),
        )
        details = {"erasure": erasure_id, "subject_hash": row.subject_hash, "reason": row.reason}
        append_audit(connection, actor, action, "", None, details)
    return int(erasure_id)


def restore_places(database: Postgres, erasure_id: int, places: Sequence[Mapping[str, Any]]) -> None:
    """Recreate the records of the storage locations that an erasure covered, from the list in its certificate."""
    with database.transaction("record places of", "erasure") as connection:
        execute(
            connection,
            """INSERT INTO tiering.erasure_place
                   (erasure_id, place, store, dataset, begin_at, row_count, state, details)
               SELECT %s, * FROM jsonb_to_recordset(%s::jsonb) AS listed (place text, store text, dataset text,
                   "begin" timestamptz, row_count bigint, state text, details jsonb)
               ON CONFLICT (erasure_id, place) DO UPDATE SET
                   row_count = excluded.row_count, state = excluded.state, details = excluded.details""",
            (erasure_id, json.dumps(list(places))),
        )


def record_regions(database: Postgres, erasure_id: int, deleted_counts: Mapping[str, int]) -> None:
    """Record how many S3 objects an erasure of personal data deleted in each of the other regions."""
    with database.transaction("note", "erasure") as connection:
        for region, count in deleted_counts.items():
            record_place(connection, erasure_id, region, "region", "", None, 0)
            record_outcome(connection, erasure_id, region, {"objects": count})


def kept_places(database: Postgres, subject_hash: str) -> set[str]:
    """Return the locations in which a person's completed erasures kept data instead of erasing it."""
    with database.transaction("list places of", "erasure", read_only=True) as connection:
        rows = fetch(
            connection,
            """SELECT place FROM tiering.erasure e JOIN tiering.erasure_place p USING (erasure_id)
               WHERE subject_hash = %s AND e.state = 'DONE' AND p.state = 'KEPT'""",
            (subject_hash,),
        )
    return {place for (place,) in rows}


def list_unfinished_certificates(database: Postgres) -> list[dict[str, Any]]:
    """List each person's latest erasure certificate, if that certificate reports outstanding work."""
    with database.transaction("list", "unfinished erasures", read_only=True) as connection:
        rows = fetch(
            connection,
            """SELECT certificate FROM tiering.erasure WHERE certificate->'outstanding' <> '[]'
               AND erasure_id IN (SELECT max(erasure_id) FROM tiering.erasure GROUP BY subject_hash)
               ORDER BY erasure_id""",
        )
    return [certificate for (certificate,) in rows]


def has_erasure_since(database: Postgres, at: datetime) -> bool:
    """Return whether an erasure is open, or has ended after a time."""
    with database.transaction("list", "erasures", read_only=True) as connection:
        return bool(fetch(connection, "SELECT FROM tiering.erasure WHERE closed_at IS NULL OR closed_at > %s", (at,)))


def checked_keys(database: Postgres, digest: str) -> set[str]:
    """Return the keys of the S3 files that have been checked and contain no data of erased people.

    `digest` identifies the set of erasures that the files were checked against.
    """
    with database.transaction("list", "checked objects", read_only=True) as connection:
        rows = fetch(connection, "SELECT object_key FROM tiering.erasure_checked WHERE erasures = %s", (digest,))
    return {key for (key,) in rows}


def put_checked_keys(database: Postgres, keys: Collection[str], digest: str) -> None:
    """Record that these S3 files contain no data of the people whose erasures `digest` identifies.

    Checks that were recorded under any other digest are deleted.
    """
    with database.transaction("record", "checked objects") as connection:
        execute(connection, "DELETE FROM tiering.erasure_checked WHERE erasures NOT IN (%s, %s)", (digest, _SCAN))
        statement = "INSERT INTO tiering.erasure_checked SELECT unnest(%s::text[]), %s ON CONFLICT DO NOTHING"
        execute(connection, statement, (list(keys), digest))


def list_scanned_pieces(database: Postgres) -> set[str]:
    """Return the hashes that identify the data that an unfinished search for an erased person has already found
    clean.
    """
    return checked_keys(database, _SCAN)


def put_scanned_piece(database: Postgres, piece_hash: str) -> None:
    """Record that the search for an erased person's traces found nothing in one piece of data."""
    with database.transaction("record", "the search for traces") as connection:
        statement = "INSERT INTO tiering.erasure_checked VALUES (%s, %s) ON CONFLICT DO NOTHING"
        execute(connection, statement, (piece_hash, _SCAN))


def forget_scanned_pieces(database: Postgres) -> None:
    """Discard the saved progress of the search for an erased person's data, so that the next search reads
    everything.
    """
    with database.transaction("reset", "the search for traces") as connection:
        execute(connection, "DELETE FROM tiering.erasure_checked WHERE erasures = %s", (_SCAN,))


def record_place(
    connection: Connection,
    erasure_id: int,
    place: str,
    store: str,
    dataset: str,
    begin: datetime | None,
    count: int,
) -> None:
    """Record that an erasure found `count` rows in a storage location.

    Call this before modifying the location, so that the count survives if the run is killed.
    """
    # If a location was already erased, these are further rows. Otherwise a killed run may have counted the same ones.
    execute(
        connection,
        """INSERT INTO tiering.erasure_place (erasure_id, place, store, dataset, begin_at, row_count)
           VALUES (%s, %s, %s, %s, %s, %s) ON CONFLICT (erasure_id, place) DO UPDATE SET
               state = 'FOUND', changed_at = clock_timestamp(),
               row_count = CASE WHEN erasure_place.state = 'ERASED' THEN erasure_place.row_count + excluded.row_count
                           ELSE greatest(erasure_place.row_count, excluded.row_count) END""",
        (erasure_id, place, store, dataset, begin, count),
    )


def record_outcome(
    connection: Connection, erasure_id: int, place: str, details: Mapping[str, Any], state: str = "ERASED"
) -> None:
    """Record whether a person's data in one storage location was `ERASED` or `KEPT`, in the caller's transaction."""
    execute(
        connection,
        """UPDATE tiering.erasure_place SET state = %s, details = details || %s::jsonb,
                  changed_at = clock_timestamp() WHERE erasure_id = %s AND place = %s""",
        (state, json.dumps(dict(details), default=str), erasure_id, place),
    )


def list_places(database: Postgres, erasure_id: int) -> list[dict[str, Any]]:
    """List the storage locations in which an erasure found a person's data, sorted by storage system and name."""
    with database.transaction("list places of", "erasure", read_only=True) as connection:
        rows = fetch(
            connection,
            """SELECT place, store, dataset, begin_at, row_count, state, details FROM tiering.erasure_place
               WHERE erasure_id = %s ORDER BY store, place""",
            (erasure_id,),
        )
    names = ("place", "store", "dataset", "begin", "row_count", "state", "details")
    return [dict(zip(names, row, strict=True)) for row in rows]


def close_erasure(database: Postgres, erasure_id: int, certificate: Mapping[str, Any], sha256: str, actor: str) -> None:
    """Mark an erasure of personal data as done, store its certificate, and add the certificate's hash to the audit
    trail.
    """
    with database.transaction("close", "erasure") as connection:
        close_erasure_work(connection, erasure_id)  # a restore may have brought it back
        closed_count = execute(
            connection,
            """UPDATE tiering.erasure SET state = 'DONE', certificate = %s, closed_at = %s
               WHERE erasure_id = %s AND state = 'OPEN'""",
            (json.dumps(dict(certificate), default=str), certificate["closed_at"], erasure_id),
        )
        # A repeated call changes no row, and adds no second audit row.
        if closed_count:
            details = {
                "erasure": erasure_id,
                "subject_hash": certificate["subject_hash"],
                "certificate_sha256": sha256,
                "rows": sum(place["row_count"] for place in certificate["places"] if place["state"] == "ERASED"),
            }
            append_audit(connection, actor, "erase", "", None, details)

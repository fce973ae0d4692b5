"""Read the audit trail and the chain of hashes that reveals any tampering with it.

`units.append_audit` writes the audit rows, and PostgreSQL adds each row to the chain.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model.trash_name import GIVE_BACK
from tiering.stores.postgres.connection import Postgres, fetch, fetch_one, fetch_value

AUDIT_POSITION = "SELECT coalesce(max(audit_id), 0) FROM tiering.audit"

_BATCH_ROWS = 10_000

# Repeats the row's canonical text from tiering/sql/ledger.sql, because a function in the database could be replaced.
_LINKS = """
    SELECT c.position, coalesce(a.audit_id, c.audit_id),
        CASE WHEN a.audit_id IS NOT NULL THEN
            jsonb_build_object('audit_id', a.audit_id, 'at', encode(timestamptz_send(a.at), 'hex'), 'actor', a.actor,
                'action', a.action, 'dataset', a.dataset, 'begin_at', encode(timestamptz_send(a.begin_at), 'hex'),
                'details', a.details)::text END,
        coalesce(c.hash, '')
    FROM tiering.audit_chain c FULL JOIN tiering.audit a USING (audit_id)
    ORDER BY c.position NULLS LAST, a.audit_id
"""

# Only the end of the audit trail, which has no index on these columns.
_LAST_RELEASE = """
SELECT max(at) FROM (SELECT at, action, dataset FROM tiering.audit ORDER BY audit_id DESC LIMIT 10000) recent
WHERE action IN ('lift-hold', 'release', 'undo') AND dataset = ANY(%s)"""


def read_chain_links(database: Postgres) -> Iterator[tuple[int | None, int, str | None, bytes]]:
    """Stream the audit trail in the order of its hash chain, as (position, audit ID, row as text, hash).

    Audit rows that are missing from the chain come last, with the position None. If a chain entry's audit row is
    missing, the text is None.
    """
    with (
        database.transaction("read", "the audit chain", read_only=True) as connection,
        connection.cursor("audit_chain") as cursor,
    ):
        cursor.itersize = _BATCH_ROWS
        cursor.execute(_LINKS)
        for position, audit_id, content, digest in cursor:
            yield position, audit_id, content, bytes(digest)


def read_chain_head(database: Postgres) -> tuple[int, str, datetime] | None:
    """Return the position and hash of the last entry in the audit trail's hash chain, and the server's time.

    Return None if the chain is empty.
    """
    with database.transaction("read", "the audit chain's head", read_only=True) as connection:
        row = fetch_one(
            connection,
            """SELECT position, encode(hash, 'hex'), clock_timestamp() FROM tiering.audit_chain
               ORDER BY position DESC LIMIT 1""",
        )
    return None if row is None else (int(row[0]), str(row[1]), row[2])


def audit_position(connection: Connection) -> int:
    """Return the id of the latest audit row, or 0 if there is none."""
    return int(fetch_value(connection, AUDIT_POSITION))


def require_nothing_given_back(connection: Connection, dataset: str, position: int) -> None:
    """Raise NotFound if an undo has moved rows back to the hot tier since the audit record with the ID `position`.

    A query that had already finished reading the hot tier would miss those rows.
    """
    statement = "SELECT 1 FROM tiering.audit WHERE audit_id > %s AND action = %s AND dataset = %s LIMIT 1"
    if fetch_one(connection, statement, (position, GIVE_BACK, dataset)):
        raise errors.NotFound(
            "query",
            dataset,
            "an undo command returned rows to your table while the query was reading them",
            "Run the query again.",
        )


def last_released_at(connection: Connection, datasets: Sequence[str]) -> datetime | None:
    """Return when an operator last lifted a legal hold, ended a quarantine or ran an undo for these datasets.

    Each of these actions can make old rows due to be moved. Only the last 10,000 audit rows are searched.
    """
    at: datetime | None = fetch_value(connection, _LAST_RELEASE, (list(datasets),))
    return at


def list_audit_details(connection: Connection, action: str) -> list[tuple[str, dict[str, Any]]]:
    """List the dataset and the details of each audit record with the given action, oldest first."""
    return fetch(
        connection, "SELECT dataset, details FROM tiering.audit WHERE action = %s ORDER BY audit_id", (action,)
    )


def list_abandoned_anchors(connection: Connection, action: str) -> list[tuple[int, str, datetime, list[Any]]]:
    """List the audit records of one action that declare saved hashes of the audit trail (anchors) to be abandoned.

    Each entry holds the audit ID, the actor, the time and the keys of the anchors.
    """
    return fetch(
        connection,
        """SELECT audit_id, actor, at, details->'abandoned_anchors' FROM tiering.audit
           WHERE action = %s AND jsonb_typeof(details->'abandoned_anchors') = 'array' ORDER BY audit_id""",
        (action,),
    )


def list_actions_since(database: Postgres, dataset: str, since: datetime) -> set[str]:
    """Return the actions that were audited for a dataset from a time on."""
    with database.transaction("read the audit trail of", dataset, read_only=True) as connection:
        statement = "SELECT DISTINCT action FROM tiering.audit WHERE dataset = %s AND at >= %s"
        return {action for (action,) in fetch(connection, statement, (dataset, since))}

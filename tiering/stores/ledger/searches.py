"""Cache the result of searching a table for rows to move, for tables without a B-tree on the time column.

Losing a record is safe, because the search is then repeated. The records are stored in `tiering.adopted`, under a
platform name that no real host can have. Functions join the caller's transaction.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.stores.ledger.adopted import put_adopted_record, read_adopted_record
from tiering.stores.postgres.connection import fetch

_PLATFORM = "table searches"
_TAKING_ACTIONS = ["hot-to-warm", "merge", "expire"]
_RETURNING_ACTIONS = ["undo", "untier", "resume-tiering", "cancel", "reconcile"]


@dataclass(frozen=True, slots=True)
class SearchRecord:
    """The row counts by time range that one search of a table found, and the table's state at that time.

    Attributes:
        signature: identifies the table's files and the dataset's units.
        audit_id, write_count: the end of the audit trail, and the server's count of writes, when it began.
        read_share: the share of the table's pages that it read.
        row_counts: unit start → row count, for all non-empty units that end by `before`.
    """

    signature: str
    at: datetime
    audit_id: int
    write_count: int
    read_share: float
    before: datetime
    row_counts: dict[datetime, int]
    newest: datetime | None = None
    undated_count: int = 0


def read_search(connection: Connection, dataset: str) -> SearchRecord | None:
    """Return a dataset's last search, if it has one."""
    return read_adopted_record(connection, _PLATFORM, dataset, SearchRecord)


def put_search(connection: Connection, dataset: str, record: SearchRecord) -> None:
    """Replace a dataset's last search."""
    put_adopted_record(connection, _PLATFORM, dataset, record)


def list_taken_units(connection: Connection, dataset: str, audit_id: int) -> set[datetime]:
    """Return the start of each unit whose hot rows a move has taken since a position in the audit trail."""
    statement = "SELECT begin_at FROM tiering.audit WHERE audit_id > %s AND dataset = %s AND action = ANY(%s)"
    return {begin for (begin,) in fetch(connection, statement, (audit_id, dataset, _TAKING_ACTIONS))}


def is_outdated(connection: Connection, dataset: str, audit_id: int) -> bool:
    """Return whether the audit trail after `audit_id` shows that a cached search may be out of date.

    That is the case if rows may have returned to the table, or if a move did not find its rows.
    """
    statement = "SELECT FROM tiering.audit WHERE audit_id > %s AND dataset IN (%s, '') AND action = ANY(%s) LIMIT 1"
    return bool(fetch(connection, statement, (audit_id, dataset, _RETURNING_ACTIONS)))

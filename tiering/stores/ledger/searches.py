"""Cache the result of searching a table for rows to move, for tables without a B-tree index on the time column.

Losing a cached result is safe, because the search is then repeated. The results are stored in the general-purpose table
`tiering.adopted`. They use a value of the column `platform` that cannot be confused with a real host name. The
functions run in the caller's transaction.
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
    """The cached result of scanning a table for rows to move, and the state of the table at that time.

    Attributes:
        signature: Identifies the table's data files and how the dataset is divided into time ranges.
        audit_id: The ID of the last audit record when the scan began.
        write_count: PostgreSQL's count of writes to the table when the scan began.
        read_share: The fraction of the table's pages that the scan read.
        row_counts: The number of rows in each non-empty time range that ends by `before`, keyed by the range's start.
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
    """Return the cached result of the last scan of a dataset's table for rows to move, or None."""
    return read_adopted_record(connection, _PLATFORM, dataset, SearchRecord)


def put_search(connection: Connection, dataset: str, record: SearchRecord) -> None:
    """Cache the result of scanning a dataset's table for rows to move, replacing the previous result."""
    put_adopted_record(connection, _PLATFORM, dataset, record)


def list_taken_units(connection: Connection, dataset: str, audit_id: int) -> set[datetime]:
    """Return the start of each time range whose rows have been moved out of the hot tier since the given audit
    record.
    """
    statement = "SELECT begin_at FROM tiering.audit WHERE audit_id > %s AND dataset = %s AND action = ANY(%s)"
    return {begin for (begin,) in fetch(connection, statement, (audit_id, dataset, _TAKING_ACTIONS))}


def is_outdated(connection: Connection, dataset: str, audit_id: int) -> bool:
    """Return whether the audit records after `audit_id` show that the cached scan of a table may be out of date.

    That is the case if rows may have returned to the table, or if a move did not find its rows.
    """
    statement = "SELECT FROM tiering.audit WHERE audit_id > %s AND dataset IN (%s, '') AND action = ANY(%s) LIMIT 1"
    return bool(fetch(connection, statement, (audit_id, dataset, _RETURNING_ACTIONS)))

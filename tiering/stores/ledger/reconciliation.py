"""Queries on the history of moves, which `tiering reconcile` uses after a restore or a failover.

Functions join the caller's transaction.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.model import Transition
from tiering.model.buckets import URL_SCHEME_PATTERN
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.postgres.connection import fetch, fetch_value

_OPEN = [str(state) for state in OPEN_STATES]


def committed_targets(connection: Connection, dataset: str) -> dict[int, str]:
    """Return the location of the S3 file that each finished move of a dataset wrote, by move ID."""
    statement = """SELECT move_id, target FROM tiering.move
                   WHERE dataset = %s AND state <> ALL(%s) AND target ~ %s"""
    return dict(fetch(connection, statement, (dataset, _OPEN, URL_SCHEME_PATTERN)))


def written_files(connection: Connection, dataset: str) -> dict[int, str]:
    """Like `committed_targets`, but without changes of the storage class, whose target is a file that existed."""
    statement = """SELECT move_id, target FROM tiering.move
                   WHERE dataset = %s AND state <> ALL(%s) AND target ~ %s AND target <> source"""
    return dict(fetch(connection, statement, (dataset, _OPEN, URL_SCHEME_PATTERN)))


def ever_trashed(connection: Connection, dataset: str) -> dict[tuple[str, str], bool]:
    """Return every old copy that a dataset's moves have replaced, and whether the copy has been deleted.

    The result is keyed by (storage system, location).
    """
    statement = "SELECT store, location, reclaimed_at IS NOT NULL FROM tiering.trash WHERE dataset = %s"
    return {
        (store, location): is_reclaimed for store, location, is_reclaimed in fetch(connection, statement, (dataset,))
    }


def erased_objects(connection: Connection, dataset: str) -> set[str]:
    """Return the locations of the Parquet files that were replaced in order to erase a person's data."""
    statement = "SELECT place FROM tiering.erasure_place WHERE dataset = %s AND store = 'lake'"
    return {place for (place,) in fetch(connection, statement, (dataset,))}


def first_sources(connection: Connection, dataset: str) -> set[str]:
    """Return the locations of the old copies that a dataset's moves from the hot to the warm tier left behind."""
    statement = """SELECT location FROM tiering.trash t JOIN tiering.move USING (move_id)
                   WHERE t.dataset = %s AND transition = %s"""
    return {location for (location,) in fetch(connection, statement, (dataset, Transition.HOT_TO_WARM))}


def undone_sources(connection: Connection, dataset: str) -> set[str]:
    """Return the locations of the old copies whose rows an undo has put back into the hot tier.

    A location is omitted if a later move has taken the rows again.
    """
    statement = """
        SELECT location FROM tiering.trash t JOIN tiering.move m USING (move_id)
        WHERE t.dataset = %s AND m.details ? 'undone' AND (store = 'hot' OR starts_with(location, 'hot:'))
          AND m.transition <> 'delete'
          AND NOT (m.transition = 'hot-to-warm' AND m.details ? 'key')  -- a direct export returns to the warm tier
          AND NOT EXISTS (SELECT FROM tiering.move later
                          WHERE (later.dataset, later.begin_at) = (m.dataset, m.begin_at) AND later.move_id > m.move_id
                            AND later.transition = ANY(%s) AND later.state <> ALL(%s)
                            AND (later.transition = 'untier' OR NOT later.details ? 'undone'))"""
    transitions = [
        str(kind) for kind in (Transition.HOT_TO_WARM, Transition.MERGE, Transition.EXPIRE, Transition.UNTIER)
    ]
    return {location for (location,) in fetch(connection, statement, (dataset, transitions, _OPEN))}


def read_install_time(connection: Connection) -> datetime | None:
    """Return when Tiering was installed, judging by the first record in the audit trail."""
    first: datetime | None = fetch_value(connection, "SELECT at FROM tiering.audit ORDER BY audit_id LIMIT 1")
    return first


def unreported_audit_rows(connection: Connection, dataset: str, action: str) -> list[dict[str, Any]]:
    """Return the details of a dataset's audit rows of one action since the last complete reconciliation."""
    statement = """SELECT details FROM tiering.audit WHERE dataset = %s AND action = %s
                     AND audit_id > (SELECT coalesce(max(audit_id), 0) FROM tiering.audit WHERE action = 'reconcile')
                   ORDER BY audit_id"""
    return [details for (details,) in fetch(connection, statement, (dataset, action))]


def lake_buckets(connection: Connection) -> set[str]:
    """Return the S3 buckets, with their key prefixes, that contain the recorded Parquet files."""
    statement = """SELECT DISTINCT substring(location FROM '://(.+)/lake/[^/]+/(?:year=|joined/[^/]+$)') FROM
                     (SELECT location FROM tiering.unit UNION ALL SELECT location FROM tiering.trash) AS known
                   WHERE location LIKE '%://%/lake/%.parquet'"""
    return {bucket for (bucket,) in fetch(connection, statement) if bucket}

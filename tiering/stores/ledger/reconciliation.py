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


def ever_trashed(connection: Connection, dataset: str) -> dict[tuple[str, str], bool]:
    """Return every old copy that a dataset's moves have replaced, and whether the copy has been deleted.

    The result is keyed by (storage system, location).
    """
    statement = "SELECT store, location, reclaimed_at IS NOT NULL FROM tiering.trash WHERE dataset = %s"
    return {
        (store, location): is_reclaimed for store, location, is_reclaimed in fetch(connection, statement, (dataset,))
    }


def read_trash_move_ids(connection: Connection, dataset: str) -> dict[str, int]:
    """Return the ID of the move that left each old copy of a dataset, by location. Deleted copies are included."""
    return dict(fetch(connection, "SELECT location, move_id FROM tiering.trash WHERE dataset = %s", (dataset,)))


def erased_objects(connection: Connection, dataset: str) -> set[str]:
    """Return the locations of the Parquet files that were replaced in order to erase a person's data."""
    statement = "SELECT place FROM tiering.erasure_place WHERE dataset = %s AND store = 'lake'"
    return {place for (place,) in fetch(connection, statement, (dataset,))}


def first_sources(connection: Connection, dataset: str) -> set[str]:
    """Return the locations of the old copies that a dataset's moves from the hot to the warm tier left behind."""
    statement = """SELECT location FROM tiering.trash t JOIN tiering.move USING (move_id)
                   WHERE t.dataset = %s AND transition = %s"""
    return {location for (location,) in fetch(connection, statement, (dataset, Transition.HOT_TO_WARM))}


def read_last_erasure_id(connection: Connection) -> int:
    """Return the ID of the newest erasure, or 0."""
    return int(fetch_value(connection, "SELECT coalesce(max(erasure_id), 0) FROM tiering.erasure"))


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
